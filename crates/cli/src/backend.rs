//! The backend of a command: either a gateway, or direct connections to the database and the lock service.

use std::{sync::Arc, time::Duration};

use fencegate::{
    AcquireOptions, DatabaseError, Error, FenceName, Locks, Outcome, RecordKey, ScheduledTime, Token,
    client::{
        Client, FenceInfo, FenceStatus, HistoryEntry, RecordEntry, RejectionInfo, ScheduledTimeInfo,
        WriteOptions,
    },
    internal::{
        fence::{
            ForceOptions, MisplacedToken, NameFilter, ProtectedTable, Verdict,
            rejections::{RejectionLog, RejectionSource, rejection_reason},
        },
        lease::{ForcedRelease, LeaseGrant, LeaseKind, LeaseProvider},
        lock::{RequestTimeout, Term},
    },
};
use fencegate_gateway::{
    overview::{Overview, check_lock_service, describe_servers},
    store::{Change, IdempotencyKey, Record, Store, StoreError, Transaction, Version, Write},
};
use futures::{StreamExt, TryFutureExt, TryStreamExt, future::ready};

use crate::exit_status::{ExitStatus, Failure, database_error};

/// How many entries are read from the database at once.
pub const PAGE_SIZE: u32 = 1000;

/// How long the lock service has to pass its health check, including the time to connect.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the database remembers the idempotency key of a write.
const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone)]
pub enum Backend {
    Gateway(Client),
    Servers { locks: Locks, store: Arc<dyn Store> },
}

impl Backend {
    /// Describes the address, without credentials.
    pub fn describe(&self) -> String {
        match self {
            Self::Gateway(client) => format!("gateway {}", client.url()),
            Self::Servers { locks, store } if store.describe().starts_with(locks.service_name()) => {
                store.describe()
            }
            Self::Servers { locks, store } => format!("{} and {}", locks.service_name(), store.describe()),
        }
    }

    /// Returns whether the database is known to support protected tables. For a gateway it is not known.
    pub fn can_protect_tables(&self) -> bool {
        matches!(self, Self::Servers { locks, .. } if locks.fences().service_name() == "postgres")
    }

    /// Returns the protected tables. The list is empty for a gateway, which does not report them.
    pub async fn protected_tables(&self) -> anyhow::Result<Vec<ProtectedTable>> {
        let Self::Servers { locks, .. } = self else {
            return Ok(Vec::new());
        };
        self.run_request(locks.fences().protected_tables()).await
    }

    /// Acquires a lease. If the run of a job is skipped, the error is a [`fencegate::Skip`]. Set `is_retry`
    /// if an earlier call with the same nonce has failed.
    pub async fn acquire(
        &self,
        fence: &FenceName,
        kind: LeaseKind,
        options: AcquireOptions,
        is_retry: bool,
    ) -> anyhow::Result<LeaseGrant> {
        match self {
            Self::Gateway(client) => {
                let granted = client.acquire_grant_as(fence, kind, &options, is_retry).await;
                granted.map_err(|error| error.skip().map_or_else(|| error.into(), anyhow::Error::from))
            }
            Self::Servers { locks, .. } => Ok(self
                .run_request(locks.acquire_grant_as(fence, kind, options, RequestTimeout::DEFAULT))
                .await??),
        }
    }

    /// Releases the lease that a request with these options has got, if any.
    pub async fn undo_acquisition(
        &self,
        fence: &FenceName,
        kind: LeaseKind,
        options: &AcquireOptions,
    ) -> anyhow::Result<()> {
        match self {
            Self::Gateway(client) => Ok(client.undo_acquisition(fence, kind, options).await?),
            Self::Servers { locks, .. } => Ok(locks.undo_acquisition(fence, kind, options).await?),
        }
    }

    /// Returns whether each request to the database costs a new connection.
    pub fn is_short_of_connections(&self) -> bool {
        matches!(self, Self::Servers { locks, .. } if locks.fences().is_short_of_connections())
    }

    /// Renews a lease, and returns its TTL.
    pub async fn renew(&self, fence: &FenceName, token: &Token) -> anyhow::Result<Duration> {
        match self {
            Self::Gateway(client) => Ok(client.renew(fence, token).await?.term.ttl),
            Self::Servers { locks, .. } => Ok(self
                .run_fenced_request(fence, token, locks.renew(fence, token))
                .await?
                .ttl),
        }
    }

