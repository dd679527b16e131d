//! `fencegate run`: a command that runs while a fence is held, as with `flock` and `consul lock`.

use std::{
    ffi::OsString,
    hash::{BuildHasher, RandomState},
    io::{IsTerminal, stderr},
    os::unix::process::ExitStatusExt,
    process::{self, ExitCode},
    time::{Duration, Instant},
};

use anyhow::bail;
use clap::{Args, builder::NonEmptyStringValueParser};
use fencegate::{
    AcquireOptions, DEFAULT_TTL, FenceName, Nonce, Skip, SkipReason,
    internal::{
        fence::RunRequest,
        lease::{LeaseKind, OuterLeases},
    },
};
use rustix::process::Signal;
use signal_hook::low_level::signal_name;

use crate::{
    args::{BackendArgs, WrittenTime, unread_database_hint},
    backend::Backend,
    exit_status::{ExitStatus, Failure, is_outcome_unknown},
    host,
    output::note,
    process::{
        interruptions,
        processes::{adopt_orphans, reap_orphans},
        signals::{exit_code, signals},
    },
    run::{
        acquisition::{Acquired, RunAcquisition},
        fenced_command::CommandRequest,
        supervisor::{JobEnd, JobKind, Supervisor},
    },
    settings::Settings,
    usage_error, values,
};

/// Leaves room for a host name and the rest in the 200 bytes of a label.
const MAX_PROGRAM_BYTES: usize = 75;

#[derive(Args)]
#[command(
    override_usage = "fencegate run [OPTIONS] <FENCE> -- <COMMAND>...",
    after_help = "The command finds its token in FENCING_TOKEN, and the fence in FENCEGATE_FENCE. PGOPTIONS, \
        PGAPPNAME and JAVA_TOOL_OPTIONS carry the token to Postgres for an unchanged program. If the \
        database has tables in optional mode, the command does not start behind a connection pooler, or \
        while such a table lacks its protection. All processes that can read its environment can write as \
        the holder.\n\nExit status: that of the command, or 128 plus the number of the signal that \
        terminated it; 75 if the lock could not be acquired in time; 76 if the lease was lost, or --max-hold \
        was over, before the command ended; 69 if a server is unreachable; 126 if the command cannot be \
        executed, and 127 if it is not found; 1 and 2 for other errors before the command was started. After \
        a command that exited with 0: 1 if the database recorded a run of --once or --once-for as failed, \
        and 74 if the outcome of --once-for is unknown.\n\n\
        If the command cannot connect to Postgres through PgBouncer (unsupported startup parameter: \
        options), let it connect to Postgres itself. Or add --explicit-token, and call \
        fencegate.enter() in it."
)]
pub struct RunCommand {
    /// Name of the fence
    fence: FenceName,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// How long the lease lasts after its last renewal, and so how long others wait if this machine dies
    #[arg(long, value_name = "DURATION", default_value = values::format_duration(DEFAULT_TTL),
          value_parser = values::duration)]
    ttl: Duration,
    /// How long to wait while another client holds the fence, or a server does not answer [default: as long
    /// as it takes for a holder, and 1h for a server. With --once-for: not at all for a holder, and 30s for a
    /// server]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    wait: Option<Duration>,
    /// Run the command unless a run for this scheduled time, or a later one, has succeeded: "$(date -I)", a
    /// time with its zone, or seconds since 1970. It exits with 0 if this time is done or running elsewhere,
    /// with 75 if other work holds the fence, and with 1 if only a later time is done. With --wait, wait for
    /// the holder, and repeat its run if that fails
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with_all = ["once", "lead", "limit"])]
    once_for: Option<WrittenTime>,
    /// With --once-for: also run the command if a later time has succeeded, unless this time has
    #[arg(long, requires = "once_for")]
    backfill: bool,
    /// With --once-for: the run succeeds only if the command commits a transaction that calls
    /// fencegate.complete
    #[arg(long, requires = "once_for", conflicts_with_all = ["once", "lead", "limit"])]
    exactly_once: bool,
    /// Start the command at most once in this period across all machines, even if it fails. A skip exits
    /// with 0
    #[arg(long, value_name = "DURATION", value_parser = values::positive_duration, allow_hyphen_values = true,
          conflicts_with = "wait")]
    once: Option<Duration>,
    /// Print nothing if the job is skipped because it is done or running elsewhere. Useful under cron,
    /// which mails all output. With --once, report only a skip after a failed run
    #[arg(long)]
    quiet: bool,
    /// Leader election: if the lease is lost, terminate the command, wait for the fence, and start the
    /// command again
    #[arg(long, conflicts_with_all = ["once", "wait"])]
    lead: bool,
    /// Let up to NUMBER commands run at once. Each holds a fence of its own: FENCE.slot-1, FENCE.slot-2, ...
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, conflicts_with = "once",
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: Option<u32>,
    /// Take the fence from its holder, and from earlier waiters: release it by force until this command has
    /// it. The history keeps the reason
    #[arg(long, value_name = "REASON", value_parser = NonEmptyStringValueParser::new(),
          conflicts_with_all = ["lead", "limit", "once", "once_for"])]
    preempt: Option<String>,
    /// Terminate the command and release the fence after this long, in case the job hangs
    #[arg(long, value_name = "DURATION", value_parser = values::positive_duration, allow_hyphen_values = true)]
    max_hold: Option<Duration>,
    /// Time between SIGTERM and SIGKILL for the command if the lease is lost. After a signal has ended the
    /// command, its other processes get this time, too. So do the background steps of a scheduled job
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    grace: Duration,
    /// The command passes FENCING_TOKEN on by itself, or needs no token: put the token into no other
    /// variable, and do not check that the job is fenced. An unchanged job is not fenced with this flag
    #[arg(long)]
    explicit_token: bool,
    #[command(flatten)]
    backend: BackendArgs,
}

