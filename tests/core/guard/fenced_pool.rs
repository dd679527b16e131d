//! The fenced pool. `ways.rs` has the ways to write through it.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use sqlx::{
    SqlSafeStr,
    migrate::{Migration, MigrationType, Migrator},
};

use super::*;

const INSERT: &str = "insert into entry values (1)";
const KILL: &str = "select pg_terminate_backend(pg_backend_pid()), pg_sleep(60)";

#[tokio::test]
async fn pool_has_the_settings_and_hooks_of_the_applications_own() {
    let (backend, _, lease) = holder().await;
    let options = PgPoolOptions::new()
        .max_connections(1)
        .after_connect(|connection, _| {
            let settings = "set application_name to billing; set synchronous_commit to off";
            Box::pin(async move { connection.execute(settings).await.map(drop) })
        });
    let pool = options.connect(&backend.url).await.unwrap();
    let _busy = pool.acquire().await.unwrap();
    let db = lease.pool(&pool).await.unwrap();
    let settings =
        "select current_setting('application_name') || ' ' || current_setting('synchronous_commit')";
    let settings: String = sqlx::query_scalar(settings).fetch_one(&db).await.unwrap();
    assert_eq!(
        (&*settings, db.options().get_max_connections()),
        ("billing on", 1)
    );

    // A second call opens no second pool, unless the first one was closed.
    lease.pool(&pool).await.unwrap().close().await;
    assert!(db.is_closed());
    lease.pool(&pool).await.unwrap().execute(INSERT).await.unwrap();
}

#[tokio::test]
async fn pool_runs_migrations_and_writes_a_protected_table() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.pool(&pool).await.unwrap(), backend.session().await);
    session
        .must("select fencegate.protect('entry', fence => 'f')")
        .await;
    let migration = Migration::new(
        1,
        "entry".into(),
        MigrationType::Simple,
        INSERT.into_sql_str(),
        false,
    );
    Migrator::with_migrations(vec![migration]).run(&db).await.unwrap();
    // The table's trigger finds the token in a setting.
    db.execute("reset all").await.unwrap();
    db.execute("select add_entry(2)").await.unwrap();
    assert_eq!(rows(&mut session).await, "1 2");
}

#[tokio::test]
async fn pool_needs_no_more_round_trips_than_a_plain_one() {
    let (backend, _, lease) = holder().await;
    let (proxy, url) = proxy_to(&backend).await;
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = requests.clone();
    proxy.observe_requests(move |_| {
        counter.fetch_add(1, Relaxed);
    });
    let count = async |db: &PgPool| {
        let before = requests.load(Relaxed);
        sqlx::query("select $1").bind(1).execute(db).await.unwrap();
        let mut transaction = db.begin().await.unwrap();
        transaction.execute("select").await.unwrap();
        transaction.commit().await.unwrap();
        // sqlx pings a returned connection in the background.
        eventually(CONDITION_TIMEOUT, async || db.num_idle() == 1).await;
        requests.load(Relaxed) - before
    };
    let options: sqlx::postgres::PgConnectOptions = url.parse().unwrap();
    for (cache_size, pings) in [(100, true), (100, false), (1, true), (0, true)] {
        let options = options.clone().statement_cache_capacity(cache_size);
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .test_before_acquire(pings)
            .connect_lazy_with(options);
        let db = lease.pool(&pool).await.unwrap();
        // The first statements connect and prepare.
        count(&pool).await;
        count(&db).await;
        assert_eq!(count(&db).await, count(&pool).await, "a cache of {cache_size}");
    }
}

#[tokio::test]
async fn pool_prepares_no_statement_of_its_own() {
    let (_backend, pool, lease) = holder().await;
    let db = lease.pool(&pool).await.unwrap();
    for checkout in 1..=2 {
        let prepared = db.fetch_all("select statement from pg_prepared_statements").await;
        assert_eq!(prepared.unwrap().len(), 0, "checkout {checkout}");
    }
}