    /// Releases a lease. Returns whether the token was current until then. If a gateway does not let the
    /// client find that out, the result is `true`.
    pub async fn release(&self, fence: &FenceName, token: &Token) -> anyhow::Result<bool> {
        match self {
            Self::Gateway(client) => {
                let is_current = client.is_current(fence, token).await;
                client.release(fence, token).await?;
                Ok(is_current.unwrap_or(true))
            }
            Self::Servers { locks, .. } => self.run_request(locks.release(fence, token)).await,
        }
    }

    /// Releases a lease under which no work has begun, so that the fence does not stay reserved.
    pub async fn release_unused(&self, fence: &FenceName, token: &Token) -> anyhow::Result<()> {
        match self {
            Self::Gateway(client) => client.release_as(fence, token, true).await?,
            Self::Servers { locks, .. } => drop(locks.release_as(fence, token, true).await?),
        }
        Ok(())
    }

    /// Ends a lease without its token. With `lease_number`, it ends only that lease, and never a mere
    /// reservation. It then fails as for a lost lease if the token has another number.
    pub async fn force_release(
        &self,
        fence: &FenceName,
        lease_number: Option<i64>,
        reason: Option<&str>,
    ) -> anyhow::Result<ForcedRelease> {
        let lease_only = lease_number.is_some();
        match self {
            Self::Gateway(client) => Ok(client
                .force_release_as(fence, lease_number, reason, lease_only)
                .await?),
            Self::Servers { locks, .. } => {
                let options = ForceOptions {
                    by: crate::user_and_host(),
                    reason: reason.map(str::to_owned),
                    lease_only,
                };
                self.run_request(locks.force_release_as(fence, lease_number, options))
                    .await
            }
        }
    }

    /// Lets a job run again for a scheduled time. Returns `false` if that time is due anyway.
    pub async fn reopen(&self, fence: &FenceName, time: ScheduledTime) -> anyhow::Result<bool> {
        let Self::Servers { locks, .. } = self else {
            anyhow::bail!(
                "{} cannot reopen a time: give its database with --store",
                self.describe()
            )
        };
        self.run_request(locks.fences().reopen(fence, time)).await
    }

    /// Deletes free fences that have not been used for `idle`, and returns their number. A released lease
    /// counts from its acquisition, and an expired one from its end.
    pub async fn delete_idle_fences(&self, idle: Duration) -> anyhow::Result<u64> {
        let Self::Servers { locks, .. } = self else {
            anyhow::bail!(
                "{} deletes idle fences by itself: see its setting fence_keep",
                self.describe()
            )
        };
        let mut total = 0;
        loop {
            match self.run_request(locks.fences().delete_idle(idle)).await? {
                0 => return Ok(total),
                deleted => total += deleted,
            }
        }
    }

    /// Returns whether a token is current, even if it needs a renewal before it may write.
    pub async fn is_current(&self, fence: &FenceName, token: &Token) -> anyhow::Result<bool> {
        match self {
            Self::Gateway(client) => Ok(client.is_current(fence, token).await?),
            Self::Servers { locks, .. } => self.run_request(locks.is_current(fence, token)).await,
        }
    }

    /// Fails if a token may not write.
    pub async fn check(&self, fence: &FenceName, token: &Token) -> anyhow::Result<()> {
        match self {
            Self::Gateway(client) => Ok(client.check(fence, token).await?),
            Self::Servers { locks, .. } => {
                let digest = token.digest();
                self.run_fenced_request(fence, token, locks.fences().check(fence, &digest))
                    .await
            }
        }
    }

    /// Returns whether a lease must be renewed now, ahead of its next regular renewal. That is the case if
    /// another client has acquired the fence, if the lease was released by force, or if the database has
    /// restarted. Also returns `true` if the client may not read the fence. Returns `false` after other
    /// errors, and while the database is short of connections.
    pub async fn has_changed(&self, fence: &FenceName, token: &Token) -> bool {
        match self {
            Self::Gateway(client) => match client.fence(fence).await {
                // The fence does not show a restart, but a check makes the gateway renew the lease after one.
                // The check comes second, because the gateway counts a failed one as a refused token.
                Ok(Some(found)) if found.info.number == token.to_string() && found.info.held => {
                    let checked = client.check(fence, token).await;
                    checked.is_err_and(|error| error.is_refused() || error.is_lost())
                }
                Ok(_) => true,
                // Without the right to read, only a renewal can show a change.
                Err(error) => error
                    .problem()
                    .is_some_and(|problem| problem.name() == "forbidden"),
            },
            // Spare a server that is short of connections, and rely on the regular renewals.
            _ if self.is_short_of_connections() => false,
            Self::Servers { locks, .. } => {
                let checked = locks.fences().check(fence, &token.digest()).await;
                matches!(checked, Err(Error::Refused(_)))
            }
        }
    }

