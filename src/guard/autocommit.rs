//! The guard of a statement that is sent to the pool: a transaction of its own, which behaves as autocommit.

use async_stream::try_stream;
use futures::TryStreamExt;
use sqlx::{
    Either, Executor, Row,
    postgres::{PgQueryResult, PgRow},
};

use super::{GuardedPool, GuardedQuery, GuardedTransaction, Steps};
use crate::{background_release, database::SqlState, error::Error, fence::claim::Claims};

/// Before version 16, Postgres writes large objects even in a read-only transaction.
const HAS_WRITTEN: &str = "select pg_catalog.pg_current_xact_id_if_assigned() is not null";

/// How much of a query's result is held back until the commit, because a function in the query may write.
/// Larger results are streamed. On the bare pool, too, their first rows arrive before the commit.
const MAX_HELD_QUERY_BYTES: usize = 256 * 1024;

impl GuardedPool {
    /// Runs a statement in a transaction of its own. The caller gets the rows after the commit, so it can
    /// update them through another connection, or exit.
    pub(super) fn run_in_transaction(self, query: GuardedQuery) -> Steps<'static> {
        Box::pin(try_stream! {
            let mut autocommit = self.begin_for(&query).await.map_err(|error| self.refuse(error))?;
            let retry = query.commands.may_need_autocommit.then(|| query.clone());
            let max_bytes = if query.commands.only_read { MAX_HELD_QUERY_BYTES } else { usize::MAX };
            let (mut held, mut bytes) = (Vec::new(), 0);
            let mut steps = autocommit.transaction().run(query);
            let failure = loop {
                match steps.try_next().await {
                    Ok(Some(step)) => {
                        bytes += size_of_step(&step);
                        held.push(step);
                    }
                    ended => break ended.err(),
                }
                if bytes > max_bytes {
                    for step in held.drain(..) {
                        yield step;
                    }
                }
            };
            drop(steps);
            if let Some(loss) = autocommit.end(failure.as_ref()).await? {
                Err(self.refuse(loss))?;
            }
            for step in held {
                yield step;
            }
            match (failure, retry) {
                (None, _) => {}
                (Some(error), Some(query)) if bytes == 0 && needs_autocommit(&error) => {
                    for await step in self.run_in_session(query) {
                        yield step?;
                    }
                }
                (Some(error), _) => Err(error)?,
            }
        })
    }

    /// Begins the transaction of one statement. After a loss, a query gets a read-only one.
    async fn begin_for(&self, query: &GuardedQuery) -> Result<Autocommit, Error> {
        let (transaction, loss) = match GuardedTransaction::begin(&self.pool, &self.claims, "begin").await {
            Err(loss) if loss.needs_new_lease() && query.commands.are_queries => {
                let unfenced = Claims::default();
                let begun = GuardedTransaction::begin(&self.pool, &unfenced, "begin read only").await;
                (begun?, Some(loss))
            }
            begun => (begun?, None),
        };
        let transaction = Some(transaction);
        Ok(Autocommit { transaction, loss })
    }
}

/// The transaction of one statement. It commits even if the caller stops waiting, as a statement on the bare
/// pool does.
struct Autocommit {
    transaction: Option<GuardedTransaction>,
    /// Why the transaction is read-only, if it is.
    loss: Option<Error>,
}

impl Autocommit {
    fn transaction(&mut self) -> &mut GuardedTransaction {
        self.transaction.as_mut().expect("the transaction is open")
    }

    /// Commits unless the statement has failed. Rolls back, and returns the loss, if the statement has tried
    /// to write after a loss.
    async fn end(mut self, failure: Option<&sqlx::Error>) -> sqlx::Result<Option<Error>> {
        let mut transaction = self.transaction.take().expect("the transaction is open");
        if let Some(error) = failure {
            return Ok(self
                .loss
                .take()
                .filter(|_| SqlState::ReadOnlyTransaction.matches(error)));
        }
        if self.loss.is_some() && transaction.fetch_one(HAS_WRITTEN).await?.try_get(0)? {
            return Ok(self.loss.take());
        }
        transaction.commit().await.map(|()| None)
    }
}

impl Drop for Autocommit {
    fn drop(&mut self) {
        if let Some(transaction) = self.transaction.take()
            && self.loss.is_none()
        {
            background_release::spawn(async {
                if let Err(error) = transaction.commit().await {
                    tracing::warn!(%error, "statement not committed after its caller stopped reading");
                }
            });
        }
    }
}

/// Returns whether the statement cannot run in a transaction block, or is a procedure that commits.
fn needs_autocommit(error: &sqlx::Error) -> bool {
    SqlState::ActiveTransaction.matches(error) || SqlState::InvalidTransactionTermination.matches(error)
}

/// Returns roughly how many bytes the server has sent for a row or a result. Never zero.
fn size_of_step(step: &Either<PgQueryResult, PgRow>) -> usize {
    const HEADER_BYTES: usize = 8;
    let Either::Right(row) = step else {
        return HEADER_BYTES;
    };
    let length = |column| Some(row.try_get_raw(column).ok()?.as_bytes().ok()?.len());
    HEADER_BYTES + (0..row.len()).filter_map(length).sum::<usize>()
}
