//! What statements have to know about a table.

use std::collections::{BTreeMap, BTreeSet};

use fencegate::internal::text::shell_word;
use serde::Deserialize;

use super::{
    fingerprint::Fingerprint,
    fragments::{ColumnFragments, TableFragments},
    internal_object,
    plain_writes::Command,
};
use crate::{
    model::{FenceSource, RowError, ServedOutline, Table, TableFence},
    rows::{
        fence_check::{FenceField, FenceType},
        types::{Shape, TypeOid, Types},
    },
};

/// A relation as `table.sql` describes it.
#[derive(Deserialize)]
pub(super) struct RelationDescription {
    identifier: String,
    schema: String,
    /// `relkind` of `pg_class`.
    kind: char,
    is_internal: bool,
    shares_rows_with: Option<String>,
    /// The OID of the top of its partition tree, if it is in one.
    partition_root: Option<u32>,
    /// The fence of its protection, or the prefix of `fence_column`.
    fence: Option<String>,
    fence_column: Option<String>,
    /// Whether it is protected in optional mode, which has no fence.
    is_optional: bool,
    may_select: bool,
    may_insert: bool,
    may_update: bool,
    has_row_security: bool,
    has_citus: bool,
    has_late_effects: bool,
    has_side_effects: bool,
    has_plain_reads: bool,
    has_plain_writes: bool,
    plain_commands: Vec<Command>,
    allows_batches: bool,
    blocking_rules: Vec<String>,
    has_children: bool,
    relations: usize,
    unique_indexes: Vec<UniqueIndex>,
    key: Vec<String>,
    columns: BTreeMap<String, Column>,
}

#[derive(PartialEq)]
pub(in crate::rows) struct TableDefinition {
    /// The schema-qualified name, quoted for SQL.
    pub identifier: String,
    pub schema: String,
    pub columns: BTreeMap<String, Column>,
    pub types: Types,
    /// Names of the columns of the key, in its order.
    pub key: Vec<String>,
    pub fence: TableFence,
    /// Whether the key is a primary key.
    pub is_writable: bool,
    /// Whether a statement can do more than its `returning` shows, as with a trigger after the row.
    pub has_late_effects: bool,
    /// Whether a write can change other rows, by a trigger, a rule or a foreign key.
    pub has_side_effects: bool,
    /// Whether a read, and every write, runs no code of the user's: see `sql/rows/table_code.sql`.
    pub has_plain_reads: bool,
    pub has_plain_writes: bool,
    pub(super) plain_commands: Vec<Command>,
    /// Whether plain writes may share a statement.
    pub allows_batches: bool,
    /// The names of the rules that Postgres rejects in the gateway's statements, which write in a `with`.
    pub blocking_rules: Vec<String>,
    /// Whether other tables inherit from it. Its unique indexes do not cover their rows.
    pub has_children: bool,
    /// How many relations a query may read: this one, its partitions, and the tables behind a view.
    pub relations: usize,
    /// The unique indexes on plain columns, including the primary key.
    pub unique_indexes: Vec<UniqueIndex>,
    pub has_citus: bool,
    pub has_row_security: bool,
    /// Whether the role may read at least one column. Writes need that, too, because they return the key.
    pub may_select: bool,
    /// Whether the role may insert all columns, and update at least one.
    pub may_insert: bool,
    pub may_update: bool,
    pub sql: TableFragments,
}

#[derive(PartialEq, Deserialize)]
pub(in crate::rows) struct UniqueIndex {
    pub oid: i64,
    /// Its name, which its constraint has too. It is quoted for SQL.
    pub identifier: String,
    pub columns: BTreeSet<String>,
    pub kind: UniqueIndexKind,
}

/// The kind of a unique index. Of several indexes on the same columns, the first kind in this order decides.
/// `Deferrable` is first, because `on conflict` fails if any index on its columns is deferrable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::rows) enum UniqueIndexKind {
    Deferrable,
    Plain,
    Partial,
    /// `without overlaps`. `merge-duplicates` updates a row whose period is the same, and fails if the
    /// periods only overlap. `ignore-duplicates` skips the row in both cases.
    Temporal,
}

