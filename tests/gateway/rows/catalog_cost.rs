//! The query that describes a served table runs up to once a second. Its work must not grow faster than the
//! database.

use serde_json::Value;
use sqlx::{AssertSqlSafe, PgPool};

use crate::support::{Backend, Session};

const TABLE_QUERY: &str = concat!(
    include_str!("../../../src/store/postgres/rows/catalog/table.sql"),
    include_str!("../../../src/store/postgres/rows/catalog/session_changes.sql"),
    include_str!("../../../src/store/postgres/rows/catalog/context.sql")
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
             prepare {mode} (text, text, text, text[]) as {TABLE_QUERY}"
        );
        sqlx::raw_sql(AssertSqlSafe(prepare))
            .execute(&mut *connection)
            .await
            .unwrap();
        let others = others.join(",");
        let explain = format!(
            "explain (analyze, timing off, format json) execute {mode} ('{table}', null, null, '{{{others}}}')"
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
