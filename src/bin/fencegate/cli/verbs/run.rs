//! `fencegate run`: a command that runs while a fence is held, as with `flock` and `consul lock`.

use std::{
    convert::Infallible,
    ffi::OsString,
    os::unix::process::ExitStatusExt,
    process::{self, ExitCode},
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::Args;
use fencegate::{
    AcquireOptions, DEFAULT_TTL, FenceName, Lease, Nonce,
    internal::{clock::Moment, lease::LeaseProvider},
    wait_for_releases,
};
use rustix::process::Signal;
use signal_hook::low_level::signal_name;
use tokio::{process::Command, sync::mpsc};

use crate::cli::{
    acquisition::{Acquisition, RELEASE_TIMEOUT},
    args::{BackendArgs, unread_database_hint, values},
    backend::Backend,
    exit_status::ExitStatus,
    host,
    job::Job,
    outer_leases::{LEASES_VARIABLE, OuterLeases},
    output::note,
    settings::Settings,
    signals::{exit_code, signals},
    usage_error,
};

/// How often a holder asks whether its fence has changed.
const FENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the servers have to say whether a lease is over.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between attempts to go on with a lease that is over.
const RESUME_PAUSE: Duration = Duration::from_millis(250);

/// How long the servers have to say whether a lease can go on that is over on this machine's clock.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// The same after the machine has slept, and its network begins anew.
const NETWORK_START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
#[command(
    override_usage = "fencegate run [OPTIONS] <FENCE> -- <COMMAND>...",
    after_help = "The command finds its token in FENCING_TOKEN, and the fence in FENCEGATE_FENCE. PGOPTIONS \
        contains the token, too, so that an unchanged program that uses Postgres can write to protected \
        tables. All processes that can read its environment can write as the holder.\n\nExit status: that \
        of the command, or 128 and the number of the signal that ended it; 75 if the lock could not be \
        acquired in time; 76 if the lease was lost before the command ended; 1 and 2 for errors before the \
        command was started.\n\nIf the command cannot connect to Postgres through PgBouncer (unsupported startup parameter: options), start it \
        without PGOPTIONS: fencegate run billing -- env -u PGOPTIONS ./bill.sh. It then needs fencegate.enter() to write to protected tables."
)]
pub struct RunCommand {
    /// Name of the fence
    #[arg(required_unless_present = "fence_flag")]
    fence: Option<FenceName>,
    /// The same as FENCE, as for `protect`
    #[arg(long = "fence", value_name = "FENCE", hide = true, conflicts_with = "fence")]
    fence_flag: Option<FenceName>,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// How long the lease lasts after its last renewal, and so how long others wait if this machine dies
    #[arg(long, value_name = "DURATION", default_value = values::format_duration(DEFAULT_TTL),
          value_parser = values::duration)]
    ttl: Duration,
    /// How long to wait while another client holds the fence, or a server does not answer [default: as long as it takes]
    #[arg(long, value_name = "DURATION", value_parser = values::duration, alias = "timeout")]
    wait: Option<Duration>,
    /// Run the command once in this time, on all machines together, as cron jobs need it. If another machine runs it or has run it, exit with 0
    #[arg(long, value_name = "DURATION", value_parser = values::duration, conflicts_with = "wait")]
    once: Option<Duration>,
    /// Time between SIGTERM and SIGKILL for the command if the lease is lost
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    grace: Duration,
    #[command(flatten)]
    backend: BackendArgs,
}

