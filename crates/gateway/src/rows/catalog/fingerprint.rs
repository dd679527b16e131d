//! The fingerprint of a definition, which tells whether the catalog has changed since it was read.

use crate::request::statement::{RequestRejection, constant};

/// The arguments of `fencegate.definition_hash` as the texts of arrays, and its result.
#[derive(serde::Deserialize)]
pub(super) struct Fingerprint {
    pub(super) relations: String,
    pub(super) types: String,
    pub(super) functions: String,
    pub(super) hash: i64,
    /// The result without the relations. `None` if all types and functions are built in.
    code_hash: Option<i64>,
}

/// Conditions that reject a statement if its table has changed in any way.
#[derive(PartialEq)]
pub(in crate::rows) struct DefinitionChecks {
    /// Costs nothing, because Postgres evaluates it when it plans the statement.
    pub before_write: String,
    /// For the table's types and functions, whose change outdates no plan.
    pub after_write: String,
}

impl Fingerprint {
    pub(super) fn checks(&self) -> DefinitionChecks {
        let (types, functions) = (constant(&self.types), constant(&self.functions));
        let check = |function: &str, relations: &str, hash: i64| {
            let call = format!(
                "fencegate.{function}({}, {types}, {functions}, '{hash}')",
                constant(relations)
            );
            RequestRejection::AlteredTable.unless(&call, "")
        };
        DefinitionChecks {
            before_write: check("was_planned_with", &self.relations, self.hash),
            after_write: self
                .code_hash
                .map_or("true".into(), |hash| check("has_definition", "{}", hash)),
        }
    }
}
