//! The statement that writes many rows: `insert ... select`, and for an upsert `on conflict`.
//!
//! `on conflict` checks the row that it would insert, even if the key exists. So it cannot update a row whose
//! object omits a column that is `not null`. Such an upsert updates the existing rows first, in the same statement.
//!
//! In all parts, `t` is a row of the table, and `s` one of the [`RowSource`].

use std::collections::HashMap;

use super::{Bulk, source::RowSource};
use crate::store::{
    Resolution,
    postgres::{
        rows::{builder::StatementBuilder, catalog::TableDefinition},
        statement::{RequestRejection, Statement, all_of},
    },
};

/// Begins the count of the rows that `on conflict` updates. `returning` cannot tell them from new rows, because
/// a partitioned table does not show `xmax` there.
pub(super) const RESET_CONFLICTS: &str = "set local fencegate.conflicts = 0";
const COUNT_CONFLICT: &str =
    "set_config('fencegate.conflicts', (current_setting('fencegate.conflicts')::int + 1)::text, true) <> ''";
const CONFLICTS: &str = "current_setting('fencegate.conflicts')::int8";

pub(super) struct BulkStatement<'a, 'b> {
    bulk: &'b Bulk<'a>,
    table: &'a TableDefinition,
    source: RowSource<'a>,
    sql: StatementBuilder<'a>,
}

impl<'a, 'b> BulkStatement<'a, 'b> {
    pub(super) fn new(bulk: &'b Bulk<'a>, source: RowSource<'a>) -> Self {
        Self {
            bulk,
            table: bulk.scope.table,
            source,
            sql: StatementBuilder::new(bulk.scope),
        }
    }

    /// Returns a statement that selects the numbers of rows that it has `written` and `updated`, and their `keys`
    /// as JSON arrays. `defaults` has expressions by the names of their columns.
    pub(super) fn build(mut self, defaults: &HashMap<String, String>) -> Statement {
        let source = self.source.query(&mut self.sql);
        let writes = if self.updates_first() {
            format!(
                "updated as ({}),
                 missing as (select * from source where n not in (select n from updated)),
                 inserted as ({}),
                 written as (table updated union all
                             select (array(select n from missing))[row_number() over ()], * from inserted)",
                self.update(),
                self.insert("missing", defaults),
            )
        } else {
            format!("written as ({})", self.insert("source", defaults))
        };
        let mut checks = vec![self.sql.require_cached_types()];
        if self.bulk.operation.resolution != Some(Resolution::Ignore) {
            let count = self.sql.parameters.text(self.source.count.to_string());
            checks.push(RequestRejection::Incomplete.unless(&format!("count(*) = {count}::int8"), ""));
        }
        let has_strays = format!("bool_or(({}) is not true)", self.sql.is_own());
        checks.push(RequestRejection::OtherFence.unless(&format!("{has_strays} is not true"), ""));
        let order = if self.updates_first() { "order by w.n" } else { "" };
        let keys = if self.bulk.needs_keys {
            format!(
                "string_agg(to_json(array[{}])::text, ',' {order})",
                self.sql.key_texts()
            )
        } else {
            "null::text".into()
        };
        let conflicts = if self.table.has_citus { "0" } else { CONFLICTS };
        let stored = self.stored(|index, column| format!("w.k{index} as {column}"));
        self.sql.finish(format!(
            "with source as ({source}), {writes}
             select count(*) as written, count(*) filter (where w.is_updated) + {conflicts} as updated,
                    {keys} as keys, {}
               from written w, lateral (select {stored}) t",
            all_of(checks)
        ))
    }

    /// Lists the columns that the writes return: the key and the fence. Citus allows few functions in `returning`.
    fn stored(&self, item: impl Fn(usize, &str) -> String) -> String {
        let fence = self
            .table
            .fence_column()
            .filter(|name| !self.table.is_in_key(name));
        let names = self.table.key.iter().map(String::as_str).chain(fence);
        let items = names
            .enumerate()
            .map(|(index, name)| item(index, self.sql.identifier(name)));
        items.collect::<Vec<_>>().join(", ")
    }

    fn returning(&self) -> String {
        self.stored(|index, column| format!("t.{column} as k{index}"))
    }

    /// Returns whether the rows have the columns by which existing rows are found.
    fn has_target(&self) -> bool {
        self.bulk
            .target
            .iter()
            .all(|name| self.source.columns.contains_key(&**name))
    }

    /// Returns whether Postgres rejects `on conflict` for the target.
    fn has_deferrable_target(&self) -> bool {
        self.table.has_deferrable_key && self.bulk.operation.on_conflict.is_none()
    }

    /// Returns whether this is an upsert that `on conflict` cannot do alone.
    fn updates_first(&self) -> bool {
        let cannot_insert = self.table.columns.iter().any(|(name, column)| {
            column.is_needed && !self.source.is_complete(name)
                || column.is_always_identity && self.source.columns.contains_key(&**name)
        });
        self.bulk.is_upsert()
            && self.has_target()
            && (cannot_insert || self.table.has_children || self.has_deferrable_target())
    }

