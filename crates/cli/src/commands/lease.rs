//! `fencegate lease`: leases step by step, for scripts. Around a single command, `run` is simpler.

use std::time::Duration;

use clap::{Args, Subcommand};
use fencegate::{
    AcquireOptions, DEFAULT_TTL, FenceName, ScheduledTime, Token, client::FenceStatus,
    internal::lease::LeaseKind,
};
use serde_json::{Value, json};

use super::status::format_fences;
use crate::{
    args::{BackendArgs, NO_TOKEN, TokenArgs},
    backend::Backend,
    exit_status::{ExitStatus, Failure, is_outcome_required, is_outcome_unknown},
    output::{
        OF_OTHER_DATABASE, OTHER_DATABASE_ADVICE, OutputArgs, describe_holder, fields, format_milliseconds,
        format_time, note, write_stdout,
    },
    run::acquisition::RELEASE_TIMEOUT,
    usage_error, user_and_host, values,
};

#[derive(Subcommand)]
pub enum LeaseVerb {
    /// Acquire a lease, and print its token
    Acquire(AcquireCommand),
    /// Renew a lease: it lasts for its TTL from now
    Renew {
        /// Name of the fence
        fence: FenceName,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        token: TokenArgs,
        #[command(flatten)]
        backend: BackendArgs,
    },
    /// Release a lease: its token stops writing, and the fence is free for others
    Release(ReleaseCommand),
    /// List the fences that are held, with their holders
    List {
        /// Only fences with names that begin with this
        #[arg(long, value_name = "TEXT", default_value = "")]
        prefix: String,
        /// Include free fences
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        backend: BackendArgs,
    },
    /// Show the holder of a fence, and how many clients wait
    Show {
        /// Name of the fence
        fence: FenceName,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        backend: BackendArgs,
    },
    /// Delete free fences that were last acquired long ago, as a gateway does by itself
    Prune {
        /// Minimum time since the last acquisition
        #[arg(long, value_name = "DURATION", default_value = "30days", value_parser = values::duration)]
        idle: Duration,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        backend: BackendArgs,
    },
}

#[derive(Args)]
pub struct AcquireCommand {
    /// Name of the fence
    fence: FenceName,
    /// How long the lease lasts. Only `fencegate lease renew` renews it
    #[arg(long, value_name = "DURATION", default_value = values::format_duration(DEFAULT_TTL),
          value_parser = values::duration)]
    ttl: Duration,
    /// How long to wait while another client holds the fence
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = values::duration)]
    wait: Duration,
    /// Description of the holder, shown to other clients [default: your name and this host]
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

#[derive(Args)]
pub struct ReleaseCommand {
    /// Name of the fence
    fence: FenceName,
    /// End the lease without its token, for operators. A gateway has to allow it
    #[arg(long, conflicts_with_all = ["token", "token_file"])]
    force: bool,
    /// Why you force the release. The history keeps it with your name
    #[arg(long, value_name = "TEXT", requires = "force")]
    reason: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl LeaseVerb {
    pub async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Acquire(verb) => verb.run().await,
            Self::Release(verb) => verb.run().await,
            Self::Renew {
                fence,
                token,
                backend,
                output,
            } => {
                let token = token.read()?;
                let ttl = backend.connect_existing().await?.renew(&fence, &token).await?;
                output.print(&lease_json(&fence, &token, ttl), || {
                    format!("{fence} is held for {} from now", humantime::format_duration(ttl))
                })
            }
            Self::List {
                prefix,
                all,
                backend,
                output,
            } => {
                let backend = backend.connect_existing().await?;
                let fences = if all {
                    backend.fences(&prefix, true, usize::MAX).await?
                } else {
                    backend.held_fences(&prefix).await?
                };
                if fences.is_empty() {
                    note(&format!("no fence is held in {}", backend.describe()));
                }
                output.print(&fences, || format_fences(&fences))
            }
            Self::Show {
                fence,
                backend,
                output,
            } => match backend.connect_existing().await?.fence(&fence).await? {
                Some(status) => output.print(&status, || format_status(&status)),
                None => Err(Failure::error(
                    ExitStatus::NotFound,
                    format!("there is no fence {fence}"),
                )),
            },
            Self::Prune {
                idle,
                backend,
                output,
            } => {
                let deleted = backend.connect_existing().await?.delete_idle_fences(idle).await?;
                output.print(&json!({"deleted": deleted}), || {
                    format!("{deleted} idle fences are deleted")
                })
            }
        }
    }
}

