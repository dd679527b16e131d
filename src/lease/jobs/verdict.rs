//! The end of a job's run. The holder reports how its work has ended, and the database gives the verdict.

use std::{sync::atomic::Ordering, time::Duration};

use parking_lot::Mutex;
use tokio::time::timeout;

use super::MAX_JOB_OUTAGE;
use crate::{
    error::Error,
    fence::{JobTransaction, Outcome, RunEnd, Verdict, claim::LeaseState},
    lease::{DEFAULT_TTL, Lease, LeaseProvider, Locks, OPEN_TRANSACTION_TIMEOUT},
    lock::RequestTimeout,
    runtime::{background_release, clock::Moment},
    types::{name::FenceName, token::Token},
};

/// How long a run whose work has failed waits for its verdict. Its caller gets an error in any case.
const MAX_OUTAGE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// How long a verdict waits for the release of the lock in another service.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl<P: LeaseProvider> Lease<P> {
    /// Stores the success of a scheduled run in the job's last transaction, so that its effect happens
    /// exactly once.
    ///
    /// If the transaction commits, the time is done, even if the process dies before its release. If the
    /// transaction is rolled back, or lost in a failover, so is the success. After this call, the release no
    /// longer stores a success.
    ///
    /// ```no_run
    /// # async fn example(locks: fencegate::Locks, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// let bill = async |lease: &fencegate::Lease| {
    ///     let mut transaction = lease.begin(&pool).await?;
    ///     sqlx::query("insert into bill values ('2026-12-26')").execute(&mut *transaction).await?;
    ///     lease.complete(&mut transaction).await?;
    ///     transaction.commit().await
    /// };
    /// let options = fencegate::RunOptions::new().exactly_once(true);
    /// let run = locks.once_for_with("nightly", "2026-12-26", options, bill).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::AlreadyCompleted`] if an earlier transaction has completed this run. Roll this one back.
    /// - An error for which [`Error::needs_new_lease`] is true, if the token is stale.
    /// - The database's error if the lease has no scheduled time, or if the statement fails for another
    ///   reason.
    ///
    /// # Cancel safety
    /// If you drop the future, the success may or may not be part of the transaction, so roll the transaction
    /// back.
    pub async fn complete(&self, transaction: &mut impl JobTransaction) -> Result<(), Error> {
        self.renewed.has_called_complete.store(true, Ordering::Relaxed);
        transaction.complete_run(self.fence(), self.token()).await
    }

    /// Marks the lease as that of a scheduled run, which fails unless its holder reports a success.
    pub(crate) fn mark_as_scheduled_run(&self) {
        self.set_outcome(Outcome::FAILED);
        self.renewed.is_scheduled_run.store(true, Ordering::Relaxed);
    }

    pub(in crate::lease) fn is_scheduled_run(&self) -> bool {
        self.renewed.is_scheduled_run.load(Ordering::Relaxed)
    }

    /// Ends a run. Fails if the work reports a success, but the database's verdict is a failure. An unknown
    /// verdict is an error, too, unless a run without a scheduled time has succeeded.
    pub(in crate::lease) async fn finish_run(&self, outcome: Outcome) -> Result<(), Error> {
        if outcome != Outcome::Succeeded {
            return self.end_run(outcome, MAX_OUTAGE_AFTER_FAILURE).await.map(drop);
        }
        match self.end_run(outcome, MAX_JOB_OUTAGE).await {
            Ok(verdict) => verdict.require_success(self.fence()),
            Err(unknown) if self.is_scheduled_run() => Err(unknown),
            Err(_) if self.renewed.outcome_to_report() != Some(outcome) => {
                Err(Error::TransactionLeftOpen(self.fence().clone()))
            }
            // Without a scheduled time, a retry could not tell whether this run has succeeded.
            Err(_) => {
                tracing::warn!(fence = %self.fence(), "job has returned, but its success could not be stored");
                Ok(())
            }
        }
    }

    /// Releases the lease of a job, and returns its verdict. Guarded and fenced pools get a second to finish.
    /// Transactions that are still open are then terminated.
    ///
    /// # Errors
    /// Returns [`Error::VerdictUnknown`] if no request has succeeded within `max_outage`.
    #[doc(hidden)]
    pub async fn end_run(&self, outcome: Outcome, max_outage: Duration) -> Result<Verdict, Error> {
        // After a call of `complete`, only its commit may store the success. So report a failure, which
        // gateways and schemas of every release understand.
        let needs_completion =
            outcome == Outcome::Succeeded && self.renewed.has_called_complete.load(Ordering::Relaxed);
        self.set_outcome(if needs_completion {
            Outcome::FAILED
        } else {
            outcome
        });
        if self.end() == LeaseState::Released {
            let _ = timeout(OPEN_TRANSACTION_TIMEOUT, self.renewed.transactions.wait()).await;
        }
        let verdict = Box::pin(self.request_verdict(max_outage)).await?;
        self.released.store(true, Ordering::Relaxed);
        let reported = *self.renewed.outcome.lock();
        Ok(match verdict {
            Verdict::WorkFailed if needs_completion => Verdict::NotCompleted,
            Verdict::WorkFailed if reported != Some(outcome) => Verdict::OpenTransaction,
            verdict => verdict,
        })
    }

    /// Retries after any error, because a repeated request gets the same verdict.
    async fn request_verdict(&self, max_outage: Duration) -> Result<Verdict, Error> {
        let cause = Mutex::new("no response".to_owned());
        let request = || async {
            let outcome = self.renewed.outcome_to_report().unwrap_or(Outcome::FAILED);
            let lease = self.renewed.clone();
            let request = async move {
                lease
                    .provider
                    .finish_scheduled_run(&lease.fence, &lease.token, outcome)
                    .await
            };
            let verdict = background_release::run_on(self.provider().runtime(), request).await;
            verdict.inspect_err(|error| *cause.lock() = format!("{error:#}"))
        };
        let retries = background_release::retry(self.fence(), Moment::now() + max_outage, request);
        match timeout(max_outage, retries).await {
            Ok(Ok(verdict)) => Ok(verdict),
            _ => Err(Error::VerdictUnknown {
                fence: self.fence().clone(),
                cause: cause.lock().clone(),
            }),
        }
    }
}

impl Locks {
    /// Releases the lease of a job, and returns the database's verdict. A retry gets the same verdict.
    ///
    /// # Errors
    /// Returns only errors of the database. A failure of the lock service does not hide the verdict: the
    /// release of that lock is retried in the background.
    #[doc(hidden)]
    pub async fn end_run(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> Result<RunEnd, Error> {
        // End the run in the database first, because the next holder of the lock has to see the verdict.
        let end = self.fences.end_run(fence, token, outcome).await?;
        if let Some(service) = self.service.clone() {
            let fence = fence.clone();
            let owner = token.secret.owner();
            let release = background_release::complete(async move {
                let timeout = RequestTimeout::DEFAULT;
                let release = || async { service.release(&fence, &owner, timeout).await.map(drop) };
                background_release::retry_until(&fence, Moment::now() + DEFAULT_TTL, release).await;
            });
            let _ = timeout(LOCK_RELEASE_TIMEOUT, release).await;
        }
        self.queues.released(fence);
        Ok(end)
    }
}
