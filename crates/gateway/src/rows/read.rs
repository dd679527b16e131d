//! The read of one row.

use async_trait::async_trait;
use fencegate::FenceName;
use sha2::{Digest, Sha256};
use sqlx::Row;

use super::{
    Definitions,
    builder::{ROW_JSON, Scope, StatementBuilder, at_most},
    failure, read_token,
};
use crate::{
    model::{JsonRow, Reader, RowError, RowKey, Served, StoreError, Table, Version, Violation},
    session::{
        caller::Caller,
        request_session::RequestSession,
        runner::{Prepared, Request},
    },
};

pub(crate) struct ReadRequest<'a> {
    pub table: &'a Table,
    pub reader: Reader<'a>,
    pub key: &'a RowKey,
    pub max_length: usize,
}

#[async_trait]
impl Request for ReadRequest<'_> {
    type Output = Option<JsonRow>;

    const WRITES: bool = false;

    fn fence(&self) -> Option<&FenceName> {
        Some(self.reader.fence)
    }

    fn served(&self) -> Vec<Served<'_>> {
        vec![Served::Table(self.table)]
    }

    fn caller(&self, definitions: &Definitions) -> Option<Caller> {
        definitions.caller_of_read(self.reader, self.table)
    }

    async fn attempt(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
        _: Prepared<'_>,
    ) -> Result<Option<JsonRow>, StoreError> {
        let result = self.read(session, definitions).await;
        read_token::finish(session, self.reader.fence, self.reader.token, result).await
    }
}

impl ReadRequest<'_> {
    async fn read(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
    ) -> Result<Option<JsonRow>, StoreError> {
        let scope = Scope::new(definitions.table(self.table), self.reader.fence)?;
        let key = scope.own_key(self.key)?;
        let mut sql = StatementBuilder::new(scope);
        let (table, json) = (&scope.table.identifier, at_most(self.max_length, ROW_JSON));
        let (is_own, has_key, types) = (sql.is_own(), sql.has_key(&key), sql.require_cached_types());
        let check = read_token::begin(session, scope, self.reader.token, &mut sql).await?;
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
