//! The header `Prefer`.

use super::ServedTables;

#[tokio::test]
async fn header_is_parsed_as_the_rfc_says() {
    let mut served = ServedTables::invoices("").await;
    let requests = r#"
        # These ask for an upsert.
        POST billing/tables/invoice | token: $t | prefer: a | prefer: , RESOLUTION = "merge\-duplicates" ; b="c;d"
            | {"id": 7, "note": "merged"}
        POST billing/tables/invoice | token: $t | prefer: a="\"", tx=commit, missing=default, resolution=merge-duplicates
            | {"id": 7, "note": "merged"}
        -> 200 | {"updated": 1}
        # These do not.
        POST billing/tables/invoice | token: $t | prefer: a="b, resolution=merge-duplicates, tx=rollback" | {"id": 7}
        POST billing/tables/invoice | token: $t | prefer: a="\", resolution=merge-duplicates, \"" | {"id": 7}
        -> 409 row-refused
        # The first one counts.
        POST billing/tables/invoice | token: $t | prefer: resolution=ignore-duplicates(,| ,)resolution=merge-duplicates
            | {"id": 7, "note": "second"}
        POST billing/tables/invoice | token: $t | prefer: resolution=ignore-duplicates | prefer: resolution=other
            | {"id": 7, "note": "second"}
        -> 200 | {"updated": 0}
        PATCH billing/tables/invoice/7 | token: $t | prefer: (return=minimal,|return,|a;) return=representation | {}
        -> 200 | preference-applied: | {"key": "7"}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(7,f,merged)");
}

#[tokio::test]
async fn preference_that_would_change_the_write_is_rejected() {
    let create = "create function clear() returns void language sql as 'delete from invoice'";
    let (tables, functions) = (["invoice:fence=billing"], ["clear:fence=billing"]);
    let mut served = ServedTables::with_functions(&[super::INVOICES, create], &tables, &functions).await;
    let token = served.client.acquire("billing").await;
    let requests = r#"
        POST billing/tables/invoice | token: $t | prefer: $preference | ({}|[{}, {}])
        (PUT|PATCH) billing/tables/invoice/7 | token: $t | prefer: $preference | {"paid": true}
        DELETE billing/tables/invoice/7 | token: $t | prefer: $preference
        POST billing/functions/clear | token: $t | prefer: $preference
        POST /v1/transactions | prefer: $preference | {"tokens": {"billing": "$t"},
            "operations": [{"op": "delete", "fence": "billing", "table": "invoice", "key": "7"}]}
        -> 400 header-malformed | {"detail": "Prefer: *"}
    "#;
    for preference in [
        "handling=strict, timezone=Asia/Tokyo",
        "max-affected=0",
        "missing=null",
        "params=single-object",
        r#"TX = "rollback", tx=commit"#,
        "return=minimal; tx=rollback",
        r#"a="b, tx=rollback"#,
    ] {
        served
            .client
            .exchange([("t", &token), ("preference", preference)], requests)
            .await;
    }
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}
