//! The fenced pool: an ordinary sqlx pool, each of whose sessions has entered the fences.
//!
//! Postgres does the fencing. The next holder terminates these sessions before its token becomes current, and
//! a new session cannot enter with the old token. So the pool has one rule: it hands out a connection only
//! if that session has entered, and still holds its locks.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures::FutureExt;
use sqlx::{Connection, Executor, PgConnection, PgPool, Row};
use tokio::{sync::Mutex, time::timeout};

use super::{session, transaction::find_loss};
use crate::{
    database::{DatabaseError, pooler::is_pooled},
    error::Error,
    fence::claim::Claims,
};

/// Takes a marker lock, which `discard all` and `pg_advisory_unlock_all()` release together with the tokens'
/// locks. Also makes commits synchronous, as entering does for a transaction.
const MARK_SESSION: &str = "
    select pg_catalog.pg_advisory_lock_shared(1717923427, pg_catalog.pg_backend_pid()),
           case when pg_catalog.current_setting('synchronous_commit') not in ('on', 'remote_apply')
                then pg_catalog.set_config('synchronous_commit', 'on', false) end";

/// Whether the session still has the marker lock and its tokens. Reading `pg_locks` would be far slower.
///
/// It is sent as a simple query, which takes one round trip whatever the size of the statement cache is.
const IS_MARKED: &str = "
    select case when pg_catalog.pg_advisory_unlock_shared(1717923427, pg_catalog.pg_backend_pid())
                then pg_catalog.pg_try_advisory_lock_shared(1717923427, pg_catalog.pg_backend_pid())
                     and pg_catalog.current_setting('fencegate.token') <> '' else false end";

/// A startup parameter that Postgres rejects, by this name.
const REJECTED_PARAMETER: (&str, &str) = ("fencegate_lease_is_over", "on");

/// How long the witness has to respond.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(5);

const BEHIND_POOLER: &str = "a fenced pool needs a direct connection, and there is a connection pooler in \
    between. fencegate cannot tell a pooler's mode, so that includes session mode: connect to Postgres \
    itself, or use `guard` in place of `pool`";

/// A fenced pool, and what keeps it fenced. Once this is dropped, the pool opens no more connections.
pub(crate) struct FencedPool {
    pub(crate) pool: PgPool,
    /// The application's pool, whose settings this one has.
    source: PgPool,
    claims: Claims,
    /// An idle connection. The application's errors do not pass through fencegate, so only this one reveals
    /// that the server was restarted or the network was cut.
    witness: Mutex<Option<PgConnection>>,
}

impl FencedPool {
    /// Creates a pool with the settings of `source`. Fails if no session can enter the fences.
    pub(crate) async fn open(source: &PgPool, claims: Claims) -> Result<Arc<Self>, Error> {
        let mut witness = open_session(source, &claims).await?;
        let left = session::leave(&mut witness, &claims).await;
        left.map_err(DatabaseError::from)?;
        Ok(Arc::new_cyclic(|this| Self {
            pool: pool_with_hooks(source, this),
            source: source.clone(),
            claims,
            witness: Mutex::new(Some(witness)),
        }))
    }

    /// Returns whether this pool is open, and is what [`FencedPool::open`] would create.
    pub(crate) fn serves(&self, source: &PgPool, claims: &Claims) -> bool {
        // Clones of a pool share their options.
        let is_same_source = std::ptr::eq(self.source.options(), source.options());
        is_same_source && self.claims.tokens() == claims.tokens() && !self.pool.is_closed()
    }

    /// Tells the leases what may have failed the application's statements: an outage, or a takeover.
    pub(crate) async fn diagnose(&self) {
        if let Some(witness) = &mut *self.witness.lock().await
            && !matches!(timeout(WITNESS_TIMEOUT, witness.ping()).await, Ok(Ok(())))
        {
            self.claims.note_outage();
        }
        if let Some(loss) = find_loss(&self.claims, &self.source.connect_options()).await {
            self.claims.note_loss(&loss);
        }
    }

    /// Closes the pool, and waits until the application has returned its connections.
    pub(crate) async fn close(&self) {
        self.stop();
        self.pool.close().await;
        if let Some(witness) = self.witness.lock().await.take() {
            let _ = witness.close().await;
        }
    }

    /// Makes every checkout fail from now on.
    fn stop(&self) {
        // sqlx marks the pool as closed at once. The future would only wait for the connections.
        drop(self.pool.close());
        // A checkout that is already connecting retries a failed `after_connect` until its timeout, even in a
        // closed pool. It gives up only if the server rejects the connection.
        let options = (*self.source.connect_options()).clone();
        self.pool
            .set_connect_options(options.options([REJECTED_PARAMETER]));
    }

    /// Replaces a new connection by one that has run the application's `after_connect`, and has entered.
    async fn after_connect(&self, connection: &mut PgConnection) -> sqlx::Result<()> {
        let session = open_session(&self.source, &self.claims).await;
        let session = session.map_err(|error| {
            if error.needs_new_lease() {
                self.stop();
            }
            error.into_sqlx()
        })?;
        let _ = std::mem::replace(connection, session).close().await;
        Ok(())
    }

    /// Returns whether an idle connection can be handed out. Takes the place of sqlx's ping.
    ///
    /// It also runs if the application has turned that ping off: nothing else reveals a `discard all`.
    async fn before_acquire(&self, connection: &mut PgConnection) -> sqlx::Result<bool> {
        if !self.claims.have_ended() {
            match connection.fetch_one(IS_MARKED).await {
                Ok(row) => return row.try_get(0),
                Err(_) => match find_loss(&self.claims, &self.source.connect_options()).await {
                    Some(loss) => self.claims.report(&loss),
                    None => return Ok(false),
                },
            }
        }
        self.stop();
        Ok(false)
    }
}

impl std::fmt::Debug for FencedPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FencedPool").finish_non_exhaustive()
    }
}

fn pool_with_hooks(source: &PgPool, fenced: &Weak<FencedPool>) -> PgPool {
    let (connecting, acquiring) = (fenced.clone(), fenced.clone());
    let options = source.options().clone().test_before_acquire(false);
    options
        .after_connect(move |connection, _| {
            let fenced = connecting.upgrade().ok_or(sqlx::Error::PoolClosed);
            async move { fenced?.after_connect(connection).await }.boxed()
        })
        .before_acquire(move |connection, _| {
            let fenced = acquiring.upgrade().ok_or(sqlx::Error::PoolClosed);
            async move { fenced?.before_acquire(connection).await }.boxed()
        })
        .connect_lazy_with((*source.connect_options()).clone())
}

/// Opens a connection as `source` would, and enters the fences with its session.
async fn open_session(source: &PgPool, claims: &Claims) -> Result<PgConnection, Error> {
    let open = || async {
        // sqlx does not expose a pool's `after_connect`, but a pool with the same options runs it. The source
        // itself may have no connection to spare.
        let options = source.options().clone().min_connections(0);
        let copy = options.connect_lazy_with((*source.connect_options()).clone());
        let mut connection = copy.acquire().await.map_err(DatabaseError::from)?.detach();
        if is_pooled(&mut connection).await.map_err(DatabaseError::from)? {
            return Err(Error::Option(BEHIND_POOLER.into()));
        }
        session::enter(&mut connection, claims, false).await?;
        connection
            .execute(MARK_SESSION)
            .await
            .map_err(DatabaseError::from)?;
        Ok(connection)
    };
    claims.admit(open).await.inspect_err(|error| claims.report(error))
}
