//! The header `Prefer` on writes of records.

use crate::in_process_gateway::sqlite_client;

#[tokio::test]
async fn dry_run_is_rejected_and_other_preferences_are_ignored() {
    let client = sqlite_client().await;
    let token = client.acquire("billing").await;
    let requests = r#"
        PUT billing/records/a | token: $t | content-type: application/json | {"paid": false} -> 201

        (PUT|PATCH) billing/records/a | token: $t | prefer: $dry_run | {"paid": true}
        DELETE billing/records/a | token: $t | prefer: (tx=rollback|return=minimal; TX = "rollback")
        POST billing/records | token: $t | prefer: $dry_run | {"op": "delete", "key": "a"}
        -> 400 header-malformed | {"detail": "Prefer: *"}
        GET billing/records/a -> 200 | {"paid": false}

        PATCH billing/records/a | token: $t | prefer: (tx=commit|resolution=other|max-affected=0) | {"n": 1}
        -> 200
        GET billing/records/a -> 200 | {"paid": false, "n": 1}
    "#;
    client
        .exchange([("t", &token), ("dry_run", "tx=rollback")], requests)
        .await;
}
