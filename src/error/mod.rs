//! The error of leases, locks and fenced transactions.
//!
//! Each layer has one error type, and converts those below it: the SQLSTATEs of class `ZF`, `DatabaseError`,
//! [`Error`], the gateway's `StoreError` and `ApiError`, and `ClientError`. The guard returns `sqlx::Error`,
//! which `?` converts. Code branches on variants and SQLSTATEs. It matches a message only where a server or a
//! library has no code for the cause, as for etcd, SQLite and TLS.

mod refusal;
#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
mod sqlx_error;

use std::time::Duration;

pub use self::refusal::{Refusal, RefusalReason};
#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
pub(crate) use self::sqlx_error::{LEASE_IS_OVER_PARAMETER, after_commit, before_commit, names_loss};
use crate::{
    database::DatabaseError,
    types::name::{FenceName, NameError},
};

/// The error of the library: it says why a lease could not be acquired, renewed, released or used.
///
/// To decide what to do next, call [`Error::needs_new_lease`] and [`Error::is_retryable`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The string is not a valid [`FenceName`].
    #[error(transparent)]
    Name(#[from] NameError),
    /// An argument or an option is invalid, or the call is not possible in this setup. The message says what
    /// to change.
    #[error("{0}")]
    Option(String),
    /// The fence was still held or reserved when the wait ended.
    #[error("{fence} is held{}", describe_holder(.holder.as_deref()))]
    Held {
        /// The fence.
        fence: FenceName,
        /// The holder, if the lock service reports it.
        holder: Option<Box<LockHolder>>,
    },
    /// The caller tried to acquire a fence inside work that already holds it. Locks are not re-entrant, so
    /// that wait would never end.
    #[error("this task already holds {0}, and locks are not re-entrant: pass the existing lease on")]
    HeldByCaller(FenceName),
    /// The lease has ended: it has expired or was released, or another client holds the fence.
    #[error("the lease is over: acquire the fence again, which gives a new token")]
    LeaseLost,
    /// A job is declared exactly once, or has called [`Lease::complete`](crate::Lease::complete), and the
    /// database does not have that commit. The run has failed, and its time is still due.
    #[error(
        "job \"{0}\" has failed: the database has no record of its completion. Either it never reached \
         complete, or it called complete, but that transaction did not commit or was lost in a failover. Run \
         the job again"
    )]
    NotCompleted(FenceName),
    /// An earlier transaction of this run has committed [`Lease::complete`](crate::Lease::complete). The run
    /// has succeeded, and this transaction cannot commit.
    #[error(
        "job \"{0}\" is done already: an earlier transaction of this run has completed it, so do not retry"
    )]
    AlreadyCompleted(FenceName),
    /// A job or a leader left a write uncommitted. The run has failed, and a scheduled time is still due.
    #[error("job \"{0}\" has failed, because it left a transaction open: commit before the job ends")]
    TransactionLeftOpen(FenceName),
    /// The work of a job has ended, and the database could not be asked whether the run has succeeded. Run
    /// the job again for the same scheduled time: it is skipped if it has succeeded.
    #[error(
        "the outcome of job \"{fence}\" is unknown: {cause}. Run it again: it will be skipped if it has \
         succeeded"
    )]
    VerdictUnknown {
        /// The job's fence.
        fence: FenceName,
        /// Why the last request failed.
        cause: String,
    },
    /// The database has refused the token, and nothing was changed. The [`Refusal`] says why.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// The database is unavailable, or has rejected a request. The [`DatabaseError`] says whether anything
    /// may have changed, and whether a retry can help.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// A statement failed, and this is sqlx's error with its SQLSTATE. `?` turns the errors of your own
    /// statements into this one, except for conflicts, outages and broken connections: those become an
    /// [`Error::Database`].
    #[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
    #[error(transparent)]
    Sql(sqlx::Error),
    /// The lock service cannot be reached, or did not respond in time.
    #[error("the lock service {service} is unavailable: {detail}")]
    LockServiceUnavailable {
        /// The service and its address, without credentials.
        service: String,
        /// Why the request failed.
        detail: String,
    },
    /// The lock service returned something that fencegate cannot have stored.
    #[error("the lock service {service} returned unexpected data: {detail}")]
    LockServiceCorrupt {
        /// The service and its address, without credentials.
        service: String,
        /// A description of the unexpected data.
        detail: String,
    },
    /// The URL of the lock service is invalid. No request was sent. You get this error when you connect,
    /// inside `ConnectError::Locks`.
    #[error("the URL of the lock service {service} cannot be used: {detail}")]
    LockServiceUrl {
        /// The kind of service.
        service: &'static str,
        /// What is wrong, and what to write instead.
        detail: String,
    },
    /// The lock was acquired by a program that does not use fencegate, so fencegate does not release it.
    #[error("the lock of {0} was acquired without fencegate: release it with the program that holds it")]
    ExternalLock(FenceName),
    /// A client has sent the number of an external lock to the gateway instead of a token, but no such lock
    /// is held now. [`Error::needs_new_lease`] is true for this error.
    #[error(
        "no external lock with the number {number} is held on {fence}: if you hold the lock, send the create \
         revision of its etcd key ($ETCD_LOCK_REV is higher after a wait) or the czxid of its znode. \
         Otherwise acquire the lock again, or send the whole token of a lease"
    )]
    ExternalLockNotHeld {
        /// The fence.
        fence: FenceName,
        /// The number that the client sent.
        number: i64,
    },
    /// The connection is not in a transaction, so a token would guard nothing.
    #[error("no transaction is open: begin one with sqlx before entering a fence")]
    NotInTransaction,
    /// The connection is inside a savepoint. A rollback to that savepoint would leave the fence, and later
    /// writes would not be guarded.
    #[error(
        "a fence cannot be entered inside a savepoint, because a rollback to the savepoint would remove the \
         guard: enter the fence first"
    )]
    InSavepoint,
}