    fn update(&mut self) -> String {
        let matches = self.bulk.target.iter().map(|name| {
            let number = &self.source.columns[&**name].number;
            self.sql.compare(name, "=", &format!("s.c{number}"))
        });
        let matches = all_of(matches);
        // A part of the join. As a filter it would seem to leave one row, which invites a quadratic plan.
        let is_own = format!("case when s.n > 0 then {} end", self.sql.is_own());
        let assignments = self.assignments(
            |_, number| format!("s.c{number}"),
            |number| format!("s.has{number}"),
        );
        format!(
            "update {} t set {assignments} from source s where {matches} and {is_own}
             returning s.n, true as is_updated, {}",
            self.table.identifier,
            self.returning()
        )
    }

    fn insert(&mut self, rows: &str, defaults: &HashMap<String, String>) -> String {
        let mut names = Vec::new();
        let mut values = Vec::new();
        let mut checks = Vec::new();
        for (&name, column) in &self.source.columns {
            let number = &column.number;
            // Postgres rejects an insert that names such a column, even if all rows that have it were updated.
            if self.table.columns[name].is_always_identity && self.updates_first() {
                let subject = self.sql.text(Some(name));
                checks.push(RequestRejection::Generated.unless(&format!("not s.has{number}"), &subject));
                continue;
            }
            names.push(self.sql.identifier(name));
            values.push(
                match defaults.get(name).filter(|_| !self.source.is_complete(name)) {
                    Some(default) => {
                        let base = &self.sql.base_type(name).name;
                        format!("case when s.has{number} then s.c{number} else ({default})::{base} end")
                    }
                    None => format!("s.c{number}"),
                },
            );
        }
        let names = if names.is_empty() {
            String::new()
        } else {
            format!("({})", names.join(", "))
        };
        // The workers of Citus cannot count in a setting of this session.
        let is_updated = if self.table.has_citus && self.bulk.is_upsert() {
            "t.xmax <> 0"
        } else {
            "false"
        };
        let on_conflict = self.on_conflict();
        format!(
            "insert into {} as t {names} select {} from {rows} s where {} {on_conflict}
             returning {is_updated} as is_updated, {}",
            self.table.identifier,
            values.join(", "),
            all_of(checks),
            self.returning(),
        )
    }

    fn on_conflict(&mut self) -> String {
        let target = self.target(|name| self.sql.identifier(name).to_owned());
        match self.bulk.operation.resolution {
            None => return String::new(),
            Some(Resolution::Ignore) => return format!("on conflict ({target}) do nothing"),
            Some(Resolution::Merge) if self.has_deferrable_target() => return String::new(),
            // These rows are new. If a sequence lags behind the table, they must not replace other rows.
            Some(Resolution::Merge) if !self.has_target() && self.bulk.operation.on_conflict.is_none() => {
                return String::new();
            }
            Some(Resolution::Merge) => {}
        }
        let mut conditions = vec![self.sql.is_own()];
        // A row whose key comes from a default or a trigger cannot be matched with its members.
        if self.source.has_gaps() {
            conditions.push(self.excluded_is_among("true"));
        }
        if !self.table.has_citus {
            conditions.push(COUNT_CONFLICT.into());
        }
        let assignments = self.assignments(
            |column, _| format!("excluded.{column}"),
            |number| self.excluded_is_among(&format!("s.has{number}")),
        );
        format!(
            "on conflict ({target}) do update set {assignments} where {}",
            all_of(conditions)
        )
    }

    fn target(&self, item: impl Fn(&str) -> String) -> String {
        let items: Vec<_> = self.bulk.target.iter().map(|name| item(name)).collect();
        items.join(", ")
    }

    /// Returns the condition that the row of a conflict is one of these rows of the source. The subquery does not
    /// depend on that row, so Postgres runs it once, into a hash table.
    fn excluded_is_among(&self, condition: &str) -> String {
        if !self.has_target() {
            return "false".into();
        }
        let excluded = self.target(|name| format!("excluded.{}", self.sql.identifier(name)));
        let keys = self.target(|name| format!("s.c{}", self.source.columns[name].number));
        format!("({excluded}) in (select {keys} from source s where {condition})")
    }

    /// Returns a `set` list in which each row keeps the columns that it omits. `value` gets a column's identifier
    /// and its number in the source, and `has` that number.
    fn assignments(&self, value: impl Fn(&str, &str) -> String, has: impl Fn(&str) -> String) -> String {
        let is_assignable = |name: &str| {
            let column = &self.table.columns[name];
            !column.is_always_identity && !column.is_generated
        };
        let mut assignments = Vec::new();
        for (&name, column) in &self.source.columns {
            if !is_assignable(name) || self.bulk.target.iter().any(|target| target == name) {
                continue;
            }
            let identifier = self.sql.identifier(name);
            let mut value = self
                .sql
                .new_value(name, &value(identifier, &column.number), column.is_ambiguous);
            if !self.source.is_complete(name) {
                value = format!(
                    "case when {} then {value} else t.{identifier} end",
                    has(&column.number)
                );
            }
            assignments.push(format!("{identifier} = {value}"));
        }
        // The list must not be empty, although the rows have only their keys.
        if assignments.is_empty() {
            let mut names = self.bulk.target.iter().chain(self.table.columns.keys());
            let name = names
                .find(|name| is_assignable(name))
                .unwrap_or(&self.table.key[0]);
            return format!("{0} = t.{0}", self.sql.identifier(name));
        }
        assignments.join(", ")
    }
}
