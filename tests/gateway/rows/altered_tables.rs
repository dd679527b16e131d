//! A gateway's sessions outlive migrations: Postgres keeps their old plans, and their role's old settings.

use std::{ops::Range, time::Duration};

use futures::future::try_join_all;
use sqlx::postgres::PgPoolOptions;
use testkit::{Backend, eventually, eventually::CONDITION_TIMEOUT};
use tokio::{task::JoinHandle, time::Instant};

use super::{ServedTables, on_both_paths, serve_on};

/// The trigger reads `cents` in an expression and `tax` in a statement. An advisory lock can hold it up.
const PAYMENTS: &str = "
    create table payment (id int primary key, cents int default 1, tax int default 1);
    create table audit (id int, tax numeric, pid int default pg_backend_pid());
    create function audit() returns trigger language plpgsql as $$ begin
        perform pg_advisory_xact_lock_shared(1);
        if new.cents < 0 then raise 'negative'; end if;
        insert into audit values (new.id, new.tax);
        return new;
    end $$;
    create trigger audit before insert or update on payment for each row execute function audit();";

/// A function that meets an outdated plan in every call. The sequence counts the sessions that have run it.
const BROKEN_TOTAL: &str = "
    create sequence sessions;
    create function total() returns int language plpgsql as $$
    declare item record; name text; sum int := 0;
    begin
        begin perform currval('sessions');
        exception when object_not_in_prerequisite_state then perform nextval('sessions'); end;
        foreach name in array '{int4,int8}'::text[] loop
            execute format('select 1::%I as cents', name) into item;
            sum := sum + item.cents;
        end loop;
        return sum;
    end $$";

const BURST: usize = 6;

