//! A trial: two copies of the command, the first of which is stopped before one of its writes.

use std::{
    io,
    os::fd::AsFd,
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use tokio::{process::Command, time::sleep};

use super::{
    Proof,
    committed_row::CommittedRow,
    database::{Blocker, Commits, POLL_INTERVAL, StoppedSession, StoppedWrite, TestDatabase, WaitingWrite},
    late_writes::find_lost_update,
    statement::WriteStatement,
};
use crate::{output::note, run::job::Job, values::format_duration};

/// The second copy counts as blocked once a lock in Postgres has held it up for this long, or for half of
/// `--pause`. A takeover by fencegate waits for two seconds at most.
const BLOCKED_TIME: Duration = Duration::from_secs(3);

/// How long a copy that does not exit gets to finish the piece of work that it has begun.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// What was observed in a trial.
pub struct Trial {
    /// The write before which the first copy was stopped.
    pub write: WriteStatement,
    /// How long the first copy was stopped.
    pub pause: Duration,
    /// The total number of table scans when the first copy started.
    pub initial_scans: i64,
    pub progress: Progress,
    pub holds_advisory_lock: bool,
    /// The advisory lock of the first copy that is known to keep other copies out.
    pub try_lock: Option<String>,
    pub before_pause: Commits,
    pub during_pause: Commits,
    /// Whether the second copy had exited at the end of the pause.
    pub continued_alone: bool,
    /// The stopped session at the end of the pause.
    pub before_write: StoppedSession,
    /// The stopped session after Postgres has run the write, and before the first copy knows the result.
    pub after_write: StoppedSession,
    pub after_pause: Commits,
    /// Whether the second copy has exited by itself, which a worker or a leader does not.
    pub has_exited: bool,
}

/// How far the second copy came while the first one was stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// It has done its work.
    TookOver,
    /// A lock of the first copy in Postgres made it wait, or kept it out.
    Blocked(Blocker),
    /// Its last attempt failed.
    Failed(ExitStatus),
    None,
}

/// The first copy during its pause.
pub struct StoppedCopy {
    job: Job,
    since: Instant,
    initial_scans: i64,
    before_pause: Commits,
    pub stopped: StoppedWrite,
    pub try_lock: Option<String>,
}

impl StoppedCopy {
    pub async fn stop(
        mut job: Job,
        waiting: WaitingWrite,
        initial_scans: i64,
        database: &mut TestDatabase,
    ) -> anyhow::Result<Self> {
        job.suspend();
        let since = Instant::now();
        let stopped = database.stop(waiting).await?;
        let mut before_pause = Commits::default();
        database.receive(&mut before_pause).await?;
        Ok(Self {
            job,
            since,
            initial_scans,
            before_pause,
            stopped,
            try_lock: None,
        })
    }

    /// Returns whether this copy holds an advisory lock, and may be disconnected. It may not if it has
    /// committed rows, because half of its work could break the user's invariant.
    fn can_hand_over_lock(&self) -> bool {
        !self.stopped.advisory_locks.is_empty() && self.before_pause.rows.is_empty()
    }
}

impl Trial {
    /// Returns the rows that the stopped transaction has committed, up to any retry of a compare-and-swap.
    pub fn stopped_rows(&self) -> impl Iterator<Item = &CommittedRow> {
        self.after_pause
            .rows
            .iter()
            .filter(|row| row.is_from_stopped_transaction())
    }

    /// Returns all other rows that were committed after the pause.
    pub fn other_rows(&self) -> impl Iterator<Item = &CommittedRow> {
        self.after_pause
            .rows
            .iter()
            .filter(|row| !row.is_from_stopped_transaction())
    }

    pub fn late_writes(&self) -> impl Iterator<Item = &CommittedRow> {
        self.stopped_rows()
            .filter(|_| self.progress == Progress::TookOver)
    }

    pub fn harmful_writes(&self) -> impl Iterator<Item = &CommittedRow> {
        self.late_writes()
            .filter(|row| row.why_harmless(self.initial_scans).is_none())
    }

    fn has_lost_update(&self) -> bool {
        let rows = self
            .stopped_rows()
            .filter(|row| row.why_harmless(self.initial_scans).is_none());
        find_lost_update(rows, &self.during_pause.rows).is_some()
    }

