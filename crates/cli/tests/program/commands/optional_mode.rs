//! Optional mode in the commands: `protect`, `status`, `doctor`, `migrate` and `serve`.

use fencegate::client::{Client, RowKey, WriteOptions};
use serde_json::json;
use testkit::{Backend, Postgres, Session, baseline::V0_1_12, postgres};

use crate::terminal::{Terminal, exit_status, json};

const PROTECT_ALL: &str = "fencegate protect --all-tables public --mode optional";

const MODES: &str = "
    select string_agg(table_name || ' ' || mode, ', ' order by table_name collate \"C\")
      from fencegate.protections()";

async fn open(tables: &str) -> (Backend, Session, Terminal) {
    // Otherwise the doctor finds the server unsafe.
    let backend = Backend::on(Postgres::builder().durable().migrated().start().await).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    let mut session = backend.session().await;
    session.must(tables).await;
    (backend, session, terminal)
}

async fn refuses_a_bad_token(session: &mut Session, write: &str) -> bool {
    let write = format!("set local fencegate.token = 'test'; {write}");
    session.run(&write).await == Err("ZF001".into())
}

#[tokio::test]
async fn table_changes_its_mode_and_status_shows_it() {
    let (_backend, mut session, terminal) = open("create table invoice (id int)").await;
    terminal.run("fencegate protect invoice --fence billing");
    let protect = "fencegate protect invoice --mode optional 2>&1";
    let done = "public.invoice refuses writes with a stale token, and accepts those without a token\n";
    let before = "fencegate: until now, public.invoice was protected by billing\n";
    assert_eq!(terminal.run(protect), format!("{before}{done}"));
    assert_eq!(terminal.run(protect), done);
    session.must("insert into invoice values (1)").await;

    for (change, mode) in [
        ("", "optional"),
        ("drop trigger fencegate_row_insert on invoice", "NOT PROTECTED"),
    ] {
        session.must(change).await;
        for status in [
            "fencegate status",
            "psql -XAt $DATABASE_URL -c 'select fencegate.status_report()'",
        ] {
            let status = terminal.run(status);
            assert!(
                status.contains(&format!("public.invoice  (any)  {mode}\n")),
                "{status}"
            );
        }
    }
    assert_eq!(
        terminal.run("fencegate protect invoice --fence billing 2>&1 >/dev/null"),
        "fencegate: until now, public.invoice was protected by any fence, in optional mode\n"
    );
}

#[tokio::test]
async fn only_optional_mode_goes_without_a_fence_or_a_table() {
    let (_backend, mut session, terminal) = open("create table invoice (id int)").await;
    for (arguments, status, message) in [
        ("invoice", 2, "--fence <NAME>"),
        ("invoice --mode enforce", 2, "--fence <NAME>"),
        ("invoice --mode report", 2, "--fence <NAME>"),
        (
            "invoice --mode optional --fence f",
            1,
            "optional mode takes no fence",
        ),
        ("--mode optional", 2, "name one table, or a schema"),
        ("--all-tables public", 2, "needs --mode optional"),
        ("--all-tables public --mode report", 2, "needs --mode optional"),
        ("--all-tables public --fence f", 2, "cannot be used with"),
        (
            "--all-tables public --mode optional invoice",
            2,
            "cannot be used with",
        ),
        (
            "--all-tables missing --mode optional",
            1,
            "there is no schema missing",
        ),
    ] {
        let error = terminal.fail(status, &format!("fencegate protect {arguments}"));
        assert!(error.contains(message), "{arguments}: {error}");
    }
    assert_eq!(session.value(MODES).await, None);
    for column in ["--fence-column id", "--fence-column id --fence-prefix tenant:"] {
        terminal.run(&format!("fencegate protect invoice --mode report {column}"));
    }
}

#[tokio::test]
async fn all_tables_are_protected_and_no_protection_is_replaced() {
    let (backend, mut session, terminal) = open(
        "create table \"Order Line\" (id int); create view lines as table \"Order Line\";
         create table document (id int); create table payment () inherits (document);
         create table entry (id int) partition by list (id);
         create table entry_1 partition of entry for values in (1);
         create table queue (id int); create schema other; create table other.note (id int);
         create table of_extension (); alter extension plpgsql add table of_extension;
         select fencegate.protect('payment', 'billing'),
                fencegate.protect('queue', mode => 'optional', operations => 'update')",
    )
    .await;
    let summary = json!({
        "schema": "public", "protected": ["public.\"Order Line\"", "public.entry", "public.document"],
        "already_optional": ["public.queue"], "other_protection": ["public.payment"], "failed": [],
        "left_out": [], "other_schemas": ["other"],
    });
    assert_eq!(json(&terminal.run(&format!("{PROTECT_ALL} --json"))), summary);

    let migration = "create table added (id int); create table entry_2 partition of entry default;
                     drop table queue; create table queue (id int)";
    session.must(migration).await;
    // A table that needs nothing is not locked.
    let mut writer = backend.session().await;
    writer.must("begin; insert into document values (1)").await;
    assert_eq!(
        terminal.run(PROTECT_ALL),
        "public.added is now in optional mode\npublic.entry is now in optional mode\n\
         public.queue is now in optional mode\npublic.payment keeps its other protection\n\
         these schemas have tables, too, and each needs its own --all-tables: other\n\
         tables in public: 3 newly protected, 3 protected already, 0 failed\n"
    );
    writer.must("rollback").await;
    assert_eq!(
        session.text(MODES).await,
        "Order Line optional, added optional, document optional, entry optional, payment enforce, \
         queue optional"
    );
    session
        .must("insert into added values (1); insert into queue values (1)")
        .await;
    for write in ["delete from added", "truncate entry_2", "update queue set id = 1"] {
        assert!(refuses_a_bad_token(&mut session, write).await, "{write}");
    }
    assert!(!refuses_a_bad_token(&mut session, "insert into queue values (1)").await);
    assert_eq!(session.run("delete from payment").await, Err("ZF003".into()));
}

#[tokio::test]
async fn tables_that_cannot_be_protected_are_named_and_the_others_are_protected() {
    let (backend, mut session, mut terminal) = open(
        "create role app login; grant usage on schema fencegate to app; grant all on schema public to app;
         create table a_foreign (id int); set role app;
         create table b_busy (id int); create table c_lost (id int); create table z_free (id int);
         create table d_whole (id int) partition by list (id); create table part (id int);
         select fencegate.protect('c_lost', 'f'), fencegate.protect('part', 'f');
         drop table c_lost; create table c_lost (id int); alter table d_whole attach partition part default;
         reset role",
    )
    .await;
    terminal.set_database(&backend.url.replace("postgres@", "app@"));
    let mut writer = backend.session().await;
    writer.must("begin; insert into b_busy values (1)").await;
    let output = terminal.run(&format!("{PROTECT_ALL} --lock-timeout 2s 2>&1; test $? = 1"));
    for line in [
        "cannot protect public.a_foreign: only the owner",
        "cannot protect public.b_busy: other transactions used the table",
        "cannot protect public.c_lost: it has lost another protection",
        "cannot protect public.d_whole: optional mode would weaken the protection of public.part",
        "1 newly protected, 0 protected already, 4 failed",
    ] {
        assert!(output.contains(line), "{output}");
    }
    assert_eq!(
        session.text(MODES).await,
        "c_lost enforce, part enforce, z_free optional"
    );
}

#[tokio::test]
async fn each_table_is_committed_by_itself_and_keeps_a_protection_that_it_gets_meanwhile() {
    let (backend, mut session, terminal) = open("create table a (id int); create table b (id int)").await;
    let mut migration = backend.session().await;
    migration.must("begin; select fencegate.protect('b', 'f')").await;
    let mut command = terminal.start(&format!("{PROTECT_ALL} --lock-timeout 1h"));
    let is_waiting = "select count(*) > 0 from pg_locks where relation = 'b'::regclass and not granted";
    session.until(is_waiting).await;
    assert_eq!(session.text(MODES).await, "a optional");
    migration.must("insert into a values (1); commit").await;
    assert_eq!(exit_status(&mut command).await, 0, "{}", command.log());
    assert_eq!(session.text(MODES).await, "a optional, b enforce");
}

#[tokio::test]
async fn stale_migration_changes_no_row_in_a_protected_schema() {
    let (_backend, mut session, terminal) = open(
        "create table account as select 5 as balance; select fencegate.protect_schema('public', 'migrations')",
    )
    .await;
    let error = terminal.fail(1, PROTECT_ALL);
    assert!(error.contains("this transaction has no token"), "{error}");
    let stale = terminal.run("fencegate run migrations -- printenv PGOPTIONS");
    let migrate = "psql -X $DATABASE_URL -c 'update account set balance = balance * 100'";
    for command in [PROTECT_ALL, migrate] {
        terminal.run(&format!("fencegate run migrations -- {command}"));
    }
    let error = terminal.fail(1, &format!("PGOPTIONS='{}' {migrate}", stale.trim()));
    assert!(error.contains("is stale"), "{error}");
    assert_eq!(session.text("table account").await, "500");
}

#[tokio::test]
async fn older_schema_must_be_migrated_first() {
    let (server, mut session) = V0_1_12.restore().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url());
    session.must("create table plain as select 1 as id").await;
    let protect = "fencegate protect plain --mode optional";
    for command in [protect, PROTECT_ALL] {
        let error = terminal.fail(1, command);
        assert!(error.contains("fencegate migrate"), "{error}");
    }
    terminal.run(&format!("fencegate migrate && {protect}"));
    assert!(refuses_a_bad_token(&mut session, "delete from plain").await);
}

