//! `--store-connections`: how many requests run at once, and what stays free for leases.

use futures::future::join_all;
use serde_json::json;
use testkit::{Session, eventually, eventually::CONDITION_TIMEOUT, gateway::Program};

use super::{INVOICES, ServedTables};
use crate::in_process_gateway::GatewayBackend;

const WRITERS: usize = 56;
const BLOCKED: &str = "from pg_stat_activity where wait_event_type = 'Lock'";

#[tokio::test]
async fn leases_and_records_go_on_while_rows_use_their_whole_share() {
    let backend = GatewayBackend::etcd().await;
    let mut sql = Session::open(&backend.store).await;
    let mut migration = Session::open(&backend.store).await;
    sql.must(INVOICES).await;
    for (connections, for_one_fence) in [(2, 1), (3, 2), (4, 2), (16, 8), (64, 50)] {
        let program = Program::new();
        let settings = program.folder.path().join("fencegate.toml");
        std::fs::write(&settings, format!("store_connections = {connections}")).unwrap();
        let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--migrate"]);
        command.args(["--table=invoice:fence=billing", "--store", &backend.store]);
        command.args(["--locks", backend.locks.as_ref().unwrap()]);
        command.arg("--config").arg(settings);
        let (mut process, client) = program.serve(command).await;
        // The batches of tokens and of records have now used a connection each.
        let token = client.acquire("billing").await;
        let key = connections.to_string();
        client.put("billing", &key, &token, "early").await.expect(201);

        migration.must("begin; select from invoice for update").await;
        let write = |_| {
            let request = client.request("PATCH", "/v1/fences/billing/tables/invoice/7");
            tokio::spawn(request.token(&token).body(r#"{"paid": true}"#).into_future())
        };
        let writes: Vec<_> = (0..WRITERS).map(write).collect();
        sql.until(&format!("select count(*) = {for_one_fence} {BLOCKED}"))
            .await;
        client.renew("billing", &token).await.expect(200);
        client.put("billing", &key, &token, "late").await.expect(200);
        let other = client.acquire("other").await;
        client.release("other", &other).await.expect(204);
        assert_eq!(
            sql.text(&format!("select count(*) {BLOCKED}")).await,
            for_one_fence.to_string()
        );

        migration.must("commit").await;
        for response in join_all(writes).await {
            response.unwrap().expect(200);
        }
        client.release("billing", &token).await.expect(204);
        process.terminate().await;
    }
}

/// Between two batches, all sessions are idle. A login after each would cost more than the batch.
#[tokio::test]
async fn second_burst_of_many_tenants_needs_no_new_session() {
    let create = "create table a (tenant text primary key, n int); create table b (like a including all)";
    let tables = ["a:fence-column=tenant", "b:fence-column=tenant"];
    let mut served = ServedTables::start(&[create], &tables).await;
    let mut migration = served.backend.session().await;
    let mut writers = Vec::new();
    for (tenant, table) in "aaaaaaaaabb".chars().enumerate() {
        let token = served.client.acquire_for(&format!("t{tenant}"), "1h").await;
        writers.push((format!("/v1/fences/t{tenant}/tables/{table}/t{tenant}"), token));
    }
    let mut bursts = Vec::new();
    for _ in 0..2 {
        migration.must("begin; lock a, b in share mode").await;
        let mut writes = Vec::new();
        for (path, token) in &writers {
            let request = served.client.request("PUT", path).token(token).body("{}");
            writes.push(tokio::spawn(request.into_future()));
            let are_blocked = format!("select count(*) = {} {BLOCKED}", writes.len());
            served.sql.until(&are_blocked).await;
        }
        let sessions = format!("select array_agg(pid order by pid)::text {BLOCKED}");
        bursts.push(served.sql.text(&sessions).await);
        migration.must("commit").await;
        for response in join_all(writes).await {
            response.unwrap().expect(201);
        }
        served.sql.must("delete from a; delete from b").await;
    }
    assert_eq!(bursts[0], bursts[1]);
}

#[tokio::test]
async fn smallest_pool_cancels_its_request_and_names_the_flag_to_the_next() {
    let backend = GatewayBackend::postgres().await;
    let mut sql = Session::open(&backend.store).await;
    sql.must(INVOICES).await;
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--migrate"]);
    command.args(["--table=invoice:fence=billing", "--store", &backend.store]);
    command.args(["--store-connections=2", "--write-timeout=6s", "--read-timeout=2s"]);
    let (_process, client) = program.serve(command).await;
    let token = client.acquire("billing").await;
    let mut migration = Session::open(&backend.store).await;
    migration.must("begin; select from invoice for update").await;
    let path = "/v1/fences/billing/tables/invoice/7";
    let write = tokio::spawn(client.request("DELETE", path).token(&token).into_future());
    sql.until(&format!("select count(*) = 1 {BLOCKED}")).await;
    let problem = client.get(path).await.problem(503, "store-busy");
    assert!(
        problem["detail"]
            .as_str()
            .unwrap()
            .contains("--store-connections"),
        "{problem}"
    );
    write.await.unwrap().problem(503, "store-busy");
    migration.must("commit").await;
    client.get(path).await.expect(200);
}

/// Creates a role that may have eight connections, and a database of its own with invoices. Returns its URL.
async fn database_of_small_role(backend: &GatewayBackend) -> String {
    let mut admin = Session::open(&backend.store).await;
    admin.must("create role small login connection limit 8").await;
    admin.must("create database small owner small").await;
    let url = backend.postgres.as_ref().unwrap().url_of("small");
    let mut owner = Session::open(&url).await;
    owner.must(&format!("set role small; {INVOICES}")).await;
    url.replace("postgres@", "small@")
}

#[tokio::test]
async fn serve_and_doctor_name_the_flag_if_the_role_has_too_few_connections() {
    let backend = GatewayBackend::postgres().await;
    let store = format!("--store={}", database_of_small_role(&backend).await);
    let program = Program::new();
    let finding = "connections, but Postgres allows this role only 8";
    for (size, is_too_large) in [(16, true), (7, true), (6, false)] {
        let size = format!("--store-connections={size}");
        let command = program.command(&["serve", "--listen=127.0.0.1:0", "--migrate", &store, &size]);
        let (mut process, _) = program.serve(command).await;
        process.terminate().await;
        for report in [
            process.log(),
            program.run_line(&format!("doctor {store} {size}")).out,
        ] {
            assert_eq!(report.contains(finding), is_too_large, "{report}");
            assert_eq!(
                report.contains("set --store-connections 6"),
                is_too_large,
                "{report}"
            );
        }
    }
    // Only a served table shows that the role is that of a gateway.
    for (flags, severity) in [("", "note"), (" --table=invoice:fence=billing", "warning")] {
        let report = program.run_line(&format!("doctor {store}{flags}")).out;
        let line = report.lines().find(|line| line.contains(finding)).unwrap();
        assert!(line.to_lowercase().contains(severity), "{report}");
    }
}

#[tokio::test]
async fn reserved_connections_do_not_count_for_an_ordinary_role() {
    let mut backend = GatewayBackend::postgres().await;
    let mut admin = Session::open(&backend.store).await;
    admin.must("create role app login in role pg_read_all_data").await;
    // Before Postgres 16, only superusers have reserved connections.
    let newest = "select min(name) from pg_settings where name ~ 'reserved_connections$'";
    let setting = admin.text(newest).await;
    let server = backend.postgres.as_mut().unwrap();
    server.set("max_connections", 25);
    server.set("superuser_reserved_connections", 0);
    server.set(&setting, 10);
    server.restart().await;
    let store = backend.store.replace("postgres@", "app@");
    let report = Program::new().run_line(&format!("doctor --store={store}")).out;
    assert!(report.contains("Postgres allows this role only 15"), "{report}");
}

#[tokio::test]
async fn leases_recover_after_rows_have_taken_all_connections_of_the_role() {
    let backend = GatewayBackend::postgres().await;
    let store = format!("--store={}", database_of_small_role(&backend).await);
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--migrate", &store]);
    command.args(["--table=invoice:fence=billing", "--write-timeout=1m"]);
    let (_process, client) = program.serve(command).await;
    let token = client.acquire("billing").await;
    let url = backend.postgres.as_ref().unwrap().url_of("small");
    let mut sql = Session::open(&url).await;
    let mut migration = Session::open(&url).await;
    migration.must("begin; select from invoice for update").await;
    let write = |_| {
        let request = client.request("PATCH", "/v1/fences/billing/tables/invoice/7");
        tokio::spawn(request.token(&token).body(r#"{"paid": true}"#).into_future())
    };
    let writes: Vec<_> = (0..24).map(write).collect();
    // The batch of tokens keeps the eighth connection.
    sql.until(&format!("select count(*) >= 7 {BLOCKED}")).await;
    migration.must("commit").await;
    join_all(writes).await;

    eventually(CONDITION_TIMEOUT, async || {
        client.renew("billing", &token).await.status == 200
    })
    .await;
    client.lease("other", json!({"wait": "10s"})).await.expect(201);
    write(0).await.unwrap().expect(200);
}

#[test]
fn pool_of_one_is_rejected() {
    let output = Program::new().run_line("serve --listen=127.0.0.1:0 --store-connections=1");
    assert!(output.err.contains("it must be from 2 to 1000"), "{}", output.err);
}