    /// Returns the writes of each transaction that has committed since the stop.
    pub fn transactions(&self) -> impl Iterator<Item = &Vec<WriteStatement>> {
        self.during_pause
            .transactions
            .values()
            .chain(self.after_pause.transactions.values())
    }

    /// Returns whether a write is the stopped one, or follows it in the same transaction.
    pub fn covers(&self, write: &WriteStatement) -> bool {
        let mut following = self
            .transactions()
            .flat_map(|writes| writes.iter().skip_while(|other| !other.is_like(&self.write)));
        write.is_like(&self.write) || following.any(|other| other.is_like(write))
    }
}

impl Proof {
    /// Runs two copies of the command. Returns `None` if the first copy exits, or runs out of time, before
    /// it gets to a write that has had no trial yet.
    pub async fn run_trial(
        &self,
        database: &mut TestDatabase,
        trials: &[Trial],
    ) -> anyhow::Result<Option<Trial>> {
        let Some(mut first) = self.stop_first(database, trials).await? else {
            return Ok(None);
        };
        note(&format!(
            "one copy is stopped before it writes to {}, until the other one has done its work: up to {}",
            first.stopped.write.table,
            format_duration(self.pause)
        ));
        let mut second = self.start()?;
        let (mut during_pause, mut progress) = self.run_second(&mut second, &first, database).await?;
        if matches!(progress, Progress::None | Progress::Failed(_)) && first.can_hand_over_lock() {
            second.suspend();
            if let Some(successor) = self.hand_over_lock(&mut first, database, trials).await? {
                first = successor;
                second = self.start()?;
                (during_pause, progress) = self.run_second(&mut second, &first, database).await?;
            } else {
                second.wake();
            }
        }

        let stopped = first.stopped;
        let mut trial = Trial {
            pause: first.since.elapsed(),
            initial_scans: first.initial_scans,
            progress,
            holds_advisory_lock: !stopped.advisory_locks.is_empty(),
            try_lock: first.try_lock,
            continued_alone: second.child.try_wait()?.is_some(),
            before_pause: first.before_pause,
            during_pause,
            before_write: database.stopped_session(&stopped.write).await?,
            // Resume the write in Postgres before waking the copy, so that the copy cannot hide the result by
            // cancelling the statement.
            after_write: database.resume(&stopped.write, self.pause).await?,
            after_pause: Commits::default(),
            has_exited: false,
            write: stopped.write,
        };
        first.job.wake();
        self.finish([first.job, second], &mut trial, database, is_endless(trials))
            .await?;
        // The second copy may have done its work with other statements than the first one.
        if trial.has_lost_update() {
            trial.progress = Progress::TookOver;
        }
        Ok(Some(trial))
    }

    /// Starts a copy, and stops it before a statement that has had no trial yet.
    async fn stop_first(
        &self,
        database: &mut TestDatabase,
        trials: &[Trial],
    ) -> anyhow::Result<Option<StoppedCopy>> {
        let patience = if is_endless(trials) {
            self.pause
        } else {
            self.limit.max(self.pause)
        };
        let initial_scans = database.hold_writes().await?;
        let mut job = self.start()?;
        let Some(waiting) = self.next_write(&mut job, database, trials, patience).await? else {
            if let Some(status) = job.child.try_wait()? {
                let has_worked = status.success() || !trials.is_empty();
                ensure!(has_worked, "the command failed before it wrote a row ({status})");
            }
            return Ok(None);
        };
        let mut first = StoppedCopy::stop(job, waiting, initial_scans, database).await?;
        let mut known = trials.iter().filter_map(|trial| trial.try_lock.clone());
        first.try_lock = known.find(|lock| first.stopped.advisory_locks.contains_key(lock));
        Ok(Some(first))
    }

    pub fn start(&self) -> anyhow::Result<Job> {
        let (program, arguments) = self.command.split_first().context("no command")?;
        let mut command = Command::new(program);
        // Standard output is for the result.
        let output = io::stderr().as_fd().try_clone_to_owned()?;
        command
            .args(arguments)
            .env("DATABASE_URL", &self.url)
            .stdin(Stdio::null())
            .stdout(output);
        Job::start_in_background(command)
    }

