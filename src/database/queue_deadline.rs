//! How long the statements of an acquisition may queue: for the acquisitions' part of a Postgres pool, or
//! for their turn to write to SQLite.

use std::time::Duration;

use crate::runtime::clock::Moment;

/// The time until which a statement may queue, even if the usual timeout is over first.
#[derive(Debug, Clone, Copy)]
pub struct QueueDeadline(Option<Moment>);

impl QueueDeadline {
    /// No deadline, so only the usual timeout applies.
    pub const NONE: Self = Self(None);

    pub(crate) fn at(deadline: Moment) -> Self {
        Self(Some(deadline))
    }

    /// Returns the time until the deadline, or the `usual` timeout if that is longer.
    pub(super) fn extend(self, usual: Duration) -> Duration {
        self.0.map_or(usual, |deadline| deadline.remaining().max(usual))
    }
}
