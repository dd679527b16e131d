//! Runs the command of `fencegate run` under a lease, and terminates it if the lease is lost.

use std::{
    convert::Infallible,
    panic::AssertUnwindSafe,
    pin::pin,
    process,
    time::{Duration, Instant},
};

use anyhow::Context;
use fencegate::{
    Error, Lease, Outcome,
    internal::{fence::Verdict, lease::LeaseProvider, runtime::clock::Moment},
    wait_for_releases,
};
use futures::FutureExt;
use rustix::process::Signal;
use tokio::sync::mpsc;

use super::{
    acquisition::{MAX_OUTAGE_OF_SCHEDULED_RUN, RELEASE_TIMEOUT},
    background_steps::BackgroundSteps,
    fenced_command::{FencedCommand, PROTECT_ADVICE},
    job::Job,
};
use crate::{
    backend::Backend, exit_status::ExitStatus, output::note, process::signals::shell_status,
    values::format_duration,
};

/// How often the holder polls its fence for changes.
const FENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout of the renewal that checks whether the lease is still held.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A repair keeps its lease at least this long, because the history omits shorter leases that are no jobs.
const BRIEF_LEASE: Duration = Duration::from_secs(1);

/// The pause between attempts to resume an expired lease.
const RESUME_PAUSE: Duration = Duration::from_millis(250);

/// How long to try to resume a lease that has expired by this machine's clock.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// Replaces `RESUME_TIMEOUT` after the machine has slept, because its network needs time to come up.
const NETWORK_START_TIMEOUT: Duration = Duration::from_secs(30);

/// How a command under a lease has ended.
pub enum JobEnd {
    /// This signal has arrived before the command was started.
    NotStarted(Signal),
    /// The command exited while the lease was held, or its run has succeeded although the lease was lost.
    Exited(process::ExitStatus),
    /// The command exited with 0, but only after this signal had asked it to stop. So its work is not done.
    Interrupted(Signal),
    /// The lease was lost before the command exited, or was held for longer than `--max-hold`.
    LeaseLost {
        /// False if a user has sent this process a signal to stop the command, or if an outer run owns
        /// the lease. It can also be false for a job that gets a verdict.
        may_restart: bool,
    },
}

#[derive(Clone, Copy, PartialEq)]
pub enum JobKind {
    Once,
    OnceFor,
}

pub struct Supervisor {
    /// The signals that are passed on to the command.
    pub signals: mpsc::Receiver<Signal>,
    /// Time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// How long the lease is held at most.
    pub max_hold: Option<Duration>,
    /// Whether the command is started again after a loss.
    pub restarts: bool,
    /// The kind of job, if the database gives a verdict on the run.
    pub job: Option<JobKind>,
    /// Whether the command repairs the work of another holder.
    pub is_repair: bool,
}

impl Supervisor {
    /// Runs the command under the lease of an outer `fencegate run`, which terminates this process if the
    /// lease is lost.
    pub async fn run_in_outer_lease(
        &mut self,
        command: impl Future<Output = anyhow::Result<FencedCommand>>,
    ) -> anyhow::Result<JobEnd> {
        let command = match self.until_signal(command).await {
            Ok(command) => command?,
            Err(signal) => return Ok(JobEnd::NotStarted(signal)),
        };
        let job = Job::start(command.command, self.grace)?;
        self.wait_without_lease(job, self.max_hold.unwrap_or(Duration::MAX))
            .await
    }

    /// Runs a future while no command does, and abandons it at a signal.
    async fn until_signal<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Signal> {
        tokio::select! {
            biased;
            Some(signal) = self.signals.recv() => Err(signal),
            result = work => Ok(result),
        }
    }

    /// Waits for a command whose lease this process does not watch, and terminates it after `limit`.
    async fn wait_without_lease(&mut self, mut job: Job, limit: Duration) -> anyhow::Result<JobEnd> {
        let exited = async {
            loop {
                match job.wait(&mut self.signals).await? {
                    Some(status) => return Ok(JobEnd::Exited(status)),
                    None => job.wake(),
                }
            }
        };
        if let Ok(end) = tokio::time::timeout(limit, exited).await {
            return end;
        }
        note(&format!(
            "--max-hold {} is over: ending the command",
            format_duration(self.max_hold.unwrap_or_default())
        ));
        job.end(self.grace).await?;
        // Do not restart, because this process does not own the lease.
        Ok(JobEnd::LeaseLost { may_restart: false })
    }

