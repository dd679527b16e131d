//! Faults that stay for the whole test. Meanwhile a holder renews and writes all the time, and other fences are requested every second.
//! These have to work again within seconds, without a restart, and `/readyz` has to tell when.
//!
//! `cargo nextest run --all-features --no-capture lasting_faults` prints the seconds.

use std::time::{Duration, Instant};

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::json;
use testkit::{
    Postgres, Process, Proxy, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, Program},
};
use tokio_util::task::AbortOnDropHandle;

use crate::in_process_gateway::GatewayBackend;

/// A busy machine gets more than the five seconds that are the aim.
const RECOVERY_LIMIT: Duration = Duration::from_secs(15);

/// Acquires the fence `held`, and then renews it and writes under it all the time.
async fn keep_holding(client: &HttpClient) -> AbortOnDropHandle<()> {
    let (client, token) = (client.clone(), client.acquire("held").await);
    client.put("held", "k", &token, "v").await.expect(201);
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let requests = [client.renew("held", &token), client.put("held", "k", &token, "v")];
            let sent = join_all(requests.map(|request| request.try_send()));
            let _ = tokio::time::timeout(Duration::from_secs(3), sent).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }))
}

/// Acquires a fence and writes under it, within two seconds.
async fn works(client: &HttpClient, fence: &str) -> bool {
    let work = async {
        let lease = client.lease(fence, json!({})).try_send().await.ok()?;
        let token = (lease.status == 201).then(|| lease.token())?;
        let written = client.put(fence, "k", &token, "v").try_send().await.ok()?;
        (written.status == 201).then_some(())
    };
    matches!(
        tokio::time::timeout(Duration::from_secs(2), work).await,
        Ok(Some(()))
    )
}

