//! The write of one row.
//!
//! One statement enters the fence, writes the row, and checks the result. It raises an error if a check
//! fails, so it can run in autocommit. Therefore no check that can fail may come after it. A put of a new
//! row needs a second statement, and Citus or a generated fence column can need more. The statement also
//! claims the idempotency key. If its result is that of the whole request, it stores the response, too.
//!
//! If the table is partitioned by a date or a time in its key, a request for one row locks all partitions, as
//! a prepared statement can with any key. A thousand partitions need a higher `max_locks_per_transaction`.

use fencegate::internal::database::SqlState;

use super::{
    RowWriter,
    builder::{ROW_JSON, ROW_VERSION, Scope, StatementBuilder, at_most},
    catalog::DefinitionChecks,
    failure::{self, malformed_result},
    generated_fence::FenceInputs,
    reread::{Reread, RereadQuery},
    returned_row::{self, ReturnedRow},
    row_request::{RowRequest, WriteParts, without_row},
};
use crate::{
    model::{Condition, RowChange, RowError, RowKey, RowOperation, StoreError, Violation, WriteResult},
    session::{
        idempotency::RequestKey,
        statement::{RequestRejection, Statement, all_of},
    },
};

impl<'a> RowWriter<'a> {
    /// Executes the operation with this index.
    pub(crate) async fn write(
        &mut self,
        index: usize,
        operation: &'a RowOperation,
    ) -> Result<WriteResult, StoreError> {
        let RowOperation {
            change, condition, ..
        } = operation;
        let scope = Scope::writable(self.definitions.table(&operation.table), &operation.fence)?;
        let request = RowRequest::new(scope, operation)?;
        // Citus has to know of the transaction before it plans the write.
        if scope.table.has_citus {
            self.enter().await.map_err(failure::classify)?;
        }
        let inputs = FenceInputs::of_change(scope, change, request.values.iter().chain(&request.key));
        if let Err(error) = self.check_generated_fence(&inputs).await {
            return Err(Box::pin(self.explain_row(&request, error)).await);
        }
        let is_deleted = matches!(change, RowChange::Delete(_));
        let has_final_result = is_deleted || !self.needs_reread(scope.table);
        let key = self.take_key(has_final_result && !scope.table.has_citus);
        let changed = match change {
            RowChange::Insert(_) => None,
            _ => self.change(&request, *condition, key).await?,
        };
        let existed = changed.is_some();
        let returned = match changed {
            Some(written) => written,
            None if is_deleted => return Ok(WriteResult::new(None, false)),
            None => Box::pin(self.insert(&request, key)).await?,
        };
        if let Some(key) = returned.key.as_ref().filter(|_| self.needs_reread(scope.table)) {
            let row = (scope.table.identifier.as_str(), key.clone());
            if is_deleted {
                self.rereads.remove(&row);
            } else {
                self.rereads.insert(row, self.reread(scope, index, key)?);
            }
        }
        Ok(returned.into_result(change, request.result_key, existed))
    }

    /// Updates or deletes the row. Returns `None` if a put or a delete finds no row, and its condition allows
    /// that.
    async fn change(
        &mut self,
        request: &RowRequest<'a>,
        condition: Condition,
        key: Option<&RequestKey<'_>>,
    ) -> Result<Option<ReturnedRow>, StoreError> {
        let mut sql = StatementBuilder::new(request.scope);
        if !request.scope.table.has_citus {
            let write = request.change(&mut sql, condition);
            return self.execute(request, sql, write, key).await;
        }
        // Citus allows no version in the `where` of a write, and runs a subquery even if its result is not
        // needed. So the row is locked and checked first, in the open transaction.
        let lock = request.lock(&mut sql, without_row(request.change, condition));
        let Some(current) = Box::pin(self.execute(request, sql, lock, None)).await? else {
            return Ok(None);
        };
        let current = Some(current.version);
        if !condition.holds(current) {
            return Err(RowError::Condition { current }.into());
        }
        let mut sql = StatementBuilder::new(request.scope);
        let write = WriteParts {
            otherwise: RequestRejection::Skipped.raise(""),
            ..request.change(&mut sql, Condition::Always)
        };
        Box::pin(self.execute(request, sql, write, None)).await
    }

    async fn insert(
        &mut self,
        request: &RowRequest<'a>,
        key: Option<&RequestKey<'_>>,
    ) -> Result<ReturnedRow, StoreError> {
        let mut sql = StatementBuilder::new(request.scope);
        let write = request.insert(&mut sql);
        self.execute(request, sql, write, key)
            .await
            .map_err(|error| match error {
                StoreError::Row(RowError::Constraint(violation))
                    if !request.key.is_empty()
                        && violation.sqlstate.as_deref() == Some(SqlState::UniqueViolation.code()) =>
                {
                    RowError::Duplicate(violation).into()
                }
                error => error,
            })?
            .ok_or_else(malformed_result)
    }

