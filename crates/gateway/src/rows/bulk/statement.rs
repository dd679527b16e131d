//! The statement that writes many rows: `insert ... select`, and for an upsert `on conflict`.
//!
//! `on conflict` checks the constraints of the row that it would insert, even if the key exists. So it cannot
//! update a row if the request omits a `not null` column. The statement therefore updates such rows first
//! with a plain `update`, and then inserts the rest.
//!
//! ```sql
//! with source as (select c0::int as c0, c1::numeric as c1 from json_to_recordset($1) ...),
//!      written as (insert into invoice as t (id, amount) select s.c0, s.c1 from source s
//!                  on conflict (id) do update set amount = excluded.amount returning t.id as k0)
//! select count(*) as written, ..., <the checks> from written w where (select fencegate.try_enter($2, $3))
//! ```
//!
//! In all fragments, `t` is a row of the table, and `s` is a row of the [`RowSource`].

use super::{Bulk, skipped_rows::SkipCheck, source::RowSource};
use crate::{
    model::Resolution,
    rows::{
        builder::StatementBuilder,
        catalog::{DefinitionChecks, TableDefinition},
        defaults::Defaults,
    },
    session::statement::{RequestRejection, Statement, all_of},
};

/// Resets the count of the rows that `on conflict` updates or checks. The count is kept in a setting, because
/// `returning` cannot tell updated rows from new ones: a partitioned table does not show `xmax` there.
pub(super) const RESET_CONFLICTS: &str = "set local fencegate.conflicts = 0";
const COUNT_CONFLICT: &str =
    "set_config('fencegate.conflicts', (current_setting('fencegate.conflicts')::int + 1)::text, true) <> ''";
const CONFLICTS: &str = "current_setting('fencegate.conflicts')::int8";

/// Stores the list of columns of the current source row in a setting, because `on conflict` cannot see which
/// source row caused the conflict. This works because Postgres writes each row before it reads the next one.
const REMEMBER_MEMBERS: &str = "set_config('fencegate.members', s.members, true) is not null";
const MEMBERS_OF_CONFLICT: &str = "current_setting('fencegate.members')";
const MEMBERS_OF_SOURCE: &str = "s.members";

pub(super) struct BulkStatement<'a, 'b> {
    bulk: &'b Bulk<'a>,
    table: &'a TableDefinition,
    source: RowSource<'a>,
    /// What follows `on conflict`.
    target_clause: &'b str,
    skip_check: Option<SkipCheck<'a>>,
    sql: StatementBuilder<'a>,
}

impl<'a, 'b> BulkStatement<'a, 'b> {
    pub(super) fn new(
        bulk: &'b Bulk<'a>,
        source: RowSource<'a>,
        target_clause: &'b str,
        skip_check: Option<SkipCheck<'a>>,
        sql: StatementBuilder<'a>,
    ) -> Self {
        Self {
            bulk,
            table: bulk.scope.table,
            source,
            target_clause,
            skip_check,
            sql,
        }
    }

    /// Returns the statement. It selects the number of rows that it has `written` and `updated`, and with
    /// `needs_keys` their `keys` as JSON arrays. Postgres evaluates the condition `enter` once, before it
    /// writes.
    pub(super) fn build(
        mut self,
        enter: &str,
        definition: &DefinitionChecks,
        defaults: &Defaults,
    ) -> Statement {
        let source = self.source.query(&mut self.sql);
        let update_first = self.update_first();
        let writes = if let Some(condition) = &update_first {
            format!(
                "updated as ({}),
                 missing as (select * from source where n not in (select n from updated)),
                 inserted as ({}),
                 written as (table updated union all
                             select (array(select n from missing))[row_number() over ()], * from inserted)",
                self.update(condition),
                self.insert("missing", defaults),
            )
        } else {
            format!("written as ({})", self.insert("source", defaults))
        };
        let mut checks = vec![self.sql.require_cached_types(), definition.after_write.clone()];
        if self.bulk.operation.resolution != Some(Resolution::Ignore) {
            let count = self.sql.parameters.text(self.source.count.to_string());
            checks.push(RequestRejection::Incomplete.unless(&format!("count(*) = {count}::int8"), ""));
        }
        let has_strays = format!("bool_or(({}) is not true)", self.sql.is_own());
        checks.push(RequestRejection::OtherFence.unless(&format!("{has_strays} is not true"), ""));
        if let Some(check) = &self.skip_check {
            let count = self.sql.parameters.text(self.source.count.to_string());
            let has_seen_all = format!("count(*) + {CONFLICTS} = {count}::int8");
            let subject = self.sql.text(Some(check.missing_input));
            checks.push(RequestRejection::MissingFenceInput.unless(&has_seen_all, &subject));
        }
        let order = if update_first.is_some() {
            "order by w.n"
        } else {
            ""
        };
        let keys = if self.bulk.needs_keys {
            format!(
                "string_agg(to_json(array[{}])::text, ',' {order})",
                self.table.sql.key_texts
            )
        } else {
            "null::text".into()
        };
        let counts_updates = self.bulk.is_upsert() && !self.table.has_citus;
        let conflicts = if counts_updates { CONFLICTS } else { "0" };
        let stored = self.stored(|index, column| format!("w.k{index} as {column}"));
        self.sql.finish(format!(
            "with source as ({source}), {writes}
             select count(*) as written, count(*) filter (where w.is_updated) + {conflicts} as updated,
                    {keys} as keys, {}
               from written w, lateral (select {stored}) t where (select {enter} and {})",
            all_of(checks),
            definition.before_write
        ))
    }

