//! fencegate's background thread, which renews leases and drives their connections. So a lease is still
//! renewed while the application blocks its own runtime, and can be released after that runtime has shut
//! down. `Client` uses this thread, and so do `Locks` that were opened with `Locks::on_own_thread`. Other
//! `Locks` run on the runtime of their caller.

use std::{future::pending, sync::LazyLock, thread};

use tokio::runtime::{Builder, Handle};

/// Returns the runtime of the thread, which starts at the first call and lasts as long as the process.
pub(crate) fn own() -> &'static Handle {
    static HANDLE: LazyLock<Handle> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the system has no resources for fencegate's runtime");
        let handle = runtime.handle().clone();
        thread::Builder::new()
            .name("fencegate".into())
            .spawn(move || runtime.block_on(pending::<()>()))
            .expect("the system has no resources for fencegate's thread");
        handle
    });
    &HANDLE
}
