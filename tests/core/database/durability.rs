//! All or nothing: an acknowledged write or lease is durable, and an unknown outcome is reported as unknown.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use fencegate::{AcquireOptions, DatabaseError, Error, FencedTransaction, Isolation, Nonce};
use fencegate_gateway::store::StoreError;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::Executor;
use testkit::{Backend, Postgres, Session, backend::name, eventually, eventually::CONDITION_TIMEOUT};

const LONG_TTL: Duration = Duration::from_secs(3600);

/// Makes commits wait for a standby, and there is none. The setting is shown before all sessions know it, so
/// this returns when a commit is seen waiting.
pub async fn require_standby(admin: &mut Session, url: &str) {
    set_standby(admin, "missing").await;
    let mut probe = Session::open(url).await;
    let (pid, is_seen) = (probe.pid, Arc::new(AtomicBool::new(false)));
    let probing = tokio::spawn({
        let is_seen = is_seen.clone();
        async move {
            while !is_seen.load(Relaxed) {
                probe.must("select pg_logical_emit_message(true, '', '')").await;
            }
        }
    });
    admin.until(&waits_for_standby()).await;
    is_seen.store(true, Relaxed);
    admin.must(&format!("select pg_cancel_backend({pid})")).await;
    probing.await.unwrap();
}

async fn set_standby(admin: &mut Session, standby: &str) {
    admin
        .must(&format!(
            "alter system set synchronous_standby_names = '{standby}'"
        ))
        .await;
    admin.must("select pg_reload_conf()").await;
    admin
        .until(&format!(
            "select current_setting('synchronous_standby_names') = '{standby}'"
        ))
        .await;
}

fn waits_for_standby() -> String {
    "select count(*) = 1 from pg_stat_activity where wait_event = 'SyncRep'".into()
}

/// Ends the wait of the commit that waits for a standby: `pg_cancel_backend` or `pg_terminate_backend`.
pub async fn interrupt(admin: &mut Session, how: &str) {
    admin.until(&waits_for_standby()).await;
    admin
        .must(&format!(
            "select {how}(pid) from pg_stat_activity where wait_event = 'SyncRep'"
        ))
        .await;
}

async fn backend() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin
        .must("set synchronous_commit = local; create table entry (n int)")
        .await;
    (backend, admin)
}

/// Postgres reports success, with a warning. No standby may have the commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_whose_replication_wait_ends_has_an_unknown_outcome() {
    let (backend, mut admin) = backend().await;
    // Which hides the warning.
    admin.must("alter system set client_min_messages = error").await;
    admin.must("select pg_reload_conf()").await;
    admin
        .until("select current_setting('client_min_messages') = 'error'")
        .await;
    let token = backend.grant("f").await;
    let pool = backend.pool();
    for how in ["pg_cancel_backend", "pg_terminate_backend"] {
        let mut transaction = FencedTransaction::begin(&pool, &name("f"), &token, Isolation::default())
            .await
            .unwrap();
        transaction.execute("insert into entry values (1)").await.unwrap();
        require_standby(&mut admin, &backend.url).await;
        let commit = tokio::spawn(transaction.commit());
        interrupt(&mut admin, how).await;
        let committed = commit.await.unwrap();
        assert!(
            matches!(committed, Err(Error::Database(DatabaseError::OutcomeUnknown(_)))),
            "{how}: {committed:?}"
        );

        let write = tokio::spawn({
            let (store, write) = (
                backend.store.clone(),
                testkit::backend::put("f", &token, how, "x"),
            );
            async move { store.write(write).await }
        });
        interrupt(&mut admin, how).await;
        let written = write.await.unwrap();
        assert!(
            matches!(
                written,
                Err(StoreError::Database(DatabaseError::OutcomeUnknown(_)))
            ),
            "{how}: {written:?}"
        );
        set_standby(&mut admin, "").await;
    }
}