#[tokio::test]
async fn pool_runs_the_applications_before_acquire() {
    let (backend, _, lease) = holder().await;
    let options = PgPoolOptions::new().max_connections(1);
    let options = options.before_acquire(|connection, _| {
        Box::pin(async { connection.execute("set app.tenant = 7").await.map(|_| true) })
    });
    let db = lease
        .pool(&options.connect_lazy(&backend.url).unwrap())
        .await
        .unwrap();
    db.execute("set app.tenant = 1").await.unwrap();
    db.execute("select add_entry(current_setting('app.tenant')::int)")
        .await
        .unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "7");
}

#[tokio::test]
async fn session_that_has_dropped_its_locks_writes_nothing_stale() {
    let (backend, pool, _lease) = holder().await;
    let defaults = [
        ("default_transaction_read_only", "on"),
        ("synchronous_commit", "off"),
    ];
    let pool = PgPool::connect_lazy_with((*pool.connect_options()).clone().options(defaults));
    for unlock in ["discard all", "select pg_advisory_unlock_all()"] {
        let lease = backend.locks.acquire("g", LONG_TTL).await.unwrap();
        let mut kept = lease.pool(&pool).await.unwrap().acquire().await.unwrap();
        kept.execute(unlock).await.unwrap();
        kept.execute("set default_transaction_read_only = off")
            .await
            .unwrap();
        let durability = sqlx::query_scalar::<_, String>("show synchronous_commit");
        assert_eq!(durability.fetch_one(&mut *kept).await.unwrap(), "on");
        backend.locks.force_release(lease.fence(), None).await.unwrap();
        let late = kept.execute(INSERT).await;
        assert_eq!(rows(&mut backend.session().await).await, "", "{unlock}");
        assert!(lease.is_loss(&late.unwrap_err()).await);
    }
}

#[tokio::test]
async fn role_with_one_connection_can_use_both_pools() {
    let (backend, _, lease) = holder().await;
    let mut session = backend.session().await;
    let role = "create role app login connection limit 1;
                grant usage on schema fencegate to app; grant insert on entry to app";
    session.must(role).await;
    let pool = PgPoolOptions::new().max_connections(1);
    let pool = pool
        .connect_lazy(&backend.url.replace("postgres@", "app@"))
        .unwrap();
    let db = lease.pool(&pool).await.unwrap();
    db.execute(INSERT).await.unwrap();
    db.close().await;
    lease
        .guard(&pool)
        .execute("call add_two_entries(2)")
        .await
        .unwrap();
    assert_eq!(rows(&mut session).await, "1 2 3");
}

#[tokio::test]
async fn pool_warns_if_the_next_holder_may_not_terminate_its_sessions() {
    use tracing::instrument::WithSubscriber;

    let server = Postgres::start().await;
    let database = crate::database::roles::database_of_ordinary_owner(&server).await;
    let locks = fencegate::connect(&database, None).await.unwrap();
    let lease = locks.acquire("f", LONG_TTL).await.unwrap();
    let log_of = async |role: &str| {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
        let pool = PgPool::connect_lazy(&database.replace("postgres@", &format!("{role}@"))).unwrap();
        lease
            .pool(&pool)
            .with_subscriber(subscriber.finish())
            .await
            .unwrap();
        std::fs::read_to_string(log).unwrap()
    };
    let grant = "grant pg_signal_backend to owner";
    assert!(log_of("app").await.contains(grant));
    assert!(!log_of("owner").await.contains("blocks takeovers"));
    Session::open(&database).await.must(grant).await;
    assert!(!log_of("app").await.contains("blocks takeovers"));
    assert!(log_of("postgres").await.contains("not a superuser"));
}

