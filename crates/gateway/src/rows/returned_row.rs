//! What the write of one row returns: an array of texts with the version, the JSON, and the values of the key
//! if the row is inserted or may be read again. The array is null if the statement has found no row.

use sqlx::{Row, postgres::PgRow};

use super::row_request::RowRequest;
use crate::{
    model::{RowChange, RowKey, Version, WriteResult},
    session::{idempotency::ResponseSql, statement::Parameters},
};

/// The SQL subscript of the key's first value.
const FIRST_KEY_SUBSCRIPT: usize = 3;

pub(super) struct ReturnedRow {
    pub(super) version: Version,
    pub(super) json: Option<String>,
    pub(super) key: Option<RowKey>,
}

impl ReturnedRow {
    /// The outer `None` stands for a malformed result.
    pub(super) fn parse(row: &PgRow) -> Option<Option<Self>> {
        let texts: Option<Vec<Option<String>>> = row.try_get(0).ok()?;
        let Some(mut texts) = texts.map(Vec::into_iter) else {
            return Some(None);
        };
        let version = Version(texts.next()??.parse().ok()?);
        let json = texts.next()?;
        let key: Vec<_> = texts.collect::<Option<_>>()?;
        let key = (!key.is_empty()).then_some(RowKey(key));
        Some(Some(Self { version, json, key }))
    }

    /// Returns the result of the change. `result_key` is that of its [`RowRequest`].
    pub(super) fn into_result(
        self,
        change: &RowChange,
        result_key: Option<RowKey>,
        existed: bool,
    ) -> WriteResult {
        WriteResult {
            version: (!matches!(change, RowChange::Delete(_))).then_some(self.version),
            existed,
            inserted_key: if change.key().is_some() {
                result_key
            } else {
                self.key
            },
            body: self.json,
        }
    }
}

/// Returns the response that is stored under an idempotency key, given the column `texts`. It must be the
/// result that [`ReturnedRow::into_result`] makes of the same array.
pub(super) fn response(parameters: &mut Parameters, request: &RowRequest<'_>, existed: &str) -> ResponseSql {
    let is_delete = matches!(request.change, RowChange::Delete(_));
    let version = if is_delete { "null" } else { "texts[1]" };
    let row_key = match request.change.key() {
        Some(_) => parameters.text(request.result_key.as_ref().map(RowKey::to_string)),
        None => key_as_path(request.scope.table.key.len()),
    };
    ResponseSql {
        versions: format!("array[{version}::bigint]"),
        existed: format!("array[{existed}]"),
        inserted_keys: format!("array[case when texts is not null then {row_key} end]"),
        body: "texts[2]".into(),
    }
}

/// Returns the expression of a text that parses as the returned [`RowKey`].
fn key_as_path(columns: usize) -> String {
    let values = (FIRST_KEY_SUBSCRIPT..).take(columns).map(|subscript| {
        format!(r#"replace(replace(texts[{subscript}] collate "C", '%', '%25'), '/', '%2F')"#)
    });
    values.collect::<Vec<_>>().join(" || '/' || ")
}