#[derive(PartialEq, Deserialize)]
pub(in crate::rows) struct Column {
    /// The name, quoted for SQL.
    pub identifier: String,
    pub type_oid: TypeOid,
    /// `atttypmod` of `pg_attribute`.
    pub modifier: i32,
    /// The type's name with its modifier, such as `numeric(12,2)`.
    pub declared_type: String,
    pub is_generated: bool,
    /// The columns from which it is generated.
    pub generated_from: Vec<String>,
    pub is_identity: bool,
    pub is_always_identity: bool,
    /// Whether it is a `by default` identity column whose `nextval` the role may not call.
    pub has_private_sequence: bool,
    pub is_nullable: bool,
    /// Whether an insert that omits it may fail. `on conflict` checks that even if the row exists.
    pub is_needed: bool,
    /// Whether a trigger `update of` this column exists, which fires whenever a statement assigns to it.
    pub has_update_trigger: bool,
    /// Whether a foreign key refers to it.
    pub is_referenced: bool,
    /// Whether a plain trigger may set it in each update.
    pub is_stamped: bool,
    #[serde(skip)]
    pub sql: ColumnFragments,
    has_default: bool,
    can_name_fence: bool,
}

impl TableDefinition {
    /// Checks that the relation can be served as the operator has named it.
    pub(super) fn new(
        table: &Table,
        mut found: Vec<RelationDescription>,
        types: Types,
        fingerprint: &Fingerprint,
    ) -> Result<Self, RowError> {
        let unusable = |reason: &str| Err(table.unusable(reason));
        let Some(mut relation) = found.pop() else {
            return unusable(
                "it does not exist in this database. Create it, or write its schema before its name",
            );
        };
        if relation.is_internal {
            return unusable(&internal_object(&format!("table {}", relation.identifier)));
        }
        let name = shell_word(&table.sql_name);
        let read_only = format!("To serve it for reading, write --table {name}:key=COLUMN:fence=FENCE");
        let key = match (relation.kind, &table.key, relation.key.is_empty()) {
            ('r' | 'p', None, false) => relation.key.clone(),
            ('r' | 'p', None, true) => {
                return unusable(&format!("it has no primary key. Add one. {read_only}"));
            }
            ('r' | 'p', Some(_), false) => return unusable("it has a primary key. Leave key= out"),
            ('r' | 'p' | 'v' | 'm' | 'f', Some(key), _) => key.clone(),
            ('v' | 'm' | 'f', None, _) => {
                return unusable(&format!("it is not a table with a primary key. {read_only}"));
            }
            _ => return unusable("it is not a table or a view"),
        };
        if let Some(name) = key.iter().find(|name| !relation.columns.contains_key(*name)) {
            return unusable(&format!(
                "it has no column {name:?}. Separate the columns of a key by slashes"
            ));
        }
        // Under two names, the holders of two fences could write the same row.
        if let Some(other) = relation.shares_rows_with.as_ref().filter(|_| table.key.is_none()) {
            return unusable(&format!(
                "it has the same rows as {other}, which is served too. Name only one of them"
            ));
        }
        let fence = choose_fence(table, &relation)?;
        if let TableFence::Column(FenceSource { name, .. }) = &fence
            && !relation
                .columns
                .get(name)
                .is_some_and(|column| column.can_name_fence)
        {
            return unusable(&format!(
                "it has no column {name:?} of type text, varchar, uuid or integer. For another type, such as \
                 citext or a domain, add a generated column and name that: fence text generated always as \
                 (...) stored"
            ));
        }
        for column in relation.columns.values_mut() {
            column.sql =
                ColumnFragments::new(&relation.identifier, &column.identifier, column.type_oid, &types);
        }
        let key_columns = key.iter().map(|name| &relation.columns[name]);
        let key_columns = key_columns.map(|column| (&*column.identifier, types.base(column.type_oid)));
        let allows_batches = relation.allows_batches && !relation.has_citus;
        // Citus would send the checks to its workers, whose catalogs differ.
        let fingerprint = (!relation.has_citus).then_some(fingerprint);
        Ok(Self {
            allows_batches,
            sql: TableFragments::new(
                &relation.identifier,
                relation.partition_root,
                relation.has_plain_reads,
                fingerprint,
                key_columns,
            ),
            identifier: relation.identifier,
            schema: relation.schema,
            may_select: relation.may_select,
            may_insert: relation.may_insert,
            may_update: relation.may_update,
            columns: relation.columns,
            types,
            key,
            fence,
            is_writable: table.key.is_none(),
            has_late_effects: relation.has_late_effects,
            has_side_effects: relation.has_side_effects,
            has_plain_reads: relation.has_plain_reads,
            has_plain_writes: relation.has_plain_writes,
            plain_commands: relation.plain_commands,
            blocking_rules: relation.blocking_rules,
            has_children: relation.has_children,
            relations: relation.relations,
            unique_indexes: relation.unique_indexes,
            has_citus: relation.has_citus,
            has_row_security: relation.has_row_security,
        })
    }

