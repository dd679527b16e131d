//! Records: bytes with a media type and a version, and conditional writes.

pub mod bulk_writes;
mod dry_runs;
mod idempotency;
mod merge_patches;
pub mod transactions;

use reqwest::header::HeaderValue;
use testkit::gateway::{HttpClient, record};

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

on_every_database! {
    records_have_media_types_versions_and_conditions
}

async fn records_have_media_types_versions_and_conditions(backend: GatewayBackend) {
    let client = backend.client().await;
    record_has_any_bytes_and_their_media_type(&client).await;
    versions_rise_and_are_entity_tags(&client).await;
    conditions_are_checked(&client, backend.ttl).await;
}

async fn record_has_any_bytes_and_their_media_type(client: &HttpClient) {
    let token = client.acquire("bytes").await;
    let all: Vec<u8> = (0..=255).collect();
    let longest = format!("t/{}", "t".repeat(253));
    let default = "application/octet-stream";
    for (bytes, sent, stored) in [
        (all.clone(), Some("image/png"), "image/png"),
        (all, None, default),
        (Vec::new(), Some(&*longest), &*longest),
    ] {
        let put = client.put("bytes", "k", &token, bytes.clone());
        let put = match sent {
            Some(sent) => put.header("content-type", sent).await,
            None => put.await,
        };
        assert!(matches!(put.status, 200 | 201), "{put:?}");
        let read = client.read("bytes", "k").await.expect(200);
        assert_eq!((&read.body, read.header("content-type")), (&bytes, Some(stored)));
        let head = client.request("HEAD", &record("bytes", "k")).await.expect(200);
        assert!(head.body.is_empty());
        for name in ["content-type", "content-length", "etag", "last-modified"] {
            assert_eq!(head.header(name), read.header(name), "{name}");
        }
    }
    client.request("HEAD", &record("bytes", "none")).await.expect(404);
}

async fn versions_rise_and_are_entity_tags(client: &HttpClient) {
    let token = client.acquire("a").await;
    let mut last = 0;
    for status in ["201", "200", "201", "200"] {
        if status == "201" {
            // A record that is created again never repeats a version.
            let delete = "(DELETE|DELETE) a/records/k | token: $a -> 204
                          GET a/records/k -> 404 record-not-found";
            client.exchange([("a", &token)], delete).await;
        }
        let table = r#"
            PUT a/records/k | token: $a | same   -> $status | {"version": "<version>"} | etag: "$version"
            GET a/records/k                      -> 200 | etag: "$version" | last-modified: * GMT | same
            GET a/records/k | if-none-match: ("$version"|W/"$version"|"x", "$version"|*) -> 304 | etag: "$version"
            GET a/records/k | if-none-match: "0" -> 200 | etag: "$version"
        "#;
        let seen = client.exchange([("a", &token), ("status", status)], table).await;
        let version = seen["version"].parse::<i64>().unwrap();
        assert!(version > last, "{version} after {last}");
        last = version;
    }
}

async fn conditions_are_checked(client: &HttpClient, ttl: &str) {
    let table = r#"
        POST c/lease | {"ttl": "$ttl"}                                 -> 201 | {"token": "<c>"}
        (PUT|DELETE) c/records/k | token: $c | if-match: (*|"1"|W/"1") -> 412 version-mismatch
        PUT c/records/k          | token: $c | if-none-match: *        -> 201 | etag: <first>
        (PUT|DELETE) c/records/k | token: $c | if-none-match: *        -> 412 version-mismatch
        PUT c/records/k          | token: $c | if-match: *             -> 200 | etag: <second>
        (PUT|DELETE) c/records/k | token: $c | if-match: $first        -> 412 version-mismatch
        PUT c/records/k          | token: $c | if-match: $second       -> 200 | etag: <third>
        (PUT|DELETE) c/records/k | token: $c | if-match: "1", $first   -> 412 version-mismatch
        # One version of a list is enough, also if the answer was lost.
        PUT c/records/k | token: $c | if-match: "1", $third, $second | idempotency-key: list -> 200 | etag: <last>
        PUT c/records/k | token: $c | if-match: "1", $third, $second | idempotency-key: list -> 200 | etag: $last
        # The token is checked first, so a stale writer learns that it is stale.
        POST c/lease | {"ttl": "5m", "wait": "30s"} -> 201 | {"token": "<current>"}
        (PUT|DELETE) c/records/k | token: $c | (if-match: $last|if-match: "0"|if-none-match: *) -> 412 token-stale
        DELETE c/records/k | token: $current | if-match: $last -> 204
    "#;
    client.exchange([("ttl", ttl)], table).await;
}

#[tokio::test]
async fn conditions_of_reads_are_checked() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        PUT a/records/k | token: $a | v -> 201
        GET a/records/k -> 200 | etag: <tag> | last-modified: <date>
        GET a/records/k | if-match: $tag
        GET a/records/k | if-match: "1" | if-match: $tag
        GET a/records/k | if-modified-since: ($earlier|yesterday)
        GET a/records/k | if-modified-since: $date | if-none-match: "1"
        GET a/records/k | if-unmodified-since: $date
        GET a/records/k | if-unmodified-since: $earlier | if-match: $tag -> 200
        GET a/records/k | if-match: * | if-none-match: $tag
        GET a/records/k | if-modified-since: ($date|Thu, 26 Nov 2099 22:53:40 GMT) -> 304
        GET a/records/k | (if-match: "1"|if-unmodified-since: $earlier) -> 412 version-mismatch
        GET a/records/missing | if-match: *                             -> 404 record-not-found
    "#;
    let earlier = "Thu, 26 Nov 2020 22:53:40 GMT";
    sqlite_client()
        .await
        .exchange([("earlier", earlier)], table)
        .await;
}

