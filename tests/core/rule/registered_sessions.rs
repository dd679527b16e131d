//! Sessions that have called `enter_session`: the next holder terminates these, and no others.

use fencegate::Token;
use testkit::{Backend, Postgres, Session};

use crate::database::roles::database_of_ordinary_owner;

/// Returns a session that has entered the fence `f`, and has dropped its advisory locks.
async fn reset_session(url: &str) -> (Session, Token) {
    let mut session = Session::open(url).await;
    let token = session.take("f").await;
    assert_eq!(session.call("enter_session", "f", &token).await, Ok(true));
    session.must("discard all").await;
    (session, token)
}

async fn is_connected(observer: &mut Session, pid: i32) -> bool {
    observer
        .must(&format!("select from pg_stat_activity where pid = {pid}"))
        .await
        == 1
}

#[tokio::test]
async fn reset_session_is_gone_before_its_token_is_replaced() {
    let backend = Backend::postgres().await;
    let mut next = backend.session().await;
    for call in ["take('f')", "release('f', 'TOKEN')", "force_release('f')"] {
        // This transaction keeps a list of sessions from before the holder has connected.
        next.must("begin; select from pg_stat_activity").await;
        let (holder, token) = reset_session(&backend.url).await;
        let handover = format!(
            "select fencegate.{}; commit",
            call.replace("TOKEN", &token.expose())
        );
        next.must(&handover).await;
        assert!(
            !is_connected(&mut next, holder.pid).await,
            "the session outlived {call}"
        );
    }
}

#[tokio::test]
async fn calls_that_terminate_no_writer_leave_the_fence_of_a_reset_session_alone() {
    let backend = Backend::postgres().await;
    let (mut holder, token) = reset_session(&backend.url).await;
    let mut next = backend.session().await;
    let text = token.expose();
    let batch =
        format!("select fencegate.replace_tokens('{{f}}', '{{{text}}}', null, null, null, null, null, null)");
    assert_eq!(next.text(&batch).await, "{}");
    let release = format!("select fencegate.release('f', '{text}', end_writers => false)");
    assert_eq!(next.run(&release).await, Err("55006".into()));
    next.must("update fencegate.current_token set lock_ttl = '1 s', expires_at = now() - interval '1 h'")
        .await;
    assert_eq!(next.text("select fencegate.delete_idle_fences('0')").await, "0");
    holder.must("select").await;
}

#[tokio::test]
async fn session_stays_connected_in_whichever_transaction_it_has_left() {
    let backend = Backend::postgres().await;
    let mut next = backend.session().await;
    let mut holder = backend.session().await;
    for begin in ["begin", "begin isolation level serializable", "begin read only"] {
        let token = next.take("f").await;
        holder.call("enter_session", "f", &token).await.unwrap();
        holder.must(begin).await;
        holder.call("leave_session", "f", &token).await.unwrap();
        holder.must("rollback").await;
        next.take("f").await;
        assert!(is_connected(&mut next, holder.pid).await, "{begin}");
    }
    // It can enter again. Two entries need two exits.
    let token = next.take("f").await;
    for function in ["enter_session", "enter_session", "leave_session"] {
        holder.call(function, "f", &token).await.unwrap();
    }
    let registered =
        "select fencegate.registered_sessions(fencegate.token_lock(holder)) from fencegate.current_token";
    assert_eq!(next.must(registered).await, 1);
}

/// The Python client leaves like this after a script that has left its transaction open.
#[tokio::test]
async fn leaving_is_no_write_of_the_transaction_that_takes_over() {
    let backend = Backend::postgres().await;
    let mut holder = backend.session().await;
    let token = holder.take("f").await;
    holder.call("enter_session", "f", &token).await.unwrap();
    holder.must("begin").await;
    holder.enter("f", &token).await.unwrap();
    holder.call("leave_session", "f", &token).await.unwrap();
    let mut observer = backend.session().await;
    let access = "select fencegate.open_access(holder) from fencegate.current_token";
    assert_eq!(observer.text(access).await, "read");
    holder.must("commit").await;
    observer.take("f").await;
    holder.must("select").await;
}

#[tokio::test]
async fn rows_of_disconnected_sessions_are_deleted() {
    let backend = Backend::postgres().await;
    drop(reset_session(&backend.url).await);
    let (mut second, _) = reset_session(&backend.url).await;
    let pids = second
        .text("select string_agg(pid::text, ' ') from fencegate.fenced_session")
        .await;
    assert_eq!(pids, second.pid.to_string());
}

#[tokio::test]
async fn rows_of_replaced_tokens_do_not_pile_up() {
    const ROWS: &str = "select from fencegate.fenced_session";
    let backend = Backend::postgres().await;
    let mut holder = backend.session().await;
    for _ in 0..3 {
        let token = holder.take("f").await;
        let mut worker = backend.session().await;
        worker
            .must("set default_transaction_isolation = serializable")
            .await;
        worker.call("enter_session", "f", &token).await.unwrap();
    }
    assert_eq!(holder.must(ROWS).await, 1, "of closed sessions");

    let kept = holder.take("g").await;
    holder.call("enter_session", "g", &kept).await.unwrap();
    for _ in 0..3 {
        let token = holder.take("f").await;
        holder.call("enter_session", "f", &token).await.unwrap();
        holder.must("select pg_advisory_unlock_all()").await;
    }
    assert_eq!(holder.must(ROWS).await, 2, "of a session that never leaves");
    backend.session().await.take("g").await;
    holder.assert_terminated().await;
}

/// The owner of the schema may neither terminate the sessions of `app`, nor see when they began.
#[tokio::test]
async fn ordinary_role_terminates_its_reset_session_and_others_learn_the_grant() {
    let server = Postgres::start().await;
    let database = database_of_ordinary_owner(&server).await;
    let app = database.replace("postgres@", "app@");
    let (holder, _) = reset_session(&app).await;
    let owner = database.replace("postgres@", "owner@");
    let operator = fencegate::connect(&owner, None).await.unwrap();
    let error = operator.force_release("f", None).await.unwrap_err();
    assert!(
        error.to_string().contains("grant pg_signal_backend to owner"),
        "{error}"
    );
    let mut next = Session::open(&app).await;
    next.take("f").await;
    assert!(!is_connected(&mut next, holder.pid).await);
}

#[tokio::test]
async fn later_session_with_the_same_process_id_stays_connected() {
    let backend = Backend::postgres().await;
    drop(reset_session(&backend.url).await);
    let mut later = backend.session().await;
    let reuse = "update fencegate.fenced_session set pid = pg_backend_pid()";
    later.must(reuse).await;
    backend.session().await.take("f").await;
    assert_eq!(later.run("select").await, Ok(1), "the later session");
}

#[tokio::test]
async fn ordinary_roles_recognize_a_reused_process_id() {
    let server = Postgres::start().await;
    let database = database_of_ordinary_owner(&server).await;
    let url = |role: &str| database.replace("postgres@", &format!("{role}@"));
    let mut admin = Session::open(&database).await;
    for (grant, later_role, next_role) in [
        ("", "app", "app"),
        ("grant pg_signal_backend to owner", "other", "other"),
        ("grant pg_read_all_stats to owner", "app", "other"),
    ] {
        admin.must(grant).await;
        drop(reset_session(&url("app")).await);
        let mut later = Session::open(&url(later_role)).await;
        admin
            .must(&format!(
                "update fencegate.fenced_session set pid = {}",
                later.pid
            ))
            .await;
        Session::open(&url(next_role)).await.take("f").await;
        assert_eq!(later.run("select").await, Ok(1), "after {grant:?}");
    }
}