impl RunCommand {
    pub async fn run(self, settings: &Settings) -> anyhow::Result<ExitCode> {
        interruptions::block_in_new_threads(Box::pin(self.connect_and_run(settings))).await
    }

    async fn connect_and_run(self, settings: &Settings) -> anyhow::Result<ExitCode> {
        // Install the signal handlers before the fence is held, so that no signal terminates this process and
        // leaves the command running.
        let mut supervisor = Supervisor {
            signals: signals()?,
            grace: self.grace,
            max_hold: self.max_hold,
            restarts: self.lead,
            is_repair: self.preempt.is_some(),
            job: match (&self.once_for, self.once) {
                (Some(_), _) => Some(JobKind::OnceFor),
                (_, Some(_)) => Some(JobKind::Once),
                _ => None,
            },
        };
        if let Some(warning) = self.once_for.as_ref().and_then(WrittenTime::warning) {
            note(&warning);
        }
        if self.lease_kind().is_job() && self.backend.is_local_by_default()? {
            let flag = if self.once.is_some() {
                "--once"
            } else {
                "--once-for"
            };
            usage_error(&format!(
                "{flag} needs a lock that all machines share: set DATABASE_URL to their Postgres{}. To lock \
                 on this machine only, give --store sqlite:FILE",
                unread_database_hint()
            ));
        }
        let backend = self.backend.connect_to_acquire().await?;
        // Without this, a step of the job could not be found after its script has exited.
        adopt_orphans();
        loop {
            let attempt = self.acquire_and_run(&backend, &mut supervisor, settings);
            match attempt.await? {
                Some(code) => return Ok(code),
                None => note(&format!(
                    "the command has ended, and starts again when {} is free",
                    self.fence
                )),
            }
        }
    }

    /// Acquires the fence, and runs the command. Returns the exit status, or `None` if a leader has lost its
    /// lease and should campaign again.
    async fn acquire_and_run(
        &self,
        backend: &Backend,
        supervisor: &mut Supervisor,
        settings: &Settings,
    ) -> anyhow::Result<Option<ExitCode>> {
        let fence = &self.fence;
        let outer_leases = OuterLeases::from_environment();
        let program = self.command.first().map(|program| program.to_string_lossy());
        let acquisition = RunAcquisition {
            backend,
            fence,
            options: AcquireOptions {
                ttl: self.ttl,
                label: lease_label(&program.unwrap_or_default(), self.preempt.is_some()),
                nonce: Some(Nonce::random()),
                ..AcquireOptions::default()
            },
            give_up: self.wait.map(|wait| Instant::now() + wait),
            kind: self.lease_kind(),
            outlasts_outages: self.lead,
            preempt: self.preempt.as_deref(),
            outer: &outer_leases,
            settings,
        };
        let request = CommandRequest {
            words: &self.command,
            backend,
            store_url: self.backend.store_url(),
            ttl: self.ttl,
            has_explicit_token: self.explicit_token,
            is_scheduled: self.lease_kind().is_job(),
        };
        let check_and_acquire = async {
            if self.preempt.is_some() {
                acquisition
                    .until_answered(|| request.check_in_advance(fence))
                    .await?;
            }
            acquisition.acquire().await
        };
        let acquired = tokio::select! {
            biased;
            Some(signal) = supervisor.signals.recv() => {
                self.note_not_started(signal);
                acquisition.abandon().await;
                return Ok(Some(exit_code(ExitStatusExt::from_raw(signal.as_raw()))));
            }
            acquired = check_and_acquire => acquired,
        };
        let end = match acquired {
            Ok(Acquired::Own(lease)) => {
                self.note_local_leader(backend)?;
                // A daemon of a leader's last term may have exited. As a zombie, it would seem to be running.
                reap_orphans(&[]);
                let fence = lease.fence().clone();
                let mut leases = outer_leases.clone();
                leases.add(&fence, lease.token(), self.lease_kind());
                let command = acquisition.until_answered(|| request.prepare_own(&fence, &leases));
                supervisor.run(command, lease).await?
            }
            Ok(Acquired::Outer(fence)) if self.once_for.is_some() => {
                bail!(
                    "an outer `fencegate run` holds {fence}: give --once-for to that one, which releases it"
                )
            }
            Ok(Acquired::Outer(fence)) => {
                if let Some(period) = self.once
                    && !outer_leases.covers_period(&fence, period)
                {
                    bail!(
                        "an outer `fencegate run` holds {fence}, and only it can enforce the period: move \
                         --once to that one"
                    );
                }
                let command = acquisition.until_answered(|| request.prepare(&fence, &outer_leases));
                supervisor.run_in_outer_lease(command).await?
            }
            Err(error) if self.lease_kind().is_job() && ExitStatus::of(&error) == ExitStatus::Held => {
                return self.skip(error).map(Some);
            }
            Err(error) => {
                if is_outcome_unknown(&error) {
                    acquisition.abandon().await;
                }
                return Err(error);
            }
        };
        Ok(match end {
            JobEnd::NotStarted(signal) => {
                self.note_not_started(signal);
                Some(exit_code(ExitStatusExt::from_raw(signal.as_raw())))
            }
            // Do not exit with 0, which would tell a scheduler that this time is done.
            JobEnd::Interrupted(signal) if self.once_for.is_some() => {
                note(&format!(
                    "the command was interrupted, so this run of {fence} has not succeeded"
                ));
                Some(exit_code(ExitStatusExt::from_raw(signal.as_raw())))
            }
            JobEnd::Interrupted(_) => {
                if self.once.is_some() {
                    note(&format!(
                        "the command was interrupted, so this run of {fence} counts as failed, and --once \
                         does not repeat it in this period"
                    ));
                }
                Some(ExitCode::SUCCESS)
            }
            JobEnd::Exited(status) => Some(exit_code(status)),
            JobEnd::LeaseLost { may_restart: true } if self.lead => None,
            JobEnd::LeaseLost { .. } => Some(ExitStatus::LeaseLost.into()),
        })
    }