    /// Returns a fence and its holder, or `None` if its lock is free and the database has no such fence: it
    /// was never acquired, or was deleted as idle.
    pub async fn fence(&self, fence: &FenceName) -> anyhow::Result<Option<FenceStatus>> {
        match self {
            Self::Gateway(client) => Ok(client.fence(fence).await?),
            Self::Servers { locks, .. } => {
                let stored = self.run_request(locks.fences().fence(fence)).await?;
                // The lock service has its own timeouts.
                let described = locks.describe_fence(fence, stored, Duration::MAX).await;
                let exists = |status: &FenceStatus| status.info.granted_at.is_some() || status.info.held;
                Ok(described.map(FenceStatus::from).filter(exists))
            }
        }
    }

    /// Returns up to `limit` fences. Those that are neither held nor reserved are included only if
    /// `with_free` is set.
    pub async fn fences(
        &self,
        prefix: &str,
        with_free: bool,
        limit: usize,
    ) -> anyhow::Result<Vec<FenceInfo>> {
        let is_shown = |fence: &FenceInfo| with_free || fence.held || fence.reserved_for_ms.is_some();
        let (locks, mut fences) = match self {
            Self::Gateway(client) => {
                let fences = client.fences(prefix).try_filter(|fence| ready(is_shown(fence)));
                return Ok(fences.take(limit).try_collect().await?);
            }
            Self::Servers { locks, .. } => (locks, Vec::<FenceInfo>::new()),
        };
        let mut last = String::new();
        while fences.len() < limit {
            let page = if with_free {
                locks.fences().fences(prefix, &last, PAGE_SIZE)
            } else {
                locks.fences().fences_in_use(prefix, &last, PAGE_SIZE)
            };
            let mut page = self.run_request(page).await?;
            let Some(end) = page.last() else {
                break;
            };
            last = end.name.to_string();
            locks.describe_fences(&mut page).await;
            fences.extend(page.into_iter().map(FenceInfo::from).filter(is_shown));
        }
        fences.truncate(limit);
        Ok(fences)
    }

    /// Returns the held fences, without reading the free ones.
    pub async fn held_fences(&self, prefix: &str) -> anyhow::Result<Vec<FenceInfo>> {
        if let Self::Gateway(client) = self {
            return Ok(client.held_fences(prefix).try_collect().await?);
        }
        let mut fences = self.fences(prefix, false, usize::MAX).await?;
        fences.retain(|fence| fence.held);
        Ok(fences)
    }

    /// Returns the overview of the fences with a prefix. A gateway returns at most [`PAGE_SIZE`] entries of
    /// each list.
    pub async fn overview(&self, prefix: &str, limit: u32) -> anyhow::Result<Overview> {
        let locks = match self {
            Self::Gateway(client) => return Ok(client.overview(prefix, limit.min(PAGE_SIZE)).await?),
            Self::Servers { locks, .. } => locks,
        };
        // Report the database as healthy: if it is down, reading the overview fails anyway.
        let servers =
            async { describe_servers(locks, None, check_lock_service(locks, HEALTH_CHECK_TIMEOUT).await) };
        let overview = Overview::read(locks, &NameFilter::prefix(prefix), limit, servers).await;
        let mut overview = self.run_request(ready(overview)).await?;
        overview.lost_protections = match locks.fences().lost_protections().await {
            Err(Error::Database(DatabaseError::NotPermitted(_))) => Vec::new(),
            lost => self.run_request(ready(lost)).await?,
        };
        Ok(overview)
    }

    /// Reads a record. If there is a token, fails unless that token is current.
    pub async fn read(
        &self,
        fence: &FenceName,
        key: &RecordKey,
        token: Option<&Token>,
    ) -> anyhow::Result<Option<Record>> {
        match (self, token) {
            (Self::Gateway(client), None) => Ok(client.read(fence, key).await?),
            (Self::Gateway(client), Some(token)) => Ok(client.read_with(fence, token, key).await?),
            (Self::Servers { store, .. }, token) => {
                let record = self.run_request(store.read(fence, key)).await?;
                if let Some(token) = token {
                    // If the token is still current after the read, no later holder can have written before
                    // it.
                    self.check(fence, token).await?;
                }
                Ok(record)
            }
        }
    }

