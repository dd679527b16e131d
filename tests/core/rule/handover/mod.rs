//! Locked out before you begin: when a client has a fence, no transaction of an older holder can commit any
//! more.

mod fast_paths;
mod latency;

use std::time::{Duration, Instant};

use fencegate::Token;
use sqlx::{Executor, postgres::PgDatabaseError};
use testkit::{
    Backend, Postgres, Proxy, Session, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    session::{ISOLATION_LEVELS, sqlstate},
};

async fn backend() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin.must("create table entry (n int)").await;
    (backend, admin)
}

/// Has a handover wait so long before it disconnects a writer. The usual half second is too short for a test
/// that has to act in between.
pub(crate) async fn spare_writers_for(admin: &mut Session, time: &str) {
    admin
        .rewrite_function("end_writers", "least('500 ms'", &format!("least('{time}'"))
        .await;
}

/// Delays the last resorts of a handover by an hour: disconnecting all writers, and giving up. The handover
/// then succeeds only if it recognizes a stalled writer.
async fn delay_last_resorts(admin: &mut Session) {
    for delay in ["4 * pause", "7 * pause"] {
        admin
            .rewrite_function("end_writers", delay, "interval '1 h'")
            .await;
    }
}

/// A session whose transaction has entered `f` and written a row.
async fn writer(backend: &Backend, isolation: &str, token: &Token) -> Session {
    let mut session = backend.session().await;
    session.begin(isolation).await;
    session.enter("f", token).await.unwrap();
    session.must("insert into entry values (1)").await;
    session
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_holder_commits_before_the_handover_or_never() {
    let (backend, mut next) = backend().await;
    let mut token = next.take("f").await;
    let (mut before, mut never) = (0, 0);
    for round in 0..24 {
        next.must("truncate entry").await;
        let mut old = writer(&backend, ISOLATION_LEVELS[round % 3], &token).await;
        let commit = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(round as u64 * 40)).await;
            old.run("commit").await
        });
        token = next.take("f").await;
        let seen = next.run("select from entry").await;
        let committed = commit.await.unwrap().is_ok();
        assert_eq!(
            next.run("select from entry").await,
            seen,
            "round {round}: a commit after the handover"
        );
        assert_eq!(seen, Ok(usize::from(committed)), "round {round}");
        if committed {
            before += 1;
        } else {
            never += 1;
        }
    }
    assert!(
        before > 0 && never > 0,
        "{before} before, {never} never: one of the two orders was not tried"
    );
}

/// The next holder has replaced the token and not committed yet.
#[tokio::test]
async fn enter_waits_for_a_handover_and_is_refused() {
    let (backend, mut next) = backend().await;
    let mut admin = backend.session().await;
    for (isolation, refusal) in ISOLATION_LEVELS.iter().zip(["ZF001", "40001", "40001"]) {
        let token = next.take("f").await;
        let mut old = backend.session().await;
        old.begin(isolation).await;
        old.must("select from entry").await;
        next.begin("read committed").await;
        next.take("f").await;
        let pid = old.pid;
        let entering = tokio::spawn(async move { old.enter("f", &token).await });
        admin.until_blocked(pid).await;
        next.must("commit").await;
        assert_eq!(entering.await.unwrap(), Err(refusal.into()), "{isolation}");
    }
}

/// The transaction has a snapshot from before the handover.
#[tokio::test]
async fn enter_after_a_handover_is_refused_whatever_the_snapshot() {
    let (backend, mut next) = backend().await;
    for (isolation, refusal) in ISOLATION_LEVELS.iter().zip(["ZF001", "40001", "40001"]) {
        let token = next.take("f").await;
        let mut old = backend.session().await;
        old.begin(isolation).await;
        old.must("select from entry").await;
        next.take("f").await;
        assert_eq!(old.enter("f", &token).await, Err(refusal.into()), "{isolation}");
    }
}

