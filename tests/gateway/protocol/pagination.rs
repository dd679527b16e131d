//! Lists of fences and of records, page by page.

use std::collections::BTreeSet;

use serde_json::json;
use testkit::gateway::{ClientsFile, HttpClient, encode};

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

on_every_store! {
    lists_show_holders_and_records
}

on_every_database! {
    every_name_is_listed_once
}

/// Returns the names in a page, and the `after` of the next one.
async fn page(client: &HttpClient, path: &str, query: &str) -> (Vec<String>, Option<String>) {
    let page = client.get(&format!("{path}?{query}")).await.expect(200).json();
    let (list, name) = match path {
        "/v1/fences" => ("fences", "fence"),
        _ => ("records", "key"),
    };
    let names = page[list].as_array().unwrap().iter();
    let names = names.map(|entry| entry[name].as_str().unwrap().to_owned());
    (names.collect(), page["next"].as_str().map(str::to_owned))
}

/// Returns the names in all pages.
async fn pages(client: &HttpClient, path: &str, query: &str) -> Vec<String> {
    let (mut names, mut after) = (Vec::new(), String::new());
    loop {
        let (found, next) = page(client, path, &format!("{query}&after={}", encode(&after))).await;
        names.extend(found);
        match next {
            Some(next) => after = next,
            None => return names,
        }
    }
}

async fn lists_show_holders_and_records(backend: GatewayBackend) {
    let table = r#"
        POST a/lease | {"ttl": "5m", "label": "worker-7"} -> 201 | {"token": "<a>", "number": "<held>"}
        POST b/lease                                      -> 201 | {"token": "<b>", "number": "<released>"}
        PUT b/records/other | token: $b | x               -> 201
        DELETE b/lease | token: $b                        -> 204
        GET /v1/fences                                    -> 200 | cache-control: no-store | {"next": null, "fences": [
            {"fence": "a", "number": "$held", "held": true, "lock_service": "$service", "granted_at": "*Z", "label": "worker-7",
             "expires_in_ms": "200000..300000"},
            {"fence": "b", "number": "$released", "held": false, "lock_service": "$service", "granted_at": "*Z"}]}

        PUT a/records/%C3%A4 | token: $a | content-type: text/plain | abc -> 201 | {"version": "<version>"}
        GET a/records -> 200 | cache-control: no-store | = {"fence": "a", "next": null, "records": [
            {"key": "ä", "version": "$version", "content_type": "text/plain", "length": 3, "updated_at": "*Z"}]}
        GET never-acquired/records -> 200 | {"records": []}
    "#;
    let client = backend.client().await;
    client
        .exchange([("service", backend.lock_service())], table)
        .await;
}

/// In byte order, by prefix and page, also while records change.
async fn every_name_is_listed_once(backend: GatewayBackend) {
    let client = backend.client().await;
    let token = client.acquire("a").await;
    names_are_listed_in_byte_order_by_prefix_and_page(&client, &token).await;
    pages_are_right_while_records_change(&client, &token).await;
}

async fn names_are_listed_in_byte_order_by_prefix_and_page(client: &HttpClient, token: &str) {
    let last = "\u{10ffff}".repeat(50);
    let mut names = [
        "a",
        "a%",
        "a%b",
        "a:1",
        "a:2",
        "a_",
        "a_b",
        "ab",
        "b",
        "Z",
        "a 1",
        "ä",
        "🦀",
        "\u{10ffff}",
        &last,
    ];
    for name in names {
        if name != "a" {
            client.acquire(name).await;
        }
        client.put("a", name, token, "x").await.expect(201);
    }
    names.sort_unstable();
    for path in ["/v1/fences", "/v1/fences/a/records"] {
        for limit in [1, 4, 1000] {
            assert_eq!(pages(client, path, &format!("limit={limit}")).await, names);
        }
        // A prefix is no pattern.
        for prefix in ["a:", "a%", "a_", "ab", "c", "\u{10ffff}"] {
            let found = pages(client, path, &format!("limit=1&prefix={}", encode(prefix))).await;
            let expected: Vec<_> = names.iter().filter(|name| name.starts_with(prefix)).collect();
            assert_eq!(found.iter().collect::<Vec<_>>(), expected, "{prefix}");
        }
    }
}

/// Records that stay are listed exactly once, also if others are written or deleted between two pages, even the one that a
/// page ended with.
async fn pages_are_right_while_records_change(client: &HttpClient, token: &str) {
    let staying: BTreeSet<_> = (0..20).map(|i| format!("k/{i:02}")).collect();
    for key in staying.iter().map(String::as_str).chain(["k/03x", "k/07x", "l"]) {
        client.put("a", key, token, "x").await.expect(201);
    }
    let (mut after, mut listed) = (Some(String::new()), Vec::new());
    while let Some(position) = after {
        let query = format!("prefix=k%2F&limit=4&after={}", encode(&position));
        let found;
        (found, after) = page(client, "/v1/fences/a/records", &query).await;
        listed.extend(found);
        for key in ["k/03x", "k/07x"] {
            client.delete("a", key, token).await.expect(204);
        }
        // Before the position, after it, and one that stays.
        for key in ["k/00x", &format!("{position}y"), "k/10"] {
            client.put("a", key, token, "x").await;
        }
    }
    assert!(listed.is_sorted_by(|a, b| a < b), "{listed:?}");
    let listed: BTreeSet<_> = listed.into_iter().collect();
    assert!(
        listed.is_superset(&staying) && !listed.contains("k/07x"),
        "{listed:?}"
    );
}

#[tokio::test]
async fn clients_see_the_fences_that_they_may_read() {
    for backend in [GatewayBackend::sqlite().await, GatewayBackend::postgres().await] {
        let rights = json!({"a:*": ["read"], "b": ["read"], "c": ["write", "lease"], "a:3": ["read"], "zz*": ["read"]});
        let clients = ClientsFile::new([
            ("root", json!({"*": ["lease", "read"]})),
            ("some", rights),
            ("none", json!({"*": ["write"]})),
        ]);
        let gateway = backend
            .gateway_with(|config| *config = clients.config(None))
            .await;
        let client = |name: &str| gateway.client().with_credential(clients.key(name));
        let (root, some, none) = (&client("root"), &client("some"), &client("none"));
        for fence in ["a", "a:1", "a:2", "a:3", "b", "b:1", "c", "d"] {
            root.acquire(fence).await;
        }
        for limit in [1, 2, 3, 100] {
            for (client, prefix, expected) in [
                (root, "", "a a:1 a:2 a:3 b b:1 c d"),
                (some, "", "a:1 a:2 a:3 b"),
                (some, "a", "a:1 a:2 a:3"),
                (some, "a:2", "a:2"),
                (some, "c", ""),
                (none, "", ""),
            ] {
                let query = format!("limit={limit}&prefix={prefix}");
                let found = pages(client, "/v1/fences", &query).await;
                assert_eq!(found.join(" "), expected, "{query}");
            }
        }
    }
}

#[tokio::test]
async fn malformed_queries_are_refused() {
    let table = r#"
        GET (/v1/fences|a/records)?limit=(|-1|+1|0|1001|99999999999|1&limit=2) -> 400 query-malformed
        GET (/v1/fences|a/records)?(prefix=%00|prefix=$x1025|after=%0a)        -> 400 query-malformed
        GET (/v1/fences|a/records)?limit=abc                                   -> 400 query-malformed | {"detail": "limit must be from 1 to 1000"}
        GET (/v1/fences|a/records)?colour=red                                  -> 400 query-malformed | {"detail": "*`colour`*"} | ! deserialize
    "#;
    sqlite_client().await.exchange([], table).await;
}
