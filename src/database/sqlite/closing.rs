//! Closes a program's SQLite files before it exits.
//!
//! The last connection to close a file moves the write-ahead log into it. A pool that is only dropped closes
//! its connections on other threads, which the exit cuts short. A copy of the file then lacks the last
//! writes.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use sqlx::SqlitePool;
use tokio::time::{sleep, timeout};

use super::SharingLock;

/// How long closing waits for connections that are in use. One that takes longer usually waits for another
/// process, which then closes the file last.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const IDLE_PAUSE: Duration = Duration::from_millis(1);

/// How long closing waits for the disk.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A pool, and the lock that must last until its log has been moved into the file.
type OpenPool = (SqlitePool, Option<Arc<SharingLock>>);

/// `None` unless the program has called [`keep_files_open`].
static OPEN_POOLS: Mutex<Option<Vec<OpenPool>>> = Mutex::new(None);

/// Keeps each file that this process opens from now on open until [`close_files`].
pub fn keep_files_open() {
    OPEN_POOLS.lock().get_or_insert_default();
}

pub(super) fn register(pool: &SqlitePool, sharing_lock: Option<Arc<SharingLock>>) {
    if let Some(pools) = &mut *OPEN_POOLS.lock() {
        pools.push((pool.clone(), sharing_lock));
    }
}

/// Closes the files that were opened since [`keep_files_open`]. A file that is still in use stays open.
pub async fn close_files() {
    let pools = OPEN_POOLS.lock().take().unwrap_or_default();
    for (pool, _sharing_lock) in pools {
        // The pool closes idle connections one by one, and the others as they return. If two close at once,
        // each leaves the log to the other.
        if timeout(IDLE_TIMEOUT, until_idle(&pool)).await.is_ok() {
            let _ = timeout(CLOSE_TIMEOUT, pool.close()).await;
        }
    }
}

async fn until_idle(pool: &SqlitePool) {
    while pool.num_idle() < pool.size() as usize {
        sleep(IDLE_PAUSE).await;
    }
}