impl AcquireCommand {
    /// Prints only the token on standard output, so that a script can store it in a variable.
    async fn run(self) -> anyhow::Result<()> {
        let (fence, backend) = (&self.fence, self.backend.connect_to_acquire().await?);
        let options = AcquireOptions {
            ttl: self.ttl,
            wait: self.wait,
            label: self.label.unwrap_or_else(user_and_host),
            ..AcquireOptions::default()
        };
        let is_retry = false;
        let grant = backend.acquire(fence, LeaseKind::Plain, options, is_retry).await;
        if grant.as_ref().is_err_and(is_outcome_unknown) {
            // The library undoes the request in the background.
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, fencegate::wait_for_releases()).await;
        }
        let grant = grant?;
        let (token, ttl) = (&grant.token, grant.term.ttl);
        let text = self
            .output
            .render(&lease_json(fence, token, ttl), || token.expose())?;
        if let Err(error) = write_stdout(format!("{text}\n").as_bytes()) {
            // Without its token the lease is of no use.
            backend.release(fence, token).await?;
            return Err(anyhow::Error::new(error)
                .context(format!("{fence} is released: its token could not be printed")));
        }
        if !self.output.is_json() {
            let ttl = humantime::format_duration(ttl);
            note(&format!(
                "{fence} is held for {ttl}, unless it is renewed ({})",
                backend.describe()
            ));
        }
        Ok(())
    }
}

/// Returns the times whose success the forced release of a free fence forgets: see
/// `sql/leases/force_release.sql`. The warning of that function does not pass through a gateway, and SQLite
/// has none.
async fn times_to_forget(backend: &Backend, fence: &FenceName) -> Vec<String> {
    // A missing right must not keep an operator from freeing the fence.
    let times = backend.scheduled_times(fence).await.unwrap_or_default();
    times
        .into_iter()
        .filter(|time| time.outcome == "succeeded")
        .map(|time| time.scheduled_for)
        .filter(|time| {
            time.parse::<ScheduledTime>()
                .is_ok_and(ScheduledTime::is_far_ahead)
        })
        .collect()
}

impl ReleaseCommand {
    async fn run(self) -> anyhow::Result<()> {
        let fence = &self.fence;
        let token = if self.force {
            None
        } else {
            self.token.read_if_given()?
        };
        let backend = self.backend.connect_existing().await?;
        if let Some(token) = &token {
            match backend.release(fence, token).await {
                Ok(true) => return self.print_released(),
                Ok(false) => {}
                Err(error) if is_outcome_required(&error) => usage_error(&format!(
                    "{fence} was not released, because a scheduled run must state its outcome. Under \
                     `fencegate run`, exit with 0 after a success, and leave the release to it. Otherwise \
                     release with ?exit_code=0 over HTTP, or call fencegate.end_run in SQL"
                )),
                Err(error) => return Err(error),
            }
        }
        let found = backend.fence(fence).await;
        let is_unknown = match (&found, &backend) {
            (Ok(Some(found)), Backend::Servers { .. }) => found.info.granted_at.is_none(),
            (found, _) => matches!(found, Ok(None)),
        };
        let found = found.ok().flatten();
        let holder = found.as_ref().and_then(|found| found.holder.as_ref());
        let mut holder = holder.map(describe_holder);
        let is_of_other_database = found.is_some_and(|found| found.info.held_for_other_database);
        if let Some(holder) = holder.take_if(|_| is_of_other_database) {
            note(&format!(
                "the lock of {fence} stays with {holder}, {OF_OTHER_DATABASE}. {OTHER_DATABASE_ADVICE}"
            ));
        }
        if self.force {
            let future_times = times_to_forget(&backend, fence).await.join(", ");
            // Release even without a lease: the lock may still be held, if the holder died before it had a
            // token.
            let released = backend.force_release(fence, None, self.reason.as_deref()).await?;
            if is_unknown {
                let message = format!("there is no fence {fence}");
                return Err(Failure::error(ExitStatus::NotFound, message));
            }
            if released.was_free && !future_times.is_empty() {
                note(&format!(
                    "{fence} had succeeded for these future times, which are due again: {future_times}"
                ));
            }
            // The lock of another database's client stays.
            let next = backend
                .fence(fence)
                .await
                .ok()
                .flatten()
                .and_then(|found| found.holder);
            if let Some(holder) =
                holder.filter(|holder| next.as_ref().map(describe_holder).as_ref() != Some(holder))
            {
                note(&format!(
                    "{holder} can write no more. `fencegate run` stops its command within seconds. Other \
                     programs notice at their next renewal or write"
                ));
            }
            return match released.other_service {
                Some(service) => self.print_remaining_lock(&service),
                None => self.print_released(),
            };
        }
        let hint = holder.map_or_else(String::new, |holder| {
            format!("; {fence} is held by {holder}: --force ends that lease without its token")
        });
        let Some(token) = token else {
            let hint = if hint.is_empty() {
                "; --force ends a lease without its token"
            } else {
                &hint
            };
            usage_error(&format!("{NO_TOKEN}{hint}"))
        };
        let over = format!("the lease of {fence} with token {token} was over already");
        let message = match (backend.find_misplaced(fence, &token).await, &backend) {
            (Some(misplaced), _) => misplaced.to_string(),
            // A gateway answers a release in the same way for any token.
            (None, Backend::Gateway(_)) => format!("{over}, or the token belongs to another fence{hint}"),
            (None, Backend::Servers { .. }) => format!("{over}{hint}"),
        };
        Err(Failure::error(ExitStatus::LeaseLost, message))
    }

