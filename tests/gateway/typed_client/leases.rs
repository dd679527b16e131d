//! Leases that renew themselves, and waiting for them.

use std::time::{Duration, Instant};

use fencegate::{
    AcquireOptions,
    client::{Client, ClientError, WriteOptions},
};
use testkit::{
    Process, Proxy, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    gateway::Program,
    ports::Port,
    wait_for_releases,
};

use super::{LONG_TTL, client, fence, key, once};
use crate::{
    in_process_gateway::{GatewayBackend, sqlite_gateway},
    operations::outages::until_metric,
};

on_every_store! {
    lease_after_a_long_wait_has_its_whole_ttl
    abandoned_acquisition_leaves_the_fence_free
}

const SHORT_TTL: Duration = Duration::from_secs(2);

#[tokio::test]
async fn lease_renews_itself_until_it_is_released() {
    let backend = GatewayBackend::postgres().await;
    let client = client(backend.gateway().await.port);
    let lease = client.acquire("a", Duration::from_secs(3)).await.unwrap();
    let other = AcquireOptions {
        wait: lease.ttl() * 3 / 2,
        ..once(LONG_TTL)
    };
    assert!(client.acquire_with("a", other).await.unwrap_err().is_held());
    assert!(!lease.is_lost() && lease.remaining() > Duration::ZERO);
    let (cancelled, token) = (lease.cancelled(), lease.token().clone());
    lease.release().await.unwrap();
    assert!(cancelled.is_cancelled());
    assert!(client.renew(&fence("a"), &token).await.unwrap_err().is_lost());
    // A lease that is dropped is released in the background.
    drop(client.acquire("a", LONG_TTL).await.unwrap());
    drop(client.acquire("a", LONG_TTL).await.unwrap());
}

#[tokio::test]
async fn outage_fails_finish_but_no_release() {
    let gateway = sqlite_gateway(|_| ()).await;
    let mut proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let impatient = Client::builder(&format!("http://{}", proxy.addr()))
        .retry_timeout(Duration::ZERO)
        .build()
        .unwrap();
    let lease = impatient.acquire("lease", LONG_TTL).await.unwrap();
    let job = impatient.acquire("job", LONG_TTL).await.unwrap();
    proxy.refuse(true).await;
    proxy.cut();
    lease.release().await.unwrap();
    job.finish(fencegate::Outcome::Succeeded).await.unwrap_err();
    let direct = client(gateway.port);
    assert!(
        direct
            .acquire_with("lease", once(LONG_TTL))
            .await
            .unwrap_err()
            .is_held()
    );
    proxy.refuse(false).await;
    for fence in ["lease", "job"] {
        let next = in_time(direct.acquire(fence, LONG_TTL)).await.unwrap();
        next.release().await.unwrap();
    }
}

#[tokio::test]
async fn lease_is_lost_when_an_operator_ends_it() {
    let gateway = sqlite_gateway(|config| config.allow_force_release = true).await;
    let client = client(gateway.port);
    let lease = client.acquire("a", SHORT_TTL).await.unwrap();
    client.force_release(&fence("a"), None).await.unwrap();
    let work = tokio::time::timeout(CONDITION_TIMEOUT, lease.run(std::future::pending::<()>())).await;
    assert!(matches!(
        work.expect("the work is stopped"),
        Err(ClientError::LeaseLost)
    ));
    assert!(lease.renew().await.unwrap_err().is_lost());
    let write = lease
        .put(&key("k"), vec![], "text/plain", WriteOptions::default())
        .await;
    assert!(matches!(write, Err(ClientError::LeaseLost)));
}

#[tokio::test]
async fn lease_is_lost_at_its_deadline_while_the_gateway_is_silent() {
    let gateway = sqlite_gateway(|_| ()).await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let lease = client(proxy.addr().port()).acquire("a", SHORT_TTL).await.unwrap();
    proxy.pause();
    let (started, remaining) = (Instant::now(), lease.remaining());
    tokio::time::timeout(CONDITION_TIMEOUT, lease.lost())
        .await
        .expect("it is lost");
    // A renewal that was answered just before may have moved the deadline by one TTL at most.
    assert!(
        started.elapsed() < remaining + lease.ttl(),
        "{:?}",
        started.elapsed()
    );
    assert_eq!(lease.remaining(), Duration::ZERO);
    let direct = client(gateway.port);
    let next = direct.acquire("a", LONG_TTL).await.unwrap();
    proxy.resume();
    assert!(lease.is_lost() && matches!(lease.renew().await, Err(ClientError::LeaseLost)));
    direct.check(&fence("a"), next.token()).await.unwrap();
}

