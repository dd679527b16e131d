//! Every service reads `ca`, `cert` and `key` again for a new connection.
//!
//! Each test replaces the authority and all certificates, so that neither side accepts the old ones.

use std::{path::Path, sync::Arc, time::Duration};

use fencegate::internal::{
    connect::open_lock_service,
    lock::{LockRequest, LockService},
    token::LockOwner,
};

use crate::support::{
    Etcd, Redis, ZooKeeper,
    certificates::{url_parameters, write_certificates},
    eventually,
    eventually::CONDITION_TIMEOUT,
    folder,
};

/// A client, and a lock that it holds.
struct Holder(Arc<dyn LockService>, LockRequest);

impl Holder {
    async fn acquire(server: String, files: &Path) -> Self {
        let url = format!("{server}?{}", url_parameters(files));
        let locks = open_lock_service(Some(&url), "sqlite:").await.unwrap().unwrap();
        let ttl = Duration::from_secs(60);
        let request = LockRequest::new("f".parse().unwrap(), LockOwner::from([7; 32]), ttl);
        eventually(CONDITION_TIMEOUT, async || locks.acquire(&request).await.is_ok()).await;
        Self(locks, request)
    }

    async fn until_renewed(&self) {
        let Self(locks, request) = self;
        let renew = async || locks.renew(&request.fence, &request.owner).await.is_ok();
        eventually(CONDITION_TIMEOUT, renew).await;
    }
}

#[tokio::test]
async fn etcd_lock_outlives_its_certificates() {
    let files = folder("tls");
    write_certificates(files.path());
    let mut server = Etcd::builder().quick().tls(files.path()).start().await;
    let holder = Holder::acquire(format!("etcds://{}", server.endpoint()), files.path()).await;
    write_certificates(files.path());
    server.kill9();
    server.restart().await;
    holder.until_renewed().await;
}

#[tokio::test]
async fn zookeeper_lock_outlives_its_certificates() {
    let files = folder("tls");
    write_certificates(files.path());
    let mut server = ZooKeeper::builder().tls(files.path()).start().await;
    let holder = Holder::acquire(format!("zookeepers://{}", server.secure_endpoint()), files.path()).await;
    // While the session tries to reconnect.
    server.kill9();
    write_certificates(files.path());
    server.restart().await;
    holder.until_renewed().await;
}

#[tokio::test]
async fn redis_lock_outlives_its_certificates_and_their_files() {
    let files = folder("tls");
    write_certificates(files.path());
    let mut server = Redis::builder().durable().tls(files.path()).start().await;
    let holder = Holder::acquire(format!("rediss://{}", server.secure_endpoint()), files.path()).await;
    write_certificates(files.path());
    server.restart().await;
    holder.until_renewed().await;

    std::fs::remove_file(files.path().join("client.key")).unwrap();
    server.restart().await;
    holder.until_renewed().await;
}

#[tokio::test]
async fn redis_and_its_client_check_their_certificates() {
    let (files, others) = (folder("tls"), folder("tls"));
    write_certificates(files.path());
    write_certificates(others.path());
    let server = Redis::builder().tls(files.path()).start().await;
    let (files, others) = (files.path().display(), others.path().display());
    let open = async |parameters: String| {
        let url = format!("rediss://{}?{parameters}", server.secure_endpoint());
        open_lock_service(Some(&url), "sqlite:").await
    };
    let identity = format!("cert={files}/client.pem&key={files}/client.key");
    for (parameters, is_accepted) in [
        (format!("ca={files}/ca.pem&{identity}&prefix=p"), true),
        (format!("ca={files}/ca.pem"), false),
        (format!("ca={others}/ca.pem&{identity}"), false),
        (identity, false),
    ] {
        let locks = open(parameters).await.unwrap().unwrap();
        if is_accepted {
            // On a busy machine, a handshake can take longer than the client waits.
            eventually(CONDITION_TIMEOUT, async || locks.check().await.is_ok()).await;
        } else {
            locks.check().await.unwrap_err();
        }
    }
    for (parameters, expected) in [
        (format!("ca={files}/missing.pem"), "missing.pem cannot be read"),
        (
            format!("cert={files}/client.pem&key={files}/ca.pem"),
            "private key",
        ),
    ] {
        let error = open(parameters).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
