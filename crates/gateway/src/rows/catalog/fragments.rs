//! The parts of statements that depend only on a table's definition. They are built with the definition, and
//! not for each request. As in all statements, `t` is a row.

use crate::{
    request::statement::{RequestRejection, all_of, constant},
    rows::types::{Type, TypeOid, Types},
};

#[derive(PartialEq)]
pub(in crate::rows) struct TableFragments {
    /// A condition that rejects a write if the table has just become a partition, whose new parent may be
    /// served under another fence. It also does so if a plain table has got new code. Postgres evaluates the
    /// condition only when it plans the statement, and plans again after each change of the table.
    pub require_cached_table: String,
    /// The condition that no policy applies. `None` unless reads are plain.
    pub has_no_policy: Option<String>,
    /// The texts of the key of `t`, separated by commas.
    pub key_texts: String,
}

#[derive(Default, PartialEq)]
pub(in crate::rows) struct ColumnFragments {
    /// A null of the column's present type and collation.
    pub null: String,
    /// The condition that the column still has the type of its definition.
    pub has_cached_type: String,
    /// The column of `t` as its operators take it. Those of enums accept no domain.
    pub operand: String,
    /// The operator `=` of the default B-tree operator class of the column's base type.
    pub equals: String,
}

/// What a statement must confirm, because it runs without the caller's settings, and without a reset.
pub(super) struct Plainness {
    pub(super) of_reads: bool,
    /// The result of `fencegate.code_version`.
    pub(super) of_writes: Option<i64>,
}

impl TableFragments {
    /// `key` has the name and the base type of each column. All names must be quoted for SQL.
    pub(super) fn new<'a>(
        table: &str,
        partition_root: Option<u32>,
        plainness: &Plainness,
        key: impl Iterator<Item = (&'a str, &'a Type)>,
    ) -> Self {
        let name = constant(table);
        let has_same_root = match partition_root {
            Some(oid) => format!("pg_catalog.pg_partition_root({name}) = '{oid}'::regclass"),
            None => format!("pg_catalog.pg_partition_root({name}) is null"),
        };
        let has_same_code = plainness
            .of_writes
            .map(|version| format!("fencegate.planned_code_version({name}::regclass) = {version}"));
        let is_same = all_of([has_same_root].into_iter().chain(has_same_code));
        let key_texts: Vec<_> = key
            .map(|(column, base)| {
                if base.has_fixed_text() {
                    format!("t.{column}::text")
                } else {
                    format!("fencegate.key_text(t.{column})")
                }
            })
            .collect();
        Self {
            require_cached_table: RequestRejection::AlteredTable.unless(&is_same, ""),
            has_no_policy: plainness
                .of_reads
                .then(|| format!("not pg_catalog.row_security_active({name}::regclass)")),
            key_texts: key_texts.join(", "),
        }
    }
}

impl ColumnFragments {
    /// `table` and the column's `name` must be quoted for SQL.
    pub(super) fn new(table: &str, name: &str, oid: TypeOid, types: &Types) -> Self {
        let base = types.base(oid);
        let null = format!("(null::{table}).{name}");
        let operand = if types.name(oid) == base.name {
            format!("t.{name}")
        } else {
            format!("t.{name}::{}", base.name)
        };
        Self {
            // Citus sends a `regtype` to its workers by name. Their OIDs for the user's types differ.
            has_cached_type: format!("pg_catalog.pg_typeof({null}) = '{oid}'::regtype"),
            null,
            operand,
            equals: base.operator("="),
        }
    }
}