impl RunCommand {
    pub async fn run(self, settings: &Settings) -> anyhow::Result<ExitCode> {
        // Before the fence is held, so that no signal ends this process and leaves the command running.
        let mut signals = signals()?;
        let fence = self.fence();
        if self.once.is_some() && self.backend.is_local_by_default()? {
            usage_error(&format!(
                "--once needs a lock that all machines share: set DATABASE_URL to their Postgres{}. A crontab does not have the \
                    variables of your shell. To lock on this machine only, give --store sqlite:FILE",
                unread_database_hint()
            ));
        }
        let backend = self.backend.connect().await?;
        let outer = OuterLeases::from_environment();
        let program = self.command.first().map(|program| program.to_string_lossy());
        let acquisition = Acquisition {
            backend: &backend,
            fence,
            options: AcquireOptions {
                ttl: self.ttl,
                label: lease_label(&program.unwrap_or_default()),
                nonce: Some(Nonce::random()),
                ..AcquireOptions::default()
            },
            give_up: self.wait.map(|wait| Instant::now() + wait),
            once: self.once,
            outer: &outer,
            settings,
        };
        let acquired = tokio::select! {
            biased;
            Some(signal) = signals.recv() => {
                let name = signal_name(signal.as_raw()).unwrap_or_default();
                note(&format!("{name} while waiting for {fence}: the command was not started"));
                acquisition.abandon().await;
                return Ok(exit_code(ExitStatusExt::from_raw(signal.as_raw())));
            }
            acquired = acquisition.acquire() => acquired,
        };
        let lease = match acquired {
            Ok(Some(lease)) => lease,
            Ok(None) => return self.run_in_outer_lease(&outer, signals).await,
            Err(error) if self.once.is_some() && ExitStatus::of(&error) == ExitStatus::Held => {
                tracing::info!(%fence, "another machine runs the command, or has run it");
                return Ok(ExitCode::SUCCESS);
            }
            Err(error) => {
                if ExitStatus::of(&error) == ExitStatus::OutcomeUnknown {
                    acquisition.abandon().await;
                }
                return Err(error);
            }
        };
        if self.backend.is_default()? {
            let (place, hint) = (backend.describe(), unread_database_hint());
            note(&format!(
                "{fence} is held in {place}, which only processes of this user share: other machines are not excluded. \
                    For a lock that all machines share, and to write to protected tables, set DATABASE_URL{hint}"
            ));
        }
        let status = run_to_release(self.run_with(lease, outer, signals)).await?;
        Ok(status.map_or(ExitStatus::LeaseLost.into(), exit_code))
    }

    /// Returns the name of the fence. clap has made sure that there is one.
    fn fence(&self) -> &FenceName {
        let fence = self.fence.as_ref().or(self.fence_flag.as_ref());
        fence.expect("FENCE is required")
    }

    /// Runs the command under the lease of an outer `fencegate run`, which ends this process if the lease is lost.
    async fn run_in_outer_lease(
        &self,
        outer: &OuterLeases,
        mut signals: mpsc::Receiver<Signal>,
    ) -> anyhow::Result<ExitCode> {
        let mut job = self.start(outer)?;
        loop {
            match job.wait(&mut signals).await? {
                Some(status) => return Ok(exit_code(status)),
                None => job.wake(),
            }
        }
    }

    /// Runs the command, and returns its exit status, or `None` if the lease was lost first.
    async fn run_with(
        self,
        mut lease: Lease<Backend>,
        mut outer: OuterLeases,
        mut signals: mpsc::Receiver<Signal>,
    ) -> anyhow::Result<Option<process::ExitStatus>> {
        let (fence, backend) = (self.fence(), lease.provider().clone());
        let refusals = match backend.can_protect_tables() {
            true => "the log of Postgres",
            false => "`fencegate rejections`",
        };
        outer.add(fence, lease.token());
        let mut job = match self.start(&outer) {
            Ok(job) => job,
            Err(error) => {
                // After an error, the lease releases itself in the background.
                let _ = backend.release_unused(fence, lease.token()).await;
                return Err(error);
            }
        };
        let status = loop {
            // The second clock stands still while the machine sleeps.
            let (begun, awake) = (Moment::now(), Instant::now());
            tokio::select! {
                status = job.wait(&mut signals) => if let Some(status) = status? {
                    break status;
                },
                () = lease.lost() => job.suspend(),
                never = follow_fence(&lease) => match never {},
            }
            // The command stands still until the servers have answered.
            let has_slept = begun.elapsed() > awake.elapsed() + Duration::from_secs(1);
            let timeout = if has_slept {
                NETWORK_START_TIMEOUT
            } else {
                RESUME_TIMEOUT
            };
            if !keep(&mut lease, timeout).await {
                // The command may end before it prints its error.
                note(&format!(
                    "the lease of {fence} is lost: ending the command. Another client may work already. Refused writes are in {refusals}",
                ));
                job.end(self.grace).await?;
                return Ok(None);
            }
            job.wake();
        };
        if !keep(&mut lease, RESUME_TIMEOUT).await {
            note(&format!(
                "the lease of {fence} was lost before the command ended. Another client may have worked meanwhile: check the \
                    result. Refused writes are in {refusals}",
            ));
            return Ok(None);
        }
        let expiry = Instant::now() + lease.remaining();
        if let Err(error) = lease.release().await {
            let expires_in = expiry.saturating_duration_since(Instant::now()).as_secs();
            note(&format!(
                "{fence} was not released, and its lease expires in {expires_in}s: {error:#}"
            ));
        }
        Ok(Some(status))
    }

