//! Credentials that change while a client holds a lease.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use fencegate::client::{Client, ClientError, WriteOptions};
use serde_json::json;

use super::{LONG_TTL, fence, key};
use crate::{
    jwt::{accept_hs256, gateway, in_an_hour, sign},
    support::{Proxy, folder, gateway::Program},
};

fn jwt(expires: u64) -> String {
    sign(&json!({"sub": "worker", "exp": expires, "fencegate": {"*": ["lease", "write", "read"]}}))
}

#[tokio::test]
async fn token_is_fetched_for_each_request() {
    let folder = folder("credentials");
    let port = gateway(accept_hs256(folder.path())).await.port();
    let builder = Client::builder(&format!("http://127.0.0.1:{port}"));
    let file = folder.path().join("token");
    let from_file = builder.clone().bearer_token_file(&file);
    assert!(matches!(
        from_file.clone().build(),
        Err(ClientError::Credentials(_))
    ));
    let path = file.clone();
    let from_function = builder.bearer_token_with(move || tokio::fs::read_to_string(path.clone()));

    for (builder, name) in [(from_file, "file"), (from_function, "function")] {
        std::fs::write(&file, jwt(in_an_hour())).unwrap();
        let lease = builder.build().unwrap().acquire(name, LONG_TTL).await.unwrap();
        std::fs::write(&file, jwt(1)).unwrap();
        assert_eq!(lease.renew().await.unwrap_err().problem().unwrap().status, 401);
        std::fs::write(&file, jwt(in_an_hour())).unwrap();
        lease.renew().await.unwrap();
        // Only a file has a last token to fall back on.
        std::fs::remove_file(&file).unwrap();
        assert_eq!(lease.renew().await.is_ok(), name == "file");
        std::fs::write(&file, jwt(in_an_hour())).unwrap();
        lease.release().await.unwrap();
    }
}

#[tokio::test]
async fn outcome_stays_unknown_if_the_token_expires_before_the_retry() {
    let folder = folder("credentials");
    let port = gateway(accept_hs256(folder.path())).await.port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let requests = Arc::new(AtomicUsize::new(0));
    let client = Client::builder(&format!("http://{}", proxy.addr())).bearer_token_with(move || {
        // After the acquisition and the first attempt.
        let is_retry = requests.fetch_add(1, Ordering::Relaxed) == 2;
        std::future::ready(Ok::<_, String>(jwt(if is_retry { 1 } else { in_an_hour() })))
    });
    let lease = client
        .build()
        .unwrap()
        .acquire(fence("f"), LONG_TTL)
        .await
        .unwrap();
    let lost = proxy.cut_on_request(|request| request.starts_with(b"PUT /v1/fences/f/records"));
    let options = WriteOptions {
        idempotency_key: Some("once".into()),
        ..WriteOptions::default()
    };
    let error = lease
        .put(&key("k"), b"v".to_vec(), "text/plain", options)
        .await
        .unwrap_err();
    lost.await.unwrap();
    assert!(
        error.is_outcome_unknown() && error.to_string().contains("expired"),
        "{error}"
    );
    lease.release().await.unwrap();
}

/// The job replaces the gateway's secret and its own token, and waits until the old token is rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_rereads_its_token_file() {
    let program = Program::new();
    let folder = program.folder.path();
    let http = gateway(accept_hs256(folder)).await;
    let secret = "another secret of at least 32 bytes";
    let claims = json!({"sub": "worker", "exp": in_an_hour(), "fencegate": {"*": ["lease"]}});
    let key = jsonwebtoken::EncodingKey::from_secret(secret.as_bytes());
    let next = jsonwebtoken::encode(&Default::default(), &claims, &key).unwrap();
    std::fs::write(folder.join("token"), jwt(in_an_hour())).unwrap();
    let gateway = format!("--gateway http://127.0.0.1:{}", http.port());
    let script = format!(
        "fencegate run f --ttl 1h --max-hold 1m {gateway} --api-key-file token -- sh -c '
             echo {secret} > secret
             while cat token | fencegate lease list {gateway} --api-key-file /dev/stdin; do sleep 0.2; done
             echo {next} > token'"
    );
    program.run(&mut program.shell(&script)).ends_with(0);
    // The release has used the new token.
    http.with_credential(&next).acquire("f").await;
}
