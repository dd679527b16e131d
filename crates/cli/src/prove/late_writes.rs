//! Late writes: the rows that the stopped transaction has committed after the second copy did its work.
//!
//! A late write is unsafe unless it is known to be harmless. If it replaces a change of the second copy, it
//! is also a lost update: phenomenon P4 in "A Critique of ANSI SQL Isolation Levels".

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    iter::successors,
};

use serde::Serialize;

use super::{
    assignment::{Assignment, Effect},
    committed_row::{CommittedRow, TriggerOperation},
};

#[derive(Serialize)]
pub struct LostUpdate {
    pub table: String,
    pub row: Option<Box<str>>,
    /// Old values, those that the second copy committed, and then those that the first copy committed.
    pub columns: BTreeMap<String, [Option<String>; 3]>,
}

impl CommittedRow {
    pub fn is_from_stopped_transaction(&self) -> bool {
        self.source.scans.is_some()
    }

    /// Returns why the values of this update cannot come from a read before the stop, if that is known.
    /// `initial_scans` is how often all tables had been read when the first copy started.
    pub fn why_harmless(&self, initial_scans: i64) -> Option<&'static str> {
        if self.source.operation != TriggerOperation::Update {
            return None;
        }
        let assignments = self.source.assignments();
        let (computed, others): (Vec<_>, Vec<_>) = assignments.iter().partition(|one| self.is_computed(one));
        // A time beside a computed value, such as `updated_at`, only tells when the row was changed.
        if !computed.is_empty()
            && others
                .iter()
                .all(|one| self.new_value(one).is_some_and(|new| is_timestamp(&new)))
        {
            return Some("Postgres computed the new value from the current one");
        }
        (self.source.scans == Some(initial_scans)).then_some("copy 1 had not read any table")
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

    fn new_value(&self, assignment: &Assignment) -> Option<String> {
        let [_, new] = self.columns().remove(&assignment.column)?;
        new
    }

    fn overwrites(&self, column: &str) -> bool {
        let sets_column = |one: &Assignment| one.effect == Effect::Replaces && one.column == column;
        self.source.operation == TriggerOperation::Delete || self.source.assignments().iter().any(sets_column)
    }
}

/// Finds a late write that has replaced one of the second copy's changes.
pub fn find_lost_update<'a>(
    late_writes: impl IntoIterator<Item = &'a CommittedRow>,
    theirs: &[CommittedRow],
) -> Option<LostUpdate> {
    let versions = theirs
        .iter()
        .filter_map(|change| Some((change.new_version?, change)));
    let versions: HashMap<_, _> = versions.collect();
    let replaced_by = |change: &CommittedRow| versions.get(&change.old_version?).copied();
    late_writes.into_iter().find_map(|write| {
        let written = write.columns();
        let mut columns = BTreeMap::new();
        // Postgres reuses the addresses of dead versions, so the chain may be a cycle.
        for change in successors(replaced_by(write), |change| replaced_by(change)).take(theirs.len()) {
            for (name, [old, second]) in &change.columns() {
                let first = written.get(name).map_or(second, |[_, new]| new);
                let values = [old, second, first].map(Clone::clone);
                columns.entry(name.clone()).or_insert(values)[0].clone_from(old);
            }
        }
        columns.retain(|name, _| write.overwrites(name));
        (!columns.is_empty()).then(|| LostUpdate {
            table: write.source.table.clone(),
            row: write.row.clone(),
            columns,
        })
    })
}

/// Returns whether one of the `updates` stores exactly what one of the `writes` has just changed its row to.
pub fn repeats_any<'a>(
    mut updates: impl Iterator<Item = &'a CommittedRow>,
    writes: impl Iterator<Item = &'a CommittedRow>,
) -> bool {
    let changes = writes.filter(|write| write.has_columns());
    let versions: HashSet<_> = changes.map(|write| write.new_version).collect();
    updates.any(|row| {
        row.source.operation == TriggerOperation::Update
            && !row.has_columns()
            && versions.contains(&row.old_version)
    })
}

/// Returns whether a value looks like `2026-12-18T16:44:00`.
pub fn is_timestamp(value: &str) -> bool {
    const PATTERN: &str = "0000-00-00T00";
    let is_like = |(byte, like): (u8, u8)| byte == like || like == b'0' && byte.is_ascii_digit();
    value.len() >= PATTERN.len() && value.bytes().zip(PATTERN.bytes()).all(is_like)
}
