//! Names of fences and records in paths.

use testkit::gateway::encode;

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

on_every_store! {
    names_are_returned_as_they_were_sent
}

async fn names_are_returned_as_they_were_sent(backend: GatewayBackend) {
    let client = backend.client().await;
    let (long_name, long_key, umlauts) = ("x".repeat(200), "y/".repeat(512), "ü".repeat(100));
    for (fence, key) in [
        ("invoices:2026-11", "2026/11/0042"),
        ("100%", "100%/%2F/%zz"),
        ("a b", " leading and trailing "),
        ("ünï cödé 🦀", "🦀/schlüssel"),
        ("a%2Fb", "a%2Fb"),
        ("records", "records/lease"),
        ("lease", "check"),
        ("a?b#c", "a?b#c"),
        ("a+b&c=d", "a+b&c=d"),
        ("...", ".../..a"),
        ("{a}", "{*key}"),
        ("a\\b", "a\\b"),
        ("'; drop table record; --", "\"quoted\""),
        ("k", "/leading//double/trailing/"),
        (&long_name, &long_key),
        (&umlauts, &umlauts),
    ] {
        let table = r#"
            POST $f/lease | {"ttl": "5m"}            -> 201 | {"fence": "$fence", "token": "<token>"}
            PUT $f/records/$k | token: $token | $key -> 201 | {"fence": "$fence", "key": "$key"}
            GET $f/records/$k                        -> 200 | $key
            GET $f                                   -> 200 | {"fence": "$fence"}
            DELETE $f/records/$k | token: $token     -> 204
            GET $f/records/$k                        -> 404
        "#;
        let (f, k) = (encode(fence), encode(key));
        client
            .exchange([("f", &f), ("k", &k), ("fence", fence), ("key", key)], table)
            .await;
    }
}

#[tokio::test]
async fn malformed_names_are_refused() {
    let (client, long_fence, long_umlauts) = (sqlite_client().await, "x".repeat(201), "ü".repeat(101));
    let token = client.acquire("a").await;
    for fence in [
        &*long_fence,
        &long_umlauts,
        "a/b",
        "a\nb",
        "a\0",
        "\u{7f}",
        "\u{85}",
    ] {
        let table = "(POST $fence/lease|PUT $fence/records/k|GET $fence/records/k|GET $fence) | token: $a -> 400 name-malformed";
        client
            .exchange([("a", &token), ("fence", &encode(fence))], table)
            .await;
    }
    // An HTTP library would normalise some of these paths.
    let table = r#"
        (PUT|GET) a/records/($x1025|a%00b|a%0D%0Ab|..%2Fa|a%2F.%2Fb|a%2F..) | token: $a
        GET (%zz|%|a%2|%ff|%C3|a%2Fb|a%2fb|.|..|%2e%2E|a%00|%ff/records/k)
        GET a/records/(%zz|a%|%c3%28|a/../b|a%2F..%2Fb) -> 400 name-malformed
    "#;
    client.exchange([("a", &token)], table).await;
}

#[tokio::test]
async fn slash_at_the_end_of_a_route_is_named() {
    let client = sqlite_client().await;
    for (path, is_named) in [
        ("/v1/fences/a/lease/", true),
        ("/readyz/", true),
        ("/ready", false),
    ] {
        let problem = client.get(path).await.problem(404, "route-not-found");
        let detail = problem["detail"].as_str().unwrap();
        assert_eq!(detail.contains("slash at the end"), is_named, "{path}");
    }
}

#[tokio::test]
async fn slash_in_a_fence_is_suspected_only_if_the_rest_of_the_path_is_a_route() {
    let client = sqlite_client().await;
    let has_hint = async |path: &str| {
        let response = client.get(&format!("/v1/fences/{path}")).await;
        let problem = response.problem(404, "route-not-found");
        problem["detail"].as_str().unwrap().contains("has a slash")
    };
    for path in [
        "a/lease/",
        "a/acquire",
        "a/invoice/7",
        "a//lease",
        "a/b/tables",
        "a/",
    ] {
        assert!(!has_hint(path).await, "{path}");
    }
    let description = client.get("/openapi.json").await.json();
    let paths = description["paths"].as_object().unwrap().keys();
    let routes: Vec<_> = paths
        .filter_map(|path| path.strip_prefix("/v1/fences/{fence}/"))
        .collect();
    assert!(routes.contains(&"lease"), "{routes:?}");
    for route in routes {
        let route = route.replace(['{', '*', '}'], "");
        for fence in ["invoices/2026", "invoices/2026/11"] {
            assert!(has_hint(&format!("{fence}/{route}")).await, "{fence}/{route}");
        }
    }
}

#[tokio::test]
async fn slashes_of_a_key_may_be_encoded() {
    let table = r#"
        POST a/lease                                                       -> 201 | {"token": "<a>"}
        PUT a/records/x/y%20z | token: $a | v                              -> 201
        GET a/records/(x/y%20z|x%2Fy%20z|%78/y%20%7a)                      -> 200 | v
        GET a/records/(x/y+z|x//y%20z|x/y%20z/|/x/y%20z|X/y%20z|x/y%2520z) -> 404 record-not-found
    "#;
    sqlite_client().await.exchange([], table).await;
}

#[tokio::test]
async fn path_must_name_the_same_key_as_its_header() {
    let table = r#"
        POST a/lease | {"ttl": "5m"} -> 201 | {"token": "<a>"}
        PUT a/records/x/y | token: $a | first -> 201
        (PUT|DELETE|GET) a/records/x/y | token: $a | fencegate-path: /v1/fences/a/records/x//y
        PUT a/records/x/y | token: $a | fencegate-path: /v1/fences/(b/records/x/y|a/records/.%2Fx/y|%zz)
        -> 400 path-changed
        GET a/records/x/y -> 200 | first

        # A proxy may encode other characters than the client.
        PUT a/records/x//%79:%c3%a4 | token: $a | fencegate-path: /v1/fences/a/records/x//y%3A%C3%A4 | second
        -> 201 | {"key": "x//y:ä"}
    "#;
    sqlite_client().await.exchange([], table).await;
}
