//! The record of the latest write that each protected table has refused.

use testkit::{
    Backend, Postgres, Session, folder,
    postgres::{command, run},
};

const TABLES: &str = r#"
    create schema "Shop"; create table "Shop"."In.voice" (); create table shared ();
    create table entry (day int) partition by list (day);
    create table entry_1 partition of entry for values in (1);
    create table payment (tenant text, note text); create table reported ();
    select fencegate.protect('"Shop"."In.voice"', 'billing'), fencegate.protect('entry', 'ledger'),
           fencegate.protect('shared', mode => 'optional'),
           fencegate.protect('payment', fence_column => 'tenant', fence_prefix => 'tenant:'),
           fencegate.protect('reported', 'billing', mode => 'report')"#;

const LATEST: &str =
    "select concat_ws(' ', protected_table, fence, reason) from fencegate.latest_table_refusal()
                       where at between now() - interval '5 min' and now()";
const COUNT: &str = "select count(*) from fencegate.latest_table_refusal()";
const ALL: &str = "select string_agg(concat_ws(' ', protected_table, reason, lost_fences), ', ')
                     from fencegate.table_refusals()";
const COPY: &str = "select fencegate.copy_table_refusal()";
const WITHOUT_TOKEN: &str = "insert into entry values (1)";

#[tokio::test]
async fn each_refusal_is_recorded_and_no_other_write() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must(TABLES).await;
    let stale = session.acquire("ledger").await;
    session.expire("ledger").await;
    let current = session.acquire("ledger").await;
    let [stale, current] = [stale, current].map(|token| token.expose());
    let accepted = format!(
        "insert into shared default values; insert into reported default values;
         select fencegate.enter('ledger', '{current}'); {WITHOUT_TOKEN}"
    );
    session.must(&accepted).await;
    let enter = format!("select 1; select fencegate.enter('ledger', '{stale}')");
    assert_eq!(session.run(&enter).await, Err("ZF001".into()));
    assert_eq!(session.text(COUNT).await, "0");

    let late = format!("set local fencegate.token = '{stale}'; insert into shared default values");
    let misplaced = format!("set local fencegate.token = '{current}'; insert into payment values ('7')");
    for (write, sqlstate, expected) in [
        (late.as_str(), "ZF001", "public.shared stale"),
        (
            "insert into entry_1 values (1)",
            "ZF003",
            "public.entry_1 ledger missing",
        ),
        ("truncate payment", "ZF006", "public.payment truncate"),
        (misplaced.as_str(), "ZF001", "public.payment other-fence"),
        (
            r#"set local quote_all_identifiers = on; delete from "Shop"."In.voice""#,
            "ZF003",
            r#""Shop"."In.voice" billing missing"#,
        ),
        (
            "alter table payment rename tenant to other; insert into payment values ('7')",
            "ZF003",
            "public.payment missing",
        ),
    ] {
        assert_eq!(session.run(write).await, Err(sqlstate.into()), "{write}");
        assert_eq!(session.text(LATEST).await, expected);
    }
    session.must("drop table payment").await;
    assert_eq!(session.text(LATEST).await, "missing");
    session.must("call fencegate.uninstall(force => true)").await;
}

#[tokio::test]
async fn each_table_keeps_its_latest_refusal() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must(TABLES).await;
    session
        .must("create role app; grant usage on schema fencegate to app")
        .await;
    for (write, expected) in [
        ("truncate payment", "public.payment truncate {}"),
        (
            WITHOUT_TOKEN,
            "public.entry missing {}, public.payment truncate {}",
        ),
        (
            "insert into payment values ('7')",
            "public.payment missing {}, public.entry missing {}",
        ),
    ] {
        session.run(write).await.unwrap_err();
        session.must("set role app").await;
        assert_eq!(session.text(ALL).await, expected, "before the copy");
        session.must(&format!("begin read only; {COPY}; commit")).await;
        session.must(COPY).await;
        assert_eq!(session.text(ALL).await, expected, "after the copy");
        let has_written = "select pg_current_xact_id_if_assigned() from fencegate.copy_table_refusal()";
        assert_eq!(session.value(has_written).await, None);
        session.must("reset role").await;
    }

    let old = "insert into fencegate.copied_refusal
               select -n, now() - interval '1 day', 'stale' from generate_series(1, 1000) n";
    session.must(old).await;
    session.run("truncate payment").await.unwrap_err();
    session.must(COPY).await;
    assert_eq!(session.must("table fencegate.copied_refusal").await, 1000);
    assert_eq!(session.text(LATEST).await, "public.payment truncate");
    session.must("call fencegate.uninstall()").await;
}