#[tokio::test]
async fn remedies_of_the_doctor_keep_the_mode() {
    let (_backend, mut session, terminal) = open("create table entry (id int) partition by list (id)").await;
    terminal.run(PROTECT_ALL);
    let protect_entry = "fencegate protect public.entry --mode optional";
    for (change, status, finding, remedy) in [
        (
            "create table refund (id int)",
            0,
            "unprotected ones: public.refund\n",
            PROTECT_ALL,
        ),
        (
            "create table part partition of entry default",
            0,
            "has a new partition",
            protect_entry,
        ),
        (
            "alter table entry disable trigger fencegate_statement",
            4,
            "not protected any",
            protect_entry,
        ),
    ] {
        session.must(change).await;
        let report = terminal.run(&format!("fencegate doctor; test $? = {status}"));
        assert!(report.contains(finding) && report.contains(remedy), "{report}");
        let report = terminal.run(&format!("{remedy} >/dev/null && fencegate doctor"));
        assert!(!report.contains("fencegate protect"), "{report}");
    }
}

#[tokio::test]
async fn dump_without_data_keeps_the_mode() {
    let (backend, _, mut terminal) = open(
        "create table invoice (id int); create table queue (id int);
         select fencegate.protect('invoice', mode => 'optional'),
                fencegate.protect('queue', mode => 'optional', operations => 'update')",
    )
    .await;
    let copy = backend.postgres.as_ref().unwrap().create_database().await;
    let mut dump = postgres::command("pg_dump");
    let dump = postgres::run(dump.args(["--schema-only", &backend.url]));
    std::fs::write(terminal.file("dump.sql"), dump).unwrap();
    terminal.set_database(&copy);
    terminal.run("psql -Xq -v ON_ERROR_STOP=1 -f dump.sql $DATABASE_URL && fencegate migrate");
    let mut session = Session::open(&copy).await;
    assert_eq!(session.text(MODES).await, "invoice optional, queue optional");
    assert_eq!(session.run("select fencegate.lost_protections()").await, Ok(0));
    assert!(refuses_a_bad_token(&mut session, "insert into invoice values (1)").await);
}

