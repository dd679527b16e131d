//! Only the current token of a row's own fence reaches the row.

use super::{INVOICES, ServedTables, on_both_paths};

on_both_paths! {
    stale_token_changes_no_row
    fence_reaches_only_its_own_rows
    fence_is_compared_as_text
    protected_table_has_named_its_fence
}

const ACCOUNTS: &str = "
    create table account (id int primary key, ledger text, balance int not null default 0);
    insert into account values (1, 'billing', 10), (2, 'other', 20), (3, null, 30);";

async fn stale_token_changes_no_row(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let requests = r#"
        DELETE billing/lease | token: $t -> 204
        POST billing/lease | {"ttl": "5m"} -> 201 | {"token": "<current>"}
        POST other/lease | {"ttl": "5m"} -> 201 | {"token": "<other>"}
        (GET|PUT|PATCH|DELETE) billing/tables/invoice/(7|8) | token: ($t|$other) | {"paid": true}
        POST billing/tables/invoice | token: ($t|$other) | {}
        -> 412 token-stale | {"presented": "1", "current": "2"}
        (GET|PUT|PATCH|DELETE) other/tables/invoice/7 | token: $other | {"paid": true}
        POST other/tables/invoice | token: $other | {} -> 403 fence-mismatch
        PATCH billing/tables/invoice/7 | token: $current | {"note": "current"} -> 200
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(7,f,current)");
    served
        .sql
        .until("select sum(count) = 14 from fencegate.rejections where fence = 'billing'")
        .await;
}

async fn fence_reaches_only_its_own_rows(triggers: &str) {
    let mut served = ServedTables::start(&[ACCOUNTS, triggers], &["account:fence-column=ledger"]).await;
    let requests = r#"
        GET billing/tables/account/(2|3)
        PATCH billing/tables/account/(2|3) | token: $t | ({"balance": 0}|{"ledger": "billing"})
        -> 404 row-not-found
        DELETE billing/tables/account/(2|3) | token: $t -> 204
        (PUT|DELETE) billing/tables/account/2 | token: $t | if-match: * | {} -> 412 version-mismatch
        PUT billing/tables/account/(2|3) | token: $t | {"balance": 0}
        POST billing/tables/account | token: $t | {"id": 2} -> 409 row-refused | ! other
        (PUT|PATCH) billing/tables/account/(1|4) | token: $t | {"ledger": ("other"|"Billing"|null)}
        POST billing/tables/account | token: $t | {"id": 4, "ledger": "other"} -> 403 fence-mismatch
        PATCH other/tables/account/2 | token: $t | {"balance": 0} -> 412 token-stale

        # New rows get the fence of the path, and a put keeps it.
        PUT billing/tables/account/1 | token: $t | {"balance": 11} -> 200
        PUT billing/tables/account/4 | token: $t | {"ledger": "billing"} -> 201
        POST billing/tables/account | token: $t | {"id": 5} -> 201
        GET other/tables/account/2 -> 200 | {"balance": 20}
    "#;
    served.as_holder(requests).await;
    let rows = "(1,billing,11) (2,other,20) (3,,30) (4,billing,0) (5,billing,0)";
    assert_eq!(served.rows("account").await, rows);
}

async fn fence_is_compared_as_text(triggers: &str) {
    let create = "create table seat (tenant int, id int, name text, primary key (tenant, id));
                  insert into seat values (7, 1, 'a'), (8, 1, 'b')";
    let mut served = ServedTables::start(&[create, triggers], &["seat:fence-column=tenant"]).await;
    let requests = r#"
        POST 07/lease | {"ttl": "5m"} -> 201 | {"token": "<alias>"}
        POST 7/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        (GET|PATCH) 7/tables/seat/8/1 | token: $t | {"name": "x"} -> 404 row-not-found
        (GET|PATCH) 07/tables/seat/(7|07)/1 | token: $alias | {"name": "x"}
        PUT 07/tables/seat/(7|07)/2 | token: $alias | {}
        POST 07/tables/seat | token: $alias | {"id": 2}
        PUT 7/tables/seat/8/2 | token: $t | {} -> 403 fence-mismatch
        PATCH 7/tables/seat/7/1 | token: $t | {"name": "c", "tenant": 7} -> 200
        POST 7/tables/seat | token: $t | {"id": 3} -> 201 | {"key": "7/3"}
    "#;
    served.client.exchange([], requests).await;
    assert_eq!(served.rows("seat").await, "(7,1,c) (7,3,) (8,1,b)");
}