    /// Starts the command with the token of the fence.
    fn start(&self, leases: &OuterLeases) -> anyhow::Result<Job> {
        let token = leases.token(self.fence()).context("no token")?;
        let (program, arguments) = self.command.split_first().context("no command")?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env("FENCING_TOKEN", token.expose())
            .env("FENCEGATE_FENCE", self.fence().as_str())
            .env(
                "PGOPTIONS",
                leases.add_to_pgoptions(&std::env::var("PGOPTIONS").unwrap_or_default()),
            )
            .env(LEASES_VARIABLE, leases.expose());
        Job::start(command)
    }
}

/// Asks every second whether the fence has changed. If so, a renewal ends the lease, or lets its token write again. Never returns.
async fn follow_fence(lease: &Lease<Backend>) -> Infallible {
    loop {
        tokio::time::sleep(FENCE_CHECK_INTERVAL).await;
        if lease.provider().has_changed(lease.fence(), lease.token()).await {
            // After an error, the next check leads here again.
            let _ = lease.renew().await;
        }
    }
}

/// Renews a lease now. One that is over goes on if no other client has acquired the fence since. Returns `false` if one has, or if the servers do
/// not answer that in time.
async fn keep(lease: &mut Lease<Backend>, timeout: Duration) -> bool {
    // Without an answer, it lasts until its deadline. Then it would count as lost.
    let renewal = tokio::time::timeout(lease.remaining().min(RENEWAL_TIMEOUT), lease.renew());
    if !matches!(renewal.await, Ok(Err(error)) if Backend::is_lost(&error)) {
        return true;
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
    *lease = resumed;
    true
}

/// Returns the text that tells people what holds the fence, and which process to end.
fn lease_label(program: &str) -> String {
    let name = program.rsplit('/').next().unwrap_or_default();
    let program: String = name.chars().filter(|c| !c.is_control()).take(25).collect();
    format!(
        "{program} on {} (fencegate run, process {})",
        host(),
        process::id()
    )
}

/// Runs a future that holds a lease in its own task, and waits for releases in the background. So the lease
/// is released even if the future panics.
async fn run_to_release<T: Send + 'static>(
    work: impl Future<Output = anyhow::Result<T>> + Send + 'static,
) -> anyhow::Result<T> {
    let result = tokio::spawn(work).await;
    let _ = tokio::time::timeout(RELEASE_TIMEOUT, wait_for_releases()).await;
    result.context("unexpected error")?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a process runs: not when it has ended, also if its parent has not noticed yet.
    fn is_running(pid: &str) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        !stat.is_empty() && !stat.contains(") Z ")
    }

    #[tokio::test]
    async fn panic_releases_the_lease_and_ends_the_command() {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("store.db").display());
        let locks = fencegate::connect(&url, None).await.unwrap();
        let ttl = Duration::from_secs(600);
        let lease = locks.acquire("a", ttl).await.unwrap();
        let pid_file = folder.path().join("pid");
        let mut command = Command::new("sh");
        command.args(["-c", &format!("echo $$ > {}; exec sleep 600", pid_file.display())]);
        let work = async move {
            let (_job, _lease) = (Job::start(command).unwrap(), lease);
            while !std::fs::read_to_string(&pid_file).is_ok_and(|text| text.ends_with('\n')) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            panic!("on purpose");
        };
        run_to_release::<()>(work).await.unwrap_err();
        locks.try_acquire("a", ttl).await.expect("the fence is free");
        let pid = std::fs::read_to_string(folder.path().join("pid")).unwrap();
        let ended = async {
            while is_running(pid.trim()) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), ended)
            .await
            .expect("the command ends");
    }
}
