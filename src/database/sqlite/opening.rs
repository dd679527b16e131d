//! Opens the pool of an SQLite file, while other processes may create, upgrade or close the same file.

use std::{
    fs::File,
    path::Path,
    time::{Duration, Instant},
};

use sqlx::{
    SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};

use super::{
    BUSY_TIMEOUT, DatabaseError,
    migrations::{self, Tables},
};
use crate::runtime::retry::Backoff;

/// How long opening a file waits for other processes. SQLite has no queue, so when many of them set up a new
/// file at once, one can miss its turn for longer than [`BUSY_TIMEOUT`].
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause between attempts to open a file that another process sets up.
pub(super) const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// How long an upgrade waits for other programs to close the file.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pauses between attempts to upgrade grow to this, so that one of many processes finds the file closed.
const MAX_UPGRADE_PAUSE: Duration = Duration::from_secs(1);

/// Returns a pool for the file, with the tables of this version.
pub(super) async fn open_pool(path: &Path, give_up: Instant) -> Result<SqlitePool, DatabaseError> {
    let mut backoff = Backoff::new(OPEN_PAUSE, MAX_UPGRADE_PAUSE);
    let mut waited_for_upgrade = Duration::ZERO;
    loop {
        let pool = connect(path, give_up).await?;
        let tables = migrations::apply(&pool).await;
        if matches!(tables, Ok(Tables::Current)) {
            return Ok(pool);
        }
        pool.close().await;
        let pause = match tables {
            Err(DatabaseError::Conflict(_)) if Instant::now() < give_up => OPEN_PAUSE,
            Err(error) => return Err(error),
            Ok(_) if waited_for_upgrade >= UPGRADE_TIMEOUT => return Err(upgrade_blocked(path)),
            Ok(_) => {
                // Only the pauses count, so a busy machine gets as many attempts as an idle one.
                let pause = backoff.next_pause();
                waited_for_upgrade += pause;
                pause
            }
        };
        tokio::time::sleep(pause).await;
    }
}

async fn connect(path: &Path, give_up: Instant) -> Result<SqlitePool, DatabaseError> {
    let options = SqliteConnectOptions::new()
        .filename(path)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        // An acknowledged write survives a power cut.
        .synchronous(SqliteSynchronous::Full)
        .foreign_keys(true)
        .busy_timeout(BUSY_TIMEOUT);
    let pool_options = SqlitePoolOptions::new()
        .max_connections(8)
        .acquire_timeout(BUSY_TIMEOUT)
        .test_before_acquire(false);
    let connected = loop {
        match pool_options.clone().connect_with(options.clone()).await {
            // Another process creates the file at this moment. SQLite does not wait for that by itself.
            Err(sqlx::Error::Database(error))
                if error.code().as_deref() == Some("5") && Instant::now() < give_up =>
            {
                tokio::time::sleep(OPEN_PAUSE).await;
            }
            // Another process has the file to itself, as the last one does while it closes the file.
            Err(sqlx::Error::PoolTimedOut) if Instant::now() < give_up => {}
            connected => break connected,
        }
    };
    connected.map_err(
        |error| match File::options().append(true).create(true).open(path) {
            // SQLite itself says only that it cannot open the file.
            Err(cause) => unavailable(
                path,
                format!("{cause}: check that its folder exists and is writable"),
            ),
            Ok(_) => unavailable(path, error),
        },
    )
}

pub(super) fn unavailable(path: &Path, cause: impl std::fmt::Display) -> DatabaseError {
    DatabaseError::Unavailable(format!("{}: {cause}", path.display()))
}

fn upgrade_blocked(path: &Path) -> DatabaseError {
    DatabaseError::Refused(format!(
        "the tables in {} need an upgrade, but another connection has the file open: stop all programs that \
         use the file, and run `fencegate migrate --store URL`",
        path.display()
    ))
}
