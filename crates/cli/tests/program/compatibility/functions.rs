//! The schema has the functions, views and SQLSTATEs that the last release documented.

use std::collections::BTreeSet;

use regex::Regex;
use sqlx::{AssertSqlSafe, Column, Executor, SqlSafeStr, Statement, TypeInfo};
use testkit::{Backend, Postgres, Session};

use super::{LAST_RELEASE, V0_1_0, V0_1_7};

/// A line of `functions.txt`, such as `owner function reopen(fence text, ...) -> reopen boolean`.
const DECLARATION: &str = r"^(owner )?(\w+) (\w+)(?:\((.*)\))?(?: -> (.*))?$";

/// The leases and tables that the statements of `sqlstates.txt` use. `token(fence)` returns a lease's token.
const SITUATIONS: [&str; 8] = [
    "create table invoice as select false as paid; select fencegate.protect('invoice', 'billing')",
    "create table job (fence text); select fencegate.protect('job', fence_column => 'fence')",
    "create function token(text) returns text return (select token from lease where fence = $1)",
    "insert into lease select f, fencegate.acquire(f, '1 h') from unnest(array['billing', 'released']) f",
    "insert into lease select 'nightly', fencegate.acquire_once_for('nightly', '2026-12-26', '1 h')",
    "select fencegate.complete('nightly', token('nightly'))",
    "select fencegate.release('released', token('released'))",
    "select fencegate.take('external'), fencegate.acquire('reserved', once => '1 h')",
];

/// Returns the columns of the result, or the error.
async fn columns(session: &mut Session, call: &str) -> Result<Vec<String>, String> {
    let call = AssertSqlSafe(call).into_sql_str();
    let prepared = session
        .connection
        .prepare(call)
        .await
        .map_err(|error| error.to_string())?;
    let columns = prepared.columns().iter();
    Ok(columns
        .map(|column| format!("{} {}", column.name(), column.type_info().name()))
        .collect())
}

/// Splits a list such as `fence text, ttl interval?` into names and types.
fn names_and_types(list: &str) -> impl Iterator<Item = (&str, &str)> {
    list.split_terminator(", ")
        .map(|one| one.split_once(' ').unwrap())
}

/// Returns the arguments of three calls: by position, by name, and without those that have a default.
fn argument_lists(parameters: &str) -> [String; 3] {
    let mut lists: [Vec<String>; 3] = Default::default();
    let [positional, named, required] = &mut lists;
    for (name, kind) in names_and_types(parameters) {
        let value = format!("null::{}", kind.trim_end_matches('?'));
        positional.push(value.clone());
        named.push(format!("{name} => {value}"));
        if !kind.ends_with('?') {
            required.push(value);
        }
    }
    lists.map(|list| list.join(", "))
}