impl Error {
    /// Returns `true` if the error says that the lease has ended, or that its token is stale. You must then
    /// acquire the fence again, and reread the data that you are going to change.
    ///
    /// If you have the lease, call its method `is_loss`, which also recognizes the errors of a fenced pool.
    pub fn needs_new_lease(&self) -> bool {
        match self {
            Self::ExternalLockNotHeld { .. } => true,
            #[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
            Self::Sql(error) => names_loss(error),
            _ => self.is_lost() || self.is_stale(),
        }
    }

    /// Returns `true` for [`Error::LeaseLost`], after which a renewal is pointless.
    #[doc(hidden)]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::LeaseLost)
    }

    /// Returns `true` for an [`Error::Refused`] with the reason [`RefusalReason::Stale`].
    pub fn is_stale(&self) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.reason == RefusalReason::Stale)
    }

    /// Returns `true` if nothing was changed and the same call may succeed later. That is the case for:
    ///
    /// - [`Error::Held`] and [`Error::LockServiceUnavailable`];
    /// - [`Error::Database`], if [`DatabaseError::is_retryable`] is true;
    /// - [`Error::Refused`] with the reason [`RefusalReason::NotRenewed`].
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Held { .. } | Self::LockServiceUnavailable { .. } => true,
            Self::Database(error) => error.is_retryable(),
            Self::Refused(refusal) => refusal.reason.facts().is_retryable,
            _ => false,
        }
    }

    /// Returns the time until the current holder's lease expires, if the error is [`Error::Held`] and the
    /// lock service reports that time.
    pub fn expires_in(&self) -> Option<Duration> {
        match self {
            Self::Held { holder, .. } => holder.as_ref()?.expires_in,
            _ => None,
        }
    }
}

/// The holder of a lock, as other clients may see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockHolder {
    /// The number of the holder's lock or token, if it has one.
    pub number: Option<i64>,
    /// The holder's [label](crate::AcquireOptions::label). It is empty if the holder has none.
    pub label: String,
    /// The time until the lock expires unless it is renewed, or `None` if the lock service does not report
    /// it.
    pub expires_in: Option<Duration>,
    /// Whether the lock was acquired by a program that does not use fencegate.
    pub is_external: bool,
}

/// The prefix of the label of a [`LockHolder::reservation`].
const RESERVATION: &str = "a reservation";

impl LockHolder {
    /// Describes a reservation as a holder. No other client can acquire a reserved fence for `expires_in`,
    /// even if the lease has ended.
    pub(crate) fn reservation(label: &str, expires_in: Duration) -> Self {
        Self {
            number: None,
            label: match label {
                "" => RESERVATION.into(),
                label => format!("{RESERVATION} of {label}"),
            },
            expires_in: Some(expires_in),
            is_external: false,
        }
    }

    /// Returns whether only a forced release may be able to end this lock. For example, a lock that was
    /// copied from another etcd or ZooKeeper has no expiry. An external lock cannot be released by force.
    #[doc(hidden)]
    pub fn may_never_expire(&self) -> bool {
        self.expires_in.is_none() && !self.is_external
    }
}

fn describe_holder(holder: Option<&LockHolder>) -> String {
    let Some(holder) = holder else {
        return " by another client".into();
    };
    let by = match holder.label.as_str() {
        "" => "another client",
        label => label,
    };
    match holder.expires_in {
        Some(expires_in) => {
            let seconds = humantime::format_duration(Duration::from_secs(expires_in.as_secs().max(1)));
            if by.starts_with(RESERVATION) {
                format!(" by {by}, which ends in {seconds}")
            } else {
                format!(" by {by}, whose lease expires in {seconds} unless it is renewed")
            }
        }
        None => format!(" by {by}"),
    }
}
