//! The page's connections to the gateway: through a proxy, from many tabs, and while a server is silent.

use serde_json::json;
use testkit::{
    Proxy, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, load_balancer},
};

use super::browser::{Browser, ENTER};
use crate::in_process_gateway::{GatewayBackend, sqlite_gateway};

/// Serves the gateway at `/locks`. At the root it serves only the test's readiness probe.
const BELOW_A_PATH: &str = r"
defaults
    mode http
    timeout connect 1m
    timeout client 1m
    timeout server 1m
frontend locks
    bind :7411
    http-request deny deny_status 404 unless { path_beg /locks } || { path /livez }
    http-request replace-path ^/locks/?(.*) /\1
    default_backend gateways
backend gateways
    server first gateway-1:7411
";

#[tokio::test]
async fn seven_tabs_work_below_a_path() {
    let gateway = sqlite_gateway(|config| config.allow_force_release = true).await;
    let client = gateway.client();
    let (_process, _folder, proxy) =
        load_balancer::start("haproxy", &["-db", "-f"], BELOW_A_PATH, [gateway.port; 2]).await;
    let browser = Browser::open(&proxy).await;
    for path in ["/locks", "/locks/"] {
        browser.visit(&proxy, path).await;
        let port = proxy.port();
        browser
            .shows(&format!("--gateway http://127.0.0.1:{port}/locks --"))
            .await;
    }

    // A browser opens six connections to a server. Unlike tabs, windows all stay visible.
    for n in 1..=7 {
        let options = json!({"label": format!("worker-{n}"), "ttl": "5m"});
        client.lease(&format!("order-{n}"), options).await.expect(201);
        let window = browser.send("/window/new", json!({"type": "window"})).await;
        browser.send("/window", json!({"handle": window["handle"]})).await;
        browser.visit(&proxy, &format!("/locks/#order-{n}")).await;
        browser.shows(&format!("Acquired by worker-{n}")).await;
    }
    browser.focus("#force").await;
    browser.press(ENTER).await;
    browser.enter("reason", "it hangs").await;
    browser.press(ENTER).await;
    browser.shows("Released by force").await;
    assert_eq!(client.get("/v1/fences/order-7").await.json()["held"], false);
    assert_eq!(browser.rows("Events at this gateway").await.len(), 2);
}

/// Returns what the page shows at its last answer, five seconds after it, and a minute later. Both of the
/// page's clocks jump, so the test does not depend on the speed of the machine.
const AFTER_SILENCE: &str = "
    const [steady, wall] = [performance.now, Date.now];
    const after = (silence) => {
        const jump = receivedAt + silence - steady.call(performance);
        performance.now = () => steady.call(performance) + jump;
        Date.now = () => wall() + jump;
        render();
        const main = document.querySelector('main');
        return {
            marked: document.body.innerText.includes('Not updated since') && main.className === 'outdated',
            green: document.querySelectorAll('.badge.good').length,
            content: main.innerHTML,
        };
    };
    const pages = [0, 5000, 65000].map(after);
    [performance.now, Date.now] = [steady, wall];
    return pages";

async fn until_fresh(browser: &Browser) {
    eventually(CONDITION_TIMEOUT, async || {
        let text = browser.text().await;
        text.contains("left, unless it is renewed") && !text.contains("Not updated")
    })
    .await;
}

#[tokio::test]
async fn old_data_is_marked_and_stops_moving() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    client.acquire_for("billing", "10m").await;
    let network = Proxy::start(format!("127.0.0.1:{}", client.port())).await;
    let through_network = HttpClient::new(network.addr().port());
    let browser = Browser::open(&through_network).await;
    browser.visit(&through_network, "/#billing").await;
    until_fresh(&browser).await;

    let pages = browser.run(AFTER_SILENCE).await;
    assert_eq!(pages[0]["marked"], false);
    for later in [&pages[1], &pages[2]] {
        assert_eq!(
            *later,
            json!({"marked": true, "green": 0, "content": pages[0]["content"]})
        );
    }

    network.pause();
    browser.shows("Not updated since").await;
    network.resume();
    until_fresh(&browser).await;
    backend.postgres.as_ref().unwrap().freeze();
    browser.shows("Not updated since").await;
    browser.shows("postgres is down").await;
    backend.postgres.as_ref().unwrap().cont();
}

mod latency {
    use std::time::Duration;

    use super::*;

    /// Returns whether the page is dimmed at any time before its second answer from now.
    const DIMS_AGAIN: &str = "
        const answerTimes = new Set();
        while (answerTimes.add(receivedAt).size < 3) {
            if (document.querySelector('.outdated')) return true;
            await pause(50);
        }
        return false";

    #[tokio::test]
    async fn outage_is_shown_within_five_seconds_and_page_stays_live_after_it() {
        let mut backend = GatewayBackend::postgres().await;
        let client = backend.client().await;
        client.acquire_for("billing", "10m").await;
        let browser = Browser::open(&client).await;
        browser.visit(&client, "/#billing").await;
        until_fresh(&browser).await;

        let postgres = backend.postgres.as_mut().unwrap();
        postgres.shut_down().await;
        // The worst case: the requests for the fence come before the next health check.
        browser.run("refresh()").await;
        eventually(Duration::from_secs(5), async || {
            browser.text().await.contains("The database postgres is down")
        })
        .await;

        // One refresh fails slowly, and the next one is slow, too.
        let outage = "return gatewayClock() - new Date(downServers()[0].down_since) > 7000";
        eventually(CONDITION_TIMEOUT, async || browser.run(outage).await == true).await;
        postgres.restart().await;
        until_fresh(&browser).await;
        assert_eq!(browser.run(DIMS_AGAIN).await, false);
        assert!(!browser.text().await.contains("is down"));
    }
}
