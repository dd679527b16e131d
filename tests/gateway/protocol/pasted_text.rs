//! Bodies as people paste them, and as Windows programs save them.

use crate::in_process_gateway::sqlite_client;

#[tokio::test]
async fn pasted_bodies_are_read_or_refused_with_the_remedy() {
    let table = r#"
        # A byte order mark is no part of JSON.
        POST a/lease | $bom{"ttl": "10s"}$end -> 201 | {"token": "<a>"}
        POST a/records | token: $a | $bom{"key":"a","value":1}$end{"key":"b","value":2}$end -> 200 | {"written": 2}
        # Base64 may have line breaks.
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [
            {"op": "put", "fence": "a", "key": "k", "value_base64": "eHh4\neHh4\r\n"}]} -> 200
        GET a/records/k              -> 200 | xxxxxx
        POST b/lease | {"ttl": "30"} -> 400 body-malformed | {"detail": "*leave out the quotes*"}
        POST b/lease | {"ttl": "5M"} -> 400 body-malformed | {"detail": "*write 5m for minutes*"}
    "#;
    let variables = [("bom", "\u{feff}"), ("end", "\r\n")];
    sqlite_client().await.exchange(variables, table).await;
}