/// Starts inserts, and returns when each waits in the trigger, on a session of its own.
async fn hold_inserts(served: &mut ServedTables, token: &str, ids: Range<usize>) -> Vec<JoinHandle<()>> {
    served.sql.must("select pg_advisory_lock(1)").await;
    let insert = |id| {
        let request = served.client.request("POST", "/v1/fences/billing/tables/payment");
        let response = request
            .token(token)
            .body(format!(r#"{{"id": {id}}}"#))
            .into_future();
        tokio::spawn(async {
            response.await.expect(201);
        })
    };
    let inserts: Vec<_> = ids.map(insert).collect();
    let waiting = format!(
        "select count(*) = {} from pg_locks where not granted",
        inserts.len()
    );
    served.sql.until(&waiting).await;
    inserts
}

async fn finish_inserts(served: &mut ServedTables, inserts: Vec<JoinHandle<()>>) {
    served.sql.must("select pg_advisory_unlock(1)").await;
    try_join_all(inserts).await.unwrap();
}

/// Leaves several idle sessions that have all run the trigger.
async fn insert_at_once(served: &mut ServedTables, token: &str, first_id: usize) {
    let inserts = hold_inserts(served, token, first_id..first_id + BURST).await;
    finish_inserts(served, inserts).await;
}

on_both_paths! { every_write_succeeds_once_after_a_column_is_widened }

async fn every_write_succeeds_once_after_a_column_is_widened(triggers: &str) {
    let requests = [
        r#"POST billing/tables/payment | token: $t | {"id": $id} -> 201"#,
        r#"POST billing/tables/payment | token: $t | idempotency-key: k | {"id": $id} -> 201"#,
        r#"POST billing/tables/payment | token: $t | [{"id": $id}] -> 201"#,
        r#"POST /v1/transactions | {"tokens": {"billing": "$t"}, "operations": [
               {"op": "put", "fence": "billing", "key": "k", "value": 1},
               {"op": "insert", "fence": "billing", "table": "payment", "value": {"id": $id}}]} -> 200"#,
    ];
    let changes = [
        "cents type bigint",
        "tax type bigint",
        "cents type numeric",
        "tax type numeric",
    ];
    let mut served = ServedTables::start(&[PAYMENTS, triggers], &["payment:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    for (round, (request, change)) in requests.into_iter().zip(changes).enumerate() {
        insert_at_once(&mut served, &token, 100 * (round + 1)).await;
        served
            .sql
            .must(&format!("alter table payment alter {change}"))
            .await;
        let id = round.to_string();
        served
            .client
            .exchange([("t", &token), ("id", &id)], request)
            .await;
    }
    for table in ["payment", "audit"] {
        let ids = format!("select array_agg(id order by id)::text from {table} where id < 100");
        assert_eq!(served.sql.text(&ids).await, "{0,1,2,3}");
    }
}

on_both_paths! { variable_of_the_columns_type_follows_a_widened_column }

async fn variable_of_the_columns_type_follows_a_widened_column(triggers: &str) {
    let create = "
        alter table payment add total numeric(10, 2);
        create function fill() returns trigger language plpgsql as $$
        declare total payment.total%type := 0.0375;
        begin new.total := total; return new; end $$;
        create trigger fill before insert on payment for each row execute function fill()";
    let mut served = ServedTables::start(&[PAYMENTS, create, triggers], &["payment:fence=billing"]).await;
    let token = served.client.acquire_for("billing", "1h").await;
    insert_at_once(&mut served, &token, 100).await;
    served
        .sql
        .must("alter table payment alter total type numeric(12, 4)")
        .await;
    // An unknown column makes the gateway read the definition at once.
    let select = "GET billing/tables/payment?select=unknown -> 422 row-invalid";
    served.client.exchange([], select).await;
    insert_at_once(&mut served, &token, 200).await;
    let totals = "select string_agg(distinct total::text, ' ') from payment where id >= 200";
    assert_eq!(served.sql.text(totals).await, "0.0375");
}

/// Returns the process ids of the sessions that have written payments, as an array in SQL.
async fn writers(served: &mut ServedTables) -> String {
    format!(
        "'{}'",
        served.sql.text("select array_agg(pid)::text from audit").await
    )
}

#[tokio::test]
async fn one_retry_retires_all_sessions_with_old_plans() {
    let mut served = ServedTables::start(&[PAYMENTS], &["payment:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    insert_at_once(&mut served, &token, 100).await;
    let writers = writers(&mut served).await;
    served
        .sql
        .must("alter table payment alter cents type bigint")
        .await;
    let insert = r#"POST billing/tables/payment | token: $t | {"id": 1} -> 201"#;
    served.client.exchange([("t", &token)], insert).await;
    let are_closed = format!("select count(*) = 0 from pg_stat_activity where pid = any ({writers})");
    served.sql.until(&are_closed).await;
}

/// Serves the payments and the function that always fails. Returns a token, too.
async fn with_broken_function() -> (ServedTables, String) {
    let served = ServedTables::with_functions(
        &[PAYMENTS, BROKEN_TOTAL],
        &["payment:fence=billing"],
        &["total:fence=billing"],
    )
    .await;
    let token = served.client.acquire_for("billing", "1h").await;
    (served, token)
}

async fn call_broken_function(served: &ServedTables, token: &str) {
    let call = served
        .client
        .request("POST", "/v1/fences/billing/functions/total");
    call.token(token).await.problem(500, "internal");
}

#[tokio::test]
async fn function_that_always_fails_costs_one_login_a_second() {
    let (mut served, token) = with_broken_function().await;
    let started = Instant::now();
    for _ in 0..40 {
        call_broken_function(&served, &token).await;
    }
    let most = 2 + started.elapsed().as_secs();
    let sessions = served.sql.text("select last_value from sessions").await;
    assert!(
        (2..=most).contains(&sessions.parse().unwrap()),
        "{sessions} sessions"
    );
}

/// The other session is busy during the call. An idle one would be closed if the retry's login is slow,
/// because the pool then counts as starved.
#[tokio::test]
async fn function_that_always_fails_retires_no_other_session() {
    let (mut served, token) = with_broken_function().await;
    let inserts = hold_inserts(&mut served, &token, 1..2).await;
    call_broken_function(&served, &token).await;
    finish_inserts(&mut served, inserts).await;
    let insert = r#"POST billing/tables/payment | token: $t | {"id": 2} -> 201"#;
    served.client.exchange([("t", &token)], insert).await;
    assert_eq!(
        served.sql.text("select count(distinct pid) from audit").await,
        "1"
    );
}

#[tokio::test]
async fn function_that_always_fails_does_not_delay_the_recovery_of_a_table() {
    let (mut served, token) = with_broken_function().await;
    insert_at_once(&mut served, &token, 100).await;
    served
        .sql
        .must("alter table payment alter cents type bigint")
        .await;
    let inserts = hold_inserts(&mut served, &token, 1..2).await;
    call_broken_function(&served, &token).await;
    finish_inserts(&mut served, inserts).await;
    assert_eq!(
        served.sql.text("select count(*) from audit where id = 1").await,
        "1"
    );
}

#[tokio::test]
async fn new_setting_of_the_role_arrives_after_the_lifetime_of_a_session() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must("create table seen (id serial primary key, timeout text default current_setting('statement_timeout'))")
        .await;
    let pool = PgPoolOptions::new().max_lifetime(Duration::from_secs(1));
    let client = serve_on(&backend, pool, &["seen:fence=billing"]).await;
    let token = client.acquire_for("billing", "1h").await;
    let timeout = async || {
        let request = client.request("POST", "/v1/fences/billing/tables/seen");
        let request = request.token(&token).header("prefer", "return=representation");
        request.body("{}").await.expect(201).json()["timeout"].clone()
    };
    assert_eq!(timeout().await, "0");
    sql.must("alter role postgres set statement_timeout = '7h'").await;
    eventually(CONDITION_TIMEOUT, async || timeout().await == "7h").await;
}