    /// Formats the columns that the writes return, which are the key and the fence column. They are returned
    /// unchanged, because Citus allows few functions in `returning`.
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

    /// Returns whether each column by which existing rows are found occurs in at least one source row.
    fn has_target(&self) -> bool {
        let mut columns = self.bulk.target.columns.iter();
        columns.all(|name| self.source.columns.contains_key(&**name))
    }

    /// Returns the condition under which the row `s` needs a plain `update`, because `on conflict` cannot
    /// update it. Returns `None` if no row can need one. The condition depends only on that row, so the same
    /// triggers fire for it whichever rows are sent with it.
    ///
    /// With a partial index this returns `None`, because only `on conflict` can tell whether a row belongs in
    /// that index.
    ///
    /// That `update` fires no `before insert` trigger, so the row must have its key exactly as it is stored.
    fn update_first(&self) -> Option<String> {
        if !self.bulk.is_upsert() || !self.has_target() || self.bulk.target.is_partial() {
            return None;
        }
        if self.table.has_children || !self.bulk.target.allows_do_update() {
            return Some("true".into());
        }
        let conditions = self.table.columns.iter().filter_map(|(name, column)| {
            let has = || self.source.has(name, MEMBERS_OF_SOURCE);
            if column.is_needed && !self.source.is_complete(name) {
                Some(format!("not {}", has()))
            } else {
                (column.is_always_identity && self.source.columns.contains_key(&**name)).then(has)
            }
        });
        conditions.reduce(|all, next| all + " or " + &next)
    }

    /// Returns the `update` for the source rows that meet `condition` and already exist in the table.
    fn update(&mut self, condition: &str) -> String {
        let columns = self.bulk.target.columns;
        let values = columns
            .iter()
            .map(|name| format!("s.c{}", self.source.columns[&**name].number));
        let values: Vec<_> = values.collect();
        let matches = columns.iter().zip(&values);
        let matches = all_of(matches.map(|(name, value)| self.sql.compare(name, "=", value)));
        // Reject duplicate keys, because `update` would silently use only one of the rows.
        let key = values.join(", ");
        let is_unique =
            RequestRejection::RepeatedKey.unless(&format!("count(*) = count(distinct ({key}))"), "");
        // Refer to `s`, so that the fence check is a join condition. As a filter on the table, the planner
        // would expect it to leave one row, and might choose a quadratic plan.
        let is_own = format!(
            "case when s.n > 0 and ({condition}) then {} end",
            self.sql.is_own()
        );
        let assignments = self.assignments(|_, number| format!("s.c{number}"), MEMBERS_OF_SOURCE);
        format!(
            "update {} t set {assignments} from source s
              where (select {is_unique} from source s where num_nulls({key}) = 0) and {matches} and {is_own}
             returning s.n, true as is_updated, {}",
            self.table.identifier,
            self.returning()
        )
    }

