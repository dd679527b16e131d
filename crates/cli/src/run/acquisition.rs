//! Acquires the fence for `fencegate run`. It waits for the holder, and for servers that are full, slow or
//! restarting.
//!
//! Hundreds of waiting processes are served only roughly in order. On a busy server, a waiter disconnects
//! until its turn is nearer, for up to a minute, and later waiters can pass it meanwhile. Behind a holder
//! that hangs, 300 waiters log in about seven times a second.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use fencegate::{
    AcquireOptions, DatabaseError, FenceName, Lease, Outcome,
    internal::{
        lease::{LeaseKind, OuterLeases},
        runtime::retry::Backoff,
    },
};
use futures::{FutureExt, future::try_join};
use tokio_util::sync::CancellationToken;

use super::preemption::preempt;
use crate::{
    backend::Backend,
    error_messages::{explain, no_expiry_advice},
    exit_status::{ExitStatus, database_error},
    output::{OF_OTHER_DATABASE, OTHER_DATABASE_ADVICE, describe_holder, format_milliseconds, note},
    settings::Settings,
    values,
};

/// The longest outage before `run` gives up, unless the user sets `--wait` or `--lead`.
const MAX_OUTAGE: Duration = Duration::from_secs(3600);

/// The longest outage for a run with `--once-for`, which can be repeated later. It also limits the wait for
/// the verdict of any job, with `--once` too.
pub const MAX_OUTAGE_OF_SCHEDULED_RUN: Duration = Duration::from_secs(30);

/// How long an outage lasts before a run with `--once` or `--once-for` reports it.
const MAX_SILENT_OUTAGE: Duration = Duration::from_secs(60);

/// The first and the longest pause between attempts during an outage. Without a backoff, hundreds of jobs
/// would keep a full server from serving any of them.
const FIRST_OUTAGE_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_OUTAGE_PAUSE: Duration = Duration::from_secs(30);

/// If a request may wait for a holder, and fails after more than this time, it was waiting. That time does
/// not count toward an outage.
const MAX_SILENCE_OF_A_REQUEST: Duration = Duration::from_secs(60);

/// How long `run` waits for the fence before it shows the holder.
const SILENT_WAIT: Duration = Duration::from_secs(2);

/// Replaces `SILENT_WAIT` while the server is short of connections, because hundreds of jobs would each open
/// one to query the holder.
const SILENT_WAIT_IN_SHORTAGE: Duration = Duration::from_secs(60);

/// How long the process waits for releases before it exits.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub enum Acquired {
    Own(Lease<Backend>),
    /// An outer `fencegate run` holds this fence.
    Outer(FenceName),
}

pub struct RunAcquisition<'a> {
    pub backend: &'a Backend,
    pub fence: &'a FenceName,
    /// All attempts use the same nonce, so that a retry returns the lease if a response was lost.
    pub options: AcquireOptions,
    /// When to stop waiting, both for the holder and for servers.
    pub give_up: Option<Instant>,
    /// The kind of lease. A job waits for the holder only if `give_up` is set.
    pub kind: LeaseKind,
    /// Whether to wait through an outage of any length, as a candidate in a leader election does.
    pub outlasts_outages: bool,
    /// The reason for releasing the fence by force while other clients hold it.
    pub preempt: Option<&'a str>,
    /// The leases of the outer `fencegate run` processes.
    pub outer: &'a OuterLeases,
    pub settings: &'a Settings,
}