async fn protected_table_has_named_its_fence(triggers: &str) {
    let protect = "select fencegate.protect('invoice', fence => 'billing'),
                          fencegate.protect('account', fence_column => 'ledger')";
    let mut served =
        ServedTables::start(&[INVOICES, ACCOUNTS, triggers, protect], &["invoice", "account"]).await;
    let requests = r#"
        PATCH billing/tables/invoice/7 | token: $t | {"paid": true}
        PATCH billing/tables/account/1 | token: $t | {"balance": 11} -> 200
        PUT billing/tables/(invoice|account)/8 | token: $t | {} -> 201
        DELETE billing/tables/(invoice|account)/8 | token: $t -> 204
        GET other/tables/invoice/7 -> 403 fence-mismatch
        GET billing/tables/account/2 -> 404 row-not-found
        DELETE billing/lease | token: $t -> 204
        DELETE billing/tables/(invoice/7|account/1) | token: $t -> 412 token-stale
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(7,t,first)");
    assert_eq!(
        served.rows("account").await,
        "(1,billing,11) (2,other,20) (3,,30)"
    );
}

#[tokio::test]
async fn trigger_or_generated_column_moves_no_row_to_another_fence() {
    let create = "
        create function move() returns trigger language plpgsql as $$
            begin if new.balance < 0 then new.ledger := 'other'; end if; return new; end $$;
        create trigger move before insert or update on account for each row execute function move();
        create table job (id int primary key, queue text,
                          fence text generated always as (lower(queue)) stored);
        insert into job values (1, 'Billing')";
    let tables = ["account:fence-column=ledger", "job:fence-column=fence"];
    let mut served = ServedTables::start(&[ACCOUNTS, create], &tables).await;
    let requests = r#"
        PUT billing/tables/account/(1|4) | token: $t | {"balance": -1}
        PUT billing/tables/job/(1|2) | token: $t | {"queue": ("other"|null)} -> 403 fence-mismatch
        PUT billing/tables/job/3 | token: $t | {"queue": "BILLING"} -> 201
    "#;
    served.as_holder(requests).await;
    assert_eq!(
        served.rows("account").await,
        "(1,billing,10) (2,other,20) (3,,30)"
    );
    assert_eq!(
        served.rows("job").await,
        "(1,Billing,billing) (3,BILLING,billing)"
    );
}

#[tokio::test]
async fn cascade_into_a_protected_table_needs_its_token() {
    let create = "create table line (id int primary key, invoice int references invoice on delete cascade);
                  insert into line values (1, 7); select fencegate.protect('line', fence => 'lines')";
    let mut served = ServedTables::invoices(create).await;
    let requests = r#"
        DELETE billing/tables/invoice/7 | token: $t -> 403 fence-mismatch | {"detail": "*\"lines\"*"}
        POST lines/lease | {"ttl": "5m"} -> 201 | {"token": "<l>"}
        POST /v1/transactions | {"tokens": {"billing": "$t", "lines": "$l"}, "operations": [
            {"op": "delete", "fence": "billing", "table": "invoice", "key": 7}]}
        -> 200 | {"results": [{"existed": true}]}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("line").await, "");
}

#[tokio::test]
async fn read_with_a_stale_token_is_refused_whatever_it_finds() {
    let create = "create table seat (tenant text, id int, primary key (tenant, id))";
    let mut served = ServedTables::start(&[create], &["seat:fence-column=tenant"]).await;
    let token = served.client.acquire("billing").await;
    // Postgres knows while it plans that some of these match no row.
    let reads = "
        GET billing/tables/seat/(billing|other)/(1|x) | token: $t
        GET billing/tables/seat?(id=eq.1|id=in.%28%29|id=eq.1&id=eq.2|id=eq.x|absent=eq.1) | token: $t
        -> 412 token-stale";
    served.sql.must("select fencegate.force_release('billing')").await;
    served.client.exchange([("t", &token)], reads).await;
}

#[tokio::test]
async fn read_renews_its_lease_after_a_restart_and_delays_no_takeover() {
    let create = "create view slow as select id, pg_advisory_xact_lock_shared(1)::text from invoice";
    let mut served = ServedTables::start(&[INVOICES, create], &["slow:key=id:fence=billing"]).await;
    for path in ["slow", "slow/7"] {
        let token = served.client.acquire("billing").await;
        served.backend.postgres.as_mut().unwrap().restart().await;
        served.sql = served.backend.session().await;
        served.sql.must("select pg_advisory_lock(1)").await;
        let read = served.client.get(&format!("/v1/fences/billing/tables/{path}"));
        let read = tokio::spawn(read.token(&token).into_future());
        served
            .sql
            .until("select count(*) = 1 from pg_locks where not granted")
            .await;
        // A takeover terminates the sessions that it has to wait for.
        served.sql.must("select fencegate.force_release('billing')").await;
        served.sql.must("select pg_advisory_unlock(1)").await;
        read.await.unwrap().expect(200);
    }
}