/// A function may get more parameters with defaults, and more columns at the end of its result.
#[tokio::test]
async fn functions_and_views_are_used_as_documented() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let declaration = Regex::new(DECLARATION).unwrap();
    let mut broken = Vec::new();
    for line in LAST_RELEASE.read("functions.txt").lines() {
        let parts = declaration.captures(line).expect(line);
        let [owner, kind, name, parameters, result] =
            [1, 2, 3, 4, 5].map(|group| parts.get(group).map_or("", |part| part.as_str()));
        let select_list = |column: fn((&str, &str)) -> String| {
            Vec::from_iter(names_and_types(result).map(column)).join(", ")
        };
        let nulls = select_list(|(name, kind)| format!("null::{kind} as {name}"));
        let documented = columns(&mut session, &format!("select {nulls}")).await.unwrap();
        let calls = argument_lists(parameters).map(|arguments| format!("fencegate.{name}({arguments})"));
        let statements = match kind {
            "function" => calls.map(|call| format!("select * from {call}")).to_vec(),
            "procedure" => calls.map(|call| format!("call {call}")).to_vec(),
            _ => {
                let names = select_list(|(name, _)| name.to_owned());
                vec![format!("select {names} from fencegate.{name}")]
            }
        };
        for statement in statements {
            match columns(&mut session, &statement).await {
                Ok(columns) if columns.starts_with(&documented) => {}
                Ok(columns) => broken.push(format!("{statement} returns {columns:?}, not {documented:?}")),
                Err(error) => broken.push(format!("{statement}: {error}")),
            }
        }
        let owner_only = format!(
            "select from pg_proc where pronamespace = 'fencegate'::regnamespace and proname = '{name}'
                and not has_function_privilege('public', oid, 'execute')"
        );
        if owner.is_empty() && session.must(&owner_only).await > 0 {
            broken.push(format!("an ordinary role may not call {name} any more"));
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[tokio::test]
async fn statements_raise_the_documented_sqlstates() {
    let mut server = Postgres::builder().migrated().durable().start().await;
    let before_restart = "create table lease (fence, token) as
                          select 'before-restart', fencegate.acquire('before-restart')";
    Session::open(&server.url()).await.must(before_restart).await;
    server.restart().await;
    let mut session = Session::open(&server.url()).await;
    for statement in SITUATIONS {
        session.must(statement).await;
    }
    for line in LAST_RELEASE.read("sqlstates.txt").lines() {
        let (sqlstate, statements) = line.split_once(' ').unwrap();
        assert_eq!(
            session.run(statements).await,
            Err(sqlstate.into()),
            "{statements}"
        );
        session.must("rollback").await;
    }
}

#[tokio::test]
async fn operator_keeps_the_right_to_force_a_release() {
    let (server, mut session) = V0_1_0.restore().await;
    session
        .must("grant execute on function fencegate.force_release to app")
        .await;
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    fencegate::migrate(&pool).await.unwrap();
    session
        .must("set role app; select fencegate.force_release('f', reason => 'stuck')")
        .await;
}

/// Returns calls with each choice of arguments, each number of positional ones, and the types that drivers send.
fn calls_of_protect() -> BTreeSet<String> {
    let names = ["fence", "fence_column", "mode", "operations", "fence_prefix"];
    let values = ["null", "null::text", "null::varchar", "null::name"];
    let mut calls = BTreeSet::new();
    for positional in 0..=names.len() {
        for named in 0..1 << names.len() {
            for (column, other) in values
                .iter()
                .flat_map(|column| values.map(|other| (*column, other)))
            {
                let arguments = names.iter().enumerate().map(|(index, name)| {
                    let value = if *name == "fence_column" { column } else { other };
                    match index {
                        _ if index < positional => format!(", {value}"),
                        _ if named & (1 << index) != 0 => format!(", {name} => {value}"),
                        _ => String::new(),
                    }
                });
                calls.insert(format!(
                    "fencegate.protect('invoice'{})",
                    String::from_iter(arguments)
                ));
            }
        }
    }
    calls
}

/// It has three signatures, and none may make a call ambiguous.
#[tokio::test]
async fn every_call_of_protect_resolves() {
    let (server, mut session) = V0_1_7.restore().await;
    let calls = calls_of_protect().into_iter();
    let script = String::from_iter(calls.map(|call| format!("select {call} where false;")));
    session.must(&script).await;
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    fencegate::migrate(&pool).await.unwrap();
    session.must(&script).await;

    session
        .must("create table t (tenant int); alter table t owner to app; set role app")
        .await;
    for (prefix, fence) in [("", "7"), (", 'tenant:'", "tenant:7")] {
        let protect =
            format!("select fencegate.protect('t', null, 'tenant'::name, 'enforce', 'insert'{prefix})");
        session.must(&protect).await;
        assert_eq!(session.run("insert into t values (7)").await, Err("ZF003".into()));
        let token = session.acquire(fence).await;
        session.must("begin").await;
        session.enter(fence, &token).await.unwrap();
        session
            .must("insert into t values (7); commit; delete from t")
            .await;
    }
}