#[tokio::test]
async fn only_the_errors_of_a_takeover_are_a_loss() {
    #[derive(Debug, thiserror::Error)]
    #[error("billing failed")]
    struct BillingError(#[source] Error);

    let (backend, pool, lease) = holder().await;
    let db = lease.pool(&pool).await.unwrap();
    let killed = db.execute(KILL).await.unwrap_err();
    assert!(!lease.is_loss(&killed).await);
    let mistake = db.execute("select 1 / 0").await.unwrap_err();
    let mut kept = db.acquire().await.unwrap();
    backend.session().await.take("f").await;
    let terminated = kept.execute(INSERT).await.unwrap_err();
    assert!(lease.is_loss(&terminated).await);
    let closed = db.execute(INSERT).await.unwrap_err();
    let refused = lease.guard(&pool).execute(INSERT).await.unwrap_err();
    for error in [terminated, closed, refused] {
        assert!(lease.is_loss(&error).await, "{error}");
        let wrapped = BillingError(error.into());
        assert!(lease.is_loss(&wrapped).await, "{wrapped:?}");
    }
    let spawned = tokio::spawn(async move { lease.is_loss(&mistake).await });
    assert!(!spawned.await.unwrap());
    assert_eq!(rows(&mut backend.session().await).await, "");
}

#[tokio::test]
async fn takeover_closes_the_pool() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.pool(&pool).await.unwrap(), backend.session().await);
    db.execute("select").await.unwrap();
    eventually(CONDITION_TIMEOUT, async || db.num_idle() == 1).await;
    session.take("f").await;
    assert_loss(db.execute(INSERT).await.unwrap_err());
    let error = db.execute(INSERT).await.unwrap_err();
    assert!(matches!(error, sqlx::Error::PoolClosed), "{error:?}");
    assert!(lease.is_lost() && !Error::from(error).is_retryable());
    assert_loss(lease.pool(&pool).await.unwrap_err());
    session
        .until("select sum(count) = 1 from fencegate.rejection")
        .await;
}

#[tokio::test]
async fn checkout_that_connects_after_a_takeover_fails_without_waiting() {
    let (backend, pool, lease) = holder().await;
    let db = lease.pool(&pool).await.unwrap();
    backend.session().await.take("f").await;
    let error = db.execute(INSERT).await.unwrap_err();
    assert!(error.to_string().contains("lease_is_over"), "{error}");
    assert!(lease.is_lost() && db.is_closed());
}

