//! Credentials that change while a client holds a lease.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use fencegate::client::{Client, ClientError, Condition, WriteOptions};
use serde_json::json;
use testkit::{Proxy, folder, gateway::Program};

use super::{LONG_TTL, fence, key};
use crate::security::jwt::{accept_hs256, gateway, in_an_hour, sign};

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
async fn retry_keeps_the_credential_of_its_write() {
    let folder = folder("credentials");
    let mut accepted = accept_hs256(folder.path());
    let port = gateway(accepted.clone()).await.port();
    let mut proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let client = Client::builder(&format!("http://{}", proxy.addr())).bearer_token_with(move || {
        let subject = format!("worker-{}", calls.fetch_add(1, Ordering::Relaxed));
        let claims = json!({"sub": subject, "exp": in_an_hour(), "fencegate": {"*": ["lease", "write"]}});
        std::future::ready(Ok::<_, String>(sign(&claims)))
    });
    let lease = client
        .build()
        .unwrap()
        .acquire(fence("f"), LONG_TTL)
        .await
        .unwrap();
    let create_and_lose_response = async |proxy: &Proxy, name: &str| {
        let lost = proxy.cut_on_request(|request| request.starts_with(b"PUT /v1/fences/f/records"));
        let options = WriteOptions {
            condition: Condition::Absent,
            idempotency_key: Some(name.into()),
        };
        let written = lease.put(&key(name), b"v".to_vec(), "text/plain", options).await;
        lost.await.unwrap();
        written
    };
    create_and_lose_response(&proxy, "once").await.unwrap();

    // If the retry's credential is rejected, the first attempt may still have written.
    accepted.audiences = vec!["another".into()];
    let rejecting = gateway(accepted).await.port();
    proxy
        .lead_new_connections_to(format!("127.0.0.1:{rejecting}"))
        .await;
    let error = create_and_lose_response(&proxy, "unknown").await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
    assert!(error.to_string().contains("unauthenticated"), "{error}");
    proxy.lead_to(format!("127.0.0.1:{port}")).await;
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
    let key = jsonwebtoken::EncodingKey::from_secret(secret.as_bytes()).unwrap();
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
