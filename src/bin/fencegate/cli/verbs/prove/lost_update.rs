//! Search for a lost update in the rows that two copies of a command have changed.
//!
//! The first copy has read a row, and is stopped before it writes to it. Meanwhile the second copy commits a change
//! to the same row. If the write of the first copy then replaces that change, it is lost: phenomenon P4 in "A
//! Critique of ANSI SQL Isolation Levels".

use std::{
    collections::{BTreeMap, HashMap},
    iter::successors,
};

use serde::{Deserialize, Serialize};

/// A row that a committed transaction has changed, as `triggers.sql` reports it.
#[derive(Debug, Deserialize)]
pub struct RowChange {
    session: i32,
    pub table: String,
    /// The primary key.
    row: Option<String>,
    pub old_version: Option<String>,
    new_version: Option<String>,
    /// Old and new values of the changed columns.
    columns: Option<BTreeMap<String, [Option<String>; 2]>>,
    statement: String,
    /// Only for writes that depend on reads before the stop: how often their table had been read until then.
    pub scans: Option<i64>,
}

#[derive(Debug, Serialize)]
pub struct LostUpdate {
    pub table: String,
    pub row: Option<String>,
    /// Old values, those that the second copy committed, and then those that the first copy committed.
    pub columns: BTreeMap<String, [Option<String>; 3]>,
}

/// Finds a lost update in the changes that were committed since the first copy was stopped. `scans` has the tables, each with how often it had
/// been read before that copy began. If the copy has not read a table, its writes there do not depend on old rows.
pub fn find_lost_update(changes: &[RowChange], scans: &HashMap<String, i64>) -> Option<LostUpdate> {
    let is_stale = |change: &&RowChange| {
        let before = scans.get(&change.table).copied().unwrap_or(0);
        change.scans.is_some_and(|until_stop| until_stop > before)
    };
    let session = changes.iter().find(is_stale)?.session;
    let theirs = changes.iter().filter(|change| change.session != session);
    let versions = theirs.filter_map(|change| Some((change.new_version.as_deref()?, change)));
    let versions: HashMap<_, _> = versions.collect();
    let replaced_by = |change: &RowChange| versions.get(change.old_version.as_deref()?).copied();
    changes.iter().filter(is_stale).find_map(|write| {
        let mut columns = BTreeMap::new();
        for change in successors(replaced_by(write), |change| replaced_by(change)) {
            for (name, [old, new]) in change.columns.iter().flatten() {
                columns.entry(name.as_str()).or_insert([old, new])[0] = old;
            }
        }
        let columns = write.replaced_columns(&columns);
        let (table, row) = (write.table.clone(), write.row.clone());
        (!columns.is_empty()).then_some(LostUpdate { table, row, columns })
    })
}

impl RowChange {
    /// Returns those of the second copy's changes that this write has replaced without regard to them.
    fn replaced_columns(
        &self,
        theirs: &BTreeMap<&str, [&Option<String>; 2]>,
    ) -> BTreeMap<String, [Option<String>; 3]> {
        let is_computed = theirs.keys().any(|column| self.mentions(column) > 1);
        let replaced = theirs.iter().filter_map(|(column, [old, second])| {
            let own = self.columns.as_ref().and_then(|columns| columns.get(*column));
            let first = own.map_or(*second, |[_, new]| new);
            // Beside a computed column, other values such as names of workers only tell which copy was the last one. So do times.
            let is_note = is_computed || first.as_deref().is_some_and(is_time);
            let is_replaced =
                self.new_version.is_none() || self.mentions(column) == 1 && (first == *second || !is_note);
            is_replaced.then(|| ((*column).to_owned(), [old, second, first].map(Clone::clone)))
        });
        replaced.collect()
    }

    /// Returns how often the statement names a column where it sets columns: once in `set n = 7`, and twice in
    /// `set n = n + 1`, which loses no update.
    fn mentions(&self, column: &str) -> usize {
        let (code, column) = (without_strings(&self.statement), column.to_lowercase());
        let clauses = code.match_indices(" set ").map(|(start, set)| {
            // Not `excluded`, or a table that follows.
            let is_target = |table| names(&code[..start]).any(|name| last_part(name) == last_part(table));
            let clause = names(&code[start + set.len()..]);
            let clause = clause.take_while(|name| !["from", "where", "returning"].contains(name));
            let columns = clause.filter(|name| match name.rsplit_once('.') {
                Some((table, name)) => name == column && is_target(table),
                None => *name == column,
            });
            columns.count()
        });
        clauses.max().unwrap_or(0)
    }
}

/// Returns a statement in small letters, without quotes and the strings in them.
pub fn without_strings(statement: &str) -> String {
    let code: Vec<_> = statement
        .split('\'')
        .step_by(2)
        .flat_map(str::split_whitespace)
        .collect();
    code.join(" ").replace('"', "").to_lowercase()
}

fn names(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && !"_$.".contains(c))
}

fn last_part(name: &str) -> Option<&str> {
    name.rsplit('.').next()
}

/// Returns whether a value is a date or a time, as in `2026-12-18T16:44:00`.
fn is_time(value: &str) -> bool {
    let is_like = |(byte, like): (u8, u8)| byte == like || like == b'0' && byte.is_ascii_digit();
    value.len() >= 10 && value.bytes().zip(*b"0000-00-00").all(is_like)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The second copy changes a column from `old` to `second`. Then this statement of the first one changes it to `first`.
    fn changes(statement: &str, [old, second, first]: [&str; 3]) -> Vec<RowChange> {
        let changes = json!([
            {"session": 2, "table": "public.worker", "old_version": "a", "new_version": "b", "statement": "",
             "columns": {"n": [old, second]}},
            {"session": 1, "table": "public.worker", "old_version": "b", "new_version": "c", "statement": statement,
             "columns": {"n": [second, first]}, "scans": 5},
        ]);
        serde_json::from_value(changes).unwrap()
    }

    #[test]
    fn values_that_the_program_computed_lose_an_update() {
        let is_lost =
            |statement, values| find_lost_update(&changes(statement, values), &HashMap::new()).is_some();
        for statement in [
            "update worker set n = $1 where id = $2",
            "UPDATE \"worker\"\nSET \"name\" = 'n', \"n\" = 105 WHERE n > 7",
            "insert into worker values (1, 7) on conflict (id) do update set n = excluded.n",
            "update worker set n = v.n from (values (1, 7)) v (id, n) where v.id = worker.id",
        ] {
            assert!(is_lost(statement, ["1", "2", "2"]), "{statement}");
            assert!(is_lost(statement, ["1", "2", "3"]), "{statement}");
            let times = [
                "2026-12-18T10:00:00",
                "2026-12-18T10:00:09",
                "2026-12-18T10:00:01",
            ];
            assert!(!is_lost(statement, times), "{statement}");
        }
        for statement in [
            "update worker set n = n + 1 where id = 1",
            "update public.worker as w set n = coalesce(w.n, 0) + 1",
            "insert into worker values (1, 1) on conflict (id) do update set n = worker.n + excluded.n",
            "update worker set name = 'n' where n = 1",
        ] {
            assert!(!is_lost(statement, ["1", "2", "3"]), "{statement}");
        }
    }

    #[test]
    fn write_to_a_table_that_was_not_read_loses_nothing() {
        let changes = changes("update worker set n = 3", ["1", "2", "3"]);
        let scans = |count| HashMap::from([("public.worker".to_owned(), count)]);
        assert!(find_lost_update(&changes, &scans(4)).is_some());
        assert!(find_lost_update(&changes, &scans(5)).is_none());
    }
}
