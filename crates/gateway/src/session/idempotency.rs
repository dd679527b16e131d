//! Idempotency keys, in the transaction of their write.
//!
//! A request claims its key before any of the user's SQL runs, and inserts it with its answer at the end. If
//! the request has one operation, both steps are usually part of its statement. A retry fails at the claim,
//! and only a request that has failed looks for a stored answer.
//!
//! Because of that failure, each replay leaves a harmless error in the Postgres log.

use std::borrow::Cow;

use fencegate::{DatabaseError, PrimaryPool, internal::database::postgres as database};
use sqlx::FromRow;

use super::{
    request_session::RequestSession,
    statement::{Parameters, RequestRejection},
};
use crate::model::{
    IdempotencyKey, StoreError, Transaction, TransactionOutcome, Version, WriteResult, replay,
};

/// Keys deleted in one transaction.
const DELETE_BATCH_SIZE: u64 = 1000;

/// An idempotency key, and the request that it belongs to.
pub(crate) struct RequestKey<'a> {
    key: &'a IdempotencyKey,
    transaction: &'a Transaction,
    fingerprint: [u8; 32],
}

/// The SQL expressions of an answer. All but the body are arrays, with an element for each operation.
pub(crate) struct ResponseSql {
    pub(crate) versions: String,
    pub(crate) existed: String,
    pub(crate) inserted_keys: String,
    pub(crate) body: String,
}

/// A row of `fencegate.stored_answer`.
#[derive(FromRow)]
struct StoredAnswer<'r> {
    fingerprint: &'r [u8],
    versions: Vec<Option<i64>>,
    existed: Vec<bool>,
    inserted_keys: Option<Vec<Option<String>>>,
    body: Option<String>,
}

impl<'a> RequestKey<'a> {
    pub(crate) fn new(key: &'a IdempotencyKey, transaction: &'a Transaction) -> Self {
        Self {
            key,
            transaction,
            fingerprint: transaction.fingerprint(),
        }
    }

    /// Returns the hash that identifies the key, in hexadecimal digits.
    pub(crate) fn scope_in_hex(&self) -> String {
        hex::encode(self.key.scope())
    }

    /// Returns a condition that claims the key, or rejects the request.
    pub(crate) fn claim(&self, parameters: &mut Parameters) -> String {
        let scope = parameters.bytes(self.key.scope());
        RequestRejection::KeyInUse.unless(&format!("fencegate.claim_idempotency_key({scope})"), "")
    }

    /// Returns the `insert ... select` that stores the key with this answer. The caller may add a `from`.
    pub(crate) fn insert(&self, parameters: &mut Parameters, answer: ResponseSql) -> String {
        let ResponseSql {
            versions,
            existed,
            inserted_keys,
            body,
        } = answer;
        let scope = parameters.bytes(self.key.scope());
        let fingerprint = parameters.bytes(&self.fingerprint);
        let seconds = self.key.ttl.as_secs_f64();
        format!(
            "insert into fencegate.idempotency_key
                    (scope, fingerprint, versions, existed, inserted_keys, body, expires_at)
             select {scope}, {fingerprint}, {versions}, {existed}, {inserted_keys}, {body},
                    pg_catalog.clock_timestamp() + pg_catalog.make_interval(secs => {seconds})"
        )
    }

    /// Like [`Self::insert`], for a statement that is not prepared. The call returns the versions.
    pub(crate) fn store_call(&self, answer: ResponseSql) -> String {
        let ResponseSql {
            versions,
            existed,
            inserted_keys,
            body,
        } = answer;
        let (scope, fingerprint) = (self.scope_in_hex(), hex::encode(self.fingerprint));
        let seconds = self.key.ttl.as_secs_f64();
        format!(
            "fencegate.store_answer('{scope}', '{fingerprint}', {versions}, {existed}, {inserted_keys}, {body}, \
             '{seconds}')"
        )
    }

    /// Returns the stored answer, once that is durable. Without one, the caller has to roll back.
    ///
    /// # Errors
    /// Returns [`StoreError::KeyInFlight`] if another request with the key is still running.
    pub(crate) async fn replay(
        &self,
        session: &mut RequestSession,
    ) -> Result<Option<TransactionOutcome>, StoreError> {
        session.begin("begin isolation level read committed", &[]).await?;
        let rows = match session.fetch(self.answer_query()).await.map_err(StoreError::from) {
            Err(StoreError::Locked) => return Err(StoreError::KeyInFlight),
            rows => rows?,
        };
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        let answer = StoredAnswer::from_row(row)?;
        let mut keys = answer.inserted_keys.into_iter().flatten();
        let mut bodies = split_bodies(answer.body, answer.versions.len())?.into_iter();
        let written = answer.versions.into_iter().zip(answer.existed);
        let written = written.map(|(version, existed)| WriteResult {
            version: version.map(Version),
            existed,
            inserted_key: keys.next().flatten().and_then(|key| key.parse().ok()),
            body: bodies.next().flatten(),
        });
        let outcome = replay(self.transaction, answer.fingerprint, written.collect())?;
        session.commit().await?;
        Ok(Some(outcome))
    }

    /// Returns whether it is certain that no request with the key has committed or is running.
    pub(crate) async fn is_unused(&self, pool: &PrimaryPool) -> bool {
        let Ok(mut transaction) = database::begin(pool).await else {
            return false;
        };
        matches!(
            self.answer_query().fetch_optional(&mut *transaction).await,
            Ok(None)
        )
    }

    fn answer_query(&self) -> database::PgQuery<'a> {
        sqlx::query("select * from fencegate.stored_answer($1)").bind(self.key.scope())
    }
}

/// Returns the body to store: that of the only operation, or a JSON array with a string or null for each.
pub(crate) fn join_bodies(written: &[WriteResult]) -> Option<Cow<'_, str>> {
    let bodies: Vec<_> = written.iter().map(|result| result.body.as_deref()).collect();
    match bodies[..] {
        [only] => only.map(Cow::Borrowed),
        _ if bodies.iter().all(Option::is_none) => None,
        _ => Some(serde_json::to_string(&bodies).expect("strings are JSON").into()),
    }
}

/// The inverse of [`join_bodies`].
fn split_bodies(stored: Option<String>, operations: usize) -> Result<Vec<Option<String>>, DatabaseError> {
    match stored {
        Some(array) if operations > 1 => serde_json::from_str(&array)
            .map_err(|_| DatabaseError::Corrupt("an answer with malformed results".into())),
        body => Ok(vec![body; operations]),
    }
}

/// Deletes expired keys, and returns their number.
pub(crate) async fn delete_expired(pool: &PrimaryPool) -> Result<u64, StoreError> {
    let mut total = 0;
    loop {
        let mut transaction = database::begin(pool).await?;
        // An index cannot search for `clock_timestamp()`. The statement is planned each time, because a plan
        // from the time when the table was small reads it all.
        let deleted = sqlx::query(
            "delete from fencegate.idempotency_key where ctid = any (array(
                select ctid from fencegate.idempotency_key where expires_at <= now()
                 order by expires_at limit $1 for update skip locked))",
        )
        .persistent(false)
        .bind(i64::try_from(DELETE_BATCH_SIZE).unwrap_or(i64::MAX))
        .execute(&mut *transaction)
        .await?
        .rows_affected();
        database::commit_within_deadline(transaction).await?;
        total += deleted;
        if deleted < DELETE_BATCH_SIZE {
            return Ok(total);
        }
    }
}
