//! The rule: a fence has one current token, and only that token may write.
//!
//! A database keeps one row for each fence, with the hash of the current token. [`Fences`] changes that row
//! when it acquires, renews and releases. A [`FencedTransaction`] checks the row before it writes, and keeps
//! the token from changing until it ends. So a new holder never overlaps with a transaction of an old one. In
//! Postgres, both are SQL functions in `sql/`. The module `sqlite` has the same rule in Rust.

pub(crate) mod claim;
mod fenced_transaction;
mod history;
#[cfg(feature = "postgres-base")]
mod lease_batches;
mod listing;
mod misplaced_token;
#[cfg(feature = "postgres-base")]
mod notifications;
#[cfg(feature = "postgres-base")]
pub mod postgres;
pub mod recent_times;
pub mod rejections;
mod run;
mod scheduled_time;
#[cfg(feature = "sqlite-base")]
pub mod sqlite;

use std::{fmt, time::Duration};

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use serde::Serialize;
use time::OffsetDateTime;
use uuid::Uuid;

pub use self::fenced_transaction::{Database, FencedTransaction, Isolation};
pub use history::{Ending, ForceOptions, Holding, Outcome, TroubledFence};
pub use listing::{JobStatus, Listing, NameFilter, TableRefusal};
pub use misplaced_token::MisplacedToken;
pub use run::{JobTransaction, RunEnd, RunRequest, RunState, Verdict};
pub use scheduled_time::{ScheduledTime, ScheduledTimeError};

use crate::{
    database::{DatabaseId, QueueDeadline},
    error::{Error, LockHolder, Refusal, RefusalReason},
    types::{
        name::FenceName,
        token::{Nonce, Secret, Token, TokenDigest},
    },
};
use recent_times::TimeOutcome;
use rejections::{Rejection, StoredRejection};

/// A fence, as its row in the database describes it. For display, `Locks` then replaces `is_held`, `label`
/// and `expires_in` by what the lock service says, and counts the waiters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    /// The name of the fence.
    pub name: FenceName,
    /// Number of the current token, or of the last one.
    pub number: i64,
    /// Whether a token is current and its lease has not expired.
    pub is_held: bool,
    /// The lock service that the current lease came from.
    pub service: String,
    /// The label with which the holder describes itself.
    pub label: String,
    /// When the last token was granted; `None` if none was.
    pub granted_at: Option<OffsetDateTime>,
    /// Time until the lease expires, if that is known.
    pub expires_in: Option<Duration>,
    /// Number of waiting clients, if they were counted. `Fences` and `FenceAdmin` leave it `None`.
    pub waiting: Option<u64>,
    /// How long no other client can acquire the fence, even if the lease ends earlier.
    pub reserved_for: Option<Duration>,
    /// The scheduled time of the run that holds the fence.
    pub scheduled_for: Option<ScheduledTime>,
    /// Whether the lock's holder uses another database. Only the lock service knows that.
    pub is_held_for_other_database: bool,
}

impl Fence {
    /// Returns a fence that this database has never granted. Its lock may still be held in a lock service.
    pub(crate) fn never_acquired(name: FenceName, service: &str) -> Self {
        Self {
            name,
            number: 0,
            is_held: false,
            service: service.into(),
            label: String::new(),
            granted_at: None,
            expires_in: None,
            waiting: None,
            reserved_for: None,
            scheduled_for: None,
            is_held_for_other_database: false,
        }
    }

    /// Returns the reservation that keeps other clients from acquiring the fence, even after its lease has
    /// ended.
    pub(crate) fn reservation(&self) -> Option<LockHolder> {
        let reserved_for = self.reserved_for?;
        Some(LockHolder::reservation(&self.label, reserved_for))
    }

    /// Returns the holder of the token, unless its lease has expired.
    pub(crate) fn holder(&self) -> Option<LockHolder> {
        self.is_held.then(|| LockHolder {
            number: Some(self.number),
            label: self.label.clone(),
            expires_in: self.expires_in,
            is_external: false,
        })
    }

    /// Returns the holder of an unexpired lease that did not come from this lock service. A token from a
    /// plain `fencegate.take` does not count, because the database does not learn when its lock ends.
    pub(crate) fn holder_outside(&self, service: &str) -> Option<LockHolder> {
        self.holder()
            .filter(|holder| self.service != service && holder.expires_in.is_some())
    }

