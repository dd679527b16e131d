//! Every service reads `ca`, `cert` and `key` again for a new connection.
//!
//! Each test replaces the authority and all certificates, so that neither side accepts the old ones.

use std::{path::Path, sync::Arc, time::Duration};

use fencegate::internal::{
    lock::{LockRequest, LockService},
    types::token::LockOwner,
};
use fencegate_gateway::overview::check_lock_service;
use testkit::{
    Etcd, LockCalls, Redis,
    certificates::{url_parameters, write_certificates},
    eventually,
    eventually::CONDITION_TIMEOUT,
    folder, open_lock_service,
};

/// A client, and a lock that it holds.
struct Holder(Arc<dyn LockService>, LockRequest);

impl Holder {
    async fn acquire(server: String, files: &Path) -> Self {
        let url = format!("{server}?{}", url_parameters(files));
        let locks = open_lock_service(&url).unwrap();
        let ttl = Duration::from_secs(60);
        let request = LockRequest::new("f".parse().unwrap(), LockOwner::from([7; 32]), ttl);
        eventually(CONDITION_TIMEOUT, async || {
            locks.acquire_lock(&request).await.is_ok()
        })
        .await;
        Self(locks, request)
    }

    async fn until_renewed(&self) {
        let Self(locks, request) = self;
        let renew = async || locks.renew_lock(&request.fence, &request.owner).await.is_ok();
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

#[cfg(feature = "zookeeper-tls")]
#[tokio::test]
async fn zookeeper_lock_outlives_its_certificates() {
    let files = folder("tls");
    write_certificates(files.path());
    let mut server = testkit::ZooKeeper::builder().tls(files.path()).start().await;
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
        open_lock_service(&url)
    };
    let identity = format!("cert={files}/client.pem&key={files}/client.key");
    for (parameters, is_accepted) in [
        (format!("ca={files}/ca.pem&{identity}&prefix=p"), true),
        (format!("ca={files}/ca.pem"), false),
        (format!("ca={others}/ca.pem&{identity}"), false),
        (identity, false),
    ] {
        let locks = open(parameters).await.unwrap();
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

#[tokio::test]
async fn health_check_names_an_untrusted_server_and_an_expired_client() {
    let (files, untrusted, expired) = (folder("tls"), folder("tls"), folder("tls"));
    write_certificates(files.path());
    write_certificates(untrusted.path());
    let key = rcgen::KeyPair::generate().unwrap();
    let mut certificate = rcgen::CertificateParams::default();
    certificate.not_after = rcgen::date_time_ymd(2020, 1, 1);
    std::fs::write(
        expired.path().join("client.pem"),
        certificate.self_signed(&key).unwrap().pem(),
    )
    .unwrap();
    std::fs::write(expired.path().join("client.key"), key.serialize_pem()).unwrap();
    std::fs::copy(files.path().join("ca.pem"), expired.path().join("ca.pem")).unwrap();

    let etcd = Etcd::builder().tls(files.path()).start().await;
    let redis = Redis::builder().tls(files.path()).start().await;
    #[cfg(feature = "zookeeper-tls")]
    let zookeeper = testkit::ZooKeeper::builder().tls(files.path()).start().await;
    let store = format!("sqlite:{}/store.db", files.path().display());
    for server in [
        format!("etcds://{}", etcd.endpoint()),
        format!("rediss://{}", redis.secure_endpoint()),
        #[cfg(feature = "zookeeper-tls")]
        format!("zookeepers://{}", zookeeper.secure_endpoint()),
    ] {
        for (client, cause) in [(&untrusted, "certificate"), (&expired, "client.pem has expired")] {
            let url = format!("{server}?{}", url_parameters(client.path()));
            let locks = fencegate::connect(&store, Some(&url)).await.unwrap();
            // On a busy machine, no handshake may end within the timeout.
            eventually(CONDITION_TIMEOUT, async || {
                check_lock_service(&locks, Duration::from_secs(1))
                    .await
                    .unwrap()
                    .contains(cause)
            })
            .await;
        }
    }
}
