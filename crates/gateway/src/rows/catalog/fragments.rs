//! The parts of statements that depend only on a table's definition. They are built with the definition, and
//! not for each request. As in all statements, `t` is a row.

use super::fingerprint::Fingerprint;
use crate::{
    rows::types::{Type, TypeOid, Types},
    session::statement::{RequestRejection, constant},
};

#[derive(PartialEq)]
pub(in crate::rows) struct TableFragments {
    /// The checks of a plain write, and of any other write.
    plain_write: DefinitionChecks,
    other_write: DefinitionChecks,
    /// The condition that no policy applies. `None` unless reads are plain.
    pub has_no_policy: Option<String>,
    /// The texts of the key of `t`, separated by commas.
    pub key_texts: String,
}

/// Conditions that reject a write if its definition is out of date. Single writes, bulk writes and batches
/// all have them.
#[derive(Clone, PartialEq)]
pub(in crate::rows) struct DefinitionChecks {
    /// Costs nothing, because Postgres evaluates it when it plans the statement, and plans again after each
    /// change of the table.
    pub before_write: String,
    /// For the table's types and functions, whose change outdates no plan. Postgres may load their new code
    /// at any time, so this condition must be evaluated last.
    pub after_write: String,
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

impl TableFragments {
    /// `key` has the name and the base type of each column. All names must be quoted for SQL. Without a
    /// `fingerprint`, the statements do not check that the table is still plain.
    pub(super) fn new<'a>(
        table: &str,
        partition_root: Option<u32>,
        has_plain_reads: bool,
        fingerprint: Option<&Fingerprint>,
        key: impl Iterator<Item = (&'a str, &'a Type)>,
    ) -> Self {
        let name = constant(table);
        // A table that has just become a partition has a new parent, which may be served under another fence.
        let has_same_root = match partition_root {
            Some(oid) => format!("pg_catalog.pg_partition_root({name}) = '{oid}'::regclass"),
            None => format!("pg_catalog.pg_partition_root({name}) is null"),
        };
        let other_write = DefinitionChecks {
            before_write: RequestRejection::AlteredTable.unless(&has_same_root, ""),
            after_write: "true".into(),
        };
        let plain_write = match fingerprint {
            Some(fingerprint) => plain_write_checks(&name, &has_same_root, fingerprint),
            None => other_write.clone(),
        };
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
            plain_write,
            other_write,
            has_no_policy: (has_plain_reads && fingerprint.is_some())
                .then(|| format!("not pg_catalog.row_security_active({name}::regclass)")),
            key_texts: key_texts.join(", "),
        }
    }

    pub fn checks(&self, is_plain: bool) -> &DefinitionChecks {
        if is_plain {
            &self.plain_write
        } else {
            &self.other_write
        }
    }
}

/// Returns the checks that nothing has changed on which the proof of plainness rests, because a plain write
/// gets neither its caller's settings nor a reset. `name` is an SQL constant.
fn plain_write_checks(name: &str, has_same_root: &str, fingerprint: &Fingerprint) -> DefinitionChecks {
    let Fingerprint {
        types,
        functions,
        table_version,
        code_version,
        ..
    } = fingerprint;
    let has_same_table =
        format!("{has_same_root} and fencegate.planned_code_version({name}::regclass) = {table_version}");
    let after_write = if types == "{}" && functions == "{}" {
        "true".into()
    } else {
        let has_same_code =
            format!("fencegate.code_version(null, '{types}', '{functions}') = {code_version}");
        RequestRejection::AlteredTable.unless(&has_same_code, "")
    };
    DefinitionChecks {
        before_write: RequestRejection::AlteredTable.unless(&has_same_table, ""),
        after_write,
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