#[tokio::test]
async fn renewals_and_writers_do_not_wait_for_each_other() {
    let (backend, mut holder) = backend().await;
    holder.must("set lock_timeout = '10 ms'").await;
    for isolation in ISOLATION_LEVELS {
        let token = holder.acquire(isolation).await;
        let mut session = backend.session().await;
        session.must("set lock_timeout = '10 ms'").await;
        session.begin(isolation).await;
        session.must("select from entry").await;
        assert_eq!(holder.call("renew", isolation, &token).await, Ok(true));
        // The row is newer than this snapshot, and the token is the same.
        assert_eq!(session.enter(isolation, &token).await, Ok(true), "{isolation}");
        assert_eq!(
            holder.call("renew", isolation, &token).await,
            Ok(true),
            "{isolation}"
        );
        session.must("insert into entry values (1); commit").await;
    }
}

/// The old holder keeps its transaction open. Its session is ended, and the next holder does not wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_writer_is_disconnected() {
    let (backend, mut next) = backend().await;
    delay_last_resorts(&mut next).await;
    for activity in [
        "",
        "select pg_sleep(600)",
        "do $$ begin loop perform 1; end loop; end $$",
    ] {
        let token = next.take("f").await;
        let mut old = writer(&backend, "read committed", &token).await;
        let stalled = tokio::spawn(async move {
            drop(old.run(activity).await);
            old
        });
        let taken = in_time(next.run("select fencegate.take('f')")).await;
        assert_eq!(taken, Ok(1), "{activity:?}");
        let mut old = stalled.await.unwrap();
        old.assert_terminated().await;
        assert_eq!(next.run("select from entry").await, Ok(0), "{activity:?}");
    }
}

/// The holder's release arrives after its writer was disconnected, and before the next client has the fence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_that_was_disconnected_learns_of_its_loss() {
    let (backend, mut holder) = backend().await;
    let log = "raise log 'fencegate: ended";
    holder
        .rewrite_function("end_writers", log, &format!("perform pg_sleep(2); {log}"))
        .await;
    for takeover in ["force_release", "take"] {
        let token = holder.take("f").await;
        let old = writer(&backend, "read committed", &token).await;
        let mut next = backend.session().await;
        let next = tokio::spawn(async move { next.must(&format!("select fencegate.{takeover}('f')")).await });
        let is_gone = format!(
            "select count(*) = 0 from pg_stat_activity where pid = {}",
            old.pid
        );
        holder.until(&is_gone).await;
        let release = format!(
            "select fencegate.release('f', '{}', false, failed => true)",
            token.expose()
        );
        assert_eq!(holder.text(&release).await, "f", "the lease outlived {takeover}");
        next.await.unwrap();
    }
}

/// No session can be disconnected, so the error names the place where an operator finds the transaction.
#[tokio::test]
async fn prepared_transaction_keeps_the_next_holder_out() {
    let server = Postgres::builder()
        .set("max_prepared_transactions", 1)
        .start()
        .await;
    let backend = Backend::on(server).await;
    let mut old = backend.session().await;
    let token = old.take("f").await;
    old.begin("read committed").await;
    old.enter("f", &token).await.unwrap();
    old.must("prepare transaction 'p'").await;
    let take = sqlx::raw_sql("select fencegate.take('f')");
    let error = take.fetch_one(&mut old.connection).await.unwrap_err();
    let error = error.into_database_error().unwrap();
    let error = error.downcast_ref::<PgDatabaseError>();
    assert_eq!(error.code(), "55P03");
    assert!(error.hint().unwrap().contains("pg_prepared_xacts"), "{error:?}");
    old.must("rollback prepared 'p'").await;
    old.take("f").await;
}