    pub async fn records(&self, fence: &FenceName, prefix: &str) -> anyhow::Result<Vec<RecordEntry>> {
        let (store, mut records) = match self {
            Self::Gateway(client) => return Ok(client.records(fence, prefix).try_collect().await?),
            Self::Servers { store, .. } => (store, Vec::<RecordEntry>::new()),
        };
        loop {
            let last = records
                .last()
                .map(|record| record.key.clone())
                .unwrap_or_default();
            let page = self
                .run_request(store.records(fence, prefix, &last, PAGE_SIZE))
                .await?;
            if page.is_empty() {
                return Ok(records);
            }
            records.extend(page.into_iter().map(RecordEntry::from));
        }
    }

    /// Writes a record once, however often it is called with the same idempotency key. Returns the new
    /// version, or `None` after a delete.
    pub async fn write(
        &self,
        fence: &FenceName,
        token: &Token,
        key: &RecordKey,
        change: Change,
        options: WriteOptions,
    ) -> anyhow::Result<Option<Version>> {
        let store = match self {
            Self::Gateway(client) => {
                return Ok(match change {
                    Change::Put(value) => Some(client.put(fence, token, key, &value, &options).await?),
                    Change::Merge(patch) => {
                        let patch = serde_json::from_str(patch.text())?;
                        Some(client.patch(fence, token, key, &patch, &options).await?)
                    }
                    Change::Delete => {
                        client.delete(fence, token, key, &options).await?;
                        None
                    }
                });
            }
            Self::Servers { store, .. } => store,
        };
        let write = Write {
            fence: fence.clone(),
            token: token.digest(),
            key: key.clone(),
            change,
            condition: options.condition,
        };
        let idempotency_key = options.idempotency_key.map(|text| {
            IdempotencyKey::new(
                "fencegate write",
                "",
                &[fence.as_str(), key.as_str()],
                &text,
                IDEMPOTENCY_TTL,
            )
        });
        let write = Transaction::from(write);
        let written = store.transact(&write, idempotency_key.as_ref());
        let written = written.map_err(|error| match error {
            StoreError::Operation { error, .. } => *error,
            error => error,
        });
        let outcome = match written.await {
            Ok(outcome) => outcome,
            Err(error) => return Err(self.write_error(fence, token, error).await),
        };
        Ok(outcome.written.first().and_then(|written| written.version))
    }

    /// Returns the newest rejections, of one fence or of all.
    pub async fn rejections(
        &self,
        fence: Option<&FenceName>,
        limit: u32,
    ) -> anyhow::Result<Vec<RejectionInfo>> {
        match self {
            Self::Gateway(client) => Ok(client
                .rejections(fence)
                .take(limit as usize)
                .try_collect()
                .await?),
            Self::Servers { locks, .. } => {
                let rejections = self
                    .run_request(locks.fences().rejections(fence, None, limit))
                    .await?;
                Ok(rejections.into_iter().map(RejectionInfo::from).collect())
            }
        }
    }

    /// Returns the newest leases of a fence, beginning with the present one.
    pub async fn history(&self, fence: &FenceName, limit: u32) -> anyhow::Result<Vec<HistoryEntry>> {
        match self {
            Self::Gateway(client) => Ok(client.history(fence).take(limit as usize).try_collect().await?),
            Self::Servers { locks, .. } => {
                let history = self.run_request(locks.history(fence, limit)).await?;
                Ok(history.into_iter().map(HistoryEntry::from).collect())
            }
        }
    }

    /// Returns the latest scheduled times of a job, oldest first.
    pub async fn scheduled_times(&self, fence: &FenceName) -> anyhow::Result<Vec<ScheduledTimeInfo>> {
        match self {
            Self::Gateway(client) => Ok(client.scheduled_times(fence).await?),
            Self::Servers { locks, .. } => {
                let times = self.run_request(locks.fences().recent_times(fence)).await?;
                Ok(times.into_iter().map(ScheduledTimeInfo::from).collect())
            }
        }
    }

    /// Returns the time since the last successful run, by the clock of the database.
    pub async fn last_success(&self, fence: &FenceName) -> anyhow::Result<Option<Duration>> {
        match self {
            Self::Gateway(client) => Ok(client.last_success(fence).await?),
            Self::Servers { locks, .. } => self.run_request(locks.fences().last_success(fence)).await,
        }
    }

    /// Finds out whether a refused token belongs to another fence. A gateway does that itself.
    pub async fn find_misplaced(&self, fence: &FenceName, token: &Token) -> Option<MisplacedToken> {
        let Self::Servers { locks, .. } = self else {
            return None;
        };
        MisplacedToken::find(&**locks.fences(), fence, &token.digest()).await
    }