    /// Returns the kind of lease that the flags ask for. clap has checked that they exclude each other.
    fn lease_kind(&self) -> LeaseKind {
        let run = self.once_for.as_ref().map(|written| RunRequest {
            time: written.time,
            backfill: self.backfill,
            exactly_once: self.exactly_once,
        });
        let job = self.once.map(LeaseKind::Once).or(run.map(LeaseKind::OnceFor));
        job.or(self.limit.map(LeaseKind::Slot))
            .unwrap_or(LeaseKind::Plain)
    }

    /// Says why the command of a job was not started, and returns the exit status.
    fn skip(&self, error: anyhow::Error) -> anyhow::Result<ExitCode> {
        let reason = error.downcast_ref().map(Skip::reason);
        // Without a reason, nothing says that another client runs this time.
        let is_blocked = error
            .downcast_ref()
            .map_or(self.once_for.is_some(), Skip::is_blocked);
        match reason {
            Some(SkipReason::Done) => {}
            // Do not use the exit status for a held lock, which invites a retry.
            Some(SkipReason::Superseded) => {
                return Err(Failure::error(ExitStatus::Failed, error.to_string()));
            }
            _ if self.wait.is_none() && !is_blocked => {}
            _ => return Err(error),
        }
        let is_quiet = match self.once {
            // cron mails all output, and with --once most machines skip most runs.
            Some(_) => (self.quiet || !stderr().is_terminal()) && reason != Some(SkipReason::Failed),
            // The machine that runs the job reports its failure.
            None => self.quiet,
        };
        if !is_quiet {
            note(&format!("skipped: {error}"));
        } else {
            tracing::info!(fence = %self.fence, "skipped: {error}");
        }
        Ok(ExitCode::SUCCESS)
    }

    fn note_not_started(&self, signal: Signal) {
        let name = signal_name(signal.as_raw()).unwrap_or_default();
        note(&format!(
            "{name} while waiting for {}: the command was not started",
            self.fence
        ));
    }

    /// Warns if a leader's lock is in a local file that only `DATABASE_URL` has chosen.
    fn note_local_leader(&self, backend: &Backend) -> anyhow::Result<()> {
        if self.lead && self.backend.is_local_by_default()? {
            note(&format!(
                "{} is held in {}, so each machine or container elects a leader of its own. For a single \
                 leader, set DATABASE_URL to a Postgres that they share. If this is intended, name the file \
                 with --store",
                self.fence,
                backend.describe()
            ));
        }
        Ok(())
    }
}

/// Returns the lease's label, which tells an operator what holds the fence, and which process to terminate.
///
/// A repair recognizes its own lease by the label. That gets a random part, because containers can have the
/// same host name and process id.
fn lease_label(program: &str, is_repair: bool) -> String {
    let name = program.rsplit('/').next().unwrap_or_default();
    let program: String = name.chars().filter(|c| !c.is_control()).take(25).collect();
    let program = &program[..program.floor_char_boundary(MAX_PROGRAM_BYTES)];
    let repair = if is_repair {
        format!(
            ", repair {:08x}",
            RandomState::new().hash_one(process::id()) >> 32
        )
    } else {
        String::new()
    };
    format!(
        "{program} on {} (fencegate run, process {}{repair})",
        host(),
        process::id()
    )
}
