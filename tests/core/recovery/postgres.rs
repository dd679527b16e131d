//! Postgres, where it grants the leases itself. Programs reach it through a proxy, as they reach a cluster
//! through a load balancer.

use std::{path::Path, time::Duration};

use fencegate::{AcquireOptions, DatabaseError, Error};
use testkit::{
    Backend, Postgres, Proxy, Session,
    backend::name,
    eventually,
    eventually::CONDITION_TIMEOUT,
    postgres::{command, run},
};

use super::{RecoveryScenario, SecondLease};
use crate::database::durability::{interrupt, require_standby};

const LONG_TTL: Duration = Duration::from_secs(3600);

/// Of a client that repeats its request.
const REQUEST_NONCE: &str = "0123456789abcdef0123456789abcdef";

/// The primary, the proxy that leads to it, and a database on it that programs use through the proxy.
async fn start() -> (Postgres, Proxy, Backend) {
    let primary = Postgres::builder().keep_log().start().await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", primary.port())).await;
    let backend = Backend::at(&format!("postgres://postgres@{}/postgres", proxy.addr())).await;
    (primary, proxy, backend)
}

async fn lead_to(proxy: &mut Proxy, server: &Postgres) {
    proxy.lead_to(format!("127.0.0.1:{}", server.port())).await;
    proxy.cut();
}

/// Waits until the standby has every commit of the primary.
async fn until_caught_up(primary: &Postgres, standby: &mut Session) {
    let position = Session::open(&primary.url())
        .await
        .text("select pg_current_wal_lsn()")
        .await;
    standby
        .until(&format!("select pg_last_wal_replay_lsn() >= '{position}'"))
        .await;
}