#[tokio::test]
async fn gateway_serves_the_table_under_the_fence_that_it_is_given() {
    let (backend, mut session, terminal) = open(
        "create table invoice (id int primary key, tenant text);
         create table payment (like invoice including all);
         select fencegate.protect('invoice', mode => 'optional'),
                fencegate.protect('payment', mode => 'optional')",
    )
    .await;
    let error = terminal.fail(1, "fencegate serve --listen 127.0.0.1:0 --table invoice");
    assert!(
        error.contains("in optional mode, which names no fence"),
        "{error}"
    );

    let tables = ["--table", "invoice:fence=f,payment:fence-column=tenant"];
    let terminal = Terminal::with_gateway_on(&backend.url, &tables).await;
    let gateway = Client::builder(terminal.variable("FENCEGATE_GATEWAY"));
    let (gateway, fence) = (gateway.build().unwrap(), "f".parse().unwrap());
    let (stale, current) = (session.take("f").await, session.take("f").await);
    for name in ["invoice", "payment"] {
        let table = gateway.table(&fence, name);
        let (row, options) = (json!({}), WriteOptions::default());
        let refused = table.put(&stale, &RowKey::new("1"), &row, &options).await;
        assert!(refused.is_err_and(|error| error.is_stale()));
        table
            .put(&current, &RowKey::new("2"), &row, &options)
            .await
            .unwrap();
        session.must(&format!("insert into {name} values (3)")).await;
        let ids = format!("select array_agg(id order by id) from {name}");
        assert_eq!(session.text(&ids).await, "{2,3}");
    }
}

