//! The fenced pool: an ordinary sqlx pool, each of whose sessions has entered the fences.
//!
//! Postgres does the fencing. It has a row for each of these sessions, and the next holder terminates them
//! before its token becomes current. A new session cannot enter with the old token. So the pool has one rule:
//! a connection joins it only after it has proved that no pooler shares its session, and that session has
//! entered the fences.

mod disconnects;
mod login;
mod shared_limit;

use std::sync::{Arc, Weak};

use futures::FutureExt;
use sqlx::{Connection, Executor, PgConnection, PgPool};

use self::{disconnects::Disconnects, login::FencedLogin};
use crate::{
    error::{Error, LEASE_IS_OVER_PARAMETER},
    fence::{
        claim::Claims,
        postgres::{enter_session, fenced_transaction::find_loss},
    },
    runtime::clock::Moment,
};

/// Makes Postgres close the session that sqlx has opened, if its replacement is slow to connect. Under a
/// connection limit, the replacement may be waiting for this session's slot, and a hook cannot close the
/// connection that it borrows.
const GIVE_WAY: &str = "set idle_session_timeout = '500ms'";

/// A fenced pool, with the state that its hooks need. Once this is dropped, the pool opens no more
/// connections.
pub(crate) struct FencedPool {
    pub(crate) pool: PgPool,
    login: FencedLogin,
    disconnects: Disconnects,
}

impl FencedPool {
    /// Creates a pool with the settings of `source`. Fails if no session can enter the fences.
    pub(crate) async fn open(source: &PgPool, claims: Claims) -> Result<Arc<Self>, Error> {
        let (login, mut first) = FencedLogin::first(source, claims).await?;
        // Leave before closing. Otherwise the session's row would stay, with a process id that another
        // session may get.
        let _ = enter_session::leave(&mut first, &login.claims).await;
        let _ = first.close().await;
        Ok(Arc::new_cyclic(|this| Self {
            pool: pool_with_hooks(&login, this.clone()),
            login,
            disconnects: Disconnects::default(),
        }))
    }

    /// Returns whether this pool is open, and is what [`FencedPool::open`] would create.
    pub(crate) fn serves(&self, source: &PgPool, claims: &Claims) -> bool {
        // Clones of a pool share their options.
        let is_same_source = std::ptr::eq(self.login.source.options(), source.options());
        is_same_source && self.login.claims.tokens() == claims.tokens() && !self.pool.is_closed()
    }

    /// Queries the database for a takeover, and marks the lease as lost if there was one. The leases do not
    /// see the errors of the application's statements.
    pub(crate) async fn diagnose(&self) {
        let FencedLogin { source, claims, .. } = &self.login;
        if let Some(loss) = find_loss(claims, &source.connect_options()).await {
            claims.note_loss(&loss);
        }
    }

    /// Records that the work is still running, so the connections that have left the pool so far did not stop
    /// it.
    pub(crate) fn note_progress(&self) {
        self.disconnects.count(&self.pool);
    }

    /// Checks whether an outage may have failed the work. Call it as soon as the work has ended. The future
    /// returns `true` in three cases: a connection broke in the work's last step, the server is unreachable,
    /// or the server has restarted since the work last entered the fence.
    pub(crate) fn find_outage(self: Arc<Self>, entered_at: Moment) -> impl Future<Output = bool> {
        let before = self.disconnects.counted();
        async move {
            let has_shrunk = self.disconnects.count_after_returns(&self.pool).await > before;
            has_shrunk && !self.pool.is_closed() || !self.login.is_server_up_since(entered_at).await
        }
    }

    /// Closes the pool, and waits until the application has returned its connections.
    pub(crate) async fn close(&self) {
        self.stop();
        self.pool.close().await;
    }

    /// Makes every checkout fail from now on.
    pub(crate) fn stop(&self) {
        // sqlx marks the pool as closed at once. The future would only wait for the connections.
        drop(self.pool.close());
        // A checkout that is already connecting retries a failed `after_connect` until its timeout, even in a
        // closed pool. It gives up only if the server rejects the connection.
        let options = (*self.login.source.connect_options()).clone();
        self.pool
            .set_connect_options(options.options([(LEASE_IS_OVER_PARAMETER, "on")]));
    }

    /// Replaces a new connection with one that has run the application's `after_connect`, and has entered the
    /// fences.
    async fn after_connect(&self, connection: &mut PgConnection) -> sqlx::Result<()> {
        connection.execute(GIVE_WAY).await?;
        let session = self.login.open().await.map_err(|error| {
            if error.needs_new_lease() {
                self.stop();
            }
            error.into_sqlx()
        })?;
        let _ = std::mem::replace(connection, session).close().await;
        self.disconnects.note_opened(&self.pool);
        Ok(())
    }
}

impl std::fmt::Debug for FencedPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FencedPool").finish_non_exhaustive()
    }
}

fn pool_with_hooks(login: &FencedLogin, fenced: Weak<FencedPool>) -> PgPool {
    login
        .shared_limit
        .pool_options(&login.source)
        .after_connect(move |connection, _| {
            let fenced = fenced.upgrade().ok_or(sqlx::Error::PoolClosed);
            async move { fenced?.after_connect(connection).await }.boxed()
        })
        .connect_lazy_with((*login.source.connect_options()).clone())
}