/// A failover could lose the lease, and another client get the fence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquisition_whose_replication_wait_ends_gives_no_lease() {
    let (backend, mut admin) = backend().await;
    let acquire = |nonce: Option<Nonce>| {
        let locks = backend.locks.clone();
        let options = AcquireOptions {
            ttl: LONG_TTL,
            nonce,
            ..AcquireOptions::default()
        };
        tokio::spawn(async move { locks.acquire_grant(&name("f"), options).await })
    };
    for how in ["pg_cancel_backend", "pg_terminate_backend"] {
        require_standby(&mut admin, &backend.url).await;
        let nonce = Nonce::random();
        // The repeated request finds the token there, and waits for the standby all the same.
        for _ in 0..3 {
            let acquiring = acquire(Some(nonce.clone()));
            interrupt(&mut admin, how).await;
            // After a terminated connection the client repeats the request by itself.
            if how == "pg_terminate_backend" {
                eventually(CONDITION_TIMEOUT, async || {
                    let waits =
                        "select pg_terminate_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'";
                    let _ = admin.run(waits).await;
                    acquiring.is_finished()
                })
                .await;
            }
            let acquired = acquiring.await.unwrap();
            assert!(
                matches!(acquired, Err(Error::Database(DatabaseError::OutcomeUnknown(_)))),
                "{how}: {acquired:?}"
            );
        }
        set_standby(&mut admin, "").await;
        let grant = acquire(Some(nonce)).await.unwrap().unwrap();
        backend.locks.release(&name("f"), &grant.token).await.unwrap();
    }
}

/// The release that came first was not replicated, and this one changes nothing itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_release_waits_for_the_standby() {
    let (backend, mut admin) = backend().await;
    let token = backend.grant("f").await;
    require_standby(&mut admin, &backend.url).await;
    for _ in 0..2 {
        let (locks, token) = (backend.locks.clone(), token.clone());
        let releasing = tokio::spawn(async move { locks.release(&name("f"), &token).await });
        interrupt(&mut admin, "pg_cancel_backend").await;
        let released = releasing.await.unwrap();
        assert!(
            matches!(released, Err(Error::Database(DatabaseError::OutcomeUnknown(_)))),
            "{released:?}"
        );
    }
    set_standby(&mut admin, "").await;
    assert!(!backend.locks.release(&name("f"), &token).await.unwrap());
}

#[tokio::test]
async fn read_only_transaction_waits_for_the_standby() {
    let (backend, mut admin) = backend().await;
    let mut session = backend.session().await;
    require_standby(&mut admin, &backend.url).await;
    let commit = session.run("begin read only; select fencegate.require_durable_commit(); commit");
    let waits = waits_for_standby();
    tokio::select! {
        committed = commit => panic!("the commit has not waited: {committed:?}"),
        () = admin.until(&waits) => {}
    }
    set_standby(&mut admin, "").await;
}

/// A message stops a consumer such as Debezium, if its transforms expect rows.
#[tokio::test]
async fn logical_decoding_sees_only_the_published_rows() {
    let server = Postgres::builder().set("wal_level", "logical").start().await;
    let backend = Backend::on(server).await;
    let mut session = backend.session().await;
    session
        .must("create table entry (n int); create publication entries for table entry")
        .await;
    session
        .must("select pg_create_logical_replication_slot('consumer', 'pgoutput')")
        .await;
    let token = backend.grant("f").await;
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    let renew_many = format!("select fencegate.renew_many('{{f}}', '{{{}}}')", token.expose());
    session.must(&renew_many).await;
    backend.delete("f", &token, "missing").await.unwrap();
    for was_held in [true, false] {
        assert_eq!(session.call("release", "f", &token).await, Ok(was_held));
    }
    session.must("insert into entry values (1)").await;
    // Without begins, commits and descriptions of tables. I is an insert, and M a message.
    let events = "
        select translate(string_agg(chr(get_byte(data, 0)), ''), 'BCR', '')
          from pg_logical_slot_get_binary_changes('consumer', null, null, 'proto_version', '1',
                                                  'publication_names', 'entries', 'messages', 'true')";
    assert_eq!(session.text(events).await, "I");
}

