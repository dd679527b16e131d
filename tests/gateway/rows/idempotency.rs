//! What an idempotency key promises for rows and functions.

use fencegate_gateway::http::Config;
use futures::future::join_all;
use testkit::{
    PgBouncer,
    gateway::{HttpRequest, HttpResponse},
};

use super::{
    INVOICES, ServedTables, on_both_paths,
    outcomes::{CANCEL_WAITING_COMMIT, require_missing_standby},
    serve,
};
use crate::read_counts;

on_both_paths! {
    retry_gets_the_first_answer_whatever_has_changed
    request_writes_once_until_its_key_expires
    new_key_waits_for_an_upgrade
    replay_waits_for_the_standby
    takeover_refuses_a_waiting_write
    keys_cause_no_conflicts_and_no_scans
}

const TABLES: &[&str] = &["invoice:fence=billing"];

/// Counts the runs of a trigger in a sequence, which outlasts a rollback. The advisory lock 1 stalls it.
const COUNT_RUNS: &str = "
    create sequence runs;
    create function count_run() returns trigger language plpgsql as $$ begin
        perform nextval('runs'), pg_advisory_xact_lock_shared(1); return coalesce(new, old);
    end $$;
    create trigger count_run before insert or update or delete on invoice
        for each row execute function count_run();";
const RUNS: &str = "select last_value from runs";
const ONE_WAITS: &str = "select count(*) = 1 from pg_locks where not granted";

/// `line` has a method, a path below the fence, and a body.
fn request(served: &ServedTables, token: &str, key: &str, line: &str) -> HttpRequest {
    let parts: Vec<_> = line.splitn(3, ' ').collect();
    let path = format!("/v1/fences/billing/{}", parts[1]);
    let request = served.client.request(parts[0], &path).token(token);
    request.header("idempotency-key", key).body(parts[2].to_owned())
}

fn insert(served: &ServedTables, token: &str, key: &str) -> HttpRequest {
    request(served, token, key, "POST tables/invoice {}")
}

#[track_caller]
fn assert_replayed(first: &HttpResponse, retry: &HttpResponse) {
    assert!(first.status < 300, "{first:?}");
    assert_eq!((first.status, first.text()), (retry.status, retry.text()));
    for name in ["etag", "location"] {
        assert_eq!(first.header(name), retry.header(name));
    }
    assert_eq!(first.header("idempotency-replayed"), None);
    assert_eq!(retry.header("idempotency-replayed"), Some("true"));
}

fn set_isolation(level: &str) -> String {
    format!("alter database postgres set default_transaction_isolation = '{level}'")
}