#[tokio::test]
async fn release_closes_the_pool_and_waits_for_its_transaction() {
    let (backend, pool, lease) = holder().await;
    let db = lease.pool(&pool).await.unwrap();
    let mut transaction = db.begin().await.unwrap();
    transaction.execute(INSERT).await.unwrap();
    lease.release().await.unwrap();
    db.close_event().await;
    transaction.commit().await.unwrap();
    wait_for_releases().await;
    drop(backend.locks.try_acquire("f", LONG_TTL).await.unwrap());
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn pool_of_several_leases_stops_with_the_first_loss() {
    let (backend, pool, _lease) = holder().await;
    let options = AcquireOptions {
        ttl: LONG_TTL,
        ..Default::default()
    };
    let leases = backend.locks.acquire_many(["a", "b"], options).await.unwrap();
    let work = async {
        let db = leases.pool(&pool).await.unwrap();
        db.execute(INSERT).await.unwrap();
        backend.locks.force_release(&name("b"), None).await.unwrap();
        db.execute("select add_entry(2)").await
    };
    assert_loss(leases.run(work).await.unwrap_err());
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn pool_writes_after_a_restart() {
    let (mut backend, pool, lease) = holder().await;
    let db = lease.pool(&pool).await.unwrap();
    db.execute("select").await.unwrap();
    backend.postgres.as_mut().unwrap().restart().await;
    db.execute(INSERT).await.unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn pool_is_refused_behind_a_pooler() {
    let (backend, _, lease) = holder().await;
    // A pooler rejects the proof, or drops it.
    for (mode, ignored) in [
        ("transaction", ""),
        ("transaction", ", options"),
        ("session", ", options"),
    ] {
        let ignored = format!("extra_float_digits{ignored}");
        let startup = format!("pool_mode={mode} {SQLX_STARTUP}");
        let pooler =
            PgBouncer::start_configured(backend.postgres.as_ref().unwrap(), 2, &ignored, &startup).await;
        let pool = PgPool::connect(&pooler.url()).await.unwrap();
        let error = lease.pool(&pool).await.unwrap_err();
        assert!(error.to_string().contains("use `guard`"), "{mode}: {error}");
        let locks = "select count(*) from pg_locks where locktype = 'advisory' and mode = 'ShareLock'";
        assert_eq!(backend.session().await.text(locks).await, "0");
    }
}

#[tokio::test]
async fn job_succeeds_only_if_its_pool_was_not_taken_over() {
    let (backend, pool, _lease) = holder().await;
    let job = async |lease: &Lease, is_taken_over| {
        let mut connection = lease.pool(&pool).await?.acquire().await?;
        if is_taken_over {
            backend.locks.force_release(lease.fence(), None).await?;
        }
        // The job ignores the error, and no checkout follows that would notice the loss.
        let _ = connection.execute(INSERT).await;
        Ok::<_, Error>(())
    };
    let once = backend
        .locks
        .once("periodic", LONG_TTL, async |lease| job(lease, true).await);
    assert_loss(once.await.unwrap_err());
    let run = |is_taken_over| {
        let work = async move |lease: &Lease| job(lease, is_taken_over).await;
        backend.locks.once_for("nightly", "2026-12-26", work)
    };
    assert_loss(run(true).await.unwrap_err());
    wait_for_releases().await;
    assert!(matches!(run(false).await.unwrap(), fencegate::Run::Ran(())));
    wait_for_releases().await;
    assert!(matches!(run(false).await.unwrap(), fencegate::Run::Skipped(_)));
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn job_that_is_completed_in_a_transaction_of_the_pool_outlives_a_takeover() {
    let (backend, pool, _lease) = holder().await;
    let job = async |lease: &Lease| {
        let mut transaction = lease.pool(&pool).await?.begin().await?;
        transaction.execute(INSERT).await?;
        lease.complete(&mut transaction).await?;
        transaction.commit().await?;
        backend.locks.force_release(lease.fence(), None).await?;
        Ok::<_, Error>(())
    };
    let run = || backend.locks.once_for("nightly", "2026-12-26", job);
    assert!(matches!(run().await.unwrap(), fencegate::Run::Ran(())));
    assert!(matches!(run().await.unwrap(), fencegate::Run::Skipped(_)));
}

#[tokio::test]
async fn leader_campaigns_again_after_a_takeover_and_after_an_outage() {
    let (backend, _, _lease) = holder().await;
    let (proxy, url) = proxy_to(&backend).await;
    let (pool, mut term) = (PgPool::connect(&url).await.unwrap(), 0);
    let work = async |lease: &Lease| {
        let mut connection = lease.pool(&pool).await?.acquire().await?;
        term += 1;
        match term {
            1 => drop(backend.locks.force_release(lease.fence(), None).await?),
            2 => proxy.cut(),
            3 => _ = connection.execute(KILL).await?,
            // A connection that was closed cleanly is no reason to run the work again.
            4 => {
                connection.close().await?;
                connection = lease.pool(&pool).await?.acquire().await?;
            }
            _ => {}
        }
        connection.execute("select 1 / 0").await?;
        Ok::<_, Error>(())
    };
    let error = backend.locks.lead("leader", LONG_TTL, work).await.unwrap_err();
    assert!(
        error.to_string().contains("division by zero") && term == 4,
        "{term}: {error}"
    );
}

#[tokio::test]
async fn leader_returns_its_error_after_an_idle_connection_was_retired_and_a_stranger_has_died() {
    let (backend, _, _lease) = holder().await;
    let options = PgPoolOptions::new().idle_timeout(std::time::Duration::from_millis(50));
    let pool = options.connect(&backend.url).await.unwrap();
    let mut terms = 0;
    let work = async |lease: &Lease| {
        terms += 1;
        assert_eq!(terms, 1, "the work was started again");
        let db = lease.pool(&pool).await?;
        db.execute("select").await?;
        assert_eq!(backend.session().await.run(KILL).await, Err("57P01".into()));
        while db.size() > 0 {
            backend.session().await.must("select pg_sleep(0.05)").await;
        }
        Err::<(), _>(Error::Option("the work's own".into()))
    };
    let error = backend.locks.lead("leader", LONG_TTL, work).await.unwrap_err();
    assert!(matches!(error, Error::Option(_)), "{error}");
}

#[tokio::test]
async fn leader_returns_its_error_after_a_restart_that_it_has_survived() {
    let (mut backend, pool, _lease) = holder().await;
    let mut server = backend.postgres.take().unwrap();
    let mut terms = 0;
    let work = async |lease: &Lease| {
        terms += 1;
        assert_eq!(terms, 1, "the work was started again");
        let db = lease.pool(&pool).await?;
        server.restart().await;
        db.execute(INSERT).await?;
        Err::<(), _>(Error::Option("the work's own".into()))
    };
    let error = backend.locks.lead("leader", LONG_TTL, work).await.unwrap_err();
    assert!(matches!(error, Error::Option(_)), "{error}");
}

#[tokio::test]
async fn job_succeeds_with_open_reads_and_idle_connections() {
    let (backend, _, _lease) = holder().await;
    let pool = PgPool::connect(&backend.url).await.unwrap();
    let job = async |lease: &Lease| {
        let db = lease.pool(&pool).await?;
        let in_pool = db.begin().await?;
        db.execute(INSERT).await?;
        Ok::<_, Error>((
            in_pool,
            lease.begin(&pool).await?,
            lease.guard(&pool).begin().await?,
        ))
    };
    let _readers = backend.locks.once_for("job", "2026-12-26", job).await.unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn pool_is_refused_on_a_standby() {
    let (backend, _, lease) = holder().await;
    let standby = backend.postgres.as_ref().unwrap().start_standby().await;
    let replica = PgPool::connect(&standby.url()).await.unwrap();
    let error = lease.pool(&replica).await.unwrap_err();
    assert!(error.to_string().contains("this server is a standby"), "{error}");
    assert!(!lease.is_lost());
}

#[tokio::test]
async fn leader_that_stops_during_a_slow_statement_hands_over() {
    const SLOW: &str = "select add_entry(1), pg_sleep(3600)";
    let (backend, pool, _lease) = holder().await;
    let is_running = async || {
        let sleeps = "select count(*) = 1 from pg_stat_activity where wait_event = 'PgSleep'";
        backend.session().await.until(sleeps).await;
    };
    let hands_over = async || {
        let next = tokio::time::timeout(CONDITION_TIMEOUT, backend.locks.acquire("leader", LONG_TTL));
        next.await.expect("a release").unwrap().release().await.unwrap();
        assert_eq!(rows(&mut backend.session().await).await, "");
    };

    let returns = async |lease: &Lease| {
        let db = lease.pool(&pool).await?;
        tokio::select! {
            result = db.execute(SLOW) => panic!("{result:?}"),
            () = is_running() => {}
        }
        // Lets sqlx begin to wait for the abandoned statement.
        tokio::task::yield_now().await;
        Ok::<_, Error>(())
    };
    backend.locks.lead("leader", LONG_TTL, returns).await.unwrap();
    hands_over().await;

    let is_dropped = async |lease: &Lease| Ok::<_, Error>(lease.guard(&pool).execute(SLOW).await?);
    tokio::select! {
        result = backend.locks.lead("leader", LONG_TTL, is_dropped) => panic!("{result:?}"),
        () = is_running() => {}
    }
    hands_over().await;
}
