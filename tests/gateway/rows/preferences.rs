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
        PATCH billing/tables/invoice/7 | token: $t | prefer: (return=minimal,|return,) return=representation | {}
        -> 200 | preference-applied: | {"key": "7"}
        # Unlike in the RFC, a preference also counts after a semicolon.
        POST billing/tables/invoice | token: $t
            | prefer: a; return=representation; resolution=merge-duplicates | {"id": 7}
        -> 200 | [{"note": "merged"}]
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
        "max-affected=0",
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

#[tokio::test]
async fn preference_is_rejected_only_where_it_could_change_the_result() {
    let create = "
        create table visit (id serial primary key, at timestamptz, n int, state text default 'new');
        create table shift (at timestamptz primary key, day date not null default current_date);
        create function plan(at timestamptz) returns int return 1";
    let tables = ["visit:fence=billing", "shift:fence=billing"];
    let mut served = ServedTables::with_functions(&[create], &tables, &["plan:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    let requests = r#"
        POST $visit max-affected=1 | [{}, {}]
        POST $visit missing=null | ({}|[{"state": "a"}, {}])
        POST $visit missing=null, resolution=merge-duplicates | [{"state": "a", "n": 1}, {"state": "a"}]
        POST $visit $tokyo | ({"at": "2026-12-28 09:00"}|[{"at": "2026-12-28"}])
        PUT billing/tables/shift/2026-12-28T09:00Z | token: $t | prefer: $tokyo | {}
        DELETE billing/tables/shift/2026-12-28T09:00 | token: $t | prefer: $tokyo
        POST billing/functions/plan | token: $t | prefer: ($tokyo|params=single-object) | {"at": "2026-12-28"}
        -> 400 header-malformed | {"detail": "Prefer: *"}

        POST $visit (max-affected=2|params=single-object|$tokyo|a="b) | [{}, {"at": null}]
        POST $visit missing=null | {"state": "a"}
        POST $visit timezone=UTC | {"at": "2026-12-28 09:00"}
        POST $visit $tokyo | {"at": "2026-12-28T09:00:00.5(Z|+09:00|-03)"}
        PUT billing/tables/shift/2026-12-28T09:00 | token: $t | prefer: timezone=Etc/UTC | {} -> 201
        PATCH billing/tables/visit/1 | token: $t | prefer: missing=null, max-affected=1, $tokyo | {"n": 1}
        POST billing/functions/plan | token: $t | prefer: missing=null, $tokyo | {"at": null} -> 200
    "#;
    let requests = requests.replace("$visit", "billing/tables/visit | token: $t | prefer:");
    let requests = requests.replace("$tokyo", "timezone=Asia/Tokyo");
    served.client.exchange([("t", &token)], &requests).await;
    assert_eq!(served.sql.text("select count(*) from visit").await, "13");
}
