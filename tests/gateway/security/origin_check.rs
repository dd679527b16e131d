//! Protection against pages of other web sites (CSRF and DNS rebinding).

use serde_json::json;
use testkit::{eventually::CONDITION_TIMEOUT, gateway::ClientsFile};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use crate::in_process_gateway::{GatewayBackend, InProcessGateway, sqlite_client, sqlite_gateway};

#[tokio::test]
async fn pages_of_other_origins_are_refused() {
    let client = sqlite_client().await;
    let table = r#"
        # A page can make a browser send a form without asking the gateway first.
        POST a/lease | $form | origin: (http://evil.example|http://evil.example:7411|http://127.0.0.1|http://127.0.0.1:1)
        POST a/lease | $form | origin: http://(localhost|127.0.0.1.evil.example|u@127.0.0.1):$port
        POST a/lease | $form | origin: (127.0.0.1:$port|http://127.0.0.1:$port http://evil.example)
        POST a/lease | $form | origin: (chrome-extension://abcdefgh|file://|null|)
        POST a/lease | $form | origin: http://127.0.0.1:$port | origin: http://evil.example
        -> 403 origin-not-allowed | {"fence": "a"}
        # The request by which browsers ask for permission.
        OPTIONS a/lease | $form | origin: http://evil.example -> 403 | access-control-allow-origin:
        GET a -> 404
        # The dashboard is a page of the gateway itself.
        POST a/lease | $form | origin: http://127.0.0.1:$port -> 201
        GET /v1/fences | host: LocalHost:$port | origin: http://localhost:$port -> 200
    "#;
    let port = client.port().to_string();
    let form = format!("content-type: text/plain\r\nhost: 127.0.0.1:{port}");
    client.exchange([("port", &port), ("form", &form)], table).await;
}

/// After DNS rebinding, the name of another web site leads to this machine.
#[tokio::test]
async fn gateway_on_loopback_refuses_other_host_names() {
    let client = sqlite_client().await;
    let port = client.port().to_string();
    let hosts = "evil.example evil.example:PORT 127.0.0.1.evil.example:PORT localhost.evil.example:PORT notlocalhost:PORT \
                 evil.example@127.0.0.1:PORT 127.0.0.1:PORT@evil.example 2130706433 [::1 ü";
    for host in hosts.replace("PORT", &port).split(' ') {
        let table = "
            (POST a/lease|GET /v1/fences|GET /v1/events) | host: $host
            (POST a/lease|GET /v1/fences|GET /v1/events) | host: $host | origin: http://$host -> 403 host-not-allowed
        ";
        client.exchange([("host", host)], table).await;
    }
    let table = "
        GET http://evil.example/v1/fences | host: localhost
        GET http://localhost/v1/fences | host: evil.example
        GET /v1/fences | host: localhost | host: evil.example -> 403
        GET a                                                 -> 404
        GET http://localhost:$port/v1/fences | host: localhost
        GET /v1/fences | host: (|localhost|LOCALHOST.:$port|fencegate.localhost:$port|127.0.0.1:$port|[::1]:$port|10.0.0.7) -> 200
    ";
    client.exchange([("port", &port)], table).await;
    client.raw("GET /v1/fences HTTP/1.0\r\n\r\n").await.expect(200);
}

#[tokio::test]
async fn http_2_requests_are_checked_too() {
    let client = sqlite_client().await;
    for (authority, expected) in [("evil.example", "host-not-allowed"), ("localhost", "fences")] {
        let mut stream = client.connect().await;
        // GET and http by their numbers in the static table, then :path and :authority, not indexed.
        let mut block = vec![0x82, 0x86];
        for (index, value) in [(4, "/v1/fences"), (1, authority)] {
            block.extend([index, u8::try_from(value.len()).unwrap()]);
            block.extend(value.bytes());
        }
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        let frame = [0, 0, u8::try_from(block.len()).unwrap(), 1, 5, 0, 0, 0, 1];
        stream
            .write_all(&[preface, frame.as_slice(), &block].concat())
            .await
            .unwrap();
        let mut response = Vec::new();
        while !String::from_utf8_lossy(&response).contains(expected) {
            let read = tokio::time::timeout(CONDITION_TIMEOUT, stream.read_buf(&mut response)).await;
            assert_ne!(read.expect(authority).unwrap(), 0, "{authority}");
        }
    }
}

#[tokio::test]
async fn advertised_host_is_accepted() {
    let url = "http://gateway-1.example:7411".parse().unwrap();
    let gateway = sqlite_gateway(|config| config.advertise = Some(url));
    let client = gateway.await.client();
    let table = "
        GET /v1/fences | host: (gateway-1.example:7411|Gateway-1.example) -> 200
        GET /v1/fences | host: gateway-2.example:7411                     -> 403
        # A proxy on this machine may have changed the host.
        GET /v1/fences | host: 127.0.0.1 | origin: http://gateway-1.example:7411 -> 200
        GET /v1/fences | host: 127.0.0.1 | origin: http://gateway-1.example      -> 403
    ";
    client.exchange([], table).await;
}

/// As in a network of containers, where services have names.
#[tokio::test]
async fn gateway_beyond_loopback_accepts_any_host_and_no_other_origin() {
    let backend = GatewayBackend::sqlite().await;
    let mut config = fencegate_gateway::http::Config::default();
    (config.allow_unauthenticated, config.allow_plaintext) = (true, true);
    let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let client = InProcessGateway::start_at(listener, &backend.store, None, config)
        .await
        .client();
    let table = "
        POST a/lease | host: gateway:7411 | origin: http://evil.example -> 403
        POST a/lease | host: gateway:7411                               -> 201
        # A proxy that terminates TLS on the default port.
        POST a/lease | host: gateway | origin: https://gateway -> 409
    ";
    client.exchange([], table).await;
}

/// Browsers never add a key or a JWT by themselves.
#[tokio::test]
async fn requests_with_a_key_may_have_any_origin() {
    let clients = ClientsFile::new([("a", json!({"*": ["lease"]}))]);
    let gateway = sqlite_gateway(|config| *config = clients.config(None));
    let client = gateway.await.client();
    let table = "POST a/lease | host: gateway.example | origin: http://elsewhere.example -> $answer";
    client.exchange([("answer", "401 unauthenticated")], table).await;
    let client = client.with_credential(clients.key("a"));
    client.exchange([("answer", "201")], table).await;
}