    /// Waits until the first copy is about to run a statement that has had no trial yet.
    pub async fn next_write(
        &self,
        first: &mut Job,
        database: &mut TestDatabase,
        trials: &[Trial],
        patience: Duration,
    ) -> anyhow::Result<Option<WaitingWrite>> {
        let started = Instant::now();
        // Before its first write, the copy may have to wait for the lock of a copy that was killed.
        let mut first_write = None;
        let mut last_write = started;
        while first_write.unwrap_or(started).elapsed() < patience {
            let status = first.child.try_wait()?;
            if let Some(waiting) = database.waiting_write().await? {
                if !trials.iter().any(|trial| trial.write.is_like(&waiting.write)) {
                    return Ok(Some(waiting));
                }
                database.let_pass(&waiting).await?;
                last_write = Instant::now();
                first_write.get_or_insert(last_write);
            } else if status.is_some() {
                break;
            } else {
                // Each write waits for a poll, so poll often while the copy writes.
                sleep(last_write.elapsed().min(POLL_INTERVAL)).await;
            }
        }
        Ok(None)
    }

    /// Runs the second copy while the first one is stopped. Returns its commits, and how far it came.
    async fn run_second(
        &self,
        second: &mut Job,
        first: &StoppedCopy,
        database: &mut TestDatabase,
    ) -> anyhow::Result<(Commits, Progress)> {
        let started = Instant::now();
        let mut commits = Commits::default();
        let mut last_status = None;
        let mut progress = Progress::None;
        let mut since = started;
        loop {
            let elapsed = started.elapsed();
            let status = second.child.try_wait()?;
            last_status = status.or(last_status);
            // Before a handover, give the last attempt time to exit, as the earlier ones have. Otherwise its
            // request for the lock could be granted while it is suspended, which would keep the new copy out.
            let awaits_exit = first.can_hand_over_lock() && last_status.is_some() && status.is_none();
            let is_last = elapsed > self.pause * if awaits_exit { 2 } else { 1 };
            database.receive(&mut commits).await?;
            let current = if has_taken_over(&commits, &first.stopped) {
                Progress::TookOver
            } else {
                database
                    .blocker(&first.stopped)
                    .await?
                    .or(first.try_lock.is_some().then_some(Blocker::TryLock))
                    .map_or(Progress::None, Progress::Blocked)
            };
            if current != progress {
                progress = current;
                since = Instant::now();
            }
            let is_final = match progress {
                Progress::TookOver => status.is_some() || is_last || since.elapsed() > SETTLE_TIME,
                Progress::Blocked(_) => since.elapsed() > BLOCKED_TIME.min(self.pause / 2),
                Progress::Failed(_) | Progress::None => false,
            };
            if is_final {
                return Ok((commits, progress));
            }
            if is_last {
                let failure = last_status.filter(|status| !status.success());
                return Ok((commits, failure.map_or(Progress::None, Progress::Failed)));
            }
            if status.is_some() {
                // The copy may have exited because the lock is held, so start it again. The pause between
                // attempts doubles, but leaves time for a last attempt.
                let elapsed = started.elapsed();
                sleep(elapsed.min(self.pause.saturating_sub(elapsed) / 2)).await;
                *second = self.start()?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets both copies finish their work, and kills those that do not exit.
    async fn finish(
        &self,
        [mut first, mut second]: [Job; 2],
        trial: &mut Trial,
        database: &mut TestDatabase,
        is_endless: bool,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        while started.elapsed() < self.pause {
            trial.has_exited = second.child.try_wait()?.is_some();
            if trial.has_exited && first.child.try_wait()?.is_some() {
                break;
            }
            database.receive(&mut trial.after_pause).await?;
            let is_decided = self.check.is_none() && trial.harmful_writes().next().is_some();
            if (is_endless || is_decided)
                && started.elapsed() > SETTLE_TIME
                && !database.stopped_session(&trial.write).await?.is_open
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        drop((first, second));
        database.wait_for_disconnects().await?;
        database.receive(&mut trial.after_pause).await
    }
}

/// Returns whether the command appears to be a worker or a leader, which never exits.
pub fn is_endless(trials: &[Trial]) -> bool {
    !trials.is_empty() && !trials.iter().any(|trial| trial.has_exited)
}

/// Returns whether the second copy has changed rows, and has come as far as the stopped write. Other
/// statements prove nothing: a copy that waits for the lock may write heartbeats.
fn has_taken_over(commits: &Commits, stopped: &StoppedWrite) -> bool {
    let mut writes = commits.transactions.values().flatten();
    !commits.rows.is_empty()
        && writes.any(|write| !stopped.writers.contains(&write.session) && write.is_like(&stopped.write))
}