    /// Replaces what the database knows of the lock by what the lock service says.
    pub(crate) fn update_lock(&mut self, holder: Option<&LockHolder>, waiting: Option<u64>) {
        self.waiting = waiting;
        self.is_held = holder.is_some();
        if let Some(holder) = holder {
            self.label.clone_from(&holder.label);
            self.expires_in = holder.expires_in;
        }
    }
}

/// The state of a fence that [`Fences::take`] compares. The caller must read it before acquiring the lock. A
/// delayed request, which arrives after the lock has ended, is then rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceState {
    /// The number that the next token must exceed: that of the current token, or of the last one. A new fence
    /// starts no lower than any deleted one.
    pub number: i64,
    /// The present run of the database server.
    pub server_run: String,
    /// A value that changes when a lease is released by force, a lost lock is regained, or the fence is
    /// deleted as idle.
    pub generation: String,
}

/// A request for a lease that the database itself grants.
#[derive(Debug, Clone)]
pub struct AcquireRequest {
    /// The fence.
    pub fence: FenceName,
    /// If set, requests any one of this many slots of the fence. Requires [`Fences::has_queue`].
    /// `once` and `over` are then ignored.
    pub slots: Option<u32>,
    /// How long the lease lasts after its last renewal.
    pub ttl: Duration,
    /// How long no other client can acquire the fence, counted from now, even if the lease ends earlier.
    pub once: Option<Duration>,
    /// The label with which the holder describes itself.
    pub label: String,
    /// The caller's random value, from which the token's secret is derived.
    pub nonce: Nonce,
    /// The number that the fence must still have. A delayed request therefore acquires nothing if another
    /// lease was granted in between.
    pub over: i64,
    /// Whether the caller retries if it does not get the fence, and keeps its position in the queue until
    /// then. With `None`, or with `once`, the caller does not join the queue, and may overtake the waiters.
    /// For slots, `None` counts as `Some(false)`.
    pub waits: Option<bool>,
}

/// The result of [`Fences::acquire`].
#[derive(Debug)]
pub enum Acquisition {
    /// The fence or slot of the new lease, and its token.
    Granted(FenceName, Token),
    /// Another client holds or has reserved the fence, or is ahead in the queue. Or the request's `over` is
    /// outdated, in which case the fence may be free.
    NotGranted {
        /// The number of the current token, or of the last one. For slots, it is the request's `over`.
        number: i64,
        /// The shortest pause before the next request. Waiters far back in the database's queue poll rarely.
        pause: Duration,
    },
}

/// A request for a token, from the holder of a lock that another service has granted.
#[derive(Debug, Clone)]
pub struct TakeRequest<'a> {
    /// The fence.
    pub fence: &'a FenceName,
    /// The state of the fence before the lock was acquired. Its server run and generation must still be
    /// current.
    pub before: &'a FenceState,
    /// The condition on the fence's number.
    pub condition: TakeCondition,
    /// The caller's random value, from which the token's secret is derived.
    pub nonce: &'a Nonce,
    /// Name of the lock service.
    pub service: &'static str,
    /// The label with which the holder describes itself.
    pub label: &'a str,
    /// Reserves the fence: see [`AcquireRequest::once`].
    pub once: Option<Duration>,
    /// The TTL of the lock. If it is set, the row stores the lease's expiry time, so that clients of other
    /// services wait for it. The request is then also rejected while another service has an unexpired lease.
    pub ttl: Option<Duration>,
}

/// Why a holder releases its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// It no longer needs the fence.
    Plain,
    /// No work has begun under the token. So the fence does not stay reserved, and the history leaves it out.
    Unused,
    /// Its job has ended.
    Job(Outcome),
}

/// The condition of a [`TakeRequest`] on the fence's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeCondition {
    /// The lock's number must be above the fence's, and becomes the token's number.
    Above(i64),
    /// The fence must still have this number. The token gets the next one.
    Over(i64),
}

/// What a member of a group that shares fences knows, for [`Fences::share`].
#[derive(Debug, Clone)]
pub struct ShareRequest {
    /// The member's slot, such as `billing.slot-2`.
    pub slot: FenceName,
    /// How many fences the group shares.
    pub total: usize,
    /// How many of them the member has.
    pub held: usize,
    /// The fences among which to look for free ones.
    pub candidates: Vec<FenceName>,
    /// Whether the member cannot work, so that the others should leave no room for it.
    pub sits_out: bool,
}