    /// Waits for the command's checks, runs the command, and releases the lease at its end.
    pub async fn run(
        &mut self,
        command: impl Future<Output = anyhow::Result<FencedCommand>>,
        mut lease: Lease<Backend>,
    ) -> anyhow::Result<JobEnd> {
        run_to_release(RELEASE_TIMEOUT, async move {
            let end = match self.until_signal(command).await {
                Ok(Ok(command)) if !lease.is_lost() || keep(&mut lease, RESUME_TIMEOUT).await => {
                    let database = command.database.clone();
                    let end = self.supervise(command, lease).await;
                    database.copy_table_refusal().await;
                    return end;
                }
                Ok(Ok(_)) => {
                    note(&format!(
                        "the lease of {} was lost before the command was started",
                        lease.fence()
                    ));
                    Ok(JobEnd::LeaseLost { may_restart: true })
                }
                Ok(Err(refusal)) => Err(refusal),
                Err(signal) => Ok(JobEnd::NotStarted(signal)),
            };
            release_unused(&lease).await;
            end
        })
        .await
    }

    async fn supervise(
        &mut self,
        command: FencedCommand,
        mut lease: Lease<Backend>,
    ) -> anyhow::Result<JobEnd> {
        let FencedCommand {
            command,
            database,
            java_defaults: _kept_until_the_end,
        } = command;
        let fence = lease.fence().clone();
        let stale_writes = if database.is_unprotected() {
            format!("No table is protected, so the command may have written since. {PROTECT_ADVICE}")
        } else if lease.provider().can_protect_tables() {
            "Refused writes are in the log of Postgres".to_owned()
        } else {
            "Refused writes are in `fencegate rejections`".to_owned()
        };
        if let Some(max_hold) = self.max_hold {
            lease.set_max_hold(max_hold)?;
        }
        if self.job.is_some() {
            // A lease that is dropped after an error must not store a success.
            lease.set_outcome(Outcome::FAILED);
        }
        let lost = Outcome::of_exit_code(ExitStatus::LeaseLost as i32);
        let started = if self.job.is_some() {
            Job::start_scheduled(
                command,
                self.grace,
                BackgroundSteps::new(database.clone(), self.grace),
            )
        } else {
            Job::start(command, self.grace)
        };
        let mut job = match started {
            Ok(job) => job,
            Err(error) => {
                release_unused(&lease).await;
                return Err(error);
            }
        };
        let began = Instant::now();
        match self.wait_while_held(&mut job, &mut lease).await? {
            Some(status) if keep(&mut lease, RESUME_TIMEOUT).await => {
                // For a leader, a signal is the usual end.
                let (outcome, end) = match job.interruption().filter(|_| status.success() && !self.restarts) {
                    Some(signal) => (
                        Outcome::Failed { exit_code: Some(0) },
                        JobEnd::Interrupted(signal),
                    ),
                    None => (
                        Outcome::of_exit_code(shell_status(status).into()),
                        JobEnd::Exited(status),
                    ),
                };
                if outcome == Outcome::Succeeded {
                    let is_repair = self.is_repair;
                    let last_steps = async {
                        database.check_after_success().await;
                        if is_repair {
                            tokio::time::sleep_until((began + BRIEF_LEASE).into()).await;
                        }
                    };
                    // They need the lease, but must not put the record of this success at risk.
                    let _ = self.until_signal(before_deadline(&lease, last_steps)).await;
                }
                if let Some(kind) = self.job {
                    return report_verdict(&lease, kind, outcome, status, end).await;
                }
                finish(lease, self.outcome_to_report(outcome)).await;
                return Ok(end);
            }
            Some(status) => {
                note(&format!(
                    "the lease of {fence} was lost before the command ended. Another client may have worked \
                        meanwhile: check the result. {stale_writes}",
                ));
                if let Some(kind @ JobKind::OnceFor) = self.job {
                    let end = JobEnd::LeaseLost { may_restart: false };
                    let end = report_verdict(&lease, kind, lost, status, end).await;
                    if !matches!(end, Ok(JobEnd::Exited(_))) {
                        job.end(self.grace).await?;
                    }
                    return end;
                }
                job.end(self.grace).await?;
            }
            None if lease.is_held_too_long() => {
                let max_hold = format_duration(self.max_hold.unwrap_or_default());
                note(&format!(
                    "{fence} was held for --max-hold {max_hold}: ending the command"
                ));
                job.end(self.grace).await?;
            }
            None if self.job == Some(JobKind::OnceFor)
                && lease
                    .end_run(lost, RESUME_TIMEOUT)
                    .await
                    .is_ok_and(Verdict::has_succeeded) =>
            {
                // A completed run goes on to its end, because no other client will do the rest of its work.
                job.wake();
                return self.wait_without_lease(job, lease.remaining_hold()).await;
            }
            None => {
                // Explain the loss here, because the command may be terminated before it prints its own
                // error.
                note(&format!(
                    "the lease of {fence} is lost: ending the command. Another client may already hold the \
                     lock. {stale_writes}",
                ));
                job.end(self.grace).await?;
            }
        }
        // The lease may still be current, and the history must not show a success. The loss was reported.
        let failed = release(lease, self.outcome_to_report(lost));
        let _ = tokio::time::timeout(RESUME_TIMEOUT, failed).await;
        Ok(JobEnd::LeaseLost {
            may_restart: !job.is_asked_to_stop(),
        })
    }

