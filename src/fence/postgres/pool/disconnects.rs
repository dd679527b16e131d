//! Finds out whether a connection of a fenced pool has just broken.
//!
//! A leader whose work fails for that reason campaigns again. But the work's error has the application's own
//! type, and sqlx has no hook for a connection that it discards. So this module counts the connections that
//! have left the pool, and asks Postgres whether they were closed cleanly. No write's safety depends on it.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use sqlx::{ConnectOptions, Connection, Executor, PgConnection, PgPool, Row};
use tokio::time::{sleep, timeout};

use super::login::FencedLogin;
use crate::database::postgres::direct_session::is_out_of_connections;

/// A disconnect counts as recent for one to two of these periods.
const SAMPLE_PERIOD: Duration = Duration::from_secs(5);

/// How long sqlx gets to take back the work's connections. Other tasks may keep theirs for longer.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the server gets to respond, and to end the sessions of closed connections.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_PAUSE: Duration = Duration::from_millis(10);

/// Changes when the server restarts, or a session of this database ends without being closed by its client.
const UNCLEAN_ENDS: &str = "
    select extract(epoch from pg_catalog.pg_postmaster_start_time())
           || ' ' || sessions_abandoned + sessions_fatal + sessions_killed
      from pg_catalog.pg_stat_database where datname = pg_catalog.current_database()";

/// The sessions of the token with this hash. Only the schema's owner may call `token_lock` for the key.
const COUNT_SESSIONS: &str = "
    select count(*) from fencegate.writers(('x' || encode($1, 'hex'))::bit(64)::bigint)";

pub(super) struct Disconnects {
    opened: AtomicU32,
    /// How many connections had left the pool at the last two samples, oldest first.
    samples: Mutex<[u32; 2]>,
    /// [`UNCLEAN_ENDS`] when the pool was created.
    unclean_ends: String,
}

impl Disconnects {
    pub(super) async fn new(connection: &mut PgConnection) -> sqlx::Result<Self> {
        Ok(Self {
            opened: AtomicU32::new(0),
            samples: Mutex::default(),
            unclean_ends: connection.fetch_one(UNCLEAN_ENDS).await?.try_get(0)?,
        })
    }

    pub(super) fn note_opened(&self) {
        self.opened.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes samples, so that a disconnect of long ago does not excuse a later error. Never returns.
    pub(super) async fn watch(&self, pool: &PgPool) {
        loop {
            sleep(SAMPLE_PERIOD).await;
            let mut samples = self.samples.lock();
            *samples = [samples[1], self.count(pool)];
        }
    }

    fn count(&self, pool: &PgPool) -> u32 {
        self.opened.load(Ordering::Relaxed).saturating_sub(pool.size())
    }

    /// Returns whether a connection has broken recently, or the server cannot be reached.
    pub(super) async fn has_broken(&self, pool: &PgPool, login: &FencedLogin) -> bool {
        let earlier = self.samples.lock()[0];
        // sqlx tests a returned connection in the background.
        let all_returned = async {
            while pool.num_idle() < pool.size() as usize && !pool.is_closed() {
                sleep(POLL_PAUSE).await;
            }
        };
        let _ = timeout(RETURN_TIMEOUT, all_returned).await;
        let has_shrunk = self.count(pool) > earlier;
        let ask_server = async {
            let mut connection = login.source.connect_options().connect().await?;
            let has_broken = has_shrunk && self.has_unclean_end(&mut connection, pool, login).await?;
            connection.close().await.map(|()| has_broken)
        };
        match timeout(SERVER_TIMEOUT, ask_server).await {
            Ok(Ok(has_broken)) => has_broken,
            Ok(Err(error)) if is_out_of_connections(&error) => has_shrunk,
            _ => true,
        }
    }

    /// Waits until the server has noticed the disconnects, which it may never do if the network was cut.
    async fn has_unclean_end(
        &self,
        connection: &mut PgConnection,
        pool: &PgPool,
        login: &FencedLogin,
    ) -> sqlx::Result<bool> {
        let (_, token) = login.claims.tokens()[0];
        let sessions = || sqlx::query_scalar::<_, i64>(COUNT_SESSIONS).bind(token.digest().hash);
        while sessions().fetch_one(&mut *connection).await? > i64::from(pool.size()) {
            sleep(POLL_PAUSE).await;
        }
        let unclean_ends: String = connection.fetch_one(UNCLEAN_ENDS).await?.try_get(0)?;
        Ok(unclean_ends != self.unclean_ends)
    }
}