/// The result of [`Fences::share`]. It is only advice: the leases decide who may write.
#[derive(Debug)]
pub struct ShareAdvice {
    /// How many fences the member should hold, or `None` while its slot is not held.
    pub quota: Option<usize>,
    /// As many free candidates as the member lacks, or fewer.
    pub free: Vec<FenceName>,
}

/// The fences in a database: one row each, with the current token.
///
/// The methods that an acquisition may have to queue for take its [`QueueDeadline`]. In Postgres, renewals
/// and releases ignore it, because they do not use the acquisitions' share of the pool.
#[async_trait]
pub trait Fences: Jobs + FenceAdmin {
    /// Returns the name of this database as a lock service: `postgres` or `sqlite`.
    fn service_name(&self) -> &'static str;

    /// Returns the identity of this database, which its locks in other services carry.
    async fn database_id(&self) -> Result<DatabaseId, Error> {
        Ok(DatabaseId::default())
    }

    /// Returns the pool, if the database is Postgres.
    #[cfg(feature = "postgres-base")]
    fn postgres_pool(&self) -> Option<&crate::database::postgres::PrimaryPool> {
        None
    }

    /// Returns how many connections acquisitions may use at a time.
    fn acquisition_connections(&self) -> usize {
        1
    }

    /// Returns whether the server is running short of connections, so that each request of this process opens
    /// a new one. The caller should then send few requests.
    fn is_short_of_connections(&self) -> bool {
        false
    }

    /// Returns whether the database keeps a queue of waiters, for fences and for their slots.
    fn has_queue(&self) -> bool {
        false
    }

    /// Lets later waiters pass this one until its next request, and returns when to send that. Returns `None`
    /// if the database cannot keep the waiter's position.
    async fn suspend_waiter(
        &self,
        fence: &FenceName,
        nonce: &Nonce,
        deadline: QueueDeadline,
    ) -> Option<Duration> {
        let _ = (fence, nonce, deadline);
        None
    }

    /// Counts a client that waits for a running job among the fence's waiters, for the next three seconds or
    /// no longer. It holds up no other waiter. Requires [`Fences::has_queue`].
    async fn note_waiting_run(
        &self,
        fence: &FenceName,
        waiter: Uuid,
        waits: bool,
        deadline: QueueDeadline,
    ) -> Result<(), Error> {
        let _ = (fence, waiter, waits, deadline);
        Ok(())
    }