#[tokio::test]
async fn compressed_bodies_are_refused() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        (POST b/lease|PUT a/lease|PUT a/records/k|PATCH a/records/k|POST a/records|POST /v1/transactions) | token: $a | $gzip | compressed
        -> 415 media-type-unsupported | accept-encoding: identity
        # There is nothing to decompress.
        PUT a/lease | token: $a | $gzip -> 200
    "#;
    let gzip = "content-encoding: gzip";
    sqlite_client().await.exchange([("gzip", gzip)], table).await;
}

#[tokio::test]
async fn malformed_conditions_are_refused() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        PUT a/records/k | token: $a | if-match: (1||"1" "2"|"1", *|"|'1'|,|$seventeen)
        PUT a/records/k | token: $a | if-none-match: "1"
        PUT a/records/k | token: $a | if-none-match: * | (if-match: "1"|if-match: *|if-unmodified-since: $date)
        # A date cannot tell two versions of one second apart, and is not ignored.
        PUT a/records/k | token: $a | if-unmodified-since: $date -> 400 header-malformed
        GET a/records/k                                          -> 404
        # RFC 9110 ignores it beside If-Match, and If-Modified-Since in writes.
        PUT a/records/k | token: $a | if-modified-since: $date -> 201 | etag: <tag>
        PUT a/records/k | token: $a | if-match: $tag | if-unmodified-since: $date -> 200 | {"version": "<v>"}

        PUT a/records/k | token: $a | if-match: ("0$v"|"+$v"|"abc"|""|"99999999999999999999") -> 412 version-mismatch
        # Proxies that compress responses make their tags weak.
        PUT a/records/k | token: $a | if-match: W/"$v"               -> 200 | etag: <tag>
        # Or they append the encoding.
        PUT a/records/k | token: $a | if-match: ("$v-gzip"|"-gzip")  -> 412 version-mismatch
        PUT a/records/k | token: $a | if-match: $tag                 -> 200 | {"version": "<v>"}
        GET a/records/k | if-none-match: "$v-(gzip|br|zstd)"         -> 304
        PUT a/records/k | token: $a | if-match: "$v-other"           -> 412 version-mismatch
        PUT a/records/k | token: $a | if-match: "$v-gzip"            -> 200 | etag: <tag>
        PUT a/records/k | token: $a | if-match: "1",,W/$tag,         -> 200 | etag: <tag>
        PUT a/records/k | token: $a | if-match: "1" | if-match: $tag -> 200
    "#;
    let (date, seventeen) = ("Thu, 26 Nov 2026 22:53:40 GMT", ["\"1\""; 17].join(","));
    let variables = [("date", date), ("seventeen", &seventeen)];
    sqlite_client().await.exchange(variables, table).await;
}

#[tokio::test]
async fn query_parameters_are_never_ignored() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        (PUT|PATCH|DELETE|GET) a/records/k?(x=1|if_match=1|force|=) | token: $a | {}
        (PUT|DELETE) a/lease?(x=1|if_match=1|force|=) | token: $a
        (POST b/lease|POST a/check|GET a|POST /v1/transactions)?(x=1|if_match=1|force|=) | token: $a -> 400 query-malformed
        GET a/records/k                 -> 404
        PUT a/records/k | token: $a | v -> 201
        GET a/records/k?                -> 200
    "#;
    sqlite_client().await.exchange([], table).await;
}

/// Records are bytes that clients chose, and browsers may open them.
#[tokio::test]
async fn browsers_run_nothing_in_a_record() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        PUT a/records/k | token: $a | content-type: text/html | <script> -> 201
        GET a/records/k -> 200 | content-type: text/html | x-content-type-options: nosniff | content-security-policy: <policy>
    "#;
    let policy = &sqlite_client().await.exchange([], table).await["policy"];
    assert!(policy.contains("default-src 'none'") && policy.contains("sandbox"));
}

#[tokio::test]
async fn media_types_are_checked() {
    let client = sqlite_client().await;
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        PUT a/records/k | token: $a | content-type: (|garbage|text/|/plain|text/plain/x|text /plain|a$tab|text/ü|$x256)
        PUT a/records/k | token: $a | content-type: text/plain(, text/html| charset=utf-8|; charset|; charset=)
        PUT a/records/k | token: $a | content-type: text/plain; charset="utf-8(|" x)
        # What is a part, or encoded, would be read as the whole value.
        PUT a/records/k | token: $a | content-range: bytes 1-1/2 -> 400 header-malformed
        PUT a/records/k | token: $a | content-encoding: gzip | v -> 415 media-type-unsupported
        GET a/records/k                                          -> 404
    "#;
    let token = &client.exchange([("tab", "\tb")], table).await["a"];
    let not_utf_8 = HeaderValue::from_bytes(b"text/\xff").unwrap();
    let put = client.put("a", "k", token, "v").header("content-type", not_utf_8);
    put.await.problem(400, "header-malformed");
    let valid = r#"
        PUT a/records/k | token: $a | content-type: application/vnd.x+json ; a="b, \"c;" ;;d=e; -> 201
        GET a/records/k -> 200 | content-type: application/vnd.x+json ; a="b, \"c;" ;;d=e;
    "#;
    client.exchange([("a", token)], valid).await;
}
