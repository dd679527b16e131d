//! Writers at the same time: takeovers, locks, races for one row, poolers and restarts.

use fencegate_gateway::http::Config;
use futures::future::join_all;
use testkit::{PgBouncer, eventually, eventually::CONDITION_TIMEOUT, gateway::HttpRequest};

use super::{ServedTables, on_both_paths, serve};

on_both_paths! {
    write_that_waits_for_a_row_is_refused_after_a_takeover
    of_many_puts_of_a_new_row_one_inserts_it
    no_increment_is_lost_with_if_match
    write_succeeds_after_a_restart_of_postgres
    rows_are_served_behind_a_pooler
    upserts_of_the_same_new_rows_insert_each_once
}

const INVOICE: &str = "/v1/fences/billing/tables/invoice/7";

const GATEWAY_WAITS: &str = "select count(*) > 0 from pg_stat_activity
                              where application_name = 'fencegate' and wait_event_type = 'Lock'";

fn pay(served: &ServedTables, token: &str) -> HttpRequest {
    served
        .client
        .request("PATCH", INVOICE)
        .token(token)
        .body(r#"{"paid": true}"#)
}

async fn write_that_waits_for_a_row_is_refused_after_a_takeover(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    let mut blocker = served.backend.session().await;
    blocker.must("begin; select from invoice for update").await;
    let late = tokio::spawn(pay(&served, &token).into_future());
    served.sql.until(GATEWAY_WAITS).await;
    served.sql.must("select fencegate.force_release('billing')").await;
    served.client.acquire("billing").await;
    blocker.must("commit").await;
    late.await.unwrap().problem(412, "token-stale");
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}

#[tokio::test]
async fn locked_table_holds_up_no_lease_and_no_record() {
    let mut served = ServedTables::invoices("").await;
    let token = served.client.acquire("billing").await;
    let mut migration = served.backend.session().await;
    migration.must("begin; lock table invoice").await;
    let requests = (0..40).map(|n| {
        if n % 2 == 0 {
            served.client.get(INVOICE)
        } else {
            pay(&served, &token)
        }
    });
    let requests: Vec<_> = requests
        .map(|request| tokio::spawn(request.into_future()))
        .collect();
    served.sql.until(&GATEWAY_WAITS.replace("> 0", ">= 6")).await;
    served.client.renew("billing", &token).await.expect(200);
    served.client.put("billing", "k", &token, "v").await.expect(201);
    migration.must("commit").await;
    for response in join_all(requests).await {
        let response = response.unwrap();
        assert!([200, 503].contains(&response.status), "{response:?}");
    }
    pay(&served, &token).await.expect(200);
}

async fn of_many_puts_of_a_new_row_one_inserts_it(triggers: &str) {
    let served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    for key in 10..20 {
        let (is_conditional, path) = (key % 2 == 0, format!("/v1/fences/billing/tables/invoice/{key}"));
        let puts = (0..8).map(|_| {
            let put = served.client.request("PUT", &path).token(&token).body("{}");
            if is_conditional {
                put.header("if-none-match", "*")
            } else {
                put
            }
            .into_future()
        });
        let mut statuses: Vec<_> = join_all(puts)
            .await
            .iter()
            .map(|response| response.status)
            .collect();
        statuses.sort_by_key(|status| *status != 201);
        let others = if is_conditional { 412 } else { 200 };
        assert_eq!((statuses[0], &statuses[1..]), (201, &[others; 7][..]));
    }
}

async fn no_increment_is_lost_with_if_match(triggers: &str) {
    let create = "create table counter (id int primary key, n int); insert into counter values (1, 0)";
    let mut served = ServedTables::start(&[create, triggers], &["counter:fence=billing"]).await;
    let (client, path) = (&served.client, "/v1/fences/billing/tables/counter/1");
    let token = client.acquire("billing").await;
    let increment = async || loop {
        let read = client.get(path).await.expect(200);
        let body = format!(r#"{{"n": {}}}"#, read.json()["n"].as_i64().unwrap() + 1);
        let write = client
            .request("PATCH", path)
            .token(&token)
            .header("if-match", read.etag());
        let written = write.body(body).await;
        if written.status == 200 {
            break;
        }
        written.problem(412, "version-mismatch");
    };
    join_all((0..12).map(|_| increment())).await;
    assert_eq!(served.rows("counter").await, "(1,12)");
}

async fn write_succeeds_after_a_restart_of_postgres(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    pay(&served, &token).await.expect(200);
    served.backend.postgres.as_mut().unwrap().restart().await;
    // The gateway renews the lease by itself.
    eventually(CONDITION_TIMEOUT, async || {
        let response = pay(&served, &token).await;
        assert!([200, 503].contains(&response.status), "{response:?}");
        response.status == 200
    })
    .await;
}

async fn rows_are_served_behind_a_pooler(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let pooler = PgBouncer::start(served.backend.postgres.as_ref().unwrap(), 2).await;
    served.client = serve(&pooler.url(), &["invoice:fence=billing"], Config::default()).await;
    let requests = r#"
        (GET|PUT|PATCH|PATCH) billing/tables/invoice/7 | token: $t | {"paid": true} -> 200
        PATCH billing/tables/invoice/7 | token: $t | {"paid": "perhaps"}
        -> 422 row-invalid | {"detail": "column \"paid\": *"}
        POST billing/tables/invoice | token: $t | {} -> 201
        DELETE billing/lease | token: $t -> 204
        DELETE billing/tables/invoice/7 | token: $t -> 412 token-stale
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(100,f,) (7,t,)");
}

async fn upserts_of_the_same_new_rows_insert_each_once(triggers: &str) {
    let served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    let body: String = (10..210)
        .map(|id| format!(r#"{{"id": {id}, "note": "n"}}"#))
        .collect();
    let upserts = (0..6).map(async |_| {
        let post = served
            .client
            .request("POST", "/v1/fences/billing/tables/invoice")
            .token(&token);
        post.header("prefer", "resolution=merge-duplicates")
            .body(body.clone())
            .await
            .text()
    });
    let mut counts = join_all(upserts).await;
    counts.sort();
    assert_eq!(counts[..5], [r#"{"inserted":0,"updated":200}"#; 5]);
    assert_eq!(counts[5], r#"{"inserted":200,"updated":0}"#);
}
