//! The record that a write has carried a token of `fencegate run`.

use fencegate::Token;
use testkit::{Backend, Session};

use super::login_hashes::{log_in, open};

const LISTED: &str = "select string_agg(name, ' ' order by name) from fencegate.jobs_without_token()";

async fn has_arrived(session: &mut Session, fence: &str, token: &Token) -> bool {
    let watch = format!(
        "select has_arrived from fencegate.watch_job('{fence}', '{}')",
        token.expose()
    );
    session.text(&watch).await == "t"
}

/// Opens a session with the settings of `fencegate run`.
async fn job(backend: &Backend, token: &Token) -> Session {
    let mut session = backend.session().await;
    let settings = format!(
        "set fencegate.token = '{}'; set fencegate.arrival = pending",
        token.expose()
    );
    session.must(&settings).await;
    session
}

#[tokio::test]
async fn committed_write_to_a_table_in_any_mode_takes_a_job_off_the_list() {
    let (backend, mut session) = open().await;
    let tables = "create table enforced (); select fencegate.protect('enforced', 'enforced');
                  create table by_row (fence text default 'by_row');
                  select fencegate.protect('by_row', fence_column => 'fence');
                  create table reported ();
                  select fencegate.protect('reported', 'reported', mode => 'report')";
    session.must(tables).await;
    for (table, has_only_hash) in [
        ("t", false),
        ("t", true),
        ("enforced", false),
        ("by_row", false),
        ("reported", false),
    ] {
        let fence = if has_only_hash { "hash" } else { table };
        let token = session.take(fence).await;
        assert!(!has_arrived(&mut session, fence, &token).await);
        let mut job = if has_only_hash {
            log_in(&backend, &token).await
        } else {
            job(&backend, &token).await
        };
        let write = format!("insert into {table} default values");
        job.must(&format!("begin; {write}; rollback")).await;
        assert_eq!(session.text(LISTED).await, fence);
        job.must(&write).await;
        assert_eq!(session.value(LISTED).await, None, "{fence}");
        assert!(has_arrived(&mut session, fence, &token).await);
    }
}

#[tokio::test]
async fn other_holders_record_nothing_and_cannot_list_a_job() {
    let (_backend, mut session) = open().await;
    let stale = session.take("f").await;
    let token = session.take("f").await;
    session
        .must(&format!("select fencegate.watch_job('f', '{}')", stale.expose()))
        .await;
    session.must("begin").await;
    session.enter("f", &token).await.unwrap();
    session.must("insert into t values (1); commit").await;
    assert_eq!(session.run("table fencegate.token_arrival").await, Ok(0));
}

/// With a unique index, the second write would wait. With a read, a serializable one would fail.
#[tokio::test]
async fn sessions_of_a_job_do_not_conflict_and_leave_one_row() {
    let (backend, mut session) = open().await;
    for isolation in ["serializable", "repeatable read", "read committed"] {
        let token = session.take(isolation).await;
        let mut jobs = [job(&backend, &token).await, job(&backend, &token).await];
        for job in &mut jobs {
            job.begin(isolation).await;
            job.must("set local lock_timeout = '1min'; insert into t values (1)")
                .await;
        }
        // It does not see them yet, and must not lose them.
        assert!(!has_arrived(&mut session, isolation, &token).await);
        for job in &mut jobs {
            job.must("commit").await;
        }
        assert!(has_arrived(&mut session, isolation, &token).await);
    }
    assert_eq!(session.run("table fencegate.token_arrival").await, Ok(3));
    // A service may open sessions for months.
    let token = session.take("read committed").await;
    log_in(&backend, &token)
        .await
        .must("insert into t values (1)")
        .await;
    assert_eq!(session.run("table fencegate.token_arrival").await, Ok(3));
}

#[tokio::test]
async fn record_is_deleted_with_its_idle_fence_although_all_tables_are_published() {
    let (_backend, mut session) = open().await;
    session.must("create publication everything for all tables").await;
    let token = session.acquire("f").await;
    has_arrived(&mut session, "f", &token).await;
    assert_eq!(session.call("release", "f", &token).await, Ok(true));
    session.must("select fencegate.delete_idle_fences('0 s')").await;
    assert_eq!(session.run("table fencegate.token_arrival").await, Ok(0));
}