async fn retry_gets_the_first_answer_whatever_has_changed(triggers: &str) {
    let create = r#"
        create table tag (a text collate "C", b text collate "POSIX", primary key (a, b));
        create function pay() returns text language sql as 'update invoice set paid = true returning note'"#;
    let statements = [INVOICES, COUNT_RUNS, create, triggers];
    let tables = [TABLES[0], "tag:fence=billing"];
    let mut served = ServedTables::with_functions(&statements, &tables, &["pay:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    let send_all = async |served: &ServedTables| {
        let mut responses = Vec::new();
        for preference in ["return=minimal", "return=representation"] {
            for line in [
                r#"PATCH tables/invoice/7 {"note": "it's \\ ü"}"#,
                "PATCH tables/invoice/7 {}",
                "POST tables/invoice {}",
                "PUT tables/invoice/8 {}",
                r#"PUT tables/invoice/8 {"paid": true}"#,
                "DELETE tables/invoice/8 ",
                "DELETE tables/invoice/9 ",
                "POST tables/invoice [{}, {}]",
                "POST functions/pay {}",
                &format!(r#"POST tables/tag {{"a": "a/%2F ü'", "b": "{preference}"}}"#),
                "PUT tables/tag/a%2Fb {}",
            ] {
                let request = request(served, &token, &responses.len().to_string(), line);
                responses.push(request.header("prefer", preference).await);
            }
        }
        responses
    };
    let first = send_all(&served).await;
    for change in [
        "begin; select from invoice for update",
        "delete from invoice; insert into invoice values (9); commit",
        "alter table invoice drop note",
        "select fencegate.force_release('billing')",
    ] {
        served.sql.must(change).await;
        let before = (served.sql.text(RUNS).await, served.rows("invoice").await);
        for (first, retry) in first.iter().zip(send_all(&served).await) {
            assert_replayed(first, &retry);
        }
        let after = (served.sql.text(RUNS).await, served.rows("invoice").await);
        assert_eq!(after, before, "{change}");
    }
}

async fn request_writes_once_until_its_key_expires(triggers: &str) {
    let mut served = ServedTables::start(&[INVOICES, COUNT_RUNS, triggers], TABLES).await;
    let token = served.client.acquire("billing").await;
    let pooler = PgBouncer::start(served.backend.postgres.as_ref().unwrap(), 4).await;
    let direct = served.backend.url.clone();
    for (writes, isolation, url) in [
        ("1", "read committed", &direct),
        ("2", "repeatable read", &direct),
        ("3", "serializable", &direct),
        ("4", "read committed", &pooler.url()),
    ] {
        served.sql.must(&set_isolation(isolation)).await;
        served.client = serve(url, TABLES, Config::default()).await;
        served.sql.must("select pg_advisory_lock(1)").await;
        let first = tokio::spawn(insert(&served, &token, "k").into_future());
        served.sql.until(ONE_WAITS).await;
        let early = insert(&served, &token, "k").await;
        early.problem(409, "idempotency-key-in-flight");
        served.sql.must("select pg_advisory_unlock(1)").await;
        assert_replayed(&first.await.unwrap(), &insert(&served, &token, "k").await);
        let other = request(&served, &token, "k", r#"POST tables/invoice {"paid": true}"#);
        other.await.problem(422, "idempotency-key-reused");
        assert_eq!(served.sql.text(RUNS).await, writes);
        assert_eq!(served.sql.text("select count(*) - 1 from invoice").await, writes);
        let expire = "update fencegate.idempotency_key set expires_at = now()";
        served.sql.must(expire).await;
    }
}

async fn new_key_waits_for_an_upgrade(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    let mut upgrade = served.backend.session().await;
    let outlasts_the_wait_for_a_request =
        "select count(*) = 1 from pg_locks where clock_timestamp() - waitstart > '500 ms'";
    for (key, line) in [
        ("row", "POST tables/invoice {}"),
        ("rows", "POST tables/invoice [{}]"),
        ("record", "PUT records/a {}"),
    ] {
        upgrade.must("begin; lock table fencegate.idempotency_key").await;
        let write = tokio::spawn(request(&served, &token, key, line).into_future());
        served.sql.until(outlasts_the_wait_for_a_request).await;
        upgrade.must("commit").await;
        assert_replayed(&write.await.unwrap(), &request(&served, &token, key, line).await);
    }
    assert_eq!(served.sql.text("select count(*) from invoice").await, "3");
}

async fn replay_waits_for_the_standby(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    require_missing_standby(&mut served.sql, &served.backend.url).await;
    for _ in ["first", "retry"] {
        let response = tokio::spawn(insert(&served, &token, "k").into_future());
        served.sql.until(CANCEL_WAITING_COMMIT).await;
        response.await.unwrap().problem(503, "outcome-unknown");
        assert_eq!(served.rows("invoice").await, "(100,f,) (7,f,first)");
    }
    // A refusal has nothing to commit.
    let absent = request(&served, &token, "k", "PATCH tables/invoice/8 {}");
    absent.await.problem(404, "row-not-found");
}

async fn takeover_refuses_a_waiting_write(triggers: &str) {
    let mut served = ServedTables::start(&[INVOICES, COUNT_RUNS, triggers], TABLES).await;
    served.sql.must("select pg_advisory_lock(1)").await;
    for line in ["POST tables/invoice {}", "POST tables/invoice [{}]"] {
        let token = served.client.acquire("billing").await;
        let write = tokio::spawn(request(&served, &token, "k", line).into_future());
        served.sql.until(ONE_WAITS).await;
        served.sql.must("select fencegate.force_release('billing')").await;
        write.await.unwrap().problem(412, "token-stale");
    }
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
    assert_eq!(served.rows("fencegate.idempotency_key").await, "");
}

async fn keys_cause_no_conflicts_and_no_scans(triggers: &str) {
    // Updates of different rows do not conflict if they use the index.
    let fill = "insert into invoice select generate_series(1000, 9000); analyze invoice;
                analyze fencegate.idempotency_key";
    let mut served = ServedTables::start(&[INVOICES, fill, COUNT_RUNS, triggers], TABLES).await;
    let token = served.client.acquire("billing").await;
    for isolation in ["serializable", "read committed"] {
        served.sql.must(&set_isolation(isolation)).await;
        served.client = serve(&served.backend.url, TABLES, Config::default()).await;
        let stall = "alter sequence runs restart; select pg_advisory_lock(1)";
        served.sql.must(stall).await;
        let writes = [2000, 4000, 6000].map(|id| {
            let line = format!(r#"PATCH tables/invoice/{id} {{"paid": true}}"#);
            tokio::spawn(request(&served, &token, isolation, &line).into_future())
        });
        served.sql.until(&ONE_WAITS.replace('1', "3")).await;
        served.sql.must("select pg_advisory_unlock(1)").await;
        for response in join_all(writes).await {
            response.unwrap().expect(200);
        }
        assert_eq!(served.sql.text(RUNS).await, "3", "{isolation}");
    }
    // The sessions make their plans while the table is small, and keep them.
    for n in 0..24 {
        if n == 20 {
            let grow = "insert into fencegate.idempotency_key (scope, fingerprint, expires_at)
                        select sha256(int4send(n)), sha256(''), 'infinity' from generate_series(1, 2000) n";
            served.sql.must(grow).await;
        }
        insert(&served, &token, &(n / 2).to_string()).await.expect(201);
    }
    let counts = read_counts::of_schema(&mut served.sql, "fencegate").await;
    let keys = counts.iter().find(|count| count.table == "idempotency_key");
    assert!(keys.unwrap().rows < 2000, "{keys:?}");
}
