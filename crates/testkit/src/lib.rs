//! Real servers for the tests, on free loopback ports and in temporary folders. They end with the test,
//! even if it is killed.

#![allow(clippy::new_without_default, reason = "the fixtures create files and keys")]

pub mod backend;
pub mod baseline;
pub mod certificates;
pub mod etcd;
pub mod eventually;
pub mod gateway;
pub mod installed_programs;
mod lock_calls;
pub mod manual;
pub mod pgbouncer;
pub mod pgpool;
pub mod ports;
pub mod postgres;
pub mod process;
pub mod proxy;
pub mod random;
pub mod readiness_probe;
pub mod reaper;
pub mod redis;
mod releases;
pub mod session;
pub mod zookeeper;

use std::path::Path;

pub use backend::Backend;
pub use etcd::{Etcd, EtcdCluster};
pub use eventually::eventually;
pub use lock_calls::{LockCalls, LockHandle, open_lock_service};
pub use pgbouncer::PgBouncer;
pub use postgres::Postgres;
pub use process::Process;
pub use proxy::Proxy;
pub use reaper::folder;
pub use redis::Redis;
pub use releases::wait_for_releases;
pub use session::Session;
pub use zookeeper::ZooKeeper;

/// Returns the folder for files that outlast a run of the tests.
fn cache_folder() -> &'static Path {
    let folder = Path::new(concat!(env!("CARGO_WORKSPACE_DIR"), "/target/tmp"));
    // Another user may own the checkout.
    let _ = std::fs::create_dir_all(folder);
    folder
}
