//! The guard of a statement that spans transactions or allows none: a script with `commit`, a procedure that
//! commits, `create index concurrently`. The session holds the tokens' locks, so a successor disconnects it.

use async_stream::try_stream;
use futures::TryStreamExt;
use sqlx::{Connection, Executor, PgConnection, Postgres, Row, pool::PoolConnection};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{GuardedPool, GuardedQuery, Steps};
use crate::{
    background_release,
    database::postgres::{direct_session::is_direct, is_usable_after, replicated},
    error::{Error, after_commit},
    fence::postgres::{enter_session, fenced_transaction::loss_behind},
};

const BEHIND_POOLER: &str = "fencegate cannot guard a statement that commits by itself or cannot run in a \
    transaction, because a login could not prove that it has a session of its own, as behind a connection \
    pooler: use GuardedPool::begin, or connect to Postgres itself. Otherwise protect the statement's tables, \
    and call fencegate.enter in each of its transactions";

const IS_STANDBY: &str = "select pg_catalog.pg_is_in_recovery()";

const IS_IN_TRANSACTION: &str = "select transaction_timestamp() <> statement_timestamp()";

/// A connection that may have entered fences. It is closed when this is dropped, unless it was taken out: the
/// next user of the pool would write with its tokens.
struct FencedSession {
    connection: Option<PoolConnection<Postgres>>,
    delays: Vec<TaskTrackerToken>,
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
        let delays = std::mem::take(&mut self.delays);
        // As on the bare pool, a script runs to its end even if the caller has stopped reading.
        background_release::spawn(async move {
            let _ = connection.ping().await;
            drop(delays);
        });
    }
}

impl GuardedPool {
    /// Runs a statement that needs a session of its own.
    pub(super) fn run_in_session(self, query: GuardedQuery) -> Steps<'static> {
        Box::pin(try_stream! {
            let session = self.enter_session(false).await?;
            let session = session.ok_or_else(|| sqlx::Error::InvalidArgument(BEHIND_POOLER.into()))?;
            for await step in self.run_on(session, query) {
                yield step?;
            }
        })
    }

    /// Runs a procedure, which may commit. Trying it in a transaction first would run its beginning twice, so
    /// that is done only behind a pooler and on a standby, where there is no second attempt.
    pub(super) fn run_procedure(self, query: GuardedQuery) -> Steps<'static> {
        Box::pin(try_stream! {
            let steps = match self.enter_session(true).await? {
                Some(session) => self.run_on(session, query),
                None => self.run_in_transaction(query),
            };
            for await step in steps {
                yield step?;
            }
        })
    }

    /// Returns a session that has entered the fences, or `None` behind a pooler. On a standby it fails, or
    /// returns `None` if the caller `can_use_transaction`: a session that is let in could outlast a promotion.
    async fn enter_session(&self, can_use_transaction: bool) -> sqlx::Result<Option<FencedSession>> {
        let enter = || async {
            let delays = self.claims.delay_releases();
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
            let mut entered = FencedSession { connection, delays };
            enter_session::enter(entered.connection(), &self.claims, true).await?;
            Ok(Some(entered))
        };
        self.claims.admit(enter).await.map_err(|error| self.refuse(error))
    }

    fn run_on(self, mut session: FencedSession, query: GuardedQuery) -> Steps<'static> {
        Box::pin(try_stream! {
            let may_stay_open = query.commands.control_transaction();
            let mut steps = session.connection().fetch_many(query);
            let failure = loop {
                match replicated(steps.try_next()).await {
                    Ok(Some(step)) => yield step,
                    ended => break ended.err(),
                }
            };
            drop(steps);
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
        // The statement is over, so a failure here only costs the connection.
        let left = enter_session::leave(entered.connection(), &self.claims).await;
        entered.connection.take_if(|_| left.is_ok());
        Ok(())
    }
}
