//! The commit of a request. The same round trip reads the rows that triggers may have changed, after the
//! deferred triggers of their tables. It also stores the response under the idempotency key, and resets the
//! session if needed.
//!
//! A result can still have an outdated version if a deferred trigger changes its row at the commit. That
//! is where a trigger runs if it belongs to another table, or `fencegate.fire_deferred` leaves it.

use fencegate::internal::database::postgres::column;
use sqlx::{AssertSqlSafe, Row, postgres::PgRow};

use super::{Reread, Rereads, RowWriter, classify, failure::malformed_result, firing_statement};
use crate::{
    model::{RowKey, StoreError, Version, WriteResult},
    session::{
        idempotency::{ResponseSql, join_bodies, send_body},
        statement::literal,
    },
};

impl RowWriter<'_> {
    /// Commits, if a transaction is open, and updates the results.
    pub(crate) async fn commit(mut self, written: &mut [WriteResult]) -> Result<(), StoreError> {
        if !self.session.is_in_transaction() {
            return Ok(());
        }
        if !self.optional_rereads.is_empty() {
            Box::pin(self.reread_if_possible(written)).await?;
        }
        if self
            .rereads
            .values()
            .any(|reread| self.is_of_other_caller(reread))
        {
            // The commit's own statement could not see all rows.
            let rereads = std::mem::take(&mut self.rereads);
            let triggers = deferrable_triggers(&rereads);
            self.fire_deferred(triggers).await.map_err(classify)?;
            Box::pin(self.read_rows_again(&rereads, written))
                .await
                .map_err(classify)?;
        }
        let last = self.last_statement(written).await?;
        // A failed commit would take the savepoints along, with which a bulk write finds the rejected row.
        let deferred = match &self.written_bulk {
            Some(bulk) => firing_statement(bulk.deferrable_constraints()),
            None => firing_statement(deferrable_triggers(&self.rereads)),
        };
        let statements = Vec::from_iter(deferred.as_deref().into_iter().chain(last.as_deref()));
        match self.session.commit(&statements).await {
            Ok(_) if self.rereads.is_empty() => Ok(()),
            Ok(rows) => update_results(written, &rows).ok_or_else(malformed_result),
            Err(error) => Err(match self.written_bulk.take() {
                Some(bulk) if self.session.is_usable() => Box::pin(self.explain(&bulk, error)).await,
                _ => classify(error),
            }),
        }
    }

    /// Reads the rows again that other operations may have changed, and updates their results. The read can
    /// fail if a function has changed the role or a setting. That must not fail a transaction that could
    /// commit, so the read runs under a savepoint.
    async fn reread_if_possible(&mut self, written: &mut [WriteResult]) -> Result<(), StoreError> {
        let rereads = std::mem::take(&mut self.optional_rereads);
        let caller = self.session.caller().cloned();
        self.session.control("savepoint reread").await?;
        match self.read_rows_again(&rereads, written).await {
            Ok(()) => Ok(()),
            Err(_) if self.session.is_usable() => {
                self.session.control("rollback to savepoint reread").await?;
                if let Some(caller) = &caller {
                    self.switch_caller(caller).await?;
                }
                Ok(())
            }
            Err(error) => Err(classify(error)),
        }
    }

    fn is_of_other_caller(&self, reread: &Reread<'_>) -> bool {
        reread.caller.is_some() && reread.caller.as_ref() != self.session.caller()
    }

    /// Reads rows again, and updates their results. Each caller's rows need a statement of their own.
    async fn read_rows_again(
        &mut self,
        rereads: &Rereads<'_>,
        written: &mut [WriteResult],
    ) -> Result<(), sqlx::Error> {
        let last_caller = self.session.caller().cloned();
        let mut rereads = Vec::from_iter(rereads.values());
        rereads.sort_by_key(|reread| reread.caller.as_ref().map(|caller| &caller.fence));
        for group in rereads.chunk_by(|one, other| one.caller == other.caller) {
            if let Some(caller) = &group[0].caller {
                self.switch_caller(caller).await?;
            }
            let (versions, body) = reread_results(group.iter().copied(), written);
            let query = sqlx::query(AssertSqlSafe(format!("select {versions}, {body}")));
            let rows = self.session.fetch(query.persistent(false)).await?;
            update_results(written, &rows).ok_or(sqlx::Error::RowNotFound)?;
        }
        if let Some(caller) = &last_caller {
            self.switch_caller(caller).await?;
        }
        Ok(())
    }

    /// Returns the last statement before the commit, if one is needed. It stores the response under the
    /// idempotency key, and selects the versions and the body of the rows that are read again. It is planned
    /// for each request, so functions do most of its work.
    ///
    /// ```sql
    /// select fencegate.store_answer('9f86...', '60e2...',
    ///            array[(select fencegate.version_of(t.*) from invoice t where t.id = '7')], ...), null::text
    /// ```
    async fn last_statement(&mut self, written: &[WriteResult]) -> Result<Option<String>, sqlx::Error> {
        let (versions, reread_body) = reread_results(self.rereads.values(), written);
        let Some(key) = self.key else {
            return Ok((!self.rereads.is_empty()).then(|| format!("select {versions}, {reread_body}")));
        };
        let body = match join_bodies(written).as_deref() {
            Some(body) if self.transaction.has_result() => Box::pin(send_body(self.session, body)).await?,
            counts => literal(counts),
        };
        let existed = column(written, |result| result.existed.to_string());
        let keys = column(written, |result| {
            literal(result.inserted_key.as_ref().map(RowKey::to_string).as_deref())
        });
        let mut answer = ResponseSql {
            versions,
            existed: format!("array[{}]", existed.join(", ")),
            inserted_keys: format!("array[{}]", keys.join(", ")),
            body,
        };
        if !self.transaction.returns_rows {
            return Ok(Some(format!("select {}, null::text", key.store_call(answer))));
        }
        answer.body = format!("coalesce(reread.body, {})", answer.body);
        let store = key.store_call(answer);
        Ok(Some(format!(
            "select {store}, body from (select {reread_body} as body offset 0) reread"
        )))
    }
}

fn deferrable_triggers<'a>(rereads: &Rereads<'a>) -> Vec<&'a String> {
    let rereads = rereads.values();
    rereads.flat_map(|reread| reread.deferrable_triggers).collect()
}

/// Returns two SQL expressions: an array with the final version of each operation, and the body of a row that
/// is read again.
fn reread_results<'a>(
    rereads: impl Iterator<Item = &'a Reread<'a>>,
    written: &[WriteResult],
) -> (String, &'a str) {
    let mut versions = column(written, |result| {
        result
            .version
            .map_or("null".into(), |version| version.to_string())
    });
    let mut body = "null::text";
    // If a trigger has deleted the row, the result stays as it was written.
    for reread in rereads {
        versions[reread.index] = format!("coalesce({}, {})", reread.version, versions[reread.index]);
        if let Some(json) = &reread.json {
            body = json;
        }
    }
    (format!("array[{}]::bigint[]", versions.join(", ")), body)
}

fn update_results(written: &mut [WriteResult], rows: &[PgRow]) -> Option<()> {
    let row = rows.first()?;
    let versions: Vec<Option<i64>> = row.try_get(0).ok()?;
    let mut body: Option<String> = row.try_get(1).ok()?;
    for (result, version) in written.iter_mut().zip(versions) {
        result.version = version.map(Version);
        result.body = body.take().or(result.body.take());
    }
    Some(())
}