impl RunAcquisition<'_> {
    /// Acquires the fence or one of its slots, unless an outer `fencegate run` holds it.
    pub async fn acquire(&self) -> anyhow::Result<Acquired> {
        let fences = match self.kind {
            LeaseKind::Slot(limit) => self.fence.slots(limit)?,
            _ => vec![self.fence.clone()],
        };
        for fence in fences {
            if let Some(token) = self.outer.token(&fence)
                && self
                    .until_answered(|| self.backend.is_current(&fence, token))
                    .await?
            {
                return Ok(Acquired::Outer(fence));
            }
        }
        let is_outage = AtomicBool::new(false);
        let is_retry = AtomicBool::new(false);
        let attempt = || async {
            let wait = if self.waits_for_holder() {
                self.remaining()
            } else {
                Duration::ZERO
            };
            let options = AcquireOptions {
                wait,
                ..self.options.clone()
            };
            let is_retry = is_retry.swap(true, Ordering::Relaxed);
            let acquired = self
                .backend
                .acquire(self.fence, self.kind, options, is_retry)
                .await;
            is_outage.store(
                acquired.as_ref().is_err_and(|error| !is_conflict(error)),
                Ordering::Relaxed,
            );
            acquired
        };
        let has_ended = CancellationToken::new();
        let acquisition = async {
            let _ended = has_ended.clone().drop_guard();
            let lease = Lease::start(self.backend.clone(), self.until_answered(attempt).await?);
            // If an error drops the lease, the job has not succeeded.
            lease.set_outcome(Outcome::FAILED);
            Ok(Acquired::Own(lease))
        };
        let acquisition = async {
            tokio::select! {
                acquired = acquisition => acquired,
                never = self.show_holder(&is_outage) => match never {},
            }
        };
        let Some(reason) = self.preempt else {
            return acquisition.await;
        };
        // Join, so that a forced release that has let this process in also reaches the history.
        let preemption = preempt(self.backend, self.fence, &self.options.label, reason, &has_ended);
        match try_join(acquisition.map(Ok), preemption).await {
            Ok((acquired, ())) => acquired,
            Err(error) => {
                self.abandon().await;
                Err(error.context("--preempt cannot release the fence by force"))
            }
        }
    }

    /// Releases the lease that an attempt may have got, if that attempt was dropped or its response was lost.
    pub async fn abandon(&self) {
        let undo = self
            .backend
            .undo_acquisition(self.fence, self.kind, &self.options);
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, undo).await;
    }

    fn waits_for_holder(&self) -> bool {
        self.give_up.is_some() || !self.kind.is_job()
    }

    fn remaining(&self) -> Duration {
        let remaining = |end: Instant| end.saturating_duration_since(Instant::now());
        self.give_up.map_or(values::MAX_DURATION, remaining)
    }

    /// Retries a request during an outage, and reports the outage once.
    pub async fn until_answered<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> anyhow::Result<T> {
        let max_outage = match self.kind {
            LeaseKind::Once(period) => period.min(MAX_OUTAGE),
            LeaseKind::OnceFor(_) => MAX_OUTAGE_OF_SCHEDULED_RUN,
            LeaseKind::Plain | LeaseKind::Slot(_) => MAX_OUTAGE,
        };
        // A job that runs regularly does not report each short outage: cron would mail that.
        let silent_outage = if self.kind.is_job() {
            MAX_SILENT_OUTAGE
        } else {
            Duration::ZERO
        };
        // There are few candidates, and the next leader has to begin soon after an outage.
        let longest_pause = if self.outlasts_outages {
            FIRST_OUTAGE_PAUSE
        } else {
            LONGEST_OUTAGE_PAUSE.min(max_outage / 6).max(FIRST_OUTAGE_PAUSE)
        };
        let mut pauses = Backoff::new(FIRST_OUTAGE_PAUSE, longest_pause);
        let (mut silent_since, mut has_told) = (None, false);
        loop {
            let sent = Instant::now();
            let error = match request().await {
                Err(error) if ExitStatus::of(&error).is_temporary() => error,
                answer => return answer,
            };
            if self.waits_for_holder() && sent.elapsed() > MAX_SILENCE_OF_A_REQUEST {
                silent_since = Some(Instant::now());
            } else if is_conflict(&error) {
                silent_since = None;
            }
            let outage = silent_since.get_or_insert(sent).elapsed();
            let is_too_long = self.give_up.is_none() && !self.outlasts_outages && outage > max_outage;
            if self.remaining().is_zero() || is_too_long {
                return Err(error);
            }
            if !has_told && outage >= silent_outage {
                let error = explain(&error, self.settings).await;
                note(&format!("still waiting for {}: {error}", self.fence));
                has_told = true;
            }
            let pause = pauses.next_pause();
            tokio::time::sleep(pause.min(self.remaining())).await;
        }
    }

    /// If the wait takes long, prints once what this process waits for, and which fences it holds meanwhile.
    /// Never returns.
    async fn show_holder(&self, is_outage: &AtomicBool) -> Infallible {
        let cause = match self.kind {
            LeaseKind::Slot(limit) => {
                tokio::time::sleep(SILENT_WAIT).await;
                format!("which has no free slot (--limit {limit})")
            }
            _ => self.find_holder(is_outage).await,
        };
        let held = match self.outer.fences().as_str() {
            "" => String::new(),
            outer => format!(
                ". Meanwhile it holds {outer}: if the other job waits for that, they deadlock. All jobs must \
                 acquire their fences in the same order"
            ),
        };
        note(&format!("waiting for {}, {cause}{held}", self.fence));
        std::future::pending().await
    }

    /// Waits silently for a while, and then describes why the fence is unavailable. `is_outage` is set if the
    /// last attempt failed with an error other than a conflict.
    async fn find_holder(&self, is_outage: &AtomicBool) -> String {
        let (fence, begun, mut was_free) = (self.fence, Instant::now(), false);
        loop {
            tokio::time::sleep(SILENT_WAIT).await;
            if self.backend.is_short_of_connections() && begun.elapsed() < SILENT_WAIT_IN_SHORTAGE {
                continue;
            }
            let status = match self.backend.fence(fence).await {
                Ok(Some(status)) => status,
                Ok(None) => continue,
                // The acquisition reports the error. More queries would add to the load of a slow server.
                Err(_) => {
                    tokio::time::sleep(LONGEST_OUTAGE_PAUSE).await;
                    continue;
                }
            };
            return match (&status.holder, status.info.reserved_for_ms) {
                (Some(holder), _) if status.info.held_for_other_database => {
                    let holder = describe_holder(holder);
                    format!("which is held by {holder}, {OF_OTHER_DATABASE}. {OTHER_DATABASE_ADVICE}")
                }
                (Some(holder), _) if holder.expires_in_ms.is_none() && !holder.external => {
                    format!(
                        "which is held by {} ({})",
                        describe_holder(holder),
                        no_expiry_advice(fence)
                    )
                }
                (Some(holder), _) => {
                    let expires_in = holder.expires_in_ms.map(|ms| {
                        let expires_in = format_milliseconds(ms);
                        format!(", whose lease expires in {expires_in} unless it is renewed")
                    });
                    let holder = describe_holder(holder);
                    format!("which is held by {holder}{}", expires_in.unwrap_or_default())
                }
                (None, Some(ms)) => format!("which is reserved for another {}", format_milliseconds(ms)),
                // The acquisition reports the outage, and may still be backing off after the service is back.
                (None, None) if !status.lock_service_answers || is_outage.load(Ordering::Relaxed) => {
                    was_free = false;
                    continue;
                }
                (None, None) if was_free => {
                    "which is free, but a transaction of its last holder is still open".into()
                }
                (None, None) => {
                    // The fence may be between two holders, so check once more.
                    was_free = true;
                    continue;
                }
            };
        }
    }
}

/// Returns whether the database is up, but reports a conflict, such as an open transaction of the last
/// holder.
fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(database_error(error), Some(DatabaseError::Conflict(_)))
}
