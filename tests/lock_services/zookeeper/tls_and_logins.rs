//! TLS with client certificates, and logins that change.

use fencegate::internal::{lock::LockRequest, types::token::LockOwner};
use testkit::{LockCalls, folder};

use super::*;

fn request() -> LockRequest {
    LockRequest::new("f".parse().unwrap(), LockOwner::from([7; 32]), LONG_TTL)
}

#[cfg(feature = "zookeeper-tls")]
#[tokio::test]
async fn client_and_server_check_their_certificates() {
    use fencegate::Error;

    use testkit::certificates::write_certificates;

    let folder = folder("tls");
    write_certificates(folder.path());
    let server = ZooKeeper::builder().tls(folder.path()).start().await;
    let (endpoint, files) = (server.secure_endpoint(), folder.path().display());
    let url =
        format!("zookeepers://{endpoint}?ca={files}/ca.pem&cert={files}/client.pem&key={files}/client.key");
    let locks = testkit::open_lock_service(&url).unwrap();
    let request = request();
    // A status request opens no session. It loads the JVM's TLS code, whose time would add to the pause below.
    eventually(
        CONDITION_TIMEOUT,
        async || matches!(&locks.servers().await[0].facts, Ok(facts) if facts.version.is_some()),
    )
    .await;
    // As on a busy machine, the session's handshake takes longer than any request may.
    server.stop();
    let (acquired, ()) = tokio::join!(locks.acquire_lock(&request), async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        server.cont();
    });
    acquired.unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
    let servers = locks.servers().await;
    assert_eq!(
        servers[0].facts.as_ref().unwrap().setting("mode"),
        Some("standalone")
    );
    locks.release_lock(&request.fence, &request.owner).await.unwrap();

    std::fs::create_dir(folder.path().join("other")).unwrap();
    write_certificates(&folder.path().join("other"));
    for refused in [
        format!("zookeepers://{endpoint}?ca={files}/ca.pem"),
        format!(
            "zookeepers://{endpoint}?ca={files}/other/ca.pem&cert={files}/client.pem&key={files}/client.key"
        ),
        format!("zookeeper://{endpoint}"),
    ] {
        let locks = testkit::open_lock_service(&refused).unwrap();
        let error = locks.acquire_lock(&request).await.unwrap_err();
        assert!(
            matches!(error, Error::LockServiceUnavailable { .. }),
            "{refused}: {error}"
        );
        assert!(
            locks.servers().await[0]
                .facts
                .as_ref()
                .map_or(true, |facts| facts.version.is_none()),
            "{refused}"
        );
    }
    for (refused, expected) in [("", "?ca=FILE"), ("?ca=/nowhere.pem", "/nowhere.pem")] {
        let error = testkit::open_lock_service(&format!("zookeepers://{endpoint}{refused}")).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn new_password_in_the_file_is_used_and_held_locks_go_on() {
    let (server, folder) = (ZooKeeper::start().await, folder("login"));
    let file = folder.path().join("url");
    let write_url = |password: &str| {
        let url = format!("zookeeper://app:{password}@{}/locks", server.endpoint());
        std::fs::write(&file, url).unwrap();
    };
    let create = async |login: &[u8], path| {
        let connector = Client::connector().with_session_timeout(LONG_TTL);
        let connector = connector.with_auth("digest", login);
        let client = connector.connect(&server.endpoint()).await.unwrap();
        let options = CreateMode::Persistent.with_acls(Acls::creator_all());
        client.create(path, &[], &options).await.unwrap();
        client
    };
    let request_for =
        |fence: &str, ttl| LockRequest::new(fence.parse().unwrap(), LockOwner::from([7; 32]), ttl);
    let (first, second) = (
        create(b"app:first", "/locks").await,
        create(b"app:second", "/new").await,
    );
    write_url("first");
    let locks =
        testkit::open_lock_service(fencegate::internal::connect::UrlSource::read(&file).unwrap()).unwrap();
    let held = request_for("held", LONG_TTL);
    locks.acquire_lock(&held).await.unwrap();

    let (acl, _) = second.get_acl("/new").await.unwrap();
    first.set_acl("/locks", &acl, None).await.unwrap();
    let in_open_session = request_for("open", LONG_TTL);
    let error = locks.acquire_lock(&in_open_session).await.unwrap_err();
    assert!(error.to_string().contains("check user and password"), "{error}");
    write_url("second");
    locks.acquire_lock(&in_open_session).await.unwrap();
    let in_new_session = request_for("new", Duration::from_secs(10));
    locks.acquire_lock(&in_new_session).await.unwrap();
    locks.renew_lock(&held.fence, &held.owner).await.unwrap();
    assert!(locks.release_lock(&held.fence, &held.owner).await.unwrap());
}

#[tokio::test]
async fn server_that_requires_sasl_is_named_as_the_cause() {
    let server = ZooKeeper::builder()
        .set(
            "authProvider.1",
            "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        )
        .set("sessionRequireClientSASLAuth", true)
        .start()
        .await;
    for login in ["", "app:hunter2@"] {
        let locks = testkit::open_lock_service(&format!("zookeeper://{login}{}", server.endpoint())).unwrap();
        let error = locks.acquire_lock(&request()).await.unwrap_err().to_string();
        assert!(
            error.contains("such as SASL") && !error.contains("hunter2"),
            "{error}"
        );
    }
}