/// Requests another fence every second, until all have worked for three seconds.
async fn until_others_work(fault: &str, clients: &[&HttpClient]) {
    let begin = Instant::now();
    let mut working_since = None;
    for number in 0..u64::MAX {
        let sent = begin.elapsed();
        let fences = clients.iter().enumerate().map(|(gateway, client)| async move {
            let fence = format!("other-{gateway}-{number}");
            works(client, &fence).await
        });
        let work = join_all(fences).await.into_iter().all(|works| works);
        working_since = work.then(|| working_since.unwrap_or(sent));
        match working_since {
            Some(since) if sent - since >= Duration::from_secs(3) => {
                println!("| {fault} | {:.1} |", since.as_secs_f64());
                break;
            }
            None => assert!(
                sent < RECOVERY_LIMIT,
                "{fault}: other fences do not work after {sent:?}"
            ),
            Some(_) => {}
        }
        tokio::time::sleep((sent + Duration::from_secs(1)).saturating_sub(begin.elapsed())).await;
    }
    for client in clients {
        client.get("/readyz").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_connections_to_postgres_go_silent() {
    let mut backend = GatewayBackend::postgres().await;
    let proxy;
    (proxy, backend.store) = backend.database_proxy().await;
    let client = backend.client().await;
    let _holder = keep_holding(&client).await;
    // Many connections, and all of them go silent.
    let fences: Vec<_> = (0..16).map(|number| format!("first-{number}")).collect();
    join_all(fences.iter().map(|fence| works(&client, fence))).await;
    proxy.forget_open_connections();
    until_others_work(
        "open connections to Postgres go silent, new ones work",
        &[&client],
    )
    .await;
}

async fn start_program(store: &str) -> (Program, Process, HttpClient) {
    let program = Program::new();
    let command = program.command(&["serve", "--listen", "127.0.0.1:0", "--store", store]);
    let (process, client) = program.serve(command).await;
    (program, process, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_gateway_is_frozen_inside_transactions_and_first_grants() {
    let backend = GatewayBackend::postgres().await;
    let _migrated = backend.client().await;
    let (_folder, frozen, client) = start_program(&backend.store).await;
    let (_folder_2, _process_2, second) = start_program(&backend.store).await;
    let (_folder_3, _process_3, third) = start_program(&backend.store).await;
    let _holder = keep_holding(&second).await;
    let load = (0..8).map(|worker| {
        let client = client.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            for number in 0..u64::MAX {
                let fence = format!("frozen-{worker}-{number}");
                let token = client.acquire(&fence).await;
                // A single one would be a statement in a batch, and never stop inside its transaction.
                let puts = ["k", "l"].map(|key| json!({"op": "put", "fence": fence, "key": key, "value": 1}));
                let _ = client
                    .transact(json!({(fence.as_str()): token}), json!(puts))
                    .await;
            }
        }))
    });
    let _load: Vec<_> = load.collect();
    let mut session = Session::open(&backend.store).await;
    eventually(CONDITION_TIMEOUT, async || {
        frozen.signal(Signal::STOP);
        // What was sent before has arrived by now.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let open = "select count(*) > 1 from pg_stat_activity where state = 'idle in transaction'";
        let is_inside = session.text(open).await == "t";
        if !is_inside {
            frozen.signal(Signal::CONT);
        }
        is_inside
    })
    .await;
    until_others_work(
        "one of three gateways is frozen inside transactions",
        &[&second, &third],
    )
    .await;
}

/// A primary with a standby that has its tables.
async fn primary_and_standby() -> (GatewayBackend, Postgres, Session) {
    let backend = GatewayBackend::on(Postgres::builder().keep_log().start().await).await;
    let _migrated = backend.client().await;
    let standby = backend.postgres.as_ref().unwrap().start_standby().await;
    let mut session = Session::open(&standby.url()).await;
    session
        .until("select to_regclass('fencegate.record') is not null")
        .await;
    (backend, standby, session)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_hangs_and_another_one_is_promoted() {
    let (mut backend, standby, mut session) = primary_and_standby().await;
    let primary = backend.postgres.as_ref().unwrap();
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", primary.port(), standby.port());
    backend.store = format!("postgres://postgres@{hosts}/postgres?target_session_attrs=read-write");
    let client = backend.client().await;
    let _holder = keep_holding(&client).await;
    primary.freeze();
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/readyz").await.status == 503
    })
    .await;
    assert!(!works(&client, "other").await);
    assert_eq!(session.text("select pg_promote()").await, "t");
    until_others_work(
        "the primary hangs and another one is promoted: from the promotion on",
        &[&client],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_of_the_primary_moves_and_the_old_one_is_read_only() {
    let (mut backend, standby, mut session) = primary_and_standby().await;
    let mut proxy: Proxy;
    (proxy, backend.store) = backend.database_proxy().await;
    let client = backend.client().await;
    let _holder = keep_holding(&client).await;
    let fences: Vec<_> = (0..16).map(|number| format!("first-{number}")).collect();
    join_all(fences.iter().map(|fence| works(&client, fence))).await;
    let mut old = Session::open(&backend.postgres.as_ref().unwrap().url()).await;
    old.must("alter system set default_transaction_read_only = on")
        .await;
    old.must("select pg_reload_conf()").await;
    assert_eq!(session.text("select pg_promote()").await, "t");
    proxy
        .lead_new_connections_to(format!("127.0.0.1:{}", standby.port()))
        .await;
    until_others_work(
        "the name of the primary moves to another server, and the old one is read-only",
        &[&client],
    )
    .await;
}

/// Writes large records until the disk is full, and lifts the limit when that has shown a few times.
async fn fill_disk(client: &HttpClient, server: &Process, bytes: u64) {
    let token = client.acquire("large").await;
    server.limit_file_size(Some(bytes));
    let mut value = vec![0; 1_000_000];
    let mut refused = 0;
    for key in 0.. {
        // Postgres compresses, and random bytes stay as they are.
        getrandom::fill(&mut value).unwrap();
        let response = client.put("large", &key.to_string(), &token, value.clone()).await;
        if response.status != 201 {
            response.problem(503, "store-unavailable");
            refused += 1;
        }
        if refused == 20 {
            break;
        }
        assert!(key < 200, "the disk is never full");
    }
    server.limit_file_size(None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_of_postgres_was_full_once() {
    let mut server = Postgres::builder().migrated().start().await;
    server.report_file_limit_as_full_disk().await;
    let mut backend = GatewayBackend::on(server).await;
    let client = backend.client().await;
    let _holder = keep_holding(&client).await;
    // Above the size of the write-ahead log's files: without room for these the server restarts. The limit is
    // in the middle of a page, so one page is half written.
    fill_disk(
        &client,
        backend.postgres.as_mut().unwrap().process(),
        (20 << 20) + 4096,
    )
    .await;
    until_others_work(
        "the disk of Postgres was full once, and has room again",
        &[&client],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_of_sqlite_was_full_once() {
    let program = Program::new();
    // Otherwise the signal for a file that is too large ends the process.
    let command = program.shell("trap '' XFSZ; exec fencegate serve --listen 127.0.0.1:0");
    let (process, client) = program.serve(command).await;
    let _holder = keep_holding(&client).await;
    fill_disk(&client, &process, 10 << 20).await;
    until_others_work("the disk of SQLite was full once, and has room again", &[&client]).await;
}