    async fn execute(
        &mut self,
        request: &RowRequest<'a>,
        sql: StatementBuilder<'a>,
        write: WriteParts,
        key: Option<&RequestKey<'_>>,
    ) -> Result<Option<ReturnedRow>, StoreError> {
        let statement = self.statement(request, sql, write, key);
        match self.session.write(statement.into_query()).await {
            Ok(rows) => rows
                .first()
                .and_then(ReturnedRow::parse)
                .ok_or_else(malformed_result),
            Err(error) => Err(Box::pin(self.explain_row(request, error)).await),
        }
    }

    async fn explain_row(&mut self, request: &RowRequest<'a>, error: sqlx::Error) -> StoreError {
        // Several rows can have the same key: a primary key does not cover child tables, and a migration may
        // just have added a column to it. With row security, the error may instead come from a policy's
        // subquery.
        if failure::is_second_row(&error) && !request.scope.table.has_row_security {
            return RowError::Constraint(Violation::new("several rows have this key")).into();
        }
        let values = request.values.iter().chain(&request.respelled);
        let values = values.chain(&request.key).chain(&request.fence);
        failure::explain(self.session, request.scope, values.collect(), error).await
    }

    /// Builds the whole statement: enters the fence, writes, and checks the written row.
    ///
    /// Postgres evaluates the `where` first, so the triggers of a protected table find the token. Safety does
    /// not depend on that order, because any rejection rolls the whole statement back. The subquery on
    /// `written` fails if a second row was written.
    ///
    /// ```sql
    /// with written as (update invoice t set paid = $3::boolean where t.tenant = $1 and t.id = $2::int
    ///                  returning t.*)
    /// select coalesce((select case when <the checks> then array[<the version of t>] end from written t),
    ///                 <the rejection for a missing row>)
    ///  where fencegate.try_enter($4, $5) and <the table has not changed>
    /// ```
    fn statement(
        &mut self,
        request: &RowRequest<'a>,
        mut sql: StatementBuilder<'a>,
        write: WriteParts,
        key: Option<&RequestKey<'_>>,
    ) -> Statement {
        let WriteParts {
            statement,
            checks,
            otherwise,
            is_insert,
        } = write;
        let respelled = all_of(
            request
                .respelled
                .iter()
                .map(|value| request.require_as_in_path(&mut sql, value)),
        );
        let DefinitionChecks {
            before_write,
            after_write,
        } = self.definition_checks(request.scope.table);
        let checks = all_of([sql.require_own()].iter().chain(&checks).chain([after_write]));
        let key_texts = if is_insert || self.needs_reread(request.scope.table) {
            format!(", {}", request.scope.table.sql.key_texts)
        } else {
            String::new()
        };
        let json = if self.transaction.returns_rows {
            at_most(self.transaction.limits.max_length, ROW_JSON)
        } else {
            "null::text".into()
        };
        let (enter, types) = (
            self.enter_condition(&mut sql.parameters),
            sql.require_cached_types(),
        );
        let conditions =
            format_args!("case when {enter} then {types} and {before_write} and {respelled} end");
        let texts = format_args!(
            "coalesce((select case when {checks} then array[{ROW_VERSION}::text, {json}{key_texts}] end
                         from written t),
                      case when not ({after_write} and {otherwise}) then array[]::text[] end)"
        );
        let Some(key) = key else {
            return sql.finish(format_args!(
                "with written as ({statement}) select {texts} where {conditions}"
            ));
        };
        let existed = format!("texts is not null and not {is_insert}");
        let response = returned_row::response(&mut sql.parameters, request, &existed);
        // A put that has found no row goes on to insert one.
        let is_delete = matches!(request.change, RowChange::Delete(_));
        let store = key.insert(&mut sql.parameters, response);
        sql.finish(format_args!(
            "with written as ({statement}),
                  returned (texts) as (select {texts} where {conditions}),
                  stored as ({store} from returned where texts is not null or {is_delete})
             table returned"
        ))
    }

    fn reread(&self, scope: Scope<'a>, index: usize, key: &RowKey) -> Result<Reread, RowError> {
        let key = scope.key(key)?;
        let select = |value: &str| {
            let mut sql = StatementBuilder::new(scope);
            let (table, has_key) = (&scope.table.identifier, sql.has_key(&key));
            // A call may move the row to another fence, whose token the transaction has.
            let is_own = if scope.table.has_late_effects {
                sql.require_own()
            } else {
                sql.is_own()
            };
            RereadQuery::prepared(sql.finish(format_args!(
                "select case when {is_own} then {value} end from {table} t where {has_key}"
            )))
        };
        let json = || select(&at_most(self.transaction.limits.max_length, ROW_JSON));
        Ok(Reread {
            index,
            caller: self
                .session
                .caller()
                .filter(|_| scope.table.has_row_security)
                .cloned(),
            is_optional: !scope.table.has_late_effects,
            version: Some(select(ROW_VERSION)),
            json: self.transaction.returns_rows.then(json),
        })
    }
}
