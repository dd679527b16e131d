//! Errors of rows and functions.
use fencegate::{client::Version, internal::api::violation::Violation};

/// Why rows could not be written or read, or a function not called. Nothing was changed.
///
/// The texts are for the caller, and not for logs: they may quote the caller's values.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The table or the function cannot be served.
    #[error("{name} cannot be served: {reason}")]
    Unusable {
        /// Its kind, and the operator's name for it: `table invoice`.
        name: String,
        /// The cause and its remedy.
        reason: String,
    },
    /// The fence has no such row.
    #[error("the table has no row with this key under this fence")]
    Absent,
    /// The row does not meet the condition.
    #[error("condition not met: the row {}", match current {
        Some(version) => format!("has version {version}"),
        None => "does not exist".into(),
    })]
    Condition {
        /// Its version; `None` if there is no row.
        current: Option<Version>,
    },
    /// The row is under another fence than the request's, or a trigger or a cascade wrote under another one.
    #[error("{0}")]
    OtherFence(Box<Violation>),
    /// A column or an argument is unknown, or a value does not fit its type, `not null` or a `check`.
    #[error("{0}")]
    Invalid(Box<Violation>),
    /// A sequence has run out, or no partition takes the row. The message has none of the caller's values.
    #[error("{0}")]
    Exhausted(Box<Violation>),
    /// A trigger, a function, or a constraint other than `not null` and `check` rejected the write.
    #[error("{0}")]
    Constraint(Box<Violation>),
    /// A put found no row, and then its new row violated a unique constraint.
    #[error("{0}")]
    Duplicate(Box<Violation>),
    /// The statement left the row out.
    /// Whatever a trigger did before it returned null is rolled back. So a soft delete must be a function,
    /// and not a `before delete` trigger.
    #[error("a trigger, a rule or a policy of the table has skipped the write, so nothing was changed")]
    Skipped,
    /// A grant or a policy does not let the gateway's role do this.
    #[error("{0}: either a row security policy forbids this, or the gateway's database role lacks a grant")]
    Forbidden(Box<Violation>),
    /// The user's SQL reads a setting that the session does not have. This is Postgres' message.
    #[error("{0}")]
    UnknownSetting(String),
    /// The relation is served with a key that the operator has named, instead of a primary key.
    #[error("this view or table is served for reading only: write to a table with a primary key")]
    ReadOnly,
    /// The response would be longer than the gateway allows.
    #[error("the result has more than {0} bytes as JSON")]
    TooLong(usize),
}

impl RowError {
    /// Returns the details of the errors that have some.
    pub fn violation(&self) -> Option<&Violation> {
        match self {
            Self::OtherFence(violation)
            | Self::Invalid(violation)
            | Self::Exhausted(violation)
            | Self::Constraint(violation)
            | Self::Duplicate(violation)
            | Self::Forbidden(violation) => Some(violation),
            _ => None,
        }
    }
}
