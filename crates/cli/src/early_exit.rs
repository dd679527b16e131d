//! What the program must do before it exits without returning from `main`.

use fencegate::internal::database::sqlite;
use tokio::{runtime::Handle, task::block_in_place};

/// Closes the SQLite files, as the end of `main` does.
pub fn prepare() {
    if let Ok(runtime) = Handle::try_current() {
        block_in_place(|| runtime.block_on(sqlite::close_files()));
    }
}
