//! The locks of Go's `concurrency.Mutex` and ours exclude each other.

use testkit::{Etcd, backend::etcd_url, folder, installed_programs};
use tokio::process::Command;

use super::external_client::{ExternalClient, SharedLock, interop_cases};

interop_cases! { go }

async fn go() -> SharedLock {
    let server = Etcd::start().await;
    let folder = folder("go");
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/lock_services/interop/etcd_mutex.go"
    );
    let program = installed_programs::compile_go(source.as_ref(), folder.path()).await;
    let mut command = Command::new(program);
    command.arg(server.endpoint());
    SharedLock {
        ours: testkit::open_lock_service(&etcd_url(&server)).unwrap(),
        theirs: ExternalClient::start(command),
        lock: "fencegate/locks/a".into(),
        url: etcd_url(&server),
        _server: Box::new((server, folder)),
    }
}
