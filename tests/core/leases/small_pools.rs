//! Acquisitions that compete for the connections of a small pool.

use std::sync::Arc;

use fencegate::{
    AcquireOptions, Locks,
    internal::{
        database::postgres::{PoolSize, connect},
        fence::{ShareRequest, postgres::PostgresFences},
    },
};
use futures::future::join_all;
use testkit::{Backend, Session, backend::name, eventually::CONDITION_TIMEOUT};

/// Returns locks on two connections. Each acquisition evaluates `delay` in the database.
async fn slowed_locks(backend: &Backend, session: &mut Session, delay: &str) -> Locks {
    let trigger = format!(
        "create function delay() returns trigger language plpgsql as 'begin perform {delay}; return new; end';
         create trigger delay after insert on fencegate.current_token for each row execute function delay()"
    );
    session.must(&trigger).await;
    let size = PoolSize {
        connections: 2,
        ..PoolSize::default()
    };
    Locks::new(
        Arc::new(PostgresFences::new(connect(backend.url.as_str(), &size).unwrap())),
        None,
    )
}

fn waiting() -> AcquireOptions {
    AcquireOptions {
        wait: 2 * CONDITION_TIMEOUT,
        ..AcquireOptions::default()
    }
}

/// All get a turn at once, and the last ones then queue for longer than the pool's timeout.
#[tokio::test]
async fn waiter_that_has_time_outlasts_the_acquisitions_that_use_the_pool() {
    let backend = Backend::postgres().await;
    let locks = slowed_locks(&backend, &mut backend.session().await, "pg_sleep(2)").await;
    let fences: Vec<_> = (0..8).map(|number| name(&format!("f{number}"))).collect();
    for grant in join_all(fences.iter().map(|fence| locks.acquire_grant(fence, waiting()))).await {
        grant.unwrap();
    }
}

#[tokio::test]
async fn blocked_acquisition_leaves_the_second_connection_to_another_one() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let locks = slowed_locks(&backend, &mut session, "pg_advisory_xact_lock_shared(1)").await;
    session.must("select pg_advisory_lock(1)").await;
    let fences = ["a", "b"].map(name);
    let acquisitions = join_all(fences.iter().map(|fence| locks.acquire_grant(fence, waiting())));
    let unblock = async {
        session
            .until("select count(*) = 2 from pg_locks where objid = 1 and not granted")
            .await;
        session.must("select pg_advisory_unlock(1)").await;
    };
    for grant in tokio::join!(acquisitions, unblock).0 {
        grant.unwrap();
    }
}

#[tokio::test]
async fn polls_of_share_leave_a_connection_to_holders() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let size = PoolSize {
        connections: 3,
        ..PoolSize::default()
    };
    let fences = PostgresFences::new(connect(backend.url.as_str(), &size).unwrap());
    let locks = Locks::new(Arc::new(fences), None);
    let lease = locks.acquire("a", CONDITION_TIMEOUT).await.unwrap();
    let block_polls = "
        create or replace function fencegate.share(
            slot text, total int, held int default 0, candidates text[] default '{}',
            sits_out boolean default false, out quota int, out free text[]
        ) language sql as $$ select 0, '{}'::text[] from pg_advisory_xact_lock_shared(1) $$;
        select pg_advisory_lock(1)";
    session.must(block_polls).await;
    let request = ShareRequest {
        slot: name("billing.slot-1"),
        total: 1,
        held: 0,
        candidates: Vec::new(),
        sits_out: false,
    };
    let renew = async {
        session
            .until("select count(*) >= 2 from pg_locks where objid = 1 and not granted")
            .await;
        lease.renew().await.unwrap();
        session.must("select pg_advisory_unlock(1)").await;
    };
    tokio::join!(join_all((0..3).map(|_| locks.fences().share(&request))), renew);
}