/// The server sends rows to a client that does not read them: its machine is frozen, or the network is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_whose_client_does_not_read_is_disconnected() {
    let (backend, mut next) = backend().await;
    delay_last_resorts(&mut next).await;
    let token = next.take("f").await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", backend.postgres.as_ref().unwrap().port())).await;
    let mut old = Session::open(&format!("postgres://postgres@{}/postgres", proxy.addr())).await;
    old.begin("read committed").await;
    old.enter("f", &token).await.unwrap();
    old.must("insert into entry values (1)").await;
    proxy.pause_replies();
    let pid = old.pid;
    let reading = tokio::spawn(async move {
        old.run("select repeat('x', 1000) from generate_series(1, 1000000)")
            .await
    });
    next.until(&format!(
        "select wait_event = 'ClientWrite' from pg_stat_activity where pid = {pid}"
    ))
    .await;
    in_time(next.take("f")).await;
    proxy.resume();
    // The server has no room to send its reason.
    let error = reading.await.unwrap().unwrap_err();
    assert!(error.starts_with("error communicating with database"), "{error}");
    assert_eq!(next.run("select from entry").await, Ok(0));
}

/// The old holder goes on to begin transactions, two at a time, without a gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_writers_do_not_delay_a_handover() {
    let (backend, mut next) = backend().await;
    spare_writers_for(&mut next, "1 h").await;
    let token = next.take("f").await;
    let writers: Vec<_> = (0..2)
        .map(|i| {
            let (url, token) = (backend.url.clone(), token.clone());
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(25 * i)).await;
                let mut session = Session::open(&url).await;
                loop {
                    session.begin("read committed").await;
                    if let Err(refusal) = session.enter("f", &token).await {
                        return refusal;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    session
                        .must(&format!("insert into entry values ({i}); commit"))
                        .await;
                }
            })
        })
        .collect();
    next.until("select count(distinct n) = 2 from entry").await;
    in_time(next.take("f")).await;
    for writer in writers {
        assert_eq!(writer.await.unwrap(), "ZF001");
    }
}

/// Each time that the handover stops waiting for a moment, writers that queue behind it get in.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_that_enter_during_a_handover_are_disconnected_too() {
    let (backend, mut next) = backend().await;
    let token = next.take("f").await;
    let first = writer(&backend, "read committed", &token).await;
    let started = Instant::now();
    let handover = tokio::spawn(async move { next.take("f").await });
    let mut others = Vec::new();
    while started.elapsed() < Duration::from_millis(700) {
        let (pool, token) = (backend.pool(), token.clone());
        others.push(tokio::spawn(async move {
            let mut transaction = pool.begin().await?;
            sqlx::query("select fencegate.enter('f', $1)")
                .bind(token.expose())
                .execute(&mut *transaction)
                .await?;
            transaction.execute("select pg_sleep(600)").await?;
            transaction.commit().await
        }));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // A handover that does not get past the writers fails after four seconds.
    in_time(handover).await.unwrap();
    drop(first);
    for other in others {
        let error = other.await.unwrap().unwrap_err();
        assert!(["ZF001", "57P01"].contains(&&*sqlstate(&error)), "{error}");
    }
}

/// Its transaction keeps the fence from all others until it commits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_does_not_commit_its_acquisition_is_disconnected() {
    let (backend, mut frozen) = backend().await;
    frozen
        .must("set idle_in_transaction_session_timeout = '1 h'")
        .await;
    frozen.begin("read committed").await;
    frozen.acquire("f").await;
    let limit = frozen.text("show idle_in_transaction_session_timeout").await;
    assert_eq!(limit, "3s", "the session may stay idle");
    let mut next = backend.session().await;
    eventually(CONDITION_TIMEOUT, async || {
        next.run("select from (select fencegate.acquire('f')) a (token) where token is not null")
            .await
            == Ok(1)
    })
    .await;
    frozen.assert_terminated().await;
}

/// Its row lock would keep the fence from all others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_does_not_commit_its_renewal_is_disconnected() {
    let (backend, mut frozen) = backend().await;
    delay_last_resorts(&mut frozen).await;
    let token = frozen.acquire("f").await.expose();
    frozen.expire("f").await;
    frozen.begin("read committed").await;
    let renewal = format!("select fencegate.renew('f', '{token}')");
    assert_eq!(frozen.text(&renewal).await, "t");
    // Only the handover may end this session.
    frozen
        .must("set idle_in_transaction_session_timeout = '1 h'")
        .await;
    let mut next = backend.session().await;
    in_time(next.acquire("f")).await;
    frozen.assert_terminated().await;
}