#[tokio::test]
async fn renewal_leaves_lastval_alone() {
    let (_backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    session
        .must("create sequence own start 41; select nextval('own')")
        .await;
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    assert_eq!(session.text("select lastval()").await, "41");
}

/// A client that goes away does not cancel its commit: the standby would lack rows that this server shows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_commit_goes_on_waiting_for_the_standby() {
    let (backend, mut admin) = backend().await;
    let token = backend.grant("f").await;
    let pool = backend.pool();
    let mut transaction = FencedTransaction::begin(&pool, &name("f"), &token, Isolation::default())
        .await
        .unwrap();
    transaction.execute("insert into entry values (1)").await.unwrap();
    require_standby(&mut admin, &backend.url).await;
    let commit = tokio::spawn(transaction.commit());
    admin.until(&waits_for_standby()).await;
    commit.abort();
    assert!(commit.await.unwrap_err().is_cancelled());
    admin.until(&waits_for_standby()).await;
    assert_eq!(admin.run("select from entry").await, Ok(0));
    set_standby(&mut admin, "").await;
    admin.until("select count(*) = 1 from entry").await;
}

/// A session waits for a lost standby even when its client is gone. Clients that try again must not use up all connections of the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_are_refused_while_many_wait_for_a_lost_standby() {
    let (backend, mut admin) = backend().await;
    // Postgres hides the waits of its own sessions from a login that has assumed a role.
    let roles = "create role app; grant usage on schema fencegate to app;
                 create role job login in role app; alter role job set role app";
    admin.must(roles).await;
    let url = backend.url.replace("postgres@", "job@");
    let locks = fencegate::connect(&url, None).await.unwrap();
    require_standby(&mut admin, &backend.url).await;
    let acquire = async |round: usize, client: usize| {
        let fence = format!("{round}-{client}");
        let acquired = locks.try_acquire(fence.as_str(), LONG_TTL).await;
        acquired.unwrap_err().to_string()
    };
    let mut round = 0;
    eventually(CONDITION_TIMEOUT * 2, async || {
        round += 1;
        let errors = futures::future::join_all((0..12).map(|client| acquire(round, client))).await;
        errors
            .iter()
            .all(|error| error.contains("synchronous_standby_names"))
    })
    .await;
    let waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
    let waiting: u32 = admin.text(waiting).await.parse().unwrap();
    assert!((8..=32).contains(&waiting), "{waiting}");
    // Reads go on, and so does everything once the standby is back.
    locks.fences().fences("", "", 10).await.unwrap();
    set_standby(&mut admin, "").await;
    admin
        .until("select count(*) = 0 from pg_stat_activity where wait_event = 'SyncRep'")
        .await;
    drop(locks.try_acquire("after", LONG_TTL).await.unwrap());
}

/// Pauses the process that writes asynchronous commits to the log. Despite its delay it does so at its start,
/// which may be late.
async fn pause_log_writer(admin: &mut Session) {
    let idle = "from pg_stat_activity where wait_event ilike 'WalWriterMain'";
    let mut pid = None;
    eventually(CONDITION_TIMEOUT, async || {
        pid = admin.value(&format!("select min(pid) {idle}")).await;
        pid.is_some()
    })
    .await;
    kill_process(
        Pid::from_raw(pid.unwrap().parse().unwrap()).unwrap(),
        Signal::STOP,
    )
    .unwrap();
}