    /// The name of the column that names the fence of each row.
    pub fn fence_column(&self) -> Option<&str> {
        match &self.fence {
            TableFence::Fixed(_) => None,
            TableFence::Column(source) => Some(&source.name),
        }
    }

    /// Returns the fence column in the form that checks fences and values.
    pub fn fence_field(&self) -> Option<FenceField<'_>> {
        let TableFence::Column(source) = &self.fence else {
            return None;
        };
        let column = &self.columns[&source.name];
        Some(FenceField {
            noun: "column",
            source,
            fence_type: FenceType::of(&self.types, column.type_oid).unwrap_or(FenceType::Text),
            modifier: column.modifier,
        })
    }

    pub(super) fn outline(&self) -> ServedOutline {
        let names = |matches: &dyn Fn(&Column) -> bool| {
            let columns = self.columns.iter().filter(|(_, column)| matches(column));
            let names = columns.map(|(name, _)| name.clone());
            names.filter(|name| self.fence_column() != Some(name)).collect()
        };
        let types = &self.types;
        ServedOutline {
            schema: self.schema.clone(),
            fence: Some(self.fence.clone()),
            key: self.key.clone(),
            time_zone: types.locale.time_settings.zone_name().to_owned(),
            zoned: names(&|column| types.has_time_zone(column.type_oid)),
            local_defaults: names(&|column| {
                column.has_default && types.base(column.type_oid).shape == Shape::Date
            }),
            nullable_defaults: names(&|column| column.has_default && column.is_nullable),
        }
    }

    pub fn is_in_key(&self, name: &str) -> bool {
        self.key.iter().any(|column| column == name)
    }
}

/// Returns the fence of the operator's flag or of the table's protection. If both have one, it is the same,
/// except that the flag may omit the prefix. A view only has the protection of the table whose name it has
/// taken, so there the flag wins.
fn choose_fence(table: &Table, relation: &RelationDescription) -> Result<TableFence, RowError> {
    let invalid = |error| table.unusable(&format!("its protection is invalid: {error}"));
    let protection = match (&relation.fence, &relation.fence_column) {
        (prefix, Some(column)) => Some(TableFence::Column(FenceSource {
            name: column.clone(),
            prefix: prefix.clone().unwrap_or_default(),
        })),
        (Some(fence), None) => Some(TableFence::Fixed(fence.parse().map_err(invalid)?)),
        (None, None) => None,
    };
    let name = shell_word(&table.sql_name);
    let reason = match (table.fence.clone(), protection) {
        (Some(TableFence::Column(given)), Some(TableFence::Column(protected)))
            if given.name == protected.name && given.prefix.is_empty() =>
        {
            return Ok(TableFence::Column(protected));
        }
        (Some(given), Some(protection)) if given != protection && relation.kind != 'v' => {
            format!("it is protected with another fence, fence column or prefix. Write only --table {name}")
        }
        (Some(fence), _) | (_, Some(fence)) => return Ok(fence),
        (None, None) if relation.is_optional => format!(
            "it is protected in optional mode, which names no fence. Write --table {name}:fence=FENCE or \
             --table {name}:fence-column=COLUMN"
        ),
        (None, None) => format!(
            "no fence guards it. Run `fencegate protect`, or write --table {name}:fence=FENCE or \
             --table {name}:fence-column=COLUMN"
        ),
    };
    Err(table.unusable(&reason))
}