    /// Returns a stream that yields when the waiter with this nonce should retry. It may miss releases.
    fn notifications(&self, nonce: &Nonce) -> BoxStream<'static, ()> {
        let _ = nonce;
        Box::pin(stream::pending())
    }

    /// Returns one fence, or `None` if it was never acquired, or was deleted as idle.
    async fn fence(&self, fence: &FenceName) -> Result<Option<Fence>, Error>;

    /// Returns the state that [`Fences::take`] compares.
    async fn state(&self, fence: &FenceName, deadline: QueueDeadline) -> Result<FenceState, Error>;

    /// Like [`Fences::state`], and also returns the secret for the tokens of external locks. No client of a
    /// gateway can guess it, and all processes that use this database read the same value.
    async fn state_with_secret(&self, fence: &FenceName) -> Result<(FenceState, String), Error>;

    /// Sends a cheap request that queues behind the acquisitions of this process, so its duration shows how
    /// long that queue is. Returns whether it has succeeded.
    async fn probe(&self, fence: &FenceName) -> bool {
        self.state(fence, QueueDeadline::NONE).await.is_ok()
    }

    /// Acquires a lease that this database itself grants, unless another client holds or has reserved the
    /// fence.
    ///
    /// # Cancel safety
    /// The fence may or may not be acquired.
    async fn acquire(&self, request: &AcquireRequest, deadline: QueueDeadline) -> Result<Acquisition, Error>;

    /// Returns the token that was granted to a request with this nonce, if it is still current. Pass
    /// `lock_ttl` if the caller renews its lock in another service, to extend the expiry time in the row.
    /// Postgres extends that time even without `lock_ttl`.
    async fn repeat_grant(
        &self,
        fence: &FenceName,
        nonce: &Nonce,
        lock_ttl: Option<Duration>,
        deadline: QueueDeadline,
    ) -> Result<Option<Token>, Error> {
        // This finds only a token of the present server run. In SQLite, no other token is current.
        let state = self.state(fence, deadline).await?;
        let token = Token {
            number: state.number,
            secret: Secret::new(nonce, &state.server_run),
        };
        let confirmed = match (self.check(fence, &token.digest()).await, lock_ttl) {
            (Ok(()), Some(ttl)) => self.extend(fence, &token, ttl, deadline).await,
            (checked, _) => checked,
        };
        match confirmed {
            Err(Error::Refused(_) | Error::LeaseLost) => Ok(None),
            confirmed => confirmed.map(|()| Some(token)),
        }
    }

    /// Returns the slot of the semaphore `name` that was granted to a request with this nonce, if its lease
    /// has not expired. Postgres also extends that lease.
    async fn repeat_slot_grant(
        &self,
        name: &FenceName,
        nonce: &Nonce,
        deadline: QueueDeadline,
    ) -> Result<Option<FenceName>, Error> {
        for slot in self.fences_in_use(&name.slot_prefix(), "", u32::MAX).await? {
            let slot_nonce = nonce.for_fence(&slot.name);
            if slot.is_held
                && self
                    .repeat_grant(&slot.name, &slot_nonce, None, deadline)
                    .await?
                    .is_some()
            {
                return Ok(Some(slot.name));
            }
        }
        Ok(None)
    }

    /// Fails if one transaction could not enter so many fences.
    async fn require_fence_count(&self, count: usize) -> Result<(), Error> {
        let _ = count;
        Ok(())
    }

    /// Advises a member of a group that shares fences.
    ///
    /// # Errors
    /// [`Error::Option`] unless the database is Postgres.
    async fn share(&self, request: &ShareRequest) -> Result<ShareAdvice, Error> {
        let _ = request;
        Err(Error::Option(
            "to share fences, the database must be Postgres".into(),
        ))
    }

    /// Records that one attempt of a proxy's request is about to deliver its lease to the client. Returns
    /// `false` if the lease must not be delivered any more. Only Postgres keeps such records.
    async fn record_delivery(&self, fence: &FenceName, nonce: &Nonce, attempt: Uuid) -> Result<bool, Error> {
        let _ = (fence, nonce, attempt);
        Ok(true)
    }

    /// Records that an attempt has not delivered its lease. Returns the lease's token if no other attempt has
    /// delivered it, or ever will.
    async fn cancel_delivery(
        &self,
        fence: &FenceName,
        nonce: &Nonce,
        attempt: Uuid,
    ) -> Result<Option<Token>, Error> {
        let _ = (fence, nonce, attempt);
        Ok(None)
    }

    /// Grants a token to the holder of a lock in another service. Once the token is returned, no transaction
    /// under an older one can commit. Returns `None` if the condition does not hold, if `before` is outdated,
    /// if another client has reserved the fence, or if another service has an unexpired lease.
    ///
    /// # Cancel safety
    /// The token may or may not be replaced.
    async fn take(&self, request: &TakeRequest<'_>, deadline: QueueDeadline) -> Result<Option<Token>, Error>;

    /// Renews a lease, and returns its TTL if this database granted it. An expired lease can be renewed too,
    /// as long as no other client has acquired the fence.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lease is over.
    async fn renew(
        &self,
        fence: &FenceName,
        token: &Token,
        deadline: QueueDeadline,
    ) -> Result<Option<Duration>, Error>;

    /// Renews the lease of a client that has just renewed its lock in another service, for this TTL. Postgres
    /// ignores `ttl`, and uses the one in the fence's row.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lease is over.
    async fn extend(
        &self,
        fence: &FenceName,
        token: &Token,
        ttl: Duration,
        deadline: QueueDeadline,
    ) -> Result<(), Error>;

    /// Renews the lease of a client that had lost its lock in another service, and has acquired it again. The
    /// fence gets a new generation, which rejects a delayed [`Fences::take`] from a client that held the lock
    /// in between.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lease is over.
    async fn regain(&self, fence: &FenceName, token: &Token, ttl: Duration) -> Result<(), Error>;

    /// Releases a lease, so that its token can no longer write. Returns whether the token was current until
    /// then, and no failover or restore had broken its lease. Postgres also returns `false` if the caller
    /// reports a success for a scheduled run that has failed.
    ///
    /// # Errors
    /// `DatabaseError::OutcomeRequired` if a [`Release::Plain`] would store the success of a scheduled run.
    ///
    /// # Cancel safety
    /// The lease may or may not be released.
    async fn release(
        &self,
        fence: &FenceName,
        token: &Token,
        release: Release,
        deadline: QueueDeadline,
    ) -> Result<bool, Error>;

    /// Releases the lease of a fence without its token, and returns whether there was a lease. If `number` is
    /// given, a lease with another number is left alone.
    async fn force_release(
        &self,
        fence: &FenceName,
        number: Option<i64>,
        options: &ForceOptions,
    ) -> Result<bool, Error>;

    /// Lets a lease of this lock service expire now, because the service has lost its lock. The history then
    /// does not take the holder's release for a clean one.
    async fn record_lost_lock(&self, fence: &FenceName, token: &Token, service: &str) -> Result<(), Error>;

    /// Checks whether a token may write now. The result may already be outdated when it arrives.
    ///
    /// # Errors
    /// [`Error::Refused`] if it may not.
    async fn check(&self, fence: &FenceName, token: &TokenDigest) -> Result<(), Error>;
}