#[tokio::test]
async fn reading_the_remaining_time_does_not_end_an_overdue_lease() {
    let gateway = sqlite_gateway(|_| ()).await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let lease = client(proxy.addr().port()).acquire("a", SHORT_TTL).await.unwrap();
    proxy.pause();
    eventually(CONDITION_TIMEOUT, async || lease.remaining().is_zero()).await;
    proxy.resume();
    lease
        .put(&key("k"), vec![], "text/plain", WriteOptions::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn failed_renewals_are_repeated() {
    let gateway = sqlite_gateway(|_| ()).await;
    let mut proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let lease = client(proxy.addr().port())
        .acquire("a", Duration::from_secs(9))
        .await
        .unwrap();
    // Until after the first renewal.
    proxy.refuse(true).await;
    proxy.cut();
    eventually(CONDITION_TIMEOUT, async || {
        lease.remaining() < Duration::from_secs(5)
    })
    .await;
    proxy.refuse(false).await;
    eventually(CONDITION_TIMEOUT, async || {
        lease.remaining() > Duration::from_secs(6)
    })
    .await;
    assert!(!lease.is_lost());
}

/// Each renewal takes more than a quarter of the TTL, so they have to run at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_outlast_their_ttl_on_a_slow_network() {
    const TTL: Duration = Duration::from_secs(16);
    let gateway = sqlite_gateway(|_| ()).await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let client = client(proxy.addr().port());
    let mut leases = Vec::new();
    for number in 0..16 {
        leases.push(client.acquire(fence(&format!("f{number}")), TTL).await.unwrap());
    }
    proxy.delay(TTL / 8 + Duration::from_millis(50));
    let first_loss = futures::future::select_all(leases.iter().map(|lease| Box::pin(lease.lost())));
    assert!(
        tokio::time::timeout(TTL * 11 / 10, first_loss).await.is_err(),
        "a lease was lost"
    );
    proxy.delay(Duration::ZERO);
    for lease in leases {
        lease
            .put(&key("k"), vec![], "text/plain", WriteOptions::default())
            .await
            .unwrap();
        lease.release().await.unwrap();
    }
}

/// Starts a gateway in a separate process.
async fn start_process(program: &Program, port: &Port) -> (Process, Client) {
    let address = format!("127.0.0.1:{}", port.number());
    let (process, _) = program
        .serve(program.command(&["serve", "--listen", &address]))
        .await;
    (process, client(port.number()))
}

#[tokio::test]
async fn lease_outlives_a_gateway_that_is_killed_and_started_again() {
    let (program, port) = (Program::new(), Port::reserve());
    let (mut process, client) = start_process(&program, &port).await;
    let lease = client.acquire("a", LONG_TTL).await.unwrap();
    let short = client.acquire("b", SHORT_TTL).await.unwrap();
    process.kill9();
    tokio::time::timeout(CONDITION_TIMEOUT, short.lost())
        .await
        .expect("it is lost");
    assert!(!lease.is_lost());
    let (_process, _) = start_process(&program, &port).await;
    assert!(short.is_lost());
    let before = lease.remaining();
    lease.renew().await.unwrap();
    assert!(lease.remaining() > before);
    lease
        .put(&key("k"), b"v".to_vec(), "text/plain", WriteOptions::default())
        .await
        .unwrap();
    lease.release().await.unwrap();
}

async fn lease_after_a_long_wait_has_its_whole_ttl(backend: GatewayBackend) {
    let gateway = backend.gateway().await;
    let client = client(gateway.port);
    let first = client.acquire("a", LONG_TTL).await.unwrap();
    let held = client.acquire_with("a", once(LONG_TTL)).await.unwrap_err();
    assert!(held.is_held() && held.is_retryable(), "{held}");
    let (waiter, ttl) = (client.clone(), SHORT_TTL * 2);
    let waiter = tokio::spawn(async move { waiter.acquire("a", ttl).await });
    until_metric(&gateway.client(), "lease_requests_waiting 1").await;
    // Longer than the lease lasts: counted from the request, it would be over.
    tokio::time::sleep(ttl + Duration::from_millis(500)).await;
    assert!(!waiter.is_finished());
    first.release().await.unwrap();
    let lease = waiter.await.unwrap().unwrap();
    assert!(!lease.is_lost() && lease.remaining() <= lease.ttl());
    lease.renew().await.unwrap();
}

async fn abandoned_acquisition_leaves_the_fence_free(backend: GatewayBackend) {
    let gateway = backend.gateway().await;
    let client = client(gateway.port);
    // Dropped at any moment of an acquisition.
    for moment in 0..15 {
        let acquisition = client.acquire("a", LONG_TTL);
        drop(tokio::time::timeout(Duration::from_millis(2 * moment), acquisition).await);
        wait_for_releases().await;
    }
    let holder = client.acquire("a", LONG_TTL).await.unwrap();
    until_metric(&gateway.client(), "lease_requests_waiting 0").await;
    let waiter = client.clone();
    let waiter = tokio::spawn(async move { waiter.acquire("a", LONG_TTL).await });
    until_metric(&gateway.client(), "lease_requests_waiting 1").await;
    waiter.abort();
    let _ = waiter.await;
    wait_for_releases().await;
    holder.release().await.unwrap();
    drop(client.acquire("a", LONG_TTL).await.unwrap());
}

/// The gateway is a process, because the test blocks its own runtime.
#[tokio::test]
async fn lease_guards_a_pool_and_lasts_while_the_program_blocks() {
    use sqlx::Executor;
    let backend = testkit::Backend::postgres().await;
    let (program, port) = (Program::new(), Port::reserve());
    let address = format!("127.0.0.1:{}", port.number());
    let serve = program.command(&["serve", "--listen", &address, "--store", &backend.url]);
    let (_process, client) = (program.serve(serve).await, client(port.number()));
    let lease = client.acquire("a", SHORT_TTL * 2).await.unwrap();
    let db = lease.guard(&backend.pool());
    let blocking = async { std::thread::sleep(SHORT_TTL * 3) };
    lease.run(blocking).await.unwrap();
    assert!(!lease.is_lost());
    let nested = lease.run(client.acquire("a", LONG_TTL)).await.unwrap();
    assert!(nested.unwrap_err().to_string().contains("not re-entrant"));
    db.execute("create table held ()").await.unwrap();
    let fenced = lease.pool(&backend.pool()).await.unwrap();
    let mut kept = fenced.acquire().await.unwrap();
    kept.execute("drop table held").await.unwrap();
    backend.locks.force_release(&fence("a"), None).await.unwrap();
    let refusal = db.execute("create table lost ()").await.unwrap_err();
    assert!(fencegate::Error::from(refusal).needs_new_lease() && lease.is_lost());
    kept.execute("create table lost ()").await.unwrap_err();
    fenced.close_event().await;
}

#[tokio::test]
async fn once_reserves_the_fence_beyond_the_release() {
    let gateway = sqlite_gateway(|_| ()).await;
    let client = client(gateway.port);
    let options = || fencegate::AcquireOptions {
        once: Some(LONG_TTL),
        ..Default::default()
    };
    let lease = client.acquire_with("a", options()).await.unwrap();
    let token = lease.token().clone();
    lease.release().await.unwrap();
    let held = client.acquire_with("a", options()).await.unwrap_err();
    assert!(held.is_held() && !held.needs_new_lease(), "{held}");
    assert!(
        client
            .check(&fence("a"), &token)
            .await
            .unwrap_err()
            .needs_new_lease()
    );
    assert!(
        client
            .renew(&fence("a"), &token)
            .await
            .unwrap_err()
            .needs_new_lease()
    );
    let slot = client.acquire_slot("b", 2, options()).await;
    assert!(matches!(slot, Err(ClientError::Request(_))), "{slot:?}");
}
