//! A list of gateways: the client switches to the next one after a failure.

use std::time::Duration;

use fencegate::{
    AcquireOptions,
    client::{Client, WriteOptions},
};

use super::{LONG_TTL, fence, key, once, text};
use crate::{
    in_process_gateway::sqlite_gateway,
    support::{Proxy, eventually, eventually::CONDITION_TIMEOUT},
};

/// Returns two ways to one gateway, and a client that lists both.
async fn two_gateways() -> (Client, [Proxy; 2]) {
    let gateway = format!("127.0.0.1:{}", sqlite_gateway(|_| ()).await.port);
    let proxies = [Proxy::start(&gateway).await, Proxy::start(&gateway).await];
    let urls = proxies.each_ref().map(url).join(",");
    (Client::new(&urls).unwrap(), proxies)
}

fn url(proxy: &Proxy) -> String {
    format!("http://{}", proxy.addr())
}

#[tokio::test]
async fn write_without_a_key_goes_to_the_next_gateway_only_if_it_was_not_sent() {
    let (client, [mut first, second]) = two_gateways().await;
    first.refuse(true).await;
    let (a, k, value, options) = (fence("a"), key("k"), text("v"), WriteOptions::default());
    let other = Client::new(&url(&second)).unwrap();
    let token = other.acquire_grant(&a, &once(LONG_TTL)).await.unwrap().token;
    client.put(&a, &token, &k, &value, &options).await.unwrap();
    assert_eq!(client.url(), url(&second));

    first.refuse(false).await;
    let _lost = second.cut_on_request(|bytes| bytes.starts_with(b"PUT"));
    let error = client.put(&a, &token, &k, &value, &options).await.unwrap_err();
    assert!(
        error.is_outcome_unknown() && error.to_string().contains(&url(&second)),
        "{error}"
    );
    assert_eq!(client.url(), url(&first));
}

#[tokio::test]
async fn lease_is_renewed_elsewhere_while_its_gateway_is_silent() {
    let (client, [first, second]) = two_gateways().await;
    // Before the lease: this reads the certificates of the system, and blocks the runtime of the gateway.
    let other = Client::new(&url(&second)).unwrap();
    let lease = client.acquire("a", Duration::from_secs(8)).await.unwrap();
    first.pause();
    eventually(CONDITION_TIMEOUT, async || client.url() == url(&second)).await;
    let rival = AcquireOptions {
        wait: lease.ttl() / 2,
        ..once(LONG_TTL)
    };
    let acquired = lease.run(other.acquire_grant(lease.fence(), &rival)).await;
    assert!(acquired.unwrap().unwrap_err().is_held());
}
