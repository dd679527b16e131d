//! Leases from SQL: acquire, renew, release, force_release, take and wait.

mod aging;
mod history;
mod outside_leases;
mod plans;

use fencegate::Token;
use testkit::{Backend, Postgres, Session};

async fn backend() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let session = backend.session().await;
    (backend, session)
}

const IS_FREE_QUERY: &str = "select not held from fencegate.fences where name = 'f'";

#[tokio::test]
async fn one_client_at_a_time_holds_a_fence() {
    let (_backend, mut session) = backend().await;
    let first = session.acquire("f").await;
    assert_eq!(session.value("select fencegate.acquire('f')").await, None);
    assert_eq!(session.call("release", "f", &first).await, Ok(true));
    assert_eq!(session.call("release", "f", &first).await, Ok(false));
    let second = session.acquire("f").await;
    assert!(second.number() > first.number());
    assert_eq!(session.call("release", "f", &first).await, Ok(false));
    assert_eq!(session.value("select fencegate.acquire('f')").await, None);
}

#[tokio::test]
async fn expired_lease_is_renewed_until_another_client_has_acquired_the_fence() {
    let (_backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    let pass =
        |time| format!("update fencegate.current_token set expires_at = expires_at - interval '{time}'");
    for _ in 0..3 {
        session.must(&pass("40 min")).await;
        assert_eq!(session.value("select fencegate.acquire('f')").await, None);
        assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    }
    session.must(&pass("1 h")).await;
    assert_eq!(session.text(IS_FREE_QUERY).await, "t");
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    assert_eq!(session.value("select fencegate.acquire('f')").await, None);
    session.must(&pass("1 h")).await;
    let next = session.acquire("f").await;
    assert_eq!(session.call("renew", "f", &token).await, Ok(false));
    assert_eq!(session.call("renew", "f", &next).await, Ok(true));
}

#[tokio::test]
async fn renewal_can_change_the_ttl() {
    let (_backend, mut session) = backend().await;
    let token = session.text("select fencegate.acquire('f', '1 s')").await;
    let renew = format!("select fencegate.renew('f', '{token}', '1 h')");
    assert_eq!(session.text(&renew).await, "t");
    let lasts =
        "select ttl = '1 h' and expires_at > clock_timestamp() + interval '59 min' from fencegate.fences";
    assert_eq!(session.text(lasts).await, "t");
    assert_eq!(
        session.run(&renew.replace("1 h", "2 days")).await,
        Err("22023".into())
    );
}

/// A data folder that was put back from an old copy looks like this, and its leases are over.
#[tokio::test]
async fn lease_that_had_long_expired_before_a_restart_is_over() {
    let (mut backend, mut session) = backend().await;
    let (recent, old) = (session.acquire("recent").await, session.acquire("old").await);
    session
        .must("update fencegate.current_token set expires_at = clock_timestamp() - interval '9 min' where name = 'recent'")
        .await;
    session
        .must("update fencegate.current_token set expires_at = clock_timestamp() - interval '11 min' where name = 'old'")
        .await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut session = backend.session().await;
    assert_eq!(session.call("renew", "recent", &recent).await, Ok(true));
    assert_eq!(session.call("renew", "old", &old).await, Ok(false));
}

/// Its last writes may be lost, so the holder has to acquire and read again.
#[tokio::test]
async fn failover_ends_a_living_lease() {
    let backend = Backend::on(Postgres::builder().keep_log().start().await).await;
    let mut session = backend.session().await;
    let token = session.acquire("f").await;
    let written = session.text("select pg_current_wal_lsn()").await;
    let standby = backend.postgres.as_ref().unwrap().start_standby().await;
    let mut session = Session::open(&standby.url()).await;
    session
        .until(&format!("select pg_last_wal_replay_lsn() >= '{written}'"))
        .await;
    let shown =
        "select held and waiting is null and outcome = 'held' from fencegate.fences, fencegate.history";
    assert_eq!(session.text(shown).await, "t", "a standby shows the lease");
    session.must("select pg_promote()").await;
    assert_eq!(
        session.call("renew", "f", &token).await,
        Ok(false),
        "the lease goes on"
    );
    let next = session.value("select fencegate.acquire('f')").await;
    assert!(next.is_some(), "the fence is still held");
}

/// A worker with a fixed nonce was restarted, and its predecessor is only paused.
#[tokio::test]
async fn repeated_request_gets_a_new_token_after_expiry() {
    let (_backend, mut session) = backend().await;
    let request = "select fencegate.acquire('f', '1 h', nonce => '6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5')";
    let paused: Token = session.text(request).await.parse().unwrap();
    session.expire("f").await;
    let next: Token = session.text(request).await.parse().unwrap();
    assert!(next.number() > paused.number());
    session.begin("read committed").await;
    assert_eq!(session.enter("f", &paused).await, Err("ZF001".into()));
}

#[tokio::test]
async fn repeated_request_returns_the_same_token() {
    let (_backend, mut session) = backend().await;
    for function in ["acquire", "take"] {
        let nonce = session.text("select gen_random_uuid()").await;
        let request = format!("select fencegate.{function}('{function}', nonce => '{nonce}')");
        let token = session.text(&request).await;
        assert_eq!(session.text(&request).await, token);
        session
            .must(&format!("select fencegate.release('{function}', '{token}')"))
            .await;
        assert_ne!(
            session.text(&request).await,
            token,
            "a released token never comes back"
        );
    }
}

#[tokio::test]
async fn force_release_ends_the_lease_and_acquisitions_under_way() {
    let (_backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    let state = session.text("select number || ',' || quote_literal(server_run) || ',' || quote_literal(generation) from fencegate.fence_state('f')").await;
    let [number, run, generation] = state.split(',').collect::<Vec<_>>().try_into().unwrap();
    assert_eq!(session.text("select fencegate.force_release('f')").await, "t");
    assert_eq!(session.text("select fencegate.force_release('f')").await, "f");
    assert_eq!(session.call("renew", "f", &token).await, Ok(false));
    session.begin("read committed").await;
    assert_eq!(session.enter("f", &token).await, Err("ZF001".into()));
    session.must("rollback").await;
    // A client that had its lock before, and comes late.
    let take = format!(
        "select fencegate.take('f', over => {number}, server_run => {run}, generation => {generation})"
    );
    assert_eq!(session.value(&take).await, None);
    // With a number, a lease under another one stays.
    let next = session.acquire("f").await;
    let release = format!("select fencegate.force_release('f', {})", token.number());
    assert_eq!(session.text(&release).await, "f");
    assert_eq!(session.call("release", "f", &next).await, Ok(true));
}

#[tokio::test]
async fn take_compares_what_the_client_saw() {
    let (_backend, mut session) = backend().await;
    session.must("select fencegate.take('f', number => 100)").await;
    let state = "server_run => fencegate.server_run(), generation => (select generation from fencegate.fence_state('f'))";
    for (arguments, number) in [
        (format!("number => 100, {state}"), None),
        (format!("number => 99, {state}"), None),
        (format!("over => 99, {state}"), None),
        (format!("over => 101, {state}"), None),
        ("number => 200, server_run => 'another run'".to_owned(), None),
        ("number => 200, generation => gen_random_uuid()".to_owned(), None),
        (format!("number => 101, {state}"), Some("101")),
        (format!("over => 101, {state}"), Some("102")),
        // The number of a lock service whose numbers went back.
        (format!("number => 7, over => 102, {state}"), Some("103")),
        (String::new(), Some("104")),
    ] {
        let comma = if arguments.is_empty() { "" } else { ", " };
        let token = session
            .value(&format!(
                "select split_part(fencegate.take('f'{comma}{arguments}), '-', 1)"
            ))
            .await;
        assert_eq!(token.as_deref(), number, "{arguments}");
    }
}

#[tokio::test]
async fn reserved_fence_is_not_acquired_before_its_time_is_over() {
    let (mut backend, mut session) = backend().await;
    for (fence, function) in [("f", "acquire"), ("g", "take")] {
        let nonce = "nonce => '6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5'";
        let request = format!("select fencegate.{function}('{fence}', once => '10 min', {nonce})");
        let token: Token = session.text(&request).await.parse().unwrap();
        assert_eq!(session.text(&request).await, token.expose(), "a repeated request");
        assert_eq!(session.call("release", fence, &token).await, Ok(true));
        backend.postgres.as_mut().unwrap().restart().await;
        session = backend.session().await;
        assert_eq!(
            session
                .value(&format!("select fencegate.acquire('{fence}')"))
                .await,
            None
        );
        for early in ["", ", number => 1000", ", once => '1 h'"] {
            let early = format!("select fencegate.take('{fence}'{early})");
            // A null would have programs try again at once, and without end.
            assert_eq!(session.run(&early).await, Err("ZF007".into()), "{early}");
        }
        assert_eq!(
            session.text("select fencegate.delete_idle_fences('0 s')").await,
            "0"
        );
        let until = format!(
            "select not held and reserved_until = granted_at + interval '10 min' from fencegate.fences where name = '{fence}'"
        );
        assert_eq!(session.text(&until).await, "t");
        session
            .must("update fencegate.current_token set granted_at = granted_at - interval '10 min'")
            .await;
        let next: Token = session.text(&request).await.parse().unwrap();
        assert!(next.number() > token.number());
        let unused = format!(
            "select fencegate.release('{fence}', '{}', unused => true)",
            next.expose()
        );
        assert_eq!(session.text(&unused).await, "t");
        session.text(&request).await;
        assert_eq!(
            session
                .text(&format!("select fencegate.force_release('{fence}')"))
                .await,
            "t"
        );
        session.acquire(fence).await;
    }
}

/// With a null, a program that confuses the two would try again for ever.
#[tokio::test]
async fn number_of_the_fence_is_not_taken_for_that_of_a_lock() {
    let (_backend, mut session) = backend().await;
    for _ in 0..2 {
        let number = session
            .text("select number from fencegate.fence_state('f')")
            .await;
        let mistaken =
            format!("select fencegate.take('f', number => {number}, server_run => fencegate.server_run())");
        assert_eq!(session.run(&mistaken).await, Err("ZF007".into()));
        let token = session
            .text(&format!("select fencegate.take('f', over => {number})"))
            .await;
        assert_eq!(
            session.call("release", "f", &token.parse().unwrap()).await,
            Ok(true)
        );
    }
}

/// Without a ttl, the database does not learn when the lock of another service expires.
#[tokio::test]
async fn holder_of_a_lock_in_another_service_keeps_its_fence() {
    let (_backend, mut session) = backend().await;
    for end in ["release('f', '{token}')", "force_release('f')"] {
        let token = session
            .text("select fencegate.take('f', service => 'etcd')")
            .await;
        assert_eq!(
            session.run("select fencegate.acquire('f')").await,
            Err("ZF007".into())
        );
        let end = end.replace("{token}", &token);
        session.must(&format!("select fencegate.{end}")).await;
        let next = session.acquire("f").await;
        assert_eq!(session.call("release", "f", &next).await, Ok(true));
    }
}

/// The lock service gave the same lock to two clients, which both saw the fence before.
#[tokio::test]
async fn one_lock_gives_one_token() {
    let (backend, mut session) = backend().await;
    session.must("create table entry (n int)").await;
    for condition in ["number => 1000", "over => 1000"] {
        let take = format!(
            "select fencegate.take('f', {condition}, server_run => fencegate.server_run(), generation => generation)
               from fencegate.current_token where name = 'f'"
        );
        session.must("select from fencegate.fence_state('f')").await;
        let clients: Vec<_> = (0..8)
            .map(|_| {
                let (url, take) = (backend.url.clone(), take.clone());
                tokio::spawn(async move { Session::open(&url).await.value(&take).await })
            })
            .collect();
        let mut tokens = 0;
        for client in clients {
            tokens += usize::from(client.await.unwrap().is_some());
        }
        assert_eq!(tokens, 1, "{condition}");
    }
}

#[tokio::test]
async fn arguments_out_of_range_are_refused() {
    let (_backend, mut session) = backend().await;
    for (call, code) in [
        ("acquire('f', null)", "22023"),
        ("acquire('f', '99 ms')", "22023"),
        ("acquire('f', '25 h')", "22023"),
        ("acquire('f', '-1 s')", "22023"),
        ("acquire('f', nonce => null)", "22004"),
        ("acquire('f', once => '-1 s')", "22023"),
        ("take('f', once => '2 years')", "22023"),
        ("take('f', number => 4611686018427387905)", "22023"),
        ("take('f', nonce => null)", "22004"),
        ("force_release(null)", "ZF004"),
        ("fence_state(null)", "ZF004"),
    ] {
        assert_eq!(
            session.run(&format!("select fencegate.{call}")).await,
            Err(code.into()),
            "{call}"
        );
    }
    assert_eq!(session.run("select from fencegate.current_token").await, Ok(0));
}

#[tokio::test]
async fn error_names_the_argument_that_is_zero_or_negative() {
    let (_backend, mut session) = backend().await;
    // A free fence takes the fast path.
    session
        .must("select fencegate.release('f', fencegate.acquire('f'))")
        .await;
    for (call, argument) in [
        ("acquire('f', '0')", "ttl"),
        ("acquire_many('{f}', '-1 s')", "ttl"),
        ("acquire_many('{f}', once => '0')", "once"),
        ("take('f', ttl => '0')", "ttl"),
        ("acquire_slot('f', 1, '0')", "ttl"),
        ("acquire_slot('f', 0)", "slots"),
        ("acquire_slot('f', -1)", "slots"),
        ("acquire_slot('f', null)", "slots"),
        ("acquire_slot('f', 1001)", "slots"),
        ("renew_many('{f}', '{}')", "fences"),
    ] {
        let statement = sqlx::raw_sql(sqlx::AssertSqlSafe(format!("select fencegate.{call}")));
        let error = statement.execute(&mut session.connection).await.unwrap_err();
        let error = error.as_database_error().unwrap();
        assert_eq!(error.code().unwrap(), "22023", "{call}");
        assert!(error.message().starts_with(argument), "{call}: {error}");
    }
}

/// A fence that was released takes the fast path.
#[tokio::test]
async fn released_fence_is_not_acquired_over_another_number() {
    let (_backend, mut session) = backend().await;
    session
        .must("select fencegate.release('f', fencegate.acquire('f'))")
        .await;
    let late = session.value("select fencegate.acquire('f', over => 0)").await;
    assert_eq!(late, None, "a late request got the fence");
    session.text("select fencegate.acquire('f', over => 1)").await;
}

/// An older snapshot would hide the last holder's writes from the new one.
#[tokio::test]
async fn fence_changes_hands_at_read_committed_only() {
    let (_backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    session
        .must("select fencegate.release('released', fencegate.acquire('released'))")
        .await;
    for isolation in ["repeatable read", "serializable"] {
        for call in [
            "acquire('g')".to_owned(),
            "acquire('released')".to_owned(),
            "take('f')".into(),
            format!("release('f', '{}')", token.expose()),
        ] {
            session.begin(isolation).await;
            assert_eq!(
                session.run(&format!("select fencegate.{call}")).await,
                Err("25000".into()),
                "{call} at {isolation}"
            );
            session.must("rollback").await;
        }
        session
            .must(&format!("set default_transaction_isolation = '{isolation}'"))
            .await;
        assert_eq!(session.call("renew", "f", &token).await, Ok(true), "{isolation}");
    }
}

#[tokio::test]
async fn wait_returns_when_the_fence_is_free() {
    assert_wait_gets_the_fence("call fencegate.wait('f', '1 min')").await;
}

#[tokio::test]
async fn wait_without_a_timeout_sleeps_until_the_fence_is_free() {
    assert_wait_gets_the_fence("call fencegate.wait('f', null)").await;
}

async fn assert_wait_gets_the_fence(call: &'static str) {
    let (backend, mut holder) = backend().await;
    let token = holder.acquire("f").await;
    let mut waiter = backend.session().await;
    assert_eq!(waiter.value("call fencegate.wait('f', '200 ms')").await, None);
    let waiting = tokio::spawn(async move { waiter.value(call).await });
    holder
        .until("select count(*) = 1 from pg_stat_activity where wait_event = 'PgSleep'")
        .await;
    assert!(!waiting.is_finished());
    assert_eq!(holder.call("release", "f", &token).await, Ok(true));
    let next: Token = waiting
        .await
        .unwrap()
        .expect("the fence is free")
        .parse()
        .unwrap();
    assert!(next.number() > token.number());
}