    /// A repair reports only a failure, because an exit code would make its fence a job.
    fn outcome_to_report(&self, outcome: Outcome) -> Option<Outcome> {
        if self.is_repair {
            (outcome != Outcome::Succeeded).then_some(Outcome::FAILED)
        } else {
            Some(outcome)
        }
    }

    /// Waits for the end of the command. Returns `None` if the lease is lost first.
    async fn wait_while_held(
        &mut self,
        job: &mut Job,
        lease: &mut Lease<Backend>,
    ) -> anyhow::Result<Option<process::ExitStatus>> {
        loop {
            // Unlike `Moment`, `Instant` stands still while the machine sleeps.
            let (begun, awake) = (Moment::now(), Instant::now());
            tokio::select! {
                status = job.wait(&mut self.signals) => if let Some(status) = status? {
                    return Ok(Some(status));
                },
                () = lease.lost() => job.suspend(),
                never = follow_fence(lease) => match never {},
            }
            // The command stays suspended until the servers have responded.
            let has_slept = begun.elapsed() > awake.elapsed() + Duration::from_secs(1);
            let timeout = if has_slept {
                NETWORK_START_TIMEOUT
            } else {
                RESUME_TIMEOUT
            };
            if !keep(lease, timeout).await {
                return Ok(None);
            }
            job.wake();
        }
    }
}

/// Ends a job whose command has exited with `status`. Returns `end`, unless the verdict contradicts it.
async fn report_verdict(
    lease: &Lease<Backend>,
    kind: JobKind,
    outcome: Outcome,
    status: process::ExitStatus,
    end: JobEnd,
) -> anyhow::Result<JobEnd> {
    let fence = lease.fence();
    match lease.end_run(outcome, MAX_OUTAGE_OF_SCHEDULED_RUN).await {
        Ok(verdict) if verdict.has_succeeded() => {
            if outcome != Outcome::Succeeded {
                note(&format!(
                    "the command has completed its run of {fence}, so this time is done despite the failure"
                ));
            }
            return Ok(JobEnd::Exited(status));
        }
        Ok(_) if outcome != Outcome::Succeeded => {}
        Ok(Verdict::LeaseLost) => {
            note(&format!(
                "the lease of {fence} was lost before its release, for example in a failover. The last writes \
                    of the command may be lost, so this run has not succeeded"
            ));
            return Ok(JobEnd::LeaseLost { may_restart: false });
        }
        Ok(verdict) => verdict.require_success(fence)?,
        Err(Error::VerdictUnknown { cause, .. }) if kind == JobKind::Once => {
            note(&format!(
                "{fence} was not released, so its history may lack this run: {cause}"
            ));
        }
        Err(unknown) if status.success() => return Err(unknown.into()),
        Err(unknown) => note(&unknown.to_string()),
    }
    Ok(end)
}

/// Releases a lease under which no command has started, so that a scheduled job stays due.
async fn release_unused(lease: &Lease<Backend>) {
    // If this release fails, the dropped lease releases itself in the background.
    let _ = lease
        .provider()
        .release_unused(lease.fence(), lease.token())
        .await;
}

/// Runs optional work, and abandons it if the lease nears its deadline or the end of `--max-hold`.
async fn before_deadline(lease: &Lease<Backend>, work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    loop {
        let spare = lease
            .remaining()
            .min(lease.remaining_hold())
            .saturating_sub(lease.ttl() / 4);
        if spare.is_zero() || tokio::time::timeout(spare, &mut work).await.is_ok() {
            return;
        }
    }
}