    fn insert(&mut self, rows: &str, defaults: &Defaults) -> String {
        let mut names = Vec::new();
        let mut values = Vec::new();
        let mut conditions = Vec::new();
        for (&name, column) in &self.source.columns {
            let number = &column.number;
            let has = self.source.has(name, MEMBERS_OF_SOURCE);
            // Postgres rejects an insert that names a `generated always` identity column, even if all rows
            // with a value for it were updated instead.
            if self.table.columns[name].is_always_identity && self.update_first().is_some() {
                let subject = self.sql.text(Some(name));
                conditions.push(RequestRejection::IdentityOfNewRow.unless(&format!("not {has}"), &subject));
                continue;
            }
            names.push(self.sql.identifier(name));
            values.push(
                match defaults.get(name).filter(|_| !self.source.is_complete(name)) {
                    Some(default) => {
                        let default = &default.expression;
                        let base = &self.sql.base_type(name).name;
                        format!("case when {has} then s.c{number} else ({default})::{base} end")
                    }
                    None => format!("s.c{number}"),
                },
            );
        }
        if self.bulk.is_upsert() && self.source.has_gaps() {
            conditions.push(REMEMBER_MEMBERS.into());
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
            all_of(conditions),
            self.returning(),
        )
    }

    fn on_conflict(&mut self) -> String {
        let target = &self.bulk.target;
        let clause = self.target_clause;
        match self.bulk.operation.resolution {
            None => return String::new(),
            Some(Resolution::Ignore) => return format!("on conflict {clause} {}", self.skip_action()),
            Some(Resolution::Merge) if !target.allows_do_update() => return String::new(),
            Some(Resolution::Merge) if !target.is_named && !self.has_target() => return String::new(),
            Some(Resolution::Merge) => {}
        }
        let mut conditions = vec![self.sql.is_own()];
        // A row without its key is new. If a sequence lags behind the table, it must not replace another row.
        if !target.is_named {
            let columns = target.columns.iter();
            conditions.extend(columns.map(|name| self.source.has(name, MEMBERS_OF_CONFLICT)));
        }
        if !self.table.has_citus {
            conditions.push(COUNT_CONFLICT.into());
        }
        let assignments = self.assignments(|column, _| format!("excluded.{column}"), MEMBERS_OF_CONFLICT);
        format!(
            "on conflict {clause} do update set {assignments} where {}",
            all_of(conditions)
        )
    }

    /// Returns the action of `on conflict` that leaves the existing row as it is.
    fn skip_action(&mut self) -> String {
        let column = self
            .skip_check
            .as_ref()
            .and_then(|check| check.updatable_column.as_ref());
        let (Some(column), Some(fence)) = (column, self.table.fence_column()) else {
            return "do nothing".into();
        };
        let fence = format!("excluded.{}", self.sql.identifier(fence));
        let require_own = RequestRejection::OtherFence.unless(&self.sql.is_fence(&fence), "");
        // The condition is never true. With a plain `and false`, the planner would drop the check.
        format!("do update set {column} = default where not ({require_own} and {COUNT_CONFLICT})")
    }

    /// Returns the `set` list of an upsert. A row keeps its key, and the columns that the request omits for
    /// it.
    ///
    /// `value` makes the new value from a column's identifier and its number in the source. `members` is the
    /// SQL expression for the row's list of column numbers.
    fn assignments(&self, value: impl Fn(&str, &str) -> String, members: &str) -> String {
        let target = self.bulk.target.columns;
        let is_assignable = |name: &str| {
            let column = &self.table.columns[name];
            !column.is_always_identity && !column.is_generated
        };
        let identifies_row = |name: &str| {
            self.table.is_in_key(name)
                || self.table.fence_column() == Some(name)
                || target.iter().any(|column| column == name)
        };
        let mut assignments = Vec::new();
        for (&name, column) in &self.source.columns {
            if !is_assignable(name) || identifies_row(name) {
                continue;
            }
            let identifier = self.sql.identifier(name);
            let mut value = self
                .sql
                .new_value(name, &value(identifier, &column.number), column.is_ambiguous);
            if !self.source.is_complete(name) {
                let has = self.source.has(name, members);
                value = format!("case when {has} then {value} else t.{identifier} end");
            }
            assignments.push(format!("{identifier} = {value}"));
        }
        // A `set` list must not be empty. If the rows have only their keys, assign a column to itself.
        if assignments.is_empty() {
            let mut names = target.iter().chain(self.table.columns.keys());
            let name = names
                .find(|name| is_assignable(name))
                .unwrap_or(&self.table.key[0]);
            return format!("{0} = t.{0}", self.sql.identifier(name));
        }
        assignments.join(", ")
    }
}