/// Another client has seen the lease expire, and waits for the holder's transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_that_is_renewed_during_a_handover_stays() {
    let (backend, mut holder) = backend().await;
    let mut next = backend.session().await;
    let mut admin = backend.session().await;
    spare_writers_for(&mut admin, "1 h").await;
    let token = holder.acquire("f").await.expose();
    admin.expire("f").await;
    holder.begin("read committed").await;
    holder
        .must(&format!("select fencegate.renew('f', '{token}')"))
        .await;
    let pid = next.pid;
    let acquiring = in_time(tokio::spawn(async move {
        next.value("select fencegate.acquire('f')").await
    }));
    admin.until_blocked(pid).await;
    holder.must("commit").await;
    assert_eq!(acquiring.await.unwrap(), None);
    assert_eq!(holder.enter("f", &token.parse().unwrap()).await, Ok(true));
}

/// The holder was suspended, and renews its lease while another client already waits for its transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_of_a_lease_that_is_renewed_during_a_handover_goes_on() {
    let (backend, mut next) = backend().await;
    let mut admin = backend.session().await;
    spare_writers_for(&mut admin, "3 s").await;
    for _ in 0..2 {
        let token = admin.acquire("f").await.expose();
        let mut old = writer(&backend, "read committed", &token.parse().unwrap()).await;
        admin.expire("f").await;
        let pid = next.pid;
        let acquiring =
            tokio::spawn(async move { (next.value("select fencegate.acquire('f')").await, next) });
        admin.until_blocked(pid).await;
        // With this pause before its commit, a renewal that has queued behind the handover is always too late.
        let renewal = format!("select fencegate.renew('f', '{token}', '1 h'), pg_sleep(0.5)");
        assert_eq!(admin.text(&renewal).await, "t");
        let (acquired, session) = acquiring.await.unwrap();
        assert_eq!(acquired, None);
        next = session;
        old.must("commit").await;
        admin.must("select fencegate.force_release('f')").await;
    }
}

/// Each transaction ends by itself, but not before the handover has stopped waiting for a moment, and then the next one has begun.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_that_goes_on_writing_is_disconnected() {
    let (backend, mut next) = backend().await;
    let token = next.take("f").await;
    let writers: Vec<_> = (0..4)
        .map(|i| {
            let (url, token) = (backend.url.clone(), token.clone());
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(200 * i)).await;
                loop {
                    let mut session = Session::open(&url).await;
                    while session.run("begin").await.is_ok() {
                        match session.enter("f", &token).await {
                            Err(refusal) if refusal == "ZF001" => return,
                            Err(_) => break,
                            Ok(_) => drop(session.run("select pg_sleep(0.8); commit").await),
                        }
                    }
                }
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    // A handover that does not get past the writers fails after four seconds.
    in_time(next.take("f")).await;
    for writer in writers {
        writer.await.unwrap();
    }
}

/// A client asks again, because the answer was lost, while its first request still waits for a stalled
/// writer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_during_a_handover_gets_the_same_token() {
    let (backend, mut next) = backend().await;
    let mut token = next.take("f").await;
    for pause in [10, 250, 490] {
        let stalled = writer(&backend, "read committed", &token).await;
        let nonce = next.text("select gen_random_uuid()").await;
        let requests: Vec<_> = (0..2)
            .map(|i| {
                let (url, sql) = (
                    backend.url.clone(),
                    format!("select fencegate.take('f', nonce => '{nonce}')"),
                );
                tokio::spawn(async move {
                    let mut session = Session::open(&url).await;
                    tokio::time::sleep(Duration::from_millis(i * pause)).await;
                    session.value(&sql).await
                })
            })
            .collect();
        let mut answers = Vec::new();
        for request in requests {
            answers.push(request.await.unwrap());
        }
        drop(stalled);
        token = next
            .text(&format!("select fencegate.take('f', nonce => '{nonce}')"))
            .await
            .parse()
            .unwrap();
        for answer in answers {
            assert_eq!(answer, Some(token.expose()), "{pause} ms apart");
        }
    }
}
