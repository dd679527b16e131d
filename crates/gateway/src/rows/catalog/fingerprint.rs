//! The fingerprint of a definition, which tells whether the catalog has changed since it was read.

/// The arguments of `fencegate.definition_hash` as the texts of arrays, and its result.
#[derive(serde::Deserialize)]
pub(super) struct Fingerprint {
    pub(super) relations: String,
    /// The types and the functions that are not built in.
    pub(super) types: String,
    pub(super) functions: String,
    pub(super) hash: i64,
    /// The results of `fencegate.catalog_version` for the table itself, and for its types and functions.
    pub(super) table_version: i64,
    pub(super) code_version: i64,
}
