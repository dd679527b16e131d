//! Late writes: the rows that the stopped transaction has committed after the second copy did its work.
//!
//! A late write is unsafe unless it is known to be harmless. If it replaces a change of the second copy, it
//! is also a lost update: phenomenon P4 in "A Critique of ANSI SQL Isolation Levels".

use std::{
    collections::{BTreeMap, HashMap},
    iter::successors,
};

use serde::{Deserialize, Serialize};

use super::assignment::{Assignment, Effect, assignments};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TriggerOperation {
    Insert,
    Update,
    Delete,
}

/// A row that a committed transaction has changed, as `triggers.sql` reports it.
#[derive(Clone, Deserialize, Serialize)]
pub struct CommittedRow {
    pub table: String,
    pub operation: TriggerOperation,
    /// The primary key as text for the report, such as `id 7`. `None` if the table has none.
    pub row: Option<String>,
    /// The columns of the primary key.
    #[serde(skip_serializing)]
    pub key: Vec<String>,
    /// Old and new values of up to 20 changed columns, cut to 60 characters. It is empty if they do not fit
    /// into a notification.
    pub columns: BTreeMap<String, [Option<String>; 2]>,
    /// For an insert or a delete, a hash of the table and the row, without generated ids and timestamps.
    #[serde(skip_serializing)]
    pub fingerprint: Option<i64>,
    #[serde(skip_serializing)]
    pub session: i32,
    /// Whether the table is in optional mode, and the write has had no token to check.
    #[serde(skip_serializing)]
    pub lacks_token: bool,
    #[serde(skip_serializing)]
    old_version: Option<String>,
    #[serde(skip_serializing)]
    new_version: Option<String>,
    #[serde(skip_serializing)]
    statement: String,
    /// How often all tables had been read until the stop, or `i64::MAX` if that is unknown. Only the stopped
    /// transaction has it, until it retries a compare-and-swap.
    #[serde(skip_serializing)]
    scans: Option<i64>,
}

#[derive(Serialize)]
pub struct LostUpdate {
    pub table: String,
    pub row: Option<String>,
    /// Old values, those that the second copy committed, and then those that the first copy committed.
    pub columns: BTreeMap<String, [Option<String>; 3]>,
}

impl CommittedRow {
    pub fn is_from_stopped_transaction(&self) -> bool {
        self.scans.is_some()
    }

    /// Returns why the values of this update cannot come from a read before the stop, if that is known.
    /// `initial_scans` is how often all tables had been read when the first copy started.
    pub fn why_harmless(&self, initial_scans: i64) -> Option<&'static str> {
        if self.operation != TriggerOperation::Update {
            return None;
        }
        let assignments = assignments(&self.statement).unwrap_or_default();
        let (computed, others): (Vec<_>, Vec<_>) = assignments.iter().partition(|one| self.is_computed(one));
        // A time beside a computed value, such as `updated_at`, only tells when the row was changed.
        if !computed.is_empty()
            && others
                .iter()
                .all(|one| self.new_value(one).is_some_and(is_timestamp))
        {
            return Some("Postgres computed the new value from the current one");
        }
        (self.scans == Some(initial_scans)).then_some("copy 1 had not read any table")
    }

    fn is_computed(&self, assignment: &Assignment) -> bool {
        match assignment.effect {
            Effect::Computes => true,
            Effect::Concatenates => self
                .new_value(assignment)
                .is_some_and(|new| !new.starts_with('{')),
            Effect::Replaces | Effect::Unknown => false,
        }
    }

    fn new_value(&self, assignment: &Assignment) -> Option<&str> {
        let [_, new] = self.columns.get(&assignment.column)?;
        new.as_deref()
    }

    /// Returns whether this update stores exactly what another write has just changed the row to.
    pub fn repeats(&self, other: &Self) -> bool {
        self.operation == TriggerOperation::Update
            && self.old_version == other.new_version
            && self.columns.is_empty()
            && !other.columns.is_empty()
    }

    fn overwrites(&self, column: &str) -> bool {
        let sets_column = |one: &Assignment| one.effect == Effect::Replaces && one.column == column;
        self.operation == TriggerOperation::Delete
            || assignments(&self.statement).iter().flatten().any(sets_column)
    }
}

/// Finds a late write that has replaced one of the second copy's changes.
pub fn find_lost_update(late_writes: &[CommittedRow], theirs: &[CommittedRow]) -> Option<LostUpdate> {
    let versions = theirs
        .iter()
        .filter_map(|change| Some((change.new_version.as_deref()?, change)));
    let versions: HashMap<_, _> = versions.collect();
    let replaced_by = |change: &CommittedRow| versions.get(change.old_version.as_deref()?).copied();
    late_writes.iter().find_map(|write| {
        let mut columns = BTreeMap::new();
        // Postgres reuses the addresses of dead versions, so the chain may be a cycle.
        for change in successors(replaced_by(write), |change| replaced_by(change)).take(theirs.len()) {
            for (name, [old, second]) in &change.columns {
                let first = write.columns.get(name).map_or(second, |[_, new]| new);
                let values = [old, second, first].map(Clone::clone);
                columns.entry(name.clone()).or_insert(values)[0].clone_from(old);
            }
        }
        columns.retain(|name, _| write.overwrites(name));
        (!columns.is_empty()).then(|| LostUpdate {
            table: write.table.clone(),
            row: write.row.clone(),
            columns,
        })
    })
}

/// Returns whether a value looks like `2026-12-18T16:44:00`.
pub fn is_timestamp(value: &str) -> bool {
    const PATTERN: &str = "0000-00-00T00";
    let is_like = |(byte, like): (u8, u8)| byte == like || like == b'0' && byte.is_ascii_digit();
    value.len() >= PATTERN.len() && value.bytes().zip(PATTERN.bytes()).all(is_like)
}