/// Releases a lease, with the outcome of its command if there is one to report.
async fn release(lease: Lease<Backend>, outcome: Option<Outcome>) -> anyhow::Result<()> {
    match outcome {
        Some(outcome) => lease.finish(outcome).await,
        None => {
            lease.set_outcome(None);
            lease.release().await
        }
    }
}

/// Like [`release`], and reports a failure to release the lease.
async fn finish(lease: Lease<Backend>, outcome: Option<Outcome>) {
    let (fence, expiry) = (lease.fence().clone(), Instant::now() + lease.remaining());
    if let Err(error) = release(lease, outcome).await
        && !Backend::is_lost(&error)
    {
        let expires_in = expiry.saturating_duration_since(Instant::now()).as_secs();
        note(&format!(
            "{fence} was not released yet. Unless a retry succeeds, its lease expires in {expires_in}s: {error:#}"
        ));
    }
}

/// Polls the fence every second, and renews the lease if its token may have stopped working. The renewal
/// either detects the loss, or lets the token write again after a restart of the database. Never returns.
///
/// SQL's `force_release` leaves a lock in etcd, ZooKeeper or Redis in place, so only the next regular renewal
/// may notice that loss.
async fn follow_fence(lease: &Lease<Backend>) -> Infallible {
    loop {
        tokio::time::sleep(FENCE_CHECK_INTERVAL).await;
        if lease.provider().has_changed(lease.fence(), lease.token()).await {
            // If the renewal fails, the next poll retries it.
            let _ = lease.renew().await;
        }
    }
}

/// Renews a lease now. An expired lease is resumed if no other client has acquired the fence since. Returns
/// `false` if one has, if `--max-hold` is over, or if the servers do not confirm the resumption within
/// `timeout`.
async fn keep(lease: &mut Lease<Backend>, timeout: Duration) -> bool {
    // If the renewal gets no response, the lease is still valid until its deadline. Do not wait beyond that,
    // or it would count as lost.
    if !lease.is_lost() {
        let renewal = tokio::time::timeout(lease.remaining().min(RENEWAL_TIMEOUT), lease.renew());
        if !matches!(renewal.await, Ok(Err(error)) if Backend::is_lost(&error)) {
            return true;
        }
    }
    let resumed = async {
        loop {
            match lease.resume().await {
                Err(error) if !Backend::is_lost(&error) => tokio::time::sleep(RESUME_PAUSE).await,
                resumed => return resumed.ok(),
            }
        }
    };
    let Ok(Some(resumed)) = tokio::time::timeout(timeout, resumed).await else {
        return false;
    };
    note(&format!(
        "the lease of {} is resumed, because no other client has acquired the fence meanwhile",
        resumed.fence()
    ));
    *lease = resumed;
    true
}

/// Runs a future that holds a lease, and waits for releases in the background. So the lease is released even
/// if the future panics.
async fn run_to_release<T>(
    release_timeout: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    let _ = tokio::time::timeout(release_timeout, wait_for_releases()).await;
    result.ok().context("unexpected error")?
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, path::Path};

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
    use tokio::process::Command;

    use super::*;

    /// Returns whether the child with the id in this file runs. One that has ended does not, reaped or not.
    fn is_running(pid_file: &Path) -> bool {
        let pid = std::fs::read_to_string(pid_file).unwrap();
        let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        matches!(waitid(WaitId::Pid(pid), options), Ok(None))
    }

    #[tokio::test]
    async fn panic_releases_the_lease_and_ends_the_command() {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("store.db").display());
        let locks = fencegate::connect(&url, None).await.unwrap();
        let ttl = Duration::from_secs(600);
        let lease = locks.acquire("a", ttl).await.unwrap();
        let pid_file = &folder.path().join("pid");
        let mut command = Command::new("sh");
        command.args(["-c", &format!("echo $$ > {}; exec sleep 600", pid_file.display())]);
        let was_running = &Cell::new(false);
        let work = async move {
            let (_job, _lease) = (Job::start(command, ttl).unwrap(), lease);
            while !std::fs::read_to_string(pid_file).is_ok_and(|text| text.ends_with('\n')) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            was_running.set(is_running(pid_file));
            panic!("on purpose");
        };
        run_to_release::<()>(ttl, work).await.unwrap_err();
        drop(locks.try_acquire("a", ttl).await.expect("the fence is free"));
        assert!(was_running.get());
        let ended = async {
            while is_running(pid_file) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), ended)
            .await
            .expect("the command ends");
    }
}