    /// Awaits a request to the servers, and adds the database's address to a database error.
    async fn run_request<T, E: Into<anyhow::Error>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> anyhow::Result<T> {
        request.await.map_err(|error| self.name_database(error.into()))
    }

    /// Like [`Self::run_request`], for a request with a token. Explains the refusal of another fence's token.
    async fn run_fenced_request<T, E: Into<anyhow::Error>>(
        &self,
        fence: &FenceName,
        token: &Token,
        request: impl Future<Output = Result<T, E>>,
    ) -> anyhow::Result<T> {
        let error = match self.run_request(request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let status = ExitStatus::of(&error);
        let misplaced = match status {
            ExitStatus::Refused | ExitStatus::LeaseLost => self.find_misplaced(fence, token).await,
            _ => None,
        };
        Err(misplaced.map_or(error, |token| Failure::error(status, token.to_string())))
    }

    /// Explains the error of a write. Records a refusal in the rejection log, as a gateway would.
    async fn write_error(&self, fence: &FenceName, token: &Token, error: StoreError) -> anyhow::Error {
        let (StoreError::Refused(refusal), Self::Servers { locks, .. }) = (&error, self) else {
            return self.name_database(error.into());
        };
        let misplaced = self.find_misplaced(fence, token).await;
        let log = RejectionLog::new(locks.fences().clone(), RejectionSource::Guard);
        let reason = rejection_reason(refusal, misplaced.as_ref());
        log.record_write(refusal, reason, &crate::user_and_host(), None);
        log.flush().await;
        match misplaced {
            Some(token) => Failure::error(ExitStatus::Refused, token.to_string()),
            None => error.into(),
        }
    }

    /// Adds the address to errors of the database.
    fn name_database(&self, error: anyhow::Error) -> anyhow::Error {
        if database_error(&error).is_some() {
            error.context(self.describe())
        } else {
            error
        }
    }
}

/// Renews the leases of `fencegate run`.
impl LeaseProvider for Backend {
    type Error = anyhow::Error;

    fn spreads_renewals(&self) -> bool {
        self.is_short_of_connections()
    }

    fn hedges_renewals(&self) -> bool {
        match self {
            Self::Gateway(client) => client.hedges_renewals(),
            Self::Servers { locks, .. } => locks.hedges_renewals(),
        }
    }

    async fn renew_lease(
        &self,
        fence: &FenceName,
        token: &Token,
        ttl: Duration,
        timeout: RequestTimeout,
    ) -> anyhow::Result<Term> {
        Ok(match self {
            Self::Gateway(client) => client.renew_lease(fence, token, ttl, timeout).await?,
            Self::Servers { locks, .. } => locks.renew_lease(fence, token, ttl, timeout).await?,
        })
    }

    async fn resume_lease(&self, fence: &FenceName, token: &Token, ttl: Duration) -> anyhow::Result<Term> {
        Ok(match self {
            Self::Gateway(client) => client.resume_lease(fence, token, ttl).await?,
            Self::Servers { locks, .. } => locks.resume_lease(fence, token, ttl).await?,
        })
    }

    async fn release_lease(&self, fence: &FenceName, token: &Token) -> anyhow::Result<()> {
        match self {
            Self::Gateway(client) => client.release_lease(fence, token).await?,
            Self::Servers { locks, .. } => locks.release_lease(fence, token).await?,
        }
        Ok(())
    }

    async fn finish_lease(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> anyhow::Result<()> {
        match self {
            Self::Gateway(client) => client.finish_lease(fence, token, outcome).await?,
            Self::Servers { locks, .. } => locks.finish_lease(fence, token, outcome).await?,
        }
        Ok(())
    }

    async fn finish_scheduled_run(
        &self,
        fence: &FenceName,
        token: &Token,
        outcome: Outcome,
    ) -> anyhow::Result<Verdict> {
        Ok(match self {
            Self::Gateway(client) => client.finish_scheduled_run(fence, token, outcome).await?,
            Self::Servers { locks, .. } => locks.finish_scheduled_run(fence, token, outcome).await?,
        })
    }

    fn run_error(error: Error) -> anyhow::Error {
        error.into()
    }

    fn is_lost(error: &anyhow::Error) -> bool {
        ExitStatus::of(error) == ExitStatus::LeaseLost
    }

    fn lost() -> anyhow::Error {
        Error::LeaseLost.into()
    }
}
