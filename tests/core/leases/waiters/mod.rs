//! Clients in SQL that wait for fences, and that forget to commit: `acquire_many`, `is_guarded`, and `release` without ending writers.

mod notifications;
mod slots;
mod suspension;

use testkit::{Backend, Session};

/// Keeps waiters in their queues, however slow the machine is.
const KEEP_PLACES: &str = "update fencegate.waiter set expires_at = clock_timestamp() + interval '1 h'";

/// Returns the nonce of the client with this number.
fn nonce(client: u32) -> String {
    format!("00000000-0000-0000-0000-{client:012}")
}

/// Asks for fences, as the client with this number, and returns the first token.
async fn ask(session: &mut Session, fences: &str, client: u32, waits: bool) -> Option<String> {
    let nonce = nonce(client);
    let request = format!(
        "select tokens[1] from fencegate.acquire_many('{{{fences}}}', '1 h', nonce => '{nonce}', waits => {waits})"
    );
    session.value(&request).await
}

async fn release(session: &mut Session, fence: &str, token: &str) {
    session
        .must(&format!("select fencegate.release('{fence}', '{token}')"))
        .await;
}

#[tokio::test]
async fn several_fences_are_acquired_together_or_not_at_all() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let b = session.acquire("b").await;
    assert_eq!(ask(&mut session, "a,b,c", 1, true).await, None);
    let held = "select string_agg(name, ',' order by name) from fencegate.fences where held";
    assert_eq!(session.text(held).await, "b");
    release(&mut session, "b", &b.expose()).await;

    // Each fence has a token of its own, in the order of the names, and a repeated request gets the same ones.
    let request = "select tokens from fencegate.acquire_many('{c,a,b}', '1 h', nonce => '00000000-0000-0000-0000-000000000001')";
    let tokens = session.text(request).await;
    assert_eq!(session.text(request).await, tokens);
    assert_eq!(session.text(held).await, "a,b,c");
    for (token, fence) in tokens.trim_matches(['{', '}']).split(',').zip(["c", "a", "b"]) {
        let released = session
            .text(&format!("select fencegate.release('{fence}', '{token}')"))
            .await;
        assert_eq!(released, "t");
    }
}

#[tokio::test]
async fn several_fences_are_reserved_together() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for (fences, is_job) in [("f", false), ("a,b", true)] {
        let run = format!(
            "select bool_and(fencegate.release(fence, token, job => {is_job}))
               from fencegate.acquire_many('{{{fences}}}', once => '1 h') granted,
                    unnest('{{{fences}}}'::text[], granted.tokens) held(fence, token)"
        );
        assert_eq!(session.text(&run).await, "t");
    }
    for fence in ["f", "a", "b"] {
        assert_eq!(
            ask(&mut session, fence, 1, false).await,
            None,
            "{fence} is not reserved"
        );
    }
    // A request that fails reserves nothing.
    let refused = "select tokens from fencegate.acquire_many('{c,f}', once => '1 h', waits => false)";
    assert_eq!(session.value(refused).await, None);
    session.acquire("c").await;
}

#[tokio::test]
async fn opposite_orders_do_not_deadlock() {
    let backend = Backend::postgres().await;
    let work = async |fences: &str, client: u32| {
        let mut session = backend.session().await;
        for round in 0..20 {
            while ask(&mut session, fences, client + 10 * round, true)
                .await
                .is_none()
            {}
            session
                .must("select fencegate.force_release('a'); select fencegate.force_release('b')")
                .await;
        }
    };
    tokio::join!(work("a,b", 1), work("b,a", 2));
}

#[tokio::test]
async fn waiters_take_turns() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let first = ask(&mut session, "f", 1, true).await.unwrap();
    assert_eq!(ask(&mut session, "f", 2, true).await, None);
    assert_eq!(ask(&mut session, "f", 3, true).await, None);
    release(&mut session, "f", &first).await;
    // The last holder and the third client come after the second one.
    session.must(KEEP_PLACES).await;
    assert_eq!(
        ask(&mut session, "f", 4, true).await,
        None,
        "a waiter was overtaken"
    );
    assert_eq!(ask(&mut session, "f", 3, true).await, None);
    // The second one gives up.
    session
        .must(
            "update fencegate.waiter set expires_at = clock_timestamp()
                where nonce = fencegate.waiter_id('00000000-0000-0000-0000-000000000002')",
        )
        .await;
    assert_eq!(ask(&mut session, "f", 4, false).await, None);
    let third = ask(&mut session, "f", 3, true).await.unwrap();
    release(&mut session, "f", &third).await;
    assert!(ask(&mut session, "f", 5, false).await.is_some());
}

#[tokio::test]
async fn holder_whose_answer_was_lost_does_not_wait_behind_others() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for fences in ["f", "a,b"] {
        let token = ask(&mut session, fences, 1, true).await;
        assert_eq!(ask(&mut session, fences, 2, true).await, None);
        assert_eq!(ask(&mut session, fences, 1, true).await, token);
    }
}

#[tokio::test]
async fn transaction_tells_whether_it_is_guarded() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let token = session.acquire("f").await;
    let is_guarded = "select fencegate.is_guarded('f')";
    session.enter("f", &token).await.unwrap();
    assert_eq!(session.text(is_guarded).await, "f", "with autocommit");
    session.begin("read committed").await;
    assert_eq!(session.text(is_guarded).await, "f");
    session.enter("f", &token).await.unwrap();
    assert_eq!(session.text(is_guarded).await, "t");
    assert_eq!(session.text("select fencegate.is_guarded('g')").await, "f");
    session.must("commit").await;
    assert_eq!(session.text(is_guarded).await, "f");
}

#[tokio::test]
async fn release_can_leave_an_open_transaction_alone() {
    let backend = Backend::postgres().await;
    let (mut writer, mut session) = (backend.session().await, backend.session().await);
    let token = session.acquire("f").await;
    writer.begin("read committed").await;
    writer.enter("f", &token).await.unwrap();
    let release = format!(
        "select fencegate.release('f', '{}', end_writers => false)",
        token.expose()
    );
    assert_eq!(session.run(&release).await, Err("55006".into()));
    writer.must("commit").await;
    assert_eq!(session.text(&release).await, "t");
}

#[tokio::test]
async fn waiter_needs_only_a_number_that_it_saw_in_the_queue() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    // The waiter comes at number 2, and its turn at 3.
    for (fence, over, place_lasts, is_granted) in [
        ("a", 2, "1 h", true),
        ("b", 1, "1 h", false),
        ("c", 2, "-1 s", false),
    ] {
        let earlier = session.acquire(fence).await.expose();
        release(&mut session, fence, &earlier).await;
        let held = session.acquire(fence).await.expose();
        assert_eq!(ask(&mut session, fence, 1, true).await, None);
        release(&mut session, fence, &held).await;
        let later = session.acquire(fence).await.expose();
        release(&mut session, fence, &later).await;
        let request = format!(
            "update fencegate.waiter set expires_at = now() + interval '{place_lasts}';
             select tokens[1] from fencegate.acquire_many('{{{fence}}}', nonce => '{}', over => {over})",
            nonce(1)
        );
        assert_eq!(session.value(&request).await.is_some(), is_granted, "{fence}");
    }
}
