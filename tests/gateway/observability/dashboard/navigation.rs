//! The focus, the search and the chosen list.

use serde_json::json;

use super::browser::{Browser, ENTER, TAB};
use crate::in_process_gateway::sqlite_client;

#[tokio::test]
async fn focus_and_list_stay_while_the_rows_change() {
    let client = sqlite_client().await;
    let mut tokens = Vec::new();
    for n in 1..=12 {
        tokens.push(client.acquire_for(&format!("order-{n:02}"), "5m").await);
    }
    let browser = Browser::open(&client).await;
    browser.focus(r##"a[href="#order-02"]"##).await;
    client.release("order-01", &tokens[0]).await.expect(204);
    browser.shows("11 held").await;
    assert_eq!(browser.focused().await, "order-02");
    client.release("order-02", &tokens[1]).await.expect(204);
    browser.shows("10 held").await;
    assert_eq!(browser.focused().await, "Held locks");

    browser.focus(".more").await;
    browser.press(ENTER).await;
    browser.shows("order-12").await;
    browser.press(TAB).await;
    assert_eq!(browser.focused().await, "order-11");

    browser.send("/refresh", json!({})).await;
    browser.shows("order-12").await;
    let chosen = "return document.querySelector('[aria-pressed=true]').innerText";
    assert_eq!(browser.run(chosen).await, "Held");
    browser.enter("search", "order-07 ").await;
    browser.shows("1 held\norder-07").await;
}

#[tokio::test]
async fn way_back_from_a_fence_keeps_the_place_in_the_list() {
    let client = sqlite_client().await;
    for n in 1..=40 {
        client.acquire_for(&format!("order-{n:02}"), "5m").await;
    }
    let browser = Browser::open(&client).await;
    browser.visit(&client, "/?list=held").await;
    for back in ["history.back()", "document.querySelector('.title a').click()"] {
        browser.focus(r##"a[href="#order-30"]"##).await;
        let top = browser.run("scrollBy(0, 100); return scrollY").await;
        browser.press(ENTER).await;
        browser.shows("Held by").await;
        assert_eq!(browser.run("return scrollY").await, 0);
        browser.run(back).await;
        browser.shows("40 held").await;
        assert_eq!(browser.run("return scrollY").await, top);
        assert_eq!(browser.focused().await, "order-30");
    }

    browser.click("//button[text()='Free']").await;
    browser.shows("This list is empty.").await;
    browser.run("history.go(-2)").await;
    browser.shows("40 held").await;
}
