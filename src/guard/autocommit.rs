//! Guards a statement that is sent to the pool, by wrapping it in a transaction that behaves like autocommit.

use async_stream::try_stream;
use futures::TryStreamExt;
use sqlx::{
    Either, Executor, Row,
    postgres::{PgQueryResult, PgRow},
};

use super::{GuardedPool, GuardedQuery, GuardedTransaction, ResultStream};
use crate::{database::SqlState, error::Error, fence::claim::Claims, runtime::background_release};

/// Checks whether the transaction has written. Read-only mode is not enough: before version 16, Postgres
/// writes large objects even in a read-only transaction.
const HAS_WRITTEN: &str = "select pg_catalog.pg_current_xact_id_if_assigned() is not null";

/// How much of a result is buffered until the commit if the query looks read-only: a function in it may still
/// write. Larger results are streamed, so their first rows arrive before the commit, as without the guard.
const MAX_BUFFERED_QUERY_BYTES: usize = 256 * 1024;

impl GuardedPool {
    /// Runs a statement in a transaction of its own. Rows are buffered until the commit. Otherwise a caller
    /// that updates a returned row on another connection would block, and one that exits would lose the
    /// write. For the exception, see [`MAX_BUFFERED_QUERY_BYTES`].
    pub(super) fn run_in_transaction(self, query: GuardedQuery) -> ResultStream<'static> {
        Box::pin(try_stream! {
            let mut autocommit =
                self.begin_autocommit(&query).await.map_err(|error| self.report_error(error))?;
            let retry = query.commands.may_need_autocommit.then(|| query.clone());
            let max_bytes = if query.commands.look_read_only { MAX_BUFFERED_QUERY_BYTES } else { usize::MAX };
            let (mut buffered, mut bytes) = (Vec::new(), 0);
            let mut stream = autocommit.transaction().run(query);
            let failure = loop {
                match stream.try_next().await {
                    Ok(Some(item)) => {
                        bytes += estimate_size(&item);
                        buffered.push(item);
                    }
                    ended => break ended.err(),
                }
                if bytes > max_bytes {
                    for item in buffered.drain(..) {
                        yield item;
                    }
                }
            };
            drop(stream);
            if let Some(loss) = autocommit.end(failure.as_ref()).await? {
                Err(self.report_error(loss))?;
            }
            for item in buffered {
                yield item;
            }
            match (failure, retry) {
                (None, _) => {}
                (Some(error), Some(query)) if bytes == 0 && needs_autocommit(&error) => {
                    for await item in self.run_in_session(query) {
                        yield item?;
                    }
                }
                (Some(error), _) => Err(error)?,
            }
        })
    }

    /// Begins the transaction of one statement. If a lease is lost, a query gets a read-only transaction, and
    /// any other statement fails.
    async fn begin_autocommit(&self, query: &GuardedQuery) -> Result<Autocommit, Error> {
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
    /// The error of the lost lease, if the transaction is read-only for that reason.
    loss: Option<Error>,
}

impl Autocommit {
    fn transaction(&mut self) -> &mut GuardedTransaction {
        self.transaction.as_mut().expect("the transaction is open")
    }

    /// Commits, or rolls back if the statement has failed. If the statement has tried to write under a lost
    /// lease, rolls back and returns that lease's error.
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
fn estimate_size(item: &Either<PgQueryResult, PgRow>) -> usize {
    const HEADER_BYTES: usize = 8;
    let Either::Right(row) = item else {
        return HEADER_BYTES;
    };
    let length = |column| Some(row.try_get_raw(column).ok()?.as_bytes().ok()?.len());
    HEADER_BYTES + (0..row.len()).filter_map(length).sum::<usize>()
}