#[tokio::test]
async fn eight_tables_keep_their_refusals_without_a_copy() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for n in 1..=9 {
        let table = format!("create table t{n} (); select fencegate.protect('t{n}', 'billing')");
        session.must(&table).await;
    }
    let tables = "select string_agg(right(protected_table, 1), '') from fencegate.table_refusals()";
    // A table replaces its own record, or else the oldest one.
    for (refused, expected) in [("12333333333", "321"), ("456782", "28765431"), ("9", "92876543")] {
        for n in refused.chars() {
            assert_eq!(
                session.run(&format!("delete from t{n}")).await,
                Err("ZF003".into())
            );
        }
        assert_eq!(session.text(tables).await, expected);
    }
    session.must(COPY).await;
    assert_eq!(session.text(tables).await, "92876543", "after the copy");
}

#[tokio::test]
async fn refusal_gets_the_fences_whose_leases_were_lost_at_its_time() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must(TABLES).await;
    let fences = ["forced", "held", "later", "released", "taken"];
    let mut tokens = Vec::new();
    for fence in fences {
        tokens.push(session.acquire(fence).await);
    }
    session.expire("taken").await;
    let end = format!(
        "select fencegate.force_release('forced'), fencegate.force_release('later'), fencegate.acquire('taken'),
                fencegate.release('released', '{}', exit_code => 1);
         update fencegate.ended_lease set ended_at = now() + interval '1 h' where fence = 'later'",
        tokens[3].expose()
    );
    session.must(&end).await;
    let stale = format!("set local fencegate.token = '{}'", tokens[0].expose());
    for write in [WITHOUT_TOKEN, "insert into shared default values"] {
        let write = format!("{stale}; {write}");
        assert_eq!(session.run(&write).await, Err("ZF001".into()));
        session.must(COPY).await;
    }
    for (fence, token) in fences.iter().zip(&tokens) {
        let copy = format!(
            "select fencegate.copy_table_refusal('{fence}', {})",
            token.number()
        );
        session.must(&format!("{copy}; {copy}")).await;
    }
    assert_eq!(
        session.text(ALL).await,
        "public.shared stale {forced,taken}, public.entry stale {}"
    );
}

#[tokio::test]
async fn script_that_repairs_sequences_invents_no_refusal() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let repair = "select setval('fencegate.table_refusal', max(version)) from fencegate.migration";
    session.must(&format!("{repair}; {COPY}")).await;
    assert_eq!(session.text(COUNT).await, "0");
}

#[tokio::test]
async fn refusal_is_the_same_if_it_cannot_be_recorded() {
    let backend = Backend::postgres().await;
    let (mut session, mut other) = (backend.session().await, backend.session().await);
    session.must(TABLES).await;
    let refused = Err("ZF003".into());

    other
        .must("begin; alter sequence fencegate.table_refusal cache 1")
        .await;
    assert_eq!(
        session.run(WITHOUT_TOKEN).await,
        refused,
        "the sequence is locked"
    );
    other.must("rollback").await;

    let as_table = "select fencegate.refuse('missing', 'ledger', null, null, 'public.entry')";
    let read_only = format!("set transaction read only; {as_table}");
    assert_eq!(session.run(&read_only).await, refused);
    let without_right = format!(
        "create role app; grant usage on schema fencegate to app;
         grant execute on all functions in schema fencegate to app; set local role app; {as_table}"
    );
    assert_eq!(session.run(&without_right).await, refused);
    assert_eq!(session.text(COUNT).await, "0");
}

#[tokio::test]
async fn restored_dump_and_standby_name_the_same_table() {
    let server = Postgres::builder().keep_log().start().await;
    let mut session = Backend::at(&server.url()).await.session().await;
    session.must(TABLES).await;
    session.run("truncate payment").await.unwrap_err();
    session.must(COPY).await;
    assert_eq!(session.run(WITHOUT_TOKEN).await, Err("ZF003".into()));
    let copy = server.create_database().await;

    let folder = folder("dump");
    let file = folder.path().join("dump.sql");
    let dump = run(command("pg_dump").args(["--clean", "--if-exists", &server.url()]));
    std::fs::write(&file, dump).unwrap();
    let mut psql = command("psql");
    psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", &copy]);
    run(psql.stdin(std::fs::File::open(&file).unwrap()));
    let standby = server.start_standby().await;
    let written = session.text("select pg_current_wal_lsn()").await;
    let mut on_standby = Session::open(&standby.url()).await;
    on_standby
        .until(&format!("select pg_last_wal_replay_lsn() >= '{written}'"))
        .await;
    for url in [copy, standby.url()] {
        let mut session = Session::open(&url).await;
        assert_eq!(session.text(LATEST).await, "public.entry ledger missing");
        session.must(COPY).await;
        let both = "public.entry missing {}, public.payment truncate {}";
        assert_eq!(session.text(ALL).await, both);
        assert_eq!(session.must("select fencegate.awaited_fences()").await, 0);
    }
    assert_eq!(on_standby.run(WITHOUT_TOKEN).await, Err("25006".into()));
}