/// The runs of scheduled jobs: one success for each scheduled time.
#[async_trait]
pub trait Jobs: Send + Sync {
    /// Returns the latest scheduled time for which a run of the job has succeeded.
    async fn done_for(&self, fence: &FenceName) -> Result<Option<ScheduledTime>, Error>;

    /// Returns whether the job is due for a scheduled time, or why it is not.
    async fn run_state(
        &self,
        fence: &FenceName,
        run: RunRequest,
        deadline: QueueDeadline,
    ) -> Result<RunState, Error>;

    /// Marks a lease as the run for a scheduled time. Its release then stores a success, unless the run has
    /// failed. Returns `false` if that time is not due, or if the token is not current.
    async fn begin_run(
        &self,
        fence: &FenceName,
        token: &Token,
        run: RunRequest,
        deadline: QueueDeadline,
    ) -> Result<bool, Error>;

    /// Releases the lease of a job, and returns its verdict. For a scheduled run, a repeated call returns the
    /// same verdict.
    async fn end_run(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> Result<RunEnd, Error>;

    /// Lets a job run again for a scheduled time, even without a backfill. Returns `false` if that time is
    /// already due. Fails while the run for that time still holds the fence.
    async fn reopen(&self, fence: &FenceName, time: ScheduledTime) -> Result<bool, Error>;
}

/// Operations for operators: listing fences and rejections, and deleting idle fences.
#[async_trait]
pub trait FenceAdmin: fmt::Debug + Send + Sync {
    /// Returns up to `limit` fences whose names begin with `prefix` and come after `after`, in byte order.
    async fn fences(&self, prefix: &str, after: &str, limit: u32) -> Result<Vec<Fence>, Error>;

    /// Like [`FenceAdmin::fences`], but leaves out the fences that a client can acquire now.
    async fn fences_in_use(&self, prefix: &str, after: &str, limit: u32) -> Result<Vec<Fence>, Error>;

    /// Like [`FenceAdmin::fences`], for the fences that match a filter. It may have to read all fences.
    async fn search(
        &self,
        filter: &NameFilter,
        is_held: Option<bool>,
        after: &str,
        limit: u32,
    ) -> Result<Vec<Fence>, Error>;

    /// Returns the held fences, and then the reserved ones. The total counts only the held ones. Those in
    /// `awaited` or with waiters in the database come first, and then the longest held.
    async fn longest_held(
        &self,
        filter: &NameFilter,
        awaited: &[String],
        limit: u32,
    ) -> Result<Listing<Fence>, Error>;

    /// Returns the length of the database's own queue for each of these fences, if it has such queues.
    async fn count_waiters(&self, fences: &[&str]) -> Result<Vec<Option<u64>>, Error> {
        Ok(vec![None; fences.len()])
    }

    /// Deletes free fences that have not been used for `idle`, and returns how many it has deleted. A
    /// released lease counts from its acquisition, and an expired one from its end. One call deletes a
    /// limited number, so repeat it until it returns 0. Old tokens are still refused afterwards.
    async fn delete_idle(&self, idle: Duration) -> Result<u64, Error>;

    /// Returns the fence whose current token this is.
    async fn fence_of_token(&self, token: &TokenDigest) -> Result<Option<FenceName>, Error>;

    /// Stores refusals. The oldest ones are deleted when there are too many.
    async fn store_rejections(&self, rejections: &[Rejection]) -> Result<(), Error>;

