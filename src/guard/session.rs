//! The guard of a statement that spans transactions or allows none: a script with `commit`, a procedure that
//! commits, `create index concurrently`. The session holds the tokens' locks, so a successor disconnects it.

use async_stream::try_stream;
use futures::TryStreamExt;
use sqlx::{Connection, Executor, PgConnection, Postgres, Row, pool::PoolConnection};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{GuardedPool, GuardedQuery, Steps};
use crate::{background_release, fence::postgres::transaction::explain};

/// sqlx sends this setting with the first message of a connection. A pooler sets it later, in a session that
/// was there before.
const IS_DIRECT: &str = "select source = 'client' from pg_catalog.pg_settings where name = 'DateStyle'";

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
    pub(super) fn run_in_session(self, query: GuardedQuery) -> Steps<'static> {
        Box::pin(try_stream! {
            let mut session = self.enter_session().await?;
            let mut steps = session.connection().fetch_many(query);
            loop {
                match steps.try_next().await {
                    Ok(Some(step)) => yield step,
                    Ok(None) => break,
                    Err(error) => Err(explain(error, &self.claims, &self.pool.connect_options()).await)?,
                }
            }
            drop(steps);
            self.leave_session(session).await?;
        })
    }

    async fn enter_session(&self) -> sqlx::Result<FencedSession> {
        let delays = self.claims.delay_releases();
        // This also renews the leases after a restart, and names the cause of a refusal.
        let mut transaction = self.begin().await?;
        let is_direct: bool = transaction.fetch_one(IS_DIRECT).await?.try_get(0)?;
        transaction.rollback().await?;
        if !is_direct {
            return Err(sqlx::Error::InvalidArgument(
                "behind a connection pooler, fencegate cannot guard a statement that spans transactions or \
                 allows none: use GuardedPool::begin, or connect to Postgres itself"
                    .into(),
            ));
        }
        let mut session = FencedSession {
            connection: Some(self.pool.acquire().await?),
            delays,
        };
        self.for_each_token(&mut session, "select fencegate.enter_session($1, $2)")
            .await?;
        Ok(session)
    }

    async fn leave_session(&self, mut session: FencedSession) -> sqlx::Result<()> {
        if session
            .connection()
            .fetch_one(IS_IN_TRANSACTION)
            .await?
            .try_get(0)?
        {
            return Err(sqlx::Error::InvalidArgument(
                "a statement on a guarded pool has left its transaction open, so that was rolled back: use \
                 GuardedPool::begin"
                    .into(),
            ));
        }
        // The statement has committed, so a failure here only costs the connection.
        let left = self
            .for_each_token(&mut session, "select fencegate.leave_session($1, $2)")
            .await;
        session.connection.take_if(|_| left.is_ok());
        Ok(())
    }

    async fn for_each_token(&self, session: &mut FencedSession, statement: &'static str) -> sqlx::Result<()> {
        for (fence, token) in self.claims.tokens() {
            let query = sqlx::query(statement)
                .persistent(false)
                .bind(fence.as_str())
                .bind(token.expose());
            session.connection().execute(query).await?;
        }
        Ok(())
    }
}
