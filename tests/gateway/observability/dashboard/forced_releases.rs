//! The button that releases a fence by force, used with the keyboard.

use serde_json::json;

use super::browser::{Browser, ENTER, ESCAPE};
use crate::{
    in_process_gateway::{GatewayBackend, sqlite_client},
    support::etcd::EtcdLockClient,
};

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
        assert!(!browser.text().await.contains("Released by force"));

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
