//! Limits of bodies and headers, and their timeouts.

use testkit::gateway::record;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::in_process_gateway::{GatewayBackend, SHORT_TIMEOUT, sqlite_client};

on_every_database! {
    longest_value_is_stored_and_a_longer_one_is_not
}

async fn longest_value_is_stored_and_a_longer_one_is_not(backend: GatewayBackend) {
    let client = backend.client().await;
    let token = client.acquire("a").await;
    let limit = 1024 * 1024;
    client.put("a", "k", &token, vec![7; limit]).await.expect(201);
    for size in [limit + 1, 3 * limit] {
        client
            .put("a", "k", &token, vec![8; size])
            .await
            .problem(413, "body-too-large");
    }
    assert_eq!(client.read("a", "k").await.body, vec![7; limit]);

    let head = format!(
        "PUT {} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nFencing-Token: {token}\r\n",
        record("a", "k")
    );
    // Without a length.
    let chunked = format!("{head}Transfer-Encoding: chunked\r\n\r\n100000\r\n");
    let chunked = [chunked.as_bytes(), &vec![9; limit], b"\r\n"].concat();
    client
        .raw([&chunked, b"0\r\n\r\n".as_slice()].concat())
        .await
        .expect(200);
    let longer = [&chunked, b"1\r\n!\r\n0\r\n\r\n".as_slice()].concat();
    client.raw(longer).await.problem(413, "body-too-large");
    assert_eq!(client.read("a", "k").await.body, vec![9; limit]);
    // With a length, and without the body.
    let announced = format!("{head}Content-Length: 1000000000\r\n\r\n");
    client.raw(announced).await.problem(413, "body-too-large");
}

#[tokio::test]
async fn body_that_ends_early_is_not_written() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    let head = format!(
        "PUT {} HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {token}\r\n",
        record("a", "k")
    );
    for body in [
        "Content-Length: 10\r\n\r\nhalf",
        "Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n",
    ] {
        let mut stream = client.connect().await;
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
        stream.shutdown().await.unwrap();
        let mut response = String::new();
        // The gateway closes the connection, with or without an answer.
        let _ = stream.read_to_string(&mut response).await;
        assert!(!response.starts_with("HTTP/1.1 2"), "{response}");
        assert_eq!(client.text("a", "k").await, None);
    }
}

#[tokio::test]
async fn slow_headers_and_bodies_time_out() {
    // The test starts one gateway for each timeout. Otherwise a short timeout could end the other requests.
    let backend = GatewayBackend::sqlite().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    let gateway = backend.gateway_with(|config| config.first_head_timeout = SHORT_TIMEOUT);
    let mut stream = gateway.await.client().connect().await;
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: loc")
        .await
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(!response.contains(" 200 "), "{response}");

    let head = format!("PUT {} HTTP/1.1\r\nHost: localhost", record("a", "k"));
    let slow = format!("{head}\r\nFencing-Token: {token}\r\nContent-Length: 10\r\n\r\nhalf");
    let gateway = backend.gateway_with(|config| config.body_timeout = SHORT_TIMEOUT);
    let response = gateway.await.client().raw(slow).await;
    response.problem(408, "body-timeout");
    assert_eq!(client.text("a", "k").await, None);
}

#[tokio::test]
async fn too_many_headers_are_refused() {
    let client = sqlite_client().await;
    for headers in [
        format!("X-Long: {}\r\n", "x".repeat(66_000)),
        format!("X-Long: {}\r\n", "x".repeat(100_000)),
        "X-Header: x\r\n".repeat(10_000),
    ] {
        client
            .raw(format!("GET / HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n"))
            .await
            .expect(431);
    }
    client.get("/livez").await.expect(200);
}