    fn print_remaining_lock(&self, service: &str) -> anyhow::Result<()> {
        let fence = self.fence.as_str();
        let result = json!({"fence": fence, "released": true, "lock_may_remain": service});
        self.output.print(&result, || {
            format!(
                "the token of {fence} is revoked, but its lock in {service} may still block other clients until \
                 it expires. To delete the lock, repeat this command with the holder's --store and --locks"
            )
        })
    }

    fn print_released(&self) -> anyhow::Result<()> {
        let released = json!({"fence": self.fence.as_str(), "released": true});
        self.output
            .print(&released, || format!("{} is released", self.fence))
    }
}

fn lease_json(fence: &FenceName, token: &Token, ttl: Duration) -> Value {
    json!({
        "fence": fence.as_str(),
        "token": token.expose(),
        "number": token.to_string(),
        "ttl": humantime::format_duration(ttl).to_string(),
    })
}

fn format_status(status: &FenceStatus) -> String {
    let holder = match &status.holder {
        None if !status.lock_service_answers => "unknown: the lock service does not answer".into(),
        None if status.info.reserved_for_ms.is_some() => "(reserved)".into(),
        None => "(free)".into(),
        Some(holder) if status.info.held_for_other_database => {
            format!(
                "{}, {OF_OTHER_DATABASE}. {OTHER_DATABASE_ADVICE}",
                describe_holder(holder)
            )
        }
        Some(holder) => describe_holder(holder),
    };
    // Without a token, the fence's row still describes an earlier lease.
    let lease = (!status.holder_lacks_token).then_some(&status.info);
    let token = lease.map_or(
        "none: only a lock in the lock service blocks the fence",
        |lease| &lease.number,
    );
    let granted_at = status
        .holder
        .as_ref()
        .and(lease)
        .map(|lease| lease.granted_at.as_deref());
    let expires_in = status.holder.as_ref().and_then(|holder| holder.expires_in_ms);
    fields([
        ("fence", Some(status.info.fence.clone())),
        ("token", Some(token.into())),
        ("held by", Some(holder)),
        ("since", granted_at.map(format_time)),
        (
            "expires in",
            expires_in.map(|ms| format!("{}, unless it is renewed", format_milliseconds(ms))),
        ),
        (
            "reserved for",
            status.info.reserved_for_ms.map(format_milliseconds),
        ),
        ("waiting", status.info.waiting.map(|waiting| waiting.to_string())),
        ("lock service", lease.map(|lease| lease.lock_service.clone())),
    ])
}