    /// Returns up to `limit` rejections of one fence or of all fences, newest first. With `before`, returns
    /// only those with a lower id.
    async fn rejections(
        &self,
        fence: Option<&FenceName>,
        before: Option<i64>,
        limit: u32,
    ) -> Result<Vec<StoredRejection>, Error>;

    /// Returns up to `limit` leases of a fence, newest first; with `before`, only those with a lower number.
    async fn history(
        &self,
        fence: &FenceName,
        before: Option<i64>,
        limit: u32,
    ) -> Result<Vec<Holding>, Error>;

    /// Returns the time since a run under the fence or one of its slots last succeeded, by the database's
    /// clock. If the history has jobs, only they count.
    async fn last_success(&self, fence: &FenceName) -> Result<Option<Duration>, Error>;

    /// Returns the latest scheduled times of a job, oldest first.
    async fn recent_times(&self, fence: &FenceName) -> Result<Vec<(ScheduledTime, TimeOutcome)>, Error>;

    /// Returns the jobs, overdue and failed ones first, or `None` if this database cannot list them.
    async fn jobs(&self, filter: &NameFilter, limit: u32) -> Result<Option<Listing<JobStatus>>, Error> {
        let _ = (filter, limit);
        Ok(None)
    }

    /// Returns up to `limit` fences with a lease that has failed, expired or been released by force in the
    /// last 24 hours, newest first.
    async fn troubled(&self, filter: &NameFilter, limit: u32) -> Result<Vec<TroubledFence>, Error>;

    /// Returns the newest rejection of up to `limit` fences in the last 24 hours, newest first. Refused
    /// writes take precedence over those that were only reported.
    async fn recent_rejections(&self, filter: &NameFilter, limit: u32)
    -> Result<Vec<StoredRejection>, Error>;

    /// Returns the latest write that each of up to `limit` protected tables has refused, newest first.
    async fn table_refusals(&self, limit: u32) -> Result<Vec<TableRefusal>, Error> {
        let _ = limit;
        Ok(Vec::new())
    }

    /// Copies the latest refusals of protected tables, before those of other tables replace them.
    async fn copy_table_refusal(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the tables that fences protect. In Postgres, only its operators may see them.
    async fn protected_tables(&self) -> Result<Vec<ProtectedTable>, Error> {
        Ok(Vec::new())
    }

    /// Returns the fences whose commands under `fencegate run` have never written with their token, although
    /// the database has tables in optional mode.
    async fn jobs_without_token(&self, filter: &NameFilter, limit: u32) -> Result<Vec<FenceName>, Error> {
        let _ = (filter, limit);
        Ok(Vec::new())
    }

    /// Returns the tables that have lost their protection. Takes no lock on them.
    async fn lost_protections(&self) -> Result<Vec<LostProtection>, Error> {
        Ok(Vec::new())
    }
}

/// A table that was protected, and is not any more.
#[derive(Debug, Clone, PartialEq, Serialize, serde::Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "postgres-base", derive(sqlx::FromRow))]
pub struct LostProtection {
    /// Its name, with its schema.
    pub table: String,
    /// Its fence; null if a column names the fence of each row, and in optional mode.
    pub fence: Option<String>,
    /// A code for the problem, such as `trigger-changed`. Later versions may add codes.
    pub cause: String,
    /// What has happened to the protection.
    pub problem: String,
    /// The SQL statement with which the table's owner protects it again.
    pub remedy: String,
}

/// A table whose triggers check the tokens of its writers.
#[derive(Debug, Clone, Serialize, serde::Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "postgres-base", derive(sqlx::FromRow))]
pub struct ProtectedTable {
    /// Its name, with its schema.
    pub table: String,
    /// The fence, unless a column names it in each row, or the mode is `optional`.
    pub fence: Option<String>,
    /// The column that names the fence.
    pub column: Option<String>,
    /// What precedes the column's text in the fence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fence_prefix: Option<String>,
    /// `enforce`, `report` or `optional`, or `NOT PROTECTED` if its triggers were dropped or changed.
    pub mode: String,
    /// Which of `insert`, `update` and `delete` are checked, unless all three are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations: Option<Vec<String>>,
    /// Whether it is known to have been protected in optional mode, even if it is not protected any more.
    #[serde(skip)]
    pub is_optional: bool,
}
