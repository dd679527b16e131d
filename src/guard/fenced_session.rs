//! Guards a statement that commits, or cannot run in a transaction: a script with `commit`, a procedure that
//! commits, `create index concurrently`. The whole session enters the fences, so the next holder terminates
//! it.

use async_stream::try_stream;
use futures::TryStreamExt;
use sqlx::{Connection, Executor, PgConnection, Postgres, Row, pool::PoolConnection};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{GuardedPool, GuardedQuery, ResultStream};
use crate::{
    database::postgres::{direct_session::is_direct, is_usable_after, replicated},
    error::{Error, after_commit},
    fence::postgres::{enter_session, fenced_transaction::loss_behind},
    runtime::background_release,
};

const BEHIND_POOLER: &str = "fencegate cannot guard a statement that commits by itself or cannot run in a \
    transaction, because a login could not prove that it has a session of its own, as behind a connection \
    pooler: use GuardedPool::begin, or connect to Postgres itself. Otherwise protect the statement's tables, \
    and call fencegate.enter in each of its transactions";

const IS_STANDBY: &str = "select pg_catalog.pg_is_in_recovery()";

const IS_IN_TRANSACTION: &str = "select transaction_timestamp() <> statement_timestamp()";

/// A connection that may have entered fences. Dropping this closes the connection, because the pool's next
/// user would otherwise write with its tokens. Once the session has left the fences, take `connection` out to
/// return it to the pool.
struct FencedSession {
    connection: Option<PoolConnection<Postgres>>,
    /// Makes the release of each lease wait for this session.
    release_delays: Vec<TaskTrackerToken>,
}

impl FencedSession {
    fn connection(&mut self) -> &mut PgConnection {
        self.connection.as_mut().expect("the session is in use")
    }
}

impl Drop for FencedSession {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take() else {
            return;
        };
        connection.close_on_drop();
        let release_delays = std::mem::take(&mut self.release_delays);
        // As on the bare pool, a script runs to its end even if the caller has stopped reading.
        background_release::spawn(async move {
            let _ = connection.ping().await;
            drop(release_delays);
        });
    }
}

impl GuardedPool {
    /// Runs a statement that needs a session of its own.
    pub(super) fn run_in_session(self, query: GuardedQuery) -> ResultStream<'static> {
        Box::pin(try_stream! {
            let session = self.enter_session(false).await?;
            let session = session.ok_or_else(|| sqlx::Error::InvalidArgument(BEHIND_POOLER.into()))?;
            for await item in self.run_and_leave(session, query) {
                yield item?;
            }
        })
    }

    /// Runs a procedure in a fenced session, because it may commit. Trying a transaction first would run the
    /// part before its first commit twice. Behind a pooler and on a standby, no session can be fenced, so the
    /// procedure runs in a transaction, and fails if it commits.
    pub(super) fn run_procedure(self, query: GuardedQuery) -> ResultStream<'static> {
        Box::pin(try_stream! {
            let stream = match self.enter_session(true).await? {
                Some(session) => self.run_and_leave(session, query),
                None => self.run_in_transaction(query),
            };
            for await item in stream {
                yield item?;
            }
        })
    }

    /// Returns a session that has entered the fences, or `None` behind a pooler.
    ///
    /// A session on a standby cannot skip the token check as a transaction does, because it could write after
    /// a promotion. So on a standby this returns `None` with `can_use_transaction`, and fails without.
    async fn enter_session(&self, can_use_transaction: bool) -> sqlx::Result<Option<FencedSession>> {
        let enter = || async {
            let release_delays = self.claims.delay_releases();
            let mut connection = self.pool.acquire().await.map_err(Error::Sql)?;
            if !is_direct(&mut connection, &self.pool).await.map_err(Error::Sql)? {
                return Ok(None);
            }
            if can_use_transaction
                && connection
                    .fetch_one(IS_STANDBY)
                    .await
                    .map_err(Error::Sql)?
                    .try_get(0)?
            {
                return Ok(None);
            }
            let connection = Some(connection);
            let mut entered = FencedSession {
                connection,
                release_delays,
            };
            enter_session::enter(entered.connection(), &self.claims, true).await?;
            Ok(Some(entered))
        };
        self.claims
            .admit(enter)
            .await
            .map_err(|error| self.report_error(error))
    }

    /// Runs a statement in a session that has entered the fences, and leaves them afterwards.
    fn run_and_leave(self, mut session: FencedSession, query: GuardedQuery) -> ResultStream<'static> {
        Box::pin(try_stream! {
            let may_stay_open = query.commands.control_transaction();
            let mut stream = session.connection().fetch_many(query);
            let failure = loop {
                match replicated(stream.try_next()).await {
                    Ok(Some(item)) => yield item,
                    ended => break ended.err(),
                }
            };
            drop(stream);
            match failure {
                None => self.leave_session(session, may_stay_open).await?,
                Some(error) => {
                    let loss = loss_behind(&error, &self.claims, &self.pool.connect_options()).await;
                    if is_usable_after(&error) {
                        let _ = self.leave_session(session, may_stay_open).await;
                    }
                    Err(loss.map_or_else(|| after_commit(error), Error::into_sqlx))?;
                }
            }
        })
    }

    async fn leave_session(&self, mut entered: FencedSession, may_be_open: bool) -> sqlx::Result<()> {
        if may_be_open {
            let is_open = entered.connection().fetch_one(IS_IN_TRANSACTION).await;
            if is_open.map_err(after_commit)?.try_get(0)? {
                return Err(sqlx::Error::InvalidArgument(
                    "a statement on a guarded pool has left its transaction open, so that was rolled back: \
                     use GuardedPool::begin"
                        .into(),
                ));
            }
        }
        // The statement has finished, so do not fail it. If the session cannot leave the fences, dropping
        // `entered` closes the connection.
        let left = enter_session::leave(entered.connection(), &self.claims).await;
        entered.connection.take_if(|_| left.is_ok());
        Ok(())
    }
}
