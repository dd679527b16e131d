//! Lost answers: the client repeats requests that have the same effect once or twice, and no others.

use std::time::Duration;

use fencegate::client::{Client, ClientError, TransactionRequest, WriteOptions};
use fencegate_gateway::store::Condition;
use futures::TryStreamExt;
use testkit::Proxy;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{LONG_TTL, client, fence, key, once, text};
use crate::in_process_gateway::sqlite_gateway;

/// Returns a client that reaches its gateway through a proxy.
async fn through_proxy() -> (Client, Proxy) {
    let gateway = sqlite_gateway(|config| config.allow_force_release = true).await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    (client(proxy.addr().port()), proxy)
}

/// Loses the answer to the next request that begins with this, while `request` runs.
async fn lose_answer<T>(proxy: &Proxy, start: &'static str, request: impl Future<Output = T>) -> T {
    let lost = proxy.cut_on_request(move |bytes| bytes.starts_with(start.as_bytes()));
    let result = request.await;
    lost.await.expect("an answer was lost");
    result
}

#[tokio::test]
async fn repeatable_requests_are_repeated() {
    let (client, proxy) = through_proxy().await;
    let (a, k) = (fence("a"), key("k"));
    let grant = lose_answer(
        &proxy,
        "POST /v1/fences/a/lease",
        client.acquire_grant(&a, &once(LONG_TTL)),
    )
    .await
    .unwrap();
    // The lease that was granted first, so none is left behind.
    assert_eq!(grant.token.number(), 1);
    let token = &grant.token;
    client
        .put(&a, token, &k, &text("v"), &WriteOptions::default())
        .await
        .unwrap();
    let read = lose_answer(&proxy, "GET /v1/fences/a/records/k", client.read(&a, &k)).await;
    assert_eq!(read.unwrap().unwrap().value, text("v"));
    let fences: Vec<_> = lose_answer(&proxy, "GET /v1/fences?", client.fences("").try_collect())
        .await
        .unwrap();
    assert_eq!(fences.len(), 1);
    lose_answer(&proxy, "POST /v1/fences/a/check", client.check(&a, token))
        .await
        .unwrap();
    lose_answer(&proxy, "PUT /v1/fences/a/lease", client.renew(&a, token))
        .await
        .unwrap();
    lose_answer(&proxy, "DELETE /v1/fences/a/lease", client.release(&a, token))
        .await
        .unwrap();
    // A repeated forced release could end the lease of the next holder.
    let _lease = client.acquire("a", LONG_TTL).await.unwrap();
    let forced = lose_answer(
        &proxy,
        "DELETE /v1/fences/a/lease?force",
        client.force_release(&a, None),
    )
    .await;
    assert!(forced.unwrap_err().is_outcome_unknown());
}

#[tokio::test]
async fn only_writes_with_an_idempotency_key_are_repeated() {
    let (client, proxy) = through_proxy().await;
    let (a, lease) = (fence("a"), client.acquire("a", LONG_TTL).await.unwrap());
    for idempotency_key in [Some("1".to_owned()), None] {
        let name = idempotency_key.as_deref().unwrap_or("none");
        // Without the key, a repeated request would not meet the condition.
        let options = WriteOptions {
            condition: Condition::Absent,
            idempotency_key: idempotency_key.clone(),
        };
        let record = key(name);
        let put = lease.put(&record, b"v".to_vec(), "text/plain", options);
        let put = lose_answer(&proxy, "PUT /v1/fences/a/records/", put).await;
        let operation = key(&format!("{name}/transaction"));
        let transaction = TransactionRequest::new().token(&a, lease.token());
        let transaction = transaction.put(&a, &operation, text("v"), Condition::Absent);
        let transact = client.transact(&transaction, idempotency_key.as_ref());
        let transacted = lose_answer(&proxy, "POST /v1/transactions", transact).await;
        if idempotency_key.is_some() {
            let stored = client.read(&a, &record).await.unwrap().unwrap();
            assert_eq!((put.unwrap(), transacted.unwrap().len()), (stored.version, 1));
        } else {
            for error in [put.unwrap_err(), transacted.unwrap_err()] {
                assert!(error.is_outcome_unknown() && !error.is_retryable(), "{error}");
                assert!(error.to_string().contains(&proxy.addr().to_string()), "{error}");
            }
            // It had happened.
            assert!(client.read(&a, &record).await.unwrap().is_some());
        }
    }
}

#[tokio::test]
async fn unreachable_gateway_is_retried_and_named() {
    let (client, mut proxy) = through_proxy().await;
    proxy.refuse(true).await;
    let with_timeout = |timeout| {
        Client::builder(client.url())
            .retry_timeout(timeout)
            .build()
            .unwrap()
    };
    let error = with_timeout(Duration::from_millis(100))
        .acquire("a", LONG_TTL)
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::Unreachable { .. }) && error.is_retryable());
    assert!(error.to_string().contains(&proxy.addr().to_string()), "{error}");
    let patient = with_timeout(Duration::from_secs(60));
    let acquisition = tokio::spawn(async move { patient.acquire("a", LONG_TTL).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!acquisition.is_finished());
    proxy.refuse(false).await;
    drop(acquisition.await.unwrap().unwrap());
}

#[tokio::test]
async fn answers_of_other_servers_are_recognised() {
    let gateway = sqlite_gateway(|_| ()).await;
    // A client that followed this redirect would get the lease.
    let location = format!("http://127.0.0.1:{}/v1/fences/a/lease", gateway.port);
    let redirect = format!("307 Temporary Redirect\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n");
    for answer in [
        &redirect,
        "404 Not Found\r\ncontent-length: 4\r\n\r\n<p/>",
        "200 OK\r\ncontent-length: 2\r\n\r\n{}",
        "201 Created\r\ncontent-length: 48\r\n\r\n{\"token\":\"1-x\",\"ttl\":\"10s\",\"expires_in_ms\":10000}",
    ] {
        let response = format!("HTTP/1.1 {answer}");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 4096]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        let error = client(port)
            .acquire_grant(&fence("a"), &once(LONG_TTL))
            .await
            .unwrap_err();
        assert!(matches!(error, ClientError::Unexpected(_)), "{answer}: {error}");
    }
}
