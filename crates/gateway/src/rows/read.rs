//! The read of one row.

use async_trait::async_trait;
use sha2::{Digest, Sha256};
use sqlx::Row;

use super::{
    ReadRequest, Selection,
    builder::{ROW_JSON, StatementBuilder, at_most},
    failure,
};
use crate::{
    model::{JsonRow, RowError, RowKey, StoreError, Version, Violation},
    session::request_session::RequestSession,
};

#[async_trait]
impl Selection for RowKey {
    type Rows = Option<JsonRow>;

    /// ```sql
    /// select null::text where not <the token is current>
    ///  union all (select to_json(t.*)::text from invoice t where t.tenant = $1 and t.id = $2::int limit 2)
    /// ```
    async fn read(
        &self,
        request: &ReadRequest<'_, Self>,
        session: &mut RequestSession,
    ) -> Result<Option<JsonRow>, StoreError> {
        let scope = request.scope()?;
        let key = scope.own_key(self)?;
        let mut sql = StatementBuilder::new(scope);
        let (table, json) = (&scope.table.identifier, at_most(request.max_length, ROW_JSON));
        let (is_own, has_key, types) = (sql.is_own(), sql.has_key(&key), sql.require_cached_types());
        let check = request.begin(session, &mut sql).await?;
        let statement = {
            let query = format_args!(
                "select {json} from {table} t where (select {types}) and {is_own} and {has_key} limit 2"
            );
            match check {
                Some(check) => sql.finish(format_args!(
                    "select null::text where not {check} union all ({query})"
                )),
                None => sql.finish(query),
            }
        };
        let rows = match session.fetch(statement.into_query()).await {
            Ok(rows) => rows,
            Err(error) => {
                return Err(Box::pin(failure::explain(session, scope, key.iter().collect(), error)).await);
            }
        };
        match &rows[..] {
            [] => Ok(None),
            [row] => {
                let json: String = row.try_get(0)?;
                Ok(Some(JsonRow {
                    version: version(&json),
                    json,
                }))
            }
            _ => Err(ambiguous_key().into()),
        }
    }
}

/// Returns what `fencegate.row_version` does. The JSON is here already, so the server need not hash it.
fn version(json: &str) -> Version {
    let bytes = Sha256::digest(json).first_chunk().copied().unwrap_or_default();
    Version((i64::from_be_bytes(bytes) & i64::MAX).max(1))
}

/// Returns the error for a key that matches several rows, or contains a null. Postgres does not enforce the
/// key of a view, or of a table with children.
pub(super) fn ambiguous_key() -> RowError {
    RowError::Constraint(Violation::new(
        "the key of this view or table must be unique and not null",
    ))
}