/// The server's default is to answer before the disk has a commit. Leases and fenced writes ask for more.
#[tokio::test]
async fn leases_and_fenced_writes_survive_a_crash_where_commits_are_asynchronous() {
    let lazy = Postgres::builder()
        .set("synchronous_commit", "off")
        .set("wal_writer_delay", "10s")
        .start()
        .await;
    let mut backend = Backend::on(lazy).await;
    let mut server = backend.postgres.take().unwrap();
    let mut session = Session::open(&server.url()).await;
    pause_log_writer(&mut session).await;
    let tables = "create table entry (n int); create table lost (n int); checkpoint";
    session
        .must(&format!("set synchronous_commit = on; {tables}"))
        .await;
    // Postgres writes each full page of its log at once. So each step begins a page, and does not fill it.
    let new_page = "select pg_switch_wal()";
    session.must(new_page).await;
    let crash = async |server: &mut Postgres, expected: &str| {
        // The control: a small commit after all of them, which the crash loses.
        Session::open(&server.url())
            .await
            .must("insert into lost values (1)")
            .await;
        server.kill9();
        server.restart().await;
        let mut session = Session::open(&server.url()).await;
        assert_eq!(
            session.run("select from lost").await,
            Ok(0),
            "the crash lost nothing"
        );
        assert_eq!(session.text(expected).await, "t", "{expected}");
        pause_log_writer(&mut session).await;
        session.must(new_page).await;
        session
    };

    let mut session = Session::open(&server.url()).await;
    let token = session.acquire("f").await;
    let is_held = "select count(*) = 1 from fencegate.current_token where holder is not null";
    let mut session = crash(&mut server, is_held).await;
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    session.begin("read committed").await;
    session.enter("f", &token).await.unwrap();
    session.must("insert into entry values (1); commit").await;
    let mut session = crash(&mut server, "select count(*) = 1 from entry").await;
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    eventually(CONDITION_TIMEOUT, async || {
        backend.put("f", &token, "k", "x").await.is_ok()
    })
    .await;
    let mut session = crash(&mut server, "select count(*) = 1 from fencegate.record").await;
    assert_eq!(session.call("release", "f", &token).await, Ok(true));
    let mut session = crash(&mut server, "select holder is null from fencegate.current_token").await;
    let expiry = "select expires_at from fencegate.current_token";
    let acquire = "select fencegate.acquire('f', nonce => 'f81d4fae-7dec-41d0-a765-00a0c91e6bf6')";
    let token = session.text(acquire).await;
    for renew in [acquire, &format!("select fencegate.renew('f', '{token}')")] {
        session.text(renew).await;
        let expires_at = session.text(expiry).await;
        session = crash(&mut server, &format!("select ({expiry}) = '{expires_at}'")).await;
    }
}

/// Writers go on until the server is killed: each acknowledged write is there afterwards, and the leases go
/// on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_crashes() {
    let mut backend = Backend::on(Postgres::builder().durable().start().await).await;
    let mut server = backend.postgres.take().unwrap();
    let backend = Arc::new(backend);
    let options = AcquireOptions {
        ttl: LONG_TTL,
        ..AcquireOptions::default()
    };
    let mut leases = Vec::new();
    for i in 0..4 {
        leases.push(Arc::new(
            backend
                .locks
                .acquire_with(format!("f{i}").as_str(), options.clone())
                .await
                .unwrap(),
        ));
    }
    for round in 0..3 {
        let writers: Vec<_> = leases
            .iter()
            .map(|lease| {
                let (backend, lease) = (backend.clone(), lease.clone());
                tokio::spawn(async move {
                    let mut acknowledged = Vec::new();
                    loop {
                        let key = format!("{round}/{}", acknowledged.len());
                        if backend
                            .put(lease.fence().as_str(), lease.token(), &key, &key)
                            .await
                            .is_err()
                        {
                            return acknowledged;
                        }
                        acknowledged.push(key);
                    }
                })
            })
            .collect();
        // A writer sends its second record when the first one is acknowledged.
        let has_begun = format!("select count(*) > 0 from fencegate.record where key = '{round}/1'");
        backend.session().await.until(&has_begun).await;
        tokio::time::sleep(Duration::from_millis(150 + 100 * round)).await;
        server.kill9();
        let mut acknowledged = Vec::new();
        for writer in writers {
            acknowledged.push(writer.await.unwrap());
        }
        server.restart().await;
        assert!(
            acknowledged.iter().any(|keys| !keys.is_empty()),
            "no write was under way"
        );
        eventually(CONDITION_TIMEOUT, async || backend.store.check().await.is_ok()).await;
        for (lease, keys) in leases.iter().zip(&acknowledged) {
            for key in keys {
                assert_eq!(
                    backend.text(lease.fence().as_str(), key).await.as_ref(),
                    Some(key),
                    "an acknowledged write is lost"
                );
            }
            lease.renew().await.unwrap();
            backend
                .put(lease.fence().as_str(), lease.token(), "after", "x")
                .await
                .unwrap();
        }
    }
}