#[tokio::test]
async fn tables_that_are_left_out_stay_out_until_they_are_protected() {
    let (_backend, mut session, terminal) = open(
        "create table bill (); create table job_log (); create table \"Lock\" (); create table audit ();
         create table audit_1 () inherits (audit); create table payment ();
         select fencegate.protect('payment', 'f')",
    )
    .await;
    terminal.run(&format!(
        "{PROTECT_ALL} --except audit && fencegate unprotect job_log"
    ));
    let exceptions = "--except Lock --except payment --except Future --except public.later";
    let output = terminal.run(&format!("{PROTECT_ALL} {exceptions} 2>&1"));
    for line in ["there is no table public.later yet", "public.job_log is left out"] {
        assert!(output.contains(line), "{output}");
    }
    assert!(
        terminal
            .run("fencegate unprotect staging")
            .contains("there is no table public.staging yet")
    );
    let migration =
        "drop table job_log; create table job_log (); create table \"Future\" (); create table later ();
                     create table staging (); create table bill_log () inherits (bill)";
    session.must(migration).await;
    terminal.run(&format!(
        "fencegate unprotect bill_log && fencegate protect bill --mode optional && {PROTECT_ALL}"
    ));
    terminal.run("fencegate run f --ttl 10m -- true");
    assert_eq!(session.text(MODES).await, "bill optional, payment enforce");
    assert!(
        !terminal
            .run("fencegate doctor; true")
            .contains("unprotected ones")
    );

    terminal.run("fencegate protect audit --mode optional");
    session
        .must("drop table audit cascade; create table audit ()")
        .await;
    terminal.run(PROTECT_ALL);
    assert_eq!(
        session.text(MODES).await,
        "audit optional, bill optional, payment enforce"
    );
    terminal.fail(1, &format!("{PROTECT_ALL} --except missing.table"));
}

#[tokio::test]
async fn only_a_role_with_tables_in_a_schema_decides_about_it() {
    let (backend, mut session, mut terminal) =
        open("create schema shop; create role reader login; grant pg_read_all_data to reader").await;
    terminal.set_database(&backend.url.replace("postgres@", "reader@"));
    for except in ["", "--except bill"] {
        let error = terminal.fail(
            1,
            &format!("fencegate protect --all-tables shop --mode optional {except}"),
        );
        assert!(
            error.contains("neither owns a table in the schema shop"),
            "{error}"
        );
    }
    let stored = "select from fencegate.optional_schema union all select from fencegate.exempt_table";
    assert_eq!(session.run(stored).await, Ok(0));
}

#[tokio::test]
async fn all_tables_reaches_a_new_child_in_another_schema_and_names_that_schema() {
    let (_backend, mut session, terminal) = open("create table entry (n int); create schema days").await;
    terminal.run(PROTECT_ALL);
    session
        .must("create table days.monday () inherits (entry); create table days.note ()")
        .await;
    let output = terminal.run(PROTECT_ALL);
    assert!(
        output.contains("each needs its own --all-tables: days\n"),
        "{output}"
    );
    assert!(refuses_a_bad_token(&mut session, "insert into days.monday values (1)").await);
    assert!(!refuses_a_bad_token(&mut session, "insert into days.note default values").await);
}

#[tokio::test]
async fn each_command_warns_of_takeovers_once() {
    let server = Postgres::start().await;
    let roles = "create role app login; create role cron login; grant create on database postgres to app;
                 grant create on schema public to app; set role app; create table a (); create table b ()";
    Session::open(&server.url()).await.must(roles).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url().replace("postgres@", "app@"));
    terminal.run("fencegate migrate && psql -X $DATABASE_URL -c 'grant usage on schema fencegate to cron'");
    let in_sql = "psql -X $DATABASE_URL -c \"select fencegate.protect(t, mode => 'optional')
                  from unnest('{a,b}'::regclass[]) t\"";
    for protect in [
        PROTECT_ALL,
        PROTECT_ALL,
        "fencegate protect a --mode optional",
        in_sql,
    ] {
        let output = terminal.run(&format!("{protect} 2>&1"));
        assert_eq!(
            output.matches("a job that stalls").count(),
            1,
            "{protect}: {output}"
        );
    }
}

#[tokio::test]
async fn doctor_names_a_role_of_a_job_that_a_takeover_cannot_disconnect() {
    let server = Postgres::builder().durable().start().await;
    let mut session = Session::open(&server.url()).await;
    let roles = "create role app login; create role cron login; grant create on database postgres to app;
                 create table invoice (id int); alter table invoice owner to app";
    session.must(roles).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url().replace("postgres@", "app@"));
    terminal.run(&format!("fencegate migrate && {PROTECT_ALL}"));
    assert!(terminal.run("fencegate doctor").contains("only one login"));

    session.must("grant update (id) on invoice to cron").await;
    let report = terminal.run("fencegate doctor");
    assert!(
        report.contains("logs in as cron") && !report.contains("only one login"),
        "{report}"
    );
    session.must("grant pg_signal_backend to app").await;
    assert!(!terminal.run("fencegate doctor").contains("cron"));
}
