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
    // It clears the setting in which the table's trigger finds the token.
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
    let _never = proxy.cut_on_request(move |_| counter.fetch_add(1, Relaxed) == usize::MAX);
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
    for cache_size in [100, 1, 0] {
        let options = options.clone().statement_cache_capacity(cache_size);
        let pool = PgPoolOptions::new().max_connections(1).connect_lazy_with(options);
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
async fn session_that_has_dropped_its_locks_is_not_used_again() {
    for unlock in ["discard all", "select pg_advisory_unlock_all()"] {
        let (backend, pool, lease) = holder().await;
        let db = lease.pool(&pool).await.unwrap();
        db.execute(unlock).await.unwrap();
        let mut kept = db.acquire().await.unwrap();
        backend.locks.force_release(lease.fence()).await.unwrap();
        kept.execute(INSERT).await.unwrap_err();
        assert_eq!(rows(&mut backend.session().await).await, "", "{unlock}");
    }
}

#[tokio::test]
async fn takeover_closes_the_pool() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.pool(&pool).await.unwrap(), backend.session().await);
    db.execute("select").await.unwrap();
    eventually(CONDITION_TIMEOUT, async || db.num_idle() == 1).await;
    session.take("f").await;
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
    backend.locks.try_acquire("f", LONG_TTL).await.unwrap();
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
        backend.locks.force_release(&name("b")).await.unwrap();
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
    for mode in ["pool_mode=transaction", "pool_mode=session"] {
        let pooler = PgBouncer::start_with_startup(backend.postgres.as_ref().unwrap(), 2, mode).await;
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
            backend.locks.force_release(lease.fence()).await?;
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
        backend.locks.force_release(lease.fence()).await?;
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
            1 => drop(backend.locks.force_release(lease.fence()).await?),
            2 => proxy.cut(),
            _ => {}
        }
        connection.execute("select 1 / 0").await?;
        Ok::<_, Error>(())
    };
    let error = backend.locks.lead("leader", LONG_TTL, work).await.unwrap_err();
    assert!(
        error.to_string().contains("division by zero") && term == 3,
        "{term}: {error}"
    );
}
