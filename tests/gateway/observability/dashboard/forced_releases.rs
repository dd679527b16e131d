//! The button that releases a fence by force, used with the keyboard.

use serde_json::json;
use testkit::{
    Proxy, Session,
    etcd::EtcdLockClient,
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient},
};

use super::browser::{Browser, ENTER, ESCAPE};
use crate::in_process_gateway::{GatewayBackend, sqlite_client, sqlite_gateway};

async fn open_confirmation(browser: &Browser) {
    browser.focus("#force").await;
    browser.press(ENTER).await;
    assert_eq!(browser.focused().await, "Reason");
}

async fn confirm(browser: &Browser, reason: &str) {
    browser.enter("reason", reason).await;
    browser.press(ENTER).await;
}

#[tokio::test]
async fn forced_release_says_what_it_will_do_and_what_it_has_done() {
    let client = sqlite_client().await;
    client.acquire_for("it's hung", "5m").await;
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/#it's%20hung").await;
    browser
        .shows("start the gateway with --allow-force-release")
        .await;
    browser
        .shows(r"fencegate lease release --force 'it'\''s hung'")
        .await;

    for backend in [GatewayBackend::sqlite().await, GatewayBackend::etcd().await] {
        let gateway = backend
            .gateway_with(|config| config.allow_force_release = true)
            .await;
        let client = gateway.client();
        let token = client.acquire_for("billing", "5m").await;
        browser.visit(&client, "/#billing").await;
        open_confirmation(&browser).await;
        browser.press(ESCAPE).await;
        assert_eq!(browser.focused().await, "Release by force…");

        open_confirmation(&browser).await;
        confirm(&browser, "   ").await;
        assert_eq!(browser.focused().await, "Reason");
        client.release("billing", &token).await.expect(204);
        browser.shows("Lease\nFree").await;
        confirm(&browser, "it hangs").await;
        browser
            .shows("Nothing was released, because the fence was already free.")
            .await;
        // This event comes after any of the forced release.
        client
            .lease("billing", json!({"label": "next", "ttl": "5m"}))
            .await
            .expect(201);
        browser.shows("Acquired by next").await;
        browser.shows("Held by next").await;
        let text = browser.text().await;
        assert!(
            !text.contains("Released by force") && !text.contains("Nothing was released"),
            "{text}"
        );

        let once = || client.lease("nightly", json!({"label": "cron", "once": "1h"}));
        let token = once().await.token();
        let release = client.request("DELETE", "/v1/fences/nightly/lease?exit_code=0");
        release.token(&token).await.expect(204);
        browser.visit(&client, "/#nightly").await;
        browser.shows("Reserved for").await;
        open_confirmation(&browser).await;
        browser
            .shows("End the reservation by cron?\nThe job can then run again")
            .await;
        confirm(&browser, "wrong input").await;
        browser.shows("Reservation ended by anonymous: wrong input").await;
        assert!(browser.rows("Timeline").await[0].contains("\nsucceeded\n"));
        browser.shows("Released by force").await;
        browser.shows("Lease\nFree").await;
        assert_eq!(browser.focused().await, "Lease");

        if let Some(etcd) = &backend.etcd {
            EtcdLockClient::connect(etcd).await.lock("nightly").await;
            browser.shows("Held by a program without fencegate").await;
            open_confirmation(&browser).await;
            browser.shows("It has no token").await;
        } else {
            once().await.expect(201);
        }
    }
}

#[tokio::test]
async fn failed_release_keeps_its_reason() {
    let gateway = sqlite_gateway(|config| config.allow_force_release = true).await;
    gateway.client().acquire_for("billing", "5m").await;
    let mut network = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let client = HttpClient::new(network.addr().port());
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/#billing").await;
    open_confirmation(&browser).await;

    network.refuse(true).await;
    network.cut();
    confirm(&browser, "it hangs").await;
    browser.shows("The gateway did not respond.").await;
    assert_eq!(browser.focused().await, "Reason");
    network.refuse(false).await;
    browser.press(ENTER).await;
    browser.shows("Forced by anonymous: it hangs").await;
    assert!(!browser.text().await.contains("did not respond"));
}

#[tokio::test]
async fn confirmation_is_not_offered_to_the_next_key() {
    let admin = |name| ClientsFile::new([(name, json!({"*": ["read", "lease", "admin"]}))]);
    let (clients, next_clients) = (admin("ada"), admin("grace"));
    let gateway = sqlite_gateway(|config| *config = clients.config(None)).await;
    let client = gateway.client().with_credential(clients.key("ada"));
    client.acquire_for("billing", "5m").await;
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/#billing").await;
    browser.sign_in(clients.key("ada")).await;
    open_confirmation(&browser).await;

    std::fs::rename(next_clients.path(), clients.path()).unwrap();
    browser.shows("The gateway does not accept this key").await;
    browser.sign_in(next_clients.key("grace")).await;
    browser.shows("Held by").await;
    assert!(!browser.text().await.contains("End the lease"));
}

#[tokio::test]
async fn lease_that_expires_during_the_confirmation_stays_expired() {
    let backend = GatewayBackend::postgres().await;
    let gateway = backend
        .gateway_with(|config| config.allow_force_release = true)
        .await;
    let client = gateway.client();
    let token = client.acquire_for("billing", "5m").await;
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/#billing").await;
    open_confirmation(&browser).await;

    Session::open(&backend.store).await.expire("billing").await;
    browser.shows("token 1\nexpired").await;
    let history = async || client.get("/v1/fences/billing/history").await.json();
    let expired_at = history().await["history"][0]["ended_at"].clone();
    confirm(&browser, "it hangs").await;
    // The token of an expired lease can write until it is revoked.
    eventually(CONDITION_TIMEOUT, async || {
        client.check("billing", &token).await.status != 200
    })
    .await;
    client.acquire_for("billing", "5m").await;
    browser.shows("token 2\nheld").await;
    let rows = browser.rows("Timeline").await;
    assert!(rows[1].contains("token 1\nexpired"), "{rows:?}");
    assert!(
        rows[1].contains("Forced after its expiry by anonymous: it hangs"),
        "{rows:?}"
    );
    assert_eq!(history().await["history"][1]["ended_at"], expired_at);
}

#[tokio::test]
async fn release_that_waits_for_the_database_is_shown() {
    let backend = GatewayBackend::postgres().await;
    let gateway = backend
        .gateway_with(|config| config.allow_force_release = true)
        .await;
    let client = gateway.client();
    client.acquire_for("billing", "5m").await;
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/#billing").await;
    open_confirmation(&browser).await;

    let mut session = Session::open(&backend.store).await;
    session
        .must("begin; select from fencegate.current_token for update")
        .await;
    confirm(&browser, "it hangs").await;
    let text = browser.text().await;
    session.must("rollback").await;
    assert!(
        text.contains("Releasing by force…") && !text.contains("Release by force"),
        "{text}"
    );
    browser.shows("Forced by anonymous: it hangs").await;
    assert!(!browser.text().await.contains("Releasing"));
}
