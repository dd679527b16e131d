//! A limit on the lists that a session keeps prepared.
//!
//! Each tenant and each value of a filter makes another statement, whose plan grows with the partitions that
//! it reads. Without a limit, lists would fill the server's memory, and push the writes out of sqlx's cache.

use std::collections::HashSet;

/// The relations that all prepared lists may read together.
const MAX_RELATIONS: usize = 64;

/// After this many lists did not fit, the prepared statements are closed, because they may no longer be the
/// frequent ones.
const MAX_MISSES: usize = 1000;

#[derive(Default)]
pub(super) struct PreparedLists {
    statements: HashSet<String>,
    relations: usize,
    misses: usize,
}

impl PreparedLists {
    /// Returns whether a list that reads so many relations may be prepared, and counts it.
    pub(super) fn admit(&mut self, statement: &str, relations: usize) -> bool {
        if self.statements.contains(statement) {
            return true;
        }
        if self.relations + relations > MAX_RELATIONS {
            self.misses += 1;
            return false;
        }
        self.relations += relations;
        self.statements.insert(statement.to_owned())
    }

    /// Returns whether the session should close its statements, and begin again.
    pub(super) fn is_outdated(&self) -> bool {
        self.misses >= MAX_MISSES
    }
}
