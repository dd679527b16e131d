//! A managed database: no role is a superuser, and like Amazon Aurora the server does not tell its timeline.

use serde_json::json;
use testkit::{Postgres, Session, eventually, eventually::CONDITION_TIMEOUT, gateway::Program};

const ROLES: &str = include_str!("../../../deploy/production/roles.sql");

#[tokio::test]
async fn roles_in_the_manual_are_enough() {
    let (program, server) = (Program::new(), Postgres::builder().durable().start().await);
    let mut admin = Session::open(&server.url()).await;
    admin.must("create database app").await;
    let mut admin = Session::open(&server.url_of("app")).await;
    admin
        .must("revoke execute on function pg_current_wal_lsn() from public")
        .await;
    admin.must(ROLES).await;

    let url = |role: &str| server.url_of("app").replace("postgres@", &format!("{role}@"));
    let (owner, gateway) = (url("fencegate_owner_login"), url("fencegate_gateway_login"));
    let run = |line: &str| program.run_line(line).ends_with(0).out;
    run(&format!("migrate --store {owner}"));
    run(&format!("doctor --store {gateway}"));
    let command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", &gateway]);
    let (_process, client) = program.serve(command).await;
    client.get("/readyz").await.expect(200);
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    let puts = ["k", "l"].map(|key| json!({"op": "put", "fence": "a", "key": key, "value": "w"}));
    let transacted = client.transact(json!({"a": token}), json!(puts)).await;
    transacted.expect(200);
    client.renew("a", &token).await.expect(200);

    // A writer stalls inside its transaction, and the next holder does not wait for it.
    let mut stalled = Session::open(&gateway).await;
    stalled.begin("read committed").await;
    assert_eq!(stalled.enter("a", &token.parse().unwrap()).await, Ok(true));
    run(&format!("lease release a --force --store {gateway}"));
    client.acquire("a").await;
    client
        .put("a", "k", &token, "late")
        .await
        .problem(412, "token-stale");
    stalled.assert_terminated().await;
    eventually(CONDITION_TIMEOUT, async || {
        run(&format!("rejections --store {gateway}")).contains("stale")
    })
    .await;
    run(&format!("lease prune --idle 30days --store {gateway}"));
}
