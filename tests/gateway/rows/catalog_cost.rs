//! The query that describes a served table runs after each change of the table. Its work must not grow faster than the
//! database.

use fencegate_gateway::store::LOCAL_NAME_PATTERN;
use serde_json::Value;
use sqlx::{AssertSqlSafe, PgPool};
use testkit::{Backend, Session};

const TABLE_QUERY: &str = concat!(
    include_str!("../../../crates/gateway/src/rows/catalog/table.sql"),
    include_str!("../../../crates/gateway/src/rows/catalog/context.sql")
);

/// Postgres' default of `jit_above_cost`.
const JIT_COST: f64 = 100_000.0;

/// Returns the executed plans for a table, beside other served tables. A connection uses the custom plan for
/// its first executions, and may then change to the generic one.
async fn plans(pool: &PgPool, table: &str, others: &[String]) -> Vec<Value> {
    let mut connection = pool.acquire().await.unwrap();
    let mut plans = Vec::new();
    for mode in ["force_custom_plan", "force_generic_plan"] {
        let prepare = format!(
            "analyze pg_class, pg_inherits, pg_namespace, pg_attribute, pg_trigger, pg_depend;
             set jit = off; set plan_cache_mode = {mode};
             prepare {mode} (text, text, text, text, text[]) as {TABLE_QUERY}"
        );
        sqlx::raw_sql(AssertSqlSafe(prepare))
            .execute(&mut *connection)
            .await
            .unwrap();
        let others = others.join(",");
        let explain = format!(
            "explain (analyze, timing off, format json)
             execute {mode} ('{table}', 'UTC', 'ISO', '{LOCAL_NAME_PATTERN}', '{{{others}}}')"
        );
        let explain = sqlx::query_scalar(AssertSqlSafe(explain)).persistent(false);
        let explained: Value = explain.fetch_one(&mut *connection).await.unwrap();
        plans.push(explained[0]["Plan"].clone());
    }
    connection.close().await.unwrap();
    plans
}

/// Returns how many rows the nodes of a plan have returned or discarded.
fn rows_handled(plan: &Value) -> f64 {
    let count = |field: &str| plan[field].as_f64().unwrap_or_default();
    let each_loop =
        count("Actual Rows") + count("Rows Removed by Filter") + count("Rows Removed by Join Filter");
    let children = plan["Plans"].as_array().into_iter().flatten();
    each_loop * count("Actual Loops") + children.map(rows_handled).sum::<f64>()
}

/// Checks that a database of ten times the size costs little more than ten times the rows.
fn assert_linear(small: &[Value], tenfold: &[Value]) {
    for (small, tenfold) in small.iter().zip(tenfold) {
        let (small, tenfold) = (rows_handled(small), rows_handled(tenfold));
        assert!(tenfold < 12.0 * small, "{small} rows, then {tenfold}");
    }
}

async fn add_partitions(sql: &mut Session, days: std::ops::Range<u32>) {
    sql.must("create table if not exists reading (day int) partition by list (day)")
        .await;
    for day in days {
        sql.must(&format!(
            "create table reading_{day} partition of reading for values in ({day})"
        ))
        .await;
    }
}

#[tokio::test]
async fn partitions_of_another_table_do_not_start_jit() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must("create table invoice (id int primary key)").await;
    add_partitions(&mut sql, 0..730).await;
    for plan in plans(&backend.pool(), "invoice", &[]).await {
        let cost = plan["Total Cost"].as_f64().unwrap();
        assert!(cost < JIT_COST / 2.0, "{cost}");
    }
}

#[tokio::test]
async fn work_is_linear_in_the_partitions_of_the_table() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    add_partitions(&mut sql, 0..200).await;
    let small = plans(&backend.pool(), "reading", &[]).await;
    add_partitions(&mut sql, 200..2000).await;
    assert_linear(&small, &plans(&backend.pool(), "reading", &[]).await);
}

#[tokio::test]
async fn work_is_linear_in_the_schemas_of_tenants() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let mut tables = Vec::new();
    let mut sizes = Vec::new();
    for tenants in [0..30, 30..300] {
        for n in tenants {
            sql.must(&format!("create schema t{n} create table job (id int)"))
                .await;
            tables.push(format!("t{n}.job"));
        }
        sizes.push(plans(&backend.pool(), &tables[0], &tables[1..]).await);
    }
    assert_linear(&sizes[0], &sizes[1]);
}

