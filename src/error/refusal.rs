//! Refused writes, and the table of their reasons.
//!
//! To add a reason, follow an existing one: `git grep -i -e ZF002 -e 'not.\?renewed'` finds each place. Begin
//! with `sql/tokens/refusal.sql` and `refuse.sql`. Each client has such a table, and the gateway needs a
//! problem type.

use std::fmt;

use crate::{
    database::{DatabaseError, SqlState},
    types::name::FenceName,
};

/// The reason why the database has refused a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The token is not the current one: another token has replaced it, or it was released. Acquire the fence
    /// again.
    Stale,
    /// The token is current, but the database server has restarted, and the lease has not been renewed since.
    /// The token can write again if the next renewal succeeds. After a failover or a restore, renewals fail.
    NotRenewed,
}

/// The names and properties of a [`RefusalReason`].
pub(crate) struct ReasonFacts {
    /// The name in SQL, responses, logs and metrics.
    name: &'static str,
    /// The SQLSTATE with which Postgres refuses the write.
    pub(crate) sqlstate: SqlState,
    /// Whether the same token may write later.
    pub(crate) is_retryable: bool,
}

impl RefusalReason {
    /// A list of all reasons.
    pub const ALL: [Self; 2] = [Self::Stale, Self::NotRenewed];

    /// Returns the names and properties of this reason.
    pub(crate) fn facts(self) -> ReasonFacts {
        let (name, sqlstate, is_retryable) = match self {
            Self::Stale => ("stale", SqlState::TokenStale, false),
            Self::NotRenewed => ("not-renewed", SqlState::TokenNotRenewed, true),
        };
        ReasonFacts {
            name,
            sqlstate,
            is_retryable,
        }
    }

    /// Returns the name that SQL, responses, logs and metrics use: `stale` or `not-renewed`.
    pub fn as_str(self) -> &'static str {
        self.facts().name
    }

    #[doc(hidden)]
    pub fn from_name(name: &str) -> Result<Self, DatabaseError> {
        let reason = Self::ALL.into_iter().find(|reason| reason.as_str() == name);
        reason.ok_or_else(|| DatabaseError::Corrupt(format!("the reason {name}")))
    }
}

/// The details of a refused write, in [`Error::Refused`](crate::Error::Refused).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Why the token was refused.
    pub reason: RefusalReason,
    /// The fence under which the client tried to write.
    pub fence: FenceName,
    /// The number of the refused token.
    pub presented: i64,
    /// The number of the current token, or of the last one if none is current. If the fence was never
    /// acquired, or was deleted as idle, it is `None` or the number at which a new fence starts.
    pub current: Option<i64>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { fence, presented, .. } = self;
        match (self.reason, self.current) {
            (RefusalReason::NotRenewed, _) => write!(
                f,
                "token {presented} of {fence} was not renewed since the database server was restarted: renew the lease, then try again"
            ),
            (RefusalReason::Stale, None | Some(0)) => {
                write!(
                    f,
                    "token {presented} of {fence} is stale: the fence was never acquired"
                )
            }
            (RefusalReason::Stale, Some(current)) if current == *presented => {
                write!(
                    f,
                    "token {presented} of {fence} is stale: it was released, or belongs to another fence; acquire the fence again"
                )
            }
            (RefusalReason::Stale, Some(current)) if current < *presented => {
                write!(
                    f,
                    "token {presented} of {fence} is stale: the current token is {current}, which is lower, \
                     so yours may belong to another fence or database; acquire the fence again"
                )
            }
            (RefusalReason::Stale, Some(current)) => {
                write!(
                    f,
                    "token {presented} of {fence} is stale: the current token is {current}; acquire the fence again"
                )
            }
        }
    }
}

impl std::error::Error for Refusal {}
