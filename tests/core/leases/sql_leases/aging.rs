//! Calls stay cheap while dead rows and old fences pile up. The tests count rows, which load does not change.

use testkit::Session;

use super::backend;

/// Returns how many rows and index entries of `current_token` these statements read.
async fn reads(session: &mut Session, statements: &str) -> i64 {
    let so_far = "select sum(pg_stat_get_xact_tuples_returned(oid)) from pg_class
                   where relnamespace = 'fencegate'::regnamespace and relname like 'current_token%'";
    session.must("begin").await;
    let before: i64 = session.text(so_far).await.parse().unwrap();
    session.must(statements).await;
    let after: i64 = session.text(so_far).await.parse().unwrap();
    session.must("rollback").await;
    after - before
}

#[tokio::test]
async fn holder_reads_no_former_leases_while_vacuum_is_held_back() {
    let (backend, mut session) = backend().await;
    let mut dump = backend.session().await;
    dump.must("begin isolation level repeatable read; select 1").await;
    session
        .must(
            "do $$ begin
                 for cycle in 1..300 loop
                     perform fencegate.release('f', fencegate.acquire('f'));
                     commit;
                 end loop;
             end $$",
        )
        .await;
    let token = session.acquire("f").await.expose();
    for function in ["enter", "renew", "release"] {
        let read = reads(
            &mut session,
            &format!("select fencegate.{function}('f', '{token}')"),
        )
        .await;
        assert!((1..10).contains(&read), "{function} read {read}");
    }
}

#[tokio::test]
async fn list_of_fences_in_use_reads_no_reservations_that_are_over() {
    let (_backend, mut session) = backend().await;
    session
        .must(
            "insert into fencegate.current_token (name, granted_at, once)
             select n, now() - n * interval '1 min' - interval '1 day', '1 h'
               from generate_series(1, 20000) n;
             select fencegate.acquire('held', '1 h');
             select fencegate.release('reserved', fencegate.acquire('reserved', once => '1 h'));
             analyze fencegate.current_token",
        )
        .await;
    for (condition, count) in [("held", 1), ("held or reserved_until > fencegate.clock()", 2)] {
        let list = format!("select * from fencegate.fences where {condition} order by name limit 100");
        assert_eq!(session.run(&list).await, Ok(count));
        let read = reads(&mut session, &list).await;
        assert!((1..100).contains(&read), "{condition}: {read}");
    }
}