const DEPENDENCIES: &str = "
    create role gateway; grant usage on schema fencegate to gateway;
    grant select on all tables in schema fencegate to gateway;
    create role clerk;
    create schema shop; create schema first; grant usage on schema shop, first to gateway;
    set search_path = first, shop, public;
    create type shop.mood as enum ('fine'); create domain shop.cents as int; create type shop.pair as (a int);
    create function shop.touch() returns trigger language plpgsql as 'begin new.at := now(); return new; end';
    create table shop.invoice (id int generated by default as identity, at timestamptz, mood mood,
                               cents cents, pair pair) partition by list (id);
    create table shop.part partition of invoice for values in (1);
    create trigger touch before update on invoice for each row execute function touch();
    grant select on invoice to clerk;
    create table public.other (like invoice)";

/// Each of these may change the description of `invoice`.
const CHANGES: &[&str] = &[
    "alter table invoice add note text",
    "alter table invoice alter at set default now()",
    "alter table invoice alter at set not null",
    "alter table invoice add primary key (id)",
    "create unique index on invoice (id, at)",
    "alter table invoice enable row level security",
    "alter table invoice disable trigger touch",
    "alter table invoice rename to bill",
    "alter table invoice attach partition other default",
    "alter table invoice detach partition part",
    "create trigger late after update on part execute function touch()",
    "create rule r as on delete to invoice do also select 1",
    "create or replace function shop.touch() returns trigger language plpgsql as 'begin return new; end'",
    "alter type mood add value 'bad'",
    "alter type mood rename value 'fine' to 'good'",
    "alter domain cents add check (value > 0)",
    "alter type pair add attribute b int",
    "create cast (mood as json) with inout",
    "alter schema shop rename to store",
    "create table first.invoice ()",
    "create type first.mood as enum ()",
    "grant clerk to gateway",
    "grant usage on sequence invoice_id_seq to gateway",
    "revoke usage on schema shop from gateway",
    "select fencegate.protect('invoice', fence => 'billing')",
];

/// Returns a query that tells whether `invoice` still has its present fingerprint.
async fn fingerprint_check(sql: &mut Session) -> String {
    let query = sqlx::query(TABLE_QUERY)
        .bind("invoice")
        .bind("UTC")
        .bind("ISO")
        .bind(LOCAL_NAME_PATTERN);
    let row = query
        .bind(Vec::<String>::new())
        .fetch_one(&mut sql.connection)
        .await
        .unwrap();
    let fingerprint: Value = sqlx::Row::get(&row, "fingerprint");
    let [relations, types, functions] =
        ["relations", "types", "functions"].map(|name| fingerprint[name].as_str().unwrap());
    format!(
        "select fencegate.definition_hash('{relations}', '{types}', '{functions}') = '{}'",
        fingerprint["hash"]
    )
}

#[tokio::test]
async fn fingerprint_changes_with_each_dependency_and_with_nothing_else() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(DEPENDENCIES).await;
    sql.must("set role gateway").await;
    let is_same = fingerprint_check(&mut sql).await;
    let unrelated = "insert into invoice (id) values (1); analyze invoice; alter table other add note text;
                     create temporary table scratch (); create function public.one() returns int return 1";
    for (change, expected) in CHANGES
        .iter()
        .map(|change| (*change, "f"))
        .chain([(unrelated, "t")])
    {
        sql.must(&format!("begin; reset role; {change}; set role gateway"))
            .await;
        assert_eq!(sql.text(&is_same).await, expected, "{change}");
        sql.must("rollback").await;
    }

    // From Postgres 17 on, a table with an identity column cannot become a partition.
    sql.must("reset role; alter table invoice alter id drop identity; set role gateway")
        .await;
    let is_same = fingerprint_check(&mut sql).await;
    assert_eq!(sql.text(&is_same).await, "t");
    let attach = "create table top (like invoice) partition by list (id);
                  alter table top attach partition invoice default";
    sql.must(&format!("reset role; {attach}; set role gateway")).await;
    assert_eq!(sql.text(&is_same).await, "f");
}