/// Enters `f` with these tokens in SQL at every isolation level, and is refused.
async fn nothing_enters(server: &Postgres, scenario: &RecoveryScenario<'_>) {
    let mut session = Session::open(&server.url()).await;
    // A lease is shown as held if, and only if, its holder can renew it.
    let renewable = "select (select held from fencegate.fences where name = 'f') = (holder is not null and
                            fencegate.timeline() = timeline) from fencegate.current_token where name = 'f'";
    session
        .until(&format!("select coalesce(({renewable}), true)"))
        .await;
    for token in &scenario.tokens {
        for isolation in testkit::session::ISOLATION_LEVELS {
            session.begin(isolation).await;
            let refusal = session.enter("f", token).await.unwrap_err();
            assert!(["ZF001", "ZF002"].contains(&&*refusal), "{refusal}");
            session.must("rollback").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_promoted_with_every_commit() {
    let (mut primary, mut proxy, backend) = start().await;
    let standby = primary.start_standby().await;
    let mut session = Session::open(&standby.url()).await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    scenario.go_on().await;
    until_caught_up(&primary, &mut session).await;
    primary.kill9();
    assert_eq!(session.text("select pg_promote()").await, "t");
    lead_to(&mut proxy, &standby).await;
    nothing_enters(&standby, &scenario).await;
    scenario.end(SecondLease::IsOver).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_promoted_without_the_last_commits() {
    let (mut primary, mut proxy, backend) = start().await;
    let standby = primary.start_standby().await;
    let mut session = Session::open(&standby.url()).await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    until_caught_up(&primary, &mut session).await;
    cut_off(&mut session).await;
    scenario.go_on().await;
    primary.kill9();
    assert_eq!(session.text("select pg_promote()").await, "t");
    assert_eq!(
        session.text("select number from fencegate.current_token").await,
        "1",
        "the last commits arrived"
    );
    lead_to(&mut proxy, &standby).await;
    nothing_enters(&standby, &scenario).await;
    scenario.end(SecondLease::IsOver).await;
}

/// Stops the log at the standby, which then lacks all later commits.
async fn cut_off(standby: &mut Session) {
    standby.must("alter system set primary_conninfo = ''").await;
    standby.must("select pg_reload_conf()").await;
    standby
        .until("select count(*) = 0 from pg_stat_wal_receiver")
        .await;
}

/// The wait of its commit for a standby is cancelled, which Postgres reports as a success.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquisition_that_no_standby_has_gives_no_lease() {
    let (mut primary, mut proxy, backend) = start().await;
    let standby = primary.start_standby().await;
    let mut session = Session::open(&standby.url()).await;
    until_caught_up(&primary, &mut session).await;
    cut_off(&mut session).await;
    let mut admin = Session::open(&primary.url()).await;
    admin.must("set synchronous_commit = local").await;
    require_standby(&mut admin, &primary.url()).await;
    let acquire = || {
        let options = AcquireOptions {
            ttl: LONG_TTL,
            nonce: Some(REQUEST_NONCE.parse().unwrap()),
            ..AcquireOptions::default()
        };
        let locks = backend.locks.clone();
        tokio::spawn(async move { locks.acquire_grant(&name("f"), options).await })
    };
    let acquiring = acquire();
    interrupt(&mut admin, "pg_cancel_backend").await;
    let outcome = acquiring.await.unwrap();
    let is_unknown = matches!(outcome, Err(Error::Database(DatabaseError::OutcomeUnknown(_))));
    assert!(is_unknown, "{outcome:?}");

    primary.kill9();
    assert_eq!(session.text("select pg_promote()").await, "t");
    lead_to(&mut proxy, &standby).await;
    eventually(CONDITION_TIMEOUT, async || backend.store.check().await.is_ok()).await;
    let lease = backend.locks.try_acquire("f", LONG_TTL).await.unwrap();
    assert!(matches!(acquire().await.unwrap(), Err(Error::Held { .. })));
    backend.put("f", lease.token(), "k", "x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn database_is_restored_to_a_point_in_time() {
    let (mut primary, mut proxy, backend) = start().await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    Session::open(&primary.url())
        .await
        .must("select pg_create_restore_point('before')")
        .await;
    scenario.go_on().await;
    primary.kill9();
    let configuration = format!(
        "restore_command = 'cp {}/pg_wal/%f %p'\nrecovery_target_name = 'before'\nrecovery_target_action = 'promote'\n",
        primary.data().display()
    );
    let restored = Postgres::replay("recovery.signal", &configuration).await;
    let mut session = Session::open(&restored.url()).await;
    session.until("select not pg_is_in_recovery()").await;
    assert_eq!(
        session.text("select number from fencegate.current_token").await,
        "1"
    );
    lead_to(&mut proxy, &restored).await;
    nothing_enters(&restored, &scenario).await;
    scenario.end(SecondLease::IsOver).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_is_restarted() {
    let (mut primary, _proxy, backend) = start().await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    scenario.go_on().await;
    primary.kill9();
    primary.restart().await;
    nothing_enters(&primary, &scenario).await;
    scenario.end(SecondLease::GoesOn).await;
}

/// Copies the data folder while the server is down, and puts the copy back later.
async fn put_folder_back(primary: &mut Postgres, scenario: &mut RecoveryScenario<'_>) {
    let copy = primary.data().with_file_name("copy");
    let cp = |from: &Path, to: &Path| run(command("cp").arg("-a").arg(from).arg(to));
    primary.shut_down().await;
    cp(&primary.data(), &copy);
    primary.restart().await;
    scenario.go_on().await;
    primary.shut_down().await;
    std::fs::remove_dir_all(primary.data()).unwrap();
    cp(&copy, &primary.data());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_folder_is_put_back_and_recovered() {
    let (mut primary, _proxy, backend) = start().await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    put_folder_back(&mut primary, &mut scenario).await;
    run(command("touch").arg(primary.data().join("recovery.signal")));
    primary.set("restore_command", "false");
    primary.restart().await;
    let mut session = Session::open(&primary.url()).await;
    session.until("select not pg_is_in_recovery()").await;
    nothing_enters(&primary, &scenario).await;
    scenario.end(SecondLease::IsOver).await;
}

/// A documented limit: such a server cannot be told from one that was restarted. So the first client, whose
/// lease was over, can renew it. The second one is refused, and later leases are right.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_folder_that_is_put_back_and_started_looks_like_a_restart() {
    let (mut primary, _proxy, backend) = start().await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    put_folder_back(&mut primary, &mut scenario).await;
    primary.restart().await;
    nothing_enters(&primary, &scenario).await;
    let first = scenario.tokens.remove(0);
    eventually(CONDITION_TIMEOUT, async || backend.store.check().await.is_ok()).await;
    backend.locks.renew(&name("f"), &first).await.unwrap();
    // As the documentation says: force release every fence.
    backend.locks.force_release(&name("f"), None).await.unwrap();
    scenario.tokens.insert(0, first);
    scenario.end(SecondLease::IsOver).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_is_restored_into_the_same_cluster() {
    let (primary, _proxy, backend) = start().await;
    let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
    let dump = run(command("pg_dump").args(["--schema=fencegate", &primary.url()]));
    let folder = testkit::folder("dump");
    let file = folder.path().join("dump.sql");
    std::fs::write(&file, dump).unwrap();
    scenario.go_on().await;
    Session::open(&primary.url())
        .await
        .must("drop schema fencegate cascade")
        .await;
    let mut psql = command("psql");
    psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", &primary.url()]);
    run(psql.stdin(std::fs::File::open(&file).unwrap()));
    nothing_enters(&primary, &scenario).await;
    scenario.end(SecondLease::IsOver).await;
}

/// The table gets a new file, as in a copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_is_rewritten_or_emptied() {
    for change in [
        "vacuum full fencegate.current_token",
        "truncate fencegate.current_token",
    ] {
        let (primary, _proxy, backend) = start().await;
        let mut scenario = RecoveryScenario::begin(&backend, LONG_TTL).await;
        scenario.go_on().await;
        Session::open(&primary.url()).await.must(change).await;
        nothing_enters(&primary, &scenario).await;
        scenario.end(SecondLease::IsOver).await;
    }
}
