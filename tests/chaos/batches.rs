//! Takeovers among so many writes of rows that these form batches.
//!
//! Each row has the token that has written it. Right after a takeover, the new holder counts the rows of the old
//! token, and that count must never rise.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use futures::future::join_all;
use serde_json::json;
use testkit::{Backend, gateway::Program};

const FENCES: [&str; 4] = ["a", "b", "c", "d"];
const WRITERS: usize = 48;
const TAKEOVERS: usize = 120;
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(40);

/// The constraint makes each row slow, so that takeovers meet batches between their check and their commit.
/// A cascade refers to the table, but no insert fires it.
const SCHEMA: &str = "
    create table entry (id int primary key, tenant text, token text,
                        check (md5(repeat(token, 10000)) <> ''));
    create index on entry (token);
    create table remark (entry int references entry on update cascade on delete cascade);
    select fencegate.protect('entry', fence_column => 'tenant')";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_store_no_stale_write() {
    assert_eq!(count_stale_writes(false).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_without_the_lock_of_their_tokens_store_stale_writes() {
    assert_ne!(count_stale_writes(true).await, 0);
}

async fn count_stale_writes(has_defect: bool) -> usize {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(SCHEMA).await;
    if has_defect {
        let lock = "pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash))";
        sql.rewrite_function("admitted_fences", lock, "true").await;
    }
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store-connections=4"]);
    command.args(["--store", &backend.url, "--table=entry"]);
    let (_gateway, client) = program.serve(command).await;
    let mut tokens = Vec::new();
    for fence in FENCES {
        tokens.push(RefCell::new(sql.take(fence).await.expose()));
    }

    let (is_done, next_id) = (Cell::new(false), Cell::new(0));
    // Returns the id and the status of each write whose outcome is known.
    let write = async |writer: usize| {
        let (fence, token) = (FENCES[writer % FENCES.len()], &tokens[writer % FENCES.len()]);
        let mut outcomes = Vec::new();
        while !is_done.get() {
            let (id, token) = (next_id.replace(next_id.get() + 1), token.borrow().clone());
            let request = client.request("POST", &format!("/v1/fences/{fence}/tables/entry"));
            let response = request
                .token(&token)
                .body(json!({"id": id, "token": token}).to_string())
                .await;
            if !response.text().contains("outcome-unknown") {
                outcomes.push((id, response.status));
            }
        }
        outcomes
    };
    let count = |token: &str| format!("select from entry where token = '{token}'");
    let takeovers = async {
        let mut counts = Vec::new();
        for (fence, token) in FENCES.iter().zip(&tokens).cycle().take(TAKEOVERS) {
            tokio::time::sleep(TAKEOVER_INTERVAL).await;
            let new = sql.take(fence).await.expose();
            let old = token.borrow().clone();
            counts.push((sql.must(&count(&old)).await, old));
            token.replace(new);
        }
        is_done.set(true);
        counts
    };
    let (outcomes, counts) = tokio::join!(join_all((0..WRITERS).map(write)), takeovers);

    let stored: Vec<i32> = sqlx::query_scalar("select id from entry order by id")
        .fetch_all(&mut sql.connection)
        .await
        .unwrap();
    for (id, status) in outcomes.concat() {
        assert_eq!(
            stored.binary_search(&id).is_ok(),
            status == 201,
            "row {id} got {status}"
        );
    }
    let batches = sql
        .must("select from entry group by xmin::text having count(distinct tenant) > 1")
        .await;
    assert!(batches >= 10, "only {batches} batches had several tenants");
    let mut stale = 0;
    for (at_takeover, token) in counts {
        stale += sql.must(&count(&token)).await - at_takeover;
    }
    println!(
        "{} rows, {batches} batches of several tenants, {stale} stale writes",
        stored.len()
    );
    stale
}
