//! JSON merge patches of records.

use futures::future::join_all;
use serde_json::{Value, json};

use super::transactions::until_accepted;
use crate::in_process_gateway::GatewayBackend;

on_every_database! {
    patch_changes_the_members_that_it_names
    simultaneous_patches_lose_no_update
}

async fn patch_changes_the_members_that_it_names(backend: GatewayBackend) {
    let gateway = backend.gateway_with(|config| config.max_value = 100).await;
    let table = r#"
        POST a/lease                                  -> 201 | {"token": "<a>"}
        PATCH a/records/k | token: $a | {}            -> 404 record-not-found
        PUT a/records/k | token: $a | plain text      -> 201
        PATCH a/records/k | token: $a | {}            -> 409 record-not-json
        GET a/records/k                               -> 200 | plain text
        PUT a/records/k | token: $a | content-type: application/json | {"a": 1, "b": {"c": 2.50, "d": 3}, "e": null} -> 200
        PATCH a/records/k | token: $a | (|{|{"a":2}{) -> 400 body-malformed
        PATCH a/records/k | token: $a | {"a":null,"b":{"d":[4]},"f":{"g":null,"h":5}}
        -> 200 | etag: <tag> | {"version": "<version>"}
        GET a/records/k -> 200 | etag: $tag | etag: "$version" | content-type: application/json | $patched
        # Each patch is short enough, but the record would be too long.
        PATCH a/records/k | token: $a | {"i":"$x46"}      -> 200
        PATCH a/records/k | token: $a | {"j":"123456789"} -> 413 body-too-large
        GET a/records/k                                   -> 200 | {"f": {"h": 5}, "j": null}

        PATCH a/records/k | token: $a | if-match: "$version" | [0] -> 412 version-mismatch
        PATCH a/records/k | token: $a | [1]                        -> 200 | etag: <first>
        PATCH a/records/k | token: $a | if-match: $first | [2]     -> 200
        PATCH a/records/k | token: $a | if-match: * | [3]          -> 200
        PATCH a/records/k | token: $a | if-match: $first | [4]     -> 412 version-mismatch
        GET a/records/k                                            -> 200 | = [3]

        # Only merge patches are accepted.
        PATCH a/records/k | token: $a | content-type: (|application/json|application/json-patch+json|text/plain) | {}
        -> 415 media-type-unsupported | accept-patch: application/merge-patch+json
        PATCH a/records/k | token: $a | content-type: application/merge-patch+json; charset=utf-8 | {} -> 200
    "#;
    let patched = r#"{"b":{"c":2.50,"d":[4]},"e":null,"f":{"h":5}}"#;
    let client = gateway.client();
    let token = &client.exchange([("patched", patched)], table).await["a"];
    let without_type = client.request("PATCH", "/v1/fences/a/records/k").token(token);
    without_type
        .body("{}")
        .await
        .problem(415, "media-type-unsupported");
}

/// Each patch changes the record that the one before it left, on any gateway and among other writes.
async fn simultaneous_patches_lose_no_update(backend: GatewayBackend) {
    let clients = [backend.client().await, backend.client().await];
    let token = clients[0].acquire("a").await;
    let put = clients[0].put("a", "k", &token, "{}");
    put.header("content-type", "application/json").await.expect(201);
    let writes = (0..40).map(async |i| {
        let client = &clients[i % 2];
        let patch = json!({ i.to_string(): i }).to_string();
        let (patched, put) = tokio::join!(
            until_accepted(|| client.patch("a", "k", &token, patch.clone())),
            until_accepted(|| client.put("a", &format!("other/{}", i % 3), &token, "x")),
        );
        patched.expect(200);
        assert!(put.status < 300, "{put:?}");
    });
    join_all(writes).await;
    let Value::Object(members) = clients[0].read("a", "k").await.json() else {
        panic!()
    };
    assert_eq!(members.len(), 40);
}
