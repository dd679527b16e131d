//! The commit of a request. The same round trip reads the rows again that may have changed, stores the
//! response under the idempotency key, and resets the session if needed.
//!
//! Deferred triggers can change a row during the commit. Firing them earlier with `set constraints` would
//! change their order, and so their results. Instead, the last statement is the query of a cursor `with
//! hold`. Postgres runs that during the commit, after the deferred triggers, and an error in it still rolls
//! back.
//!
//! ```sql
//! declare fencegate_result no scroll cursor with hold for
//!     select fencegate.store_answer('9f86...', '60e2...', array[fencegate.reread(...)::bigint], ...);
//! commit and chain;
//! fetch all from fencegate_result;
//! ```

use fencegate::{DatabaseError, internal::database::postgres::column};
use sqlx::{Row, postgres::PgRow};

use super::{RowWriter, classify, failure::malformed_result, reread::Reread};
use crate::{
    model::{RowKey, StoreError, Version, WriteResult},
    session::{
        idempotency::{ResponseSql, join_bodies},
        statement::literal,
    },
};

const DECLARE_CURSOR: &str = "declare fencegate_result no scroll cursor with hold for";
const FETCH_CURSOR: [&str; 2] = ["fetch all from fencegate_result", "close fencegate_result"];

/// A deferred trigger may switch the role, so the cursor first restores the one from before the commit.
const SAVE_ROLE: &str =
    "select where pg_catalog.set_config('fencegate.role', pg_catalog.current_setting('role'), true) is null";
const RESTORE_ROLE: &str =
    "pg_catalog.set_config('role', pg_catalog.current_setting('fencegate.role'), true)";

/// A function may have switched to a role that cannot use our schema. The declaration then needs the
/// gateway's role, and the deferred triggers that of the function.
const SUSPEND_ROLE: &str = "select where case when not pg_catalog.has_schema_privilege('fencegate', 'usage')
                                              then pg_catalog.set_config('role', null, true) is null end";

/// Has the body of the response until the commit.
const BODY_SETTING: &str = "fencegate.body";

impl RowWriter<'_> {
    /// Commits, if a transaction is open, and updates the results.
    pub(crate) async fn commit(mut self, written: &mut [WriteResult]) -> Result<(), StoreError> {
        if !self.session.is_in_transaction() {
            return Ok(());
        }
        let rereads = self.take_rereads();
        match self.send_commit(&rereads, written).await {
            Ok(_) if rereads.is_empty() => Ok(()),
            Ok(rows) => {
                let lost = "the request has committed, but its result could not be fetched";
                let row = rows
                    .first()
                    .ok_or_else(|| DatabaseError::OutcomeUnknown(lost.into()))?;
                update_results(written, row).ok_or_else(malformed_result)
            }
            Err(error) => Err(match self.written_bulk.take() {
                Some(bulk) => Box::pin(self.explain_commit(&bulk, error)).await,
                None => classify(error),
            }),
        }
    }

    fn take_rereads(&mut self) -> Vec<Reread> {
        let bulk = self.written_bulk.as_ref();
        let of_bulk = bulk.and_then(|bulk| bulk.reread(self.transaction));
        let of_rows = std::mem::take(&mut self.rereads).into_values();
        of_rows.chain(of_bulk).collect()
    }

    async fn send_commit(
        &mut self,
        rereads: &[Reread],
        written: &[WriteResult],
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        if rereads.is_empty() && self.key.is_none() {
            return self.session.commit_between(&[], &[]).await;
        }
        let last = self.last_statement(rereads, written).await?;
        if rereads.is_empty() {
            return self.session.commit_between(&[&last], &[]).await;
        }
        // Postgres evaluates such a subquery before the rest of the statement.
        let declare = format!("{DECLARE_CURSOR} {last} where (select {RESTORE_ROLE}) is not null");
        let resume_role = format!("select where {RESTORE_ROLE} is null");
        let statements = if rereads.iter().any(|reread| reread.is_optional) {
            vec![SAVE_ROLE, SUSPEND_ROLE, &declare, &resume_role]
        } else {
            vec![SAVE_ROLE, &declare]
        };
        self.session.commit_between(&statements, &FETCH_CURSOR).await
    }

    /// Returns the statement that selects the final versions and the reread body, and stores the response
    /// under the idempotency key. It is planned for each request, so functions do most of its work.
    async fn last_statement(
        &mut self,
        rereads: &[Reread],
        written: &[WriteResult],
    ) -> Result<String, sqlx::Error> {
        let (versions, reread_body) = self.final_results(rereads, written);
        let Some(key) = self.key else {
            return Ok(format!("select {versions}, {reread_body}"));
        };
        let body = match join_bodies(written).as_deref() {
            Some(body) if self.transaction.has_result() => {
                Box::pin(self.session.set_local(BODY_SETTING, body)).await?;
                format!("pg_catalog.current_setting('{BODY_SETTING}')")
            }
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
            return Ok(format!("select {}, {reread_body}", key.store_call(answer)));
        }
        answer.body = format!("coalesce(reread.body, {})", answer.body);
        let store = key.store_call(answer);
        Ok(format!(
            "select {store}, body from (select {reread_body} as body offset 0) reread"
        ))
    }

    /// Returns two SQL expressions: an array with the final version of each operation, and the body of the
    /// rows that are read again.
    fn final_results(&self, rereads: &[Reread], written: &[WriteResult]) -> (String, String) {
        let callers = rereads.iter().filter_map(|reread| reread.caller.as_ref());
        let callers = Vec::from_iter(self.session.caller().into_iter().chain(callers));
        let mut versions = column(written, |result| {
            result
                .version
                .map_or("null".into(), |version| version.to_string())
        });
        let mut body = "null::text".to_owned();
        for reread in rereads {
            if let Some(query) = &reread.version {
                // If a trigger has deleted the row, the result stays as it was written.
                let version = &mut versions[reread.index];
                *version = format!(
                    "coalesce({}::bigint, {version})",
                    reread.expression(query, &callers)
                );
            }
            if let Some(query) = &reread.json {
                body = reread.expression(query, &callers);
            }
        }
        (format!("array[{}]::bigint[]", versions.join(", ")), body)
    }
}

fn update_results(written: &mut [WriteResult], row: &PgRow) -> Option<()> {
    let versions: Vec<Option<i64>> = row.try_get(0).ok()?;
    let mut body: Option<String> = row.try_get(1).ok()?;
    for (result, version) in written.iter_mut().zip(versions) {
        result.version = version.map(Version);
        result.body = body.take().or(result.body.take());
    }
    Some(())
}
