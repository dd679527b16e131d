//! `fencegate doctor`, with healthy servers and others.

use serde_json::{Value, json};
use testkit::{
    Etcd, Postgres, Proxy, Redis, Session, ZooKeeper, backend::etcd_url, eventually,
    eventually::CONDITION_TIMEOUT, gateway::ClientsFile, pgpool::Pgpool, ports::Port,
};

use crate::terminal::{Terminal, json};

/// Exit status: no problems.
const HEALTHY_STATUS: i32 = 0;
const WARNINGS_STATUS: i32 = 3;
const UNSAFE_STATUS: i32 = 4;
const DOWN_STATUS: i32 = 69;

/// Runs the doctor, and checks its exit status and some of its findings, each a severity and a part of the text.
/// Returns all findings.
#[track_caller]
fn check<const N: usize>(
    terminal: &Terminal,
    servers: &str,
    status: i32,
    expected: [(&str, &str); N],
) -> Vec<Value> {
    let script = format!(
        "fencegate doctor {servers} --output json; test $? = {status} || (fencegate doctor {servers} >&2; exit 9)"
    );
    let report = terminal.run(&script);
    assert!(!report.contains("hunter2"), "{report}");
    let findings = json(&report)["findings"].as_array().unwrap().clone();
    for (severity, part) in expected {
        let is_expected = |finding: &&Value| {
            finding["severity"] == severity && finding["finding"].as_str().unwrap().contains(part)
        };
        let finding = findings.iter().find(is_expected);
        let finding = finding.unwrap_or_else(|| panic!("no {severity} {part}: {report}"));
        let is_explained = finding["reason"].is_string() && finding["remedy"].is_string();
        assert!(is_explained || ["ok", "note"].contains(&severity), "{finding}");
    }
    findings
}

/// Returns the remedy of the first finding that contains this text.
#[track_caller]
fn remedy_of<'a>(findings: &'a [Value], part: &str) -> &'a str {
    let has_part = |finding: &&Value| finding["finding"].as_str().unwrap().contains(part);
    let finding = findings.iter().find(has_part);
    finding.unwrap_or_else(|| panic!("no {part}: {findings:#?}"))["remedy"]
        .as_str()
        .unwrap()
}

#[test]
fn sqlite_file_is_checked_and_not_created() {
    let terminal = Terminal::new();
    check(
        &terminal,
        "",
        HEALTHY_STATUS,
        [("note", "the file does not exist yet")],
    );
    assert_eq!(terminal.run("find . -type f"), "");
    terminal.run("fencegate migrate --store sqlite:store.db");
    check(
        &terminal,
        "--store sqlite:store.db",
        HEALTHY_STATUS,
        [("ok", "the file is intact")],
    );
    let text = terminal.run("fencegate doctor --store sqlite:store.db");
    assert!(
        text.contains("\n  ok       the file is intact\n") && text.ends_with("No problems found.\n"),
        "{text}"
    );
    terminal.run("echo 'not a database, but long enough to be read as one' > broken.db");
    check(
        &terminal,
        "--store sqlite:broken.db",
        UNSAFE_STATUS,
        [("unsafe", "cannot be read")],
    );
}

#[tokio::test]
async fn postgres_has_to_keep_acknowledged_writes() {
    let mut terminal = Terminal::new();
    let careless = Postgres::start().await;
    terminal.set("DATABASE_URL", &careless.url());
    let problems = [
        ("unsafe", "fsync is off"),
        ("unsafe", "full_page_writes is off"),
        ("down", "tables are missing or too old: run `fencegate migrate` ("),
    ];
    check(&terminal, "", UNSAFE_STATUS, problems);

    let server = Postgres::builder()
        .durable()
        .set("synchronous_commit", "off")
        .set("log_statement", "all")
        .start()
        .await;
    terminal.set("DATABASE_URL", &server.url());
    terminal.run("fencegate migrate");
    let problems = ["synchronous_commit is off", "logs the bind parameters"];
    check(
        &terminal,
        "",
        WARNINGS_STATUS,
        problems.map(|problem| ("warning", problem)),
    );
    let mut session = Session::open(&server.url()).await;
    let settings = ["synchronous_commit = on", "log_parameter_max_length = 0"];
    for setting in settings {
        session
            .must(&format!("alter database postgres set {setting}"))
            .await;
    }
    let findings = [
        "PostgreSQL",
        "its clock agrees",
        "have the version of this program",
        "can be disconnected",
    ];
    check(
        &terminal,
        "",
        HEALTHY_STATUS,
        findings.map(|finding| ("ok", finding)),
    );
}

#[tokio::test]
async fn neon_is_durable_without_fsync() {
    let server = Postgres::builder()
        .set("neon.timeline_id", "0123abcd")
        .start()
        .await;
    let (terminal, store) = (Terminal::new(), format!("--store {}", server.url()));
    terminal.run(&format!("fencegate migrate {store}"));
    check(
        &terminal,
        &store,
        HEALTHY_STATUS,
        [("ok", "fsync is off, which Neon")],
    );
}

#[tokio::test]
async fn revoked_functions_are_named_until_migrate_grants_them_again() {
    let (terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    let migrate = format!("fencegate migrate --store {}", server.url());
    let as_app = format!("--store {}", server.url().replace("postgres@", "app@"));
    terminal.run(&migrate);
    let mut session = Session::open(&server.url()).await;
    session
        .must("create role app login; grant usage on schema fencegate to app")
        .await;
    for (revoked, named) in [
        (
            "function fencegate.renew, fencegate.acquire_free",
            "need: acquire_free, renew",
        ),
        ("all routines in schema fencegate", "enter, "),
    ] {
        session
            .must(&format!("revoke execute on {revoked} from public"))
            .await;
        check(&terminal, &as_app, DOWN_STATUS, [("down", named)]);
        terminal.run(&migrate);
        check(&terminal, &as_app, HEALTHY_STATUS, []);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_writable_servers_are_unsafe() {
    let primary = Postgres::builder().durable().keep_log().start().await;
    let (standby, other) = tokio::join!(primary.start_standby(), Postgres::start());
    let (terminal, proxy) = (
        Terminal::new(),
        Proxy::start(format!("127.0.0.1:{}", primary.port())).await,
    );
    let store = |second: u16| {
        format!(
            "--store postgres://postgres@127.0.0.1:{},127.0.0.1:{second}/postgres",
            primary.port()
        )
    };
    let both = format!(
        "several servers accept writes: 127.0.0.1:{}, 127.0.0.1:{}",
        primary.port(),
        other.port()
    );
    check(
        &terminal,
        &store(other.port()),
        UNSAFE_STATUS,
        [("unsafe", &both)],
    );
    for second in [standby.port(), proxy.addr().port()] {
        let report = terminal.run(&format!("fencegate doctor {} || true", store(second)));
        assert!(
            report.contains("fsync is on") && !report.contains("several servers"),
            "{report}"
        );
    }
}

#[tokio::test]
async fn missing_privileges_are_named() {
    let (mut terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    let mut session = Session::open(&server.url()).await;
    session
        .must("create role \"bil\"\"ling\" login; create role stranger login")
        .await;
    session.must("create database owned owner \"bil\"\"ling\"").await;
    let url = |role: &str| format!("postgres://{role}:hunter2@127.0.0.1:{}/owned", server.port());
    terminal.set("DATABASE_URL", &url("bil%22ling"));
    // A login that may not use fencegate runs no jobs.
    let migrate_and_protect = "exec 2>&1; fencegate migrate; fencegate protect invoice --fence f";
    let mut owner = Session::open(&url("bil%22ling")).await;
    owner.must("create table invoice (id int primary key)").await;
    let output = terminal.run(migrate_and_protect);
    assert!(!output.contains("pg_signal_backend"), "{output}");
    check(&terminal, "", HEALTHY_STATUS, [("ok", "only one login")]);
    session.must("create role job login").await;
    owner.must("grant usage on schema fencegate to job").await;
    let output = terminal.run(migrate_and_protect);
    assert_eq!(
        output.matches("keeps the jobs of other logins waiting").count(),
        2,
        "{output}"
    );
    let findings = check(
        &terminal,
        "",
        WARNINGS_STATUS,
        [("warning", "may not disconnect sessions")],
    );
    let remedy = "grant pg_signal_backend to \"bil\"\"ling\"";
    assert!(
        findings.iter().any(|finding| finding["remedy"] == remedy),
        "{findings:#?}"
    );
    session.must(remedy).await;
    check(&terminal, "", HEALTHY_STATUS, [("ok", "except superusers")]);

    // A program needs less than a gateway.
    terminal.set("DATABASE_URL", &url("stranger"));
    let problem = "the role stranger may not use fencegate";
    check(&terminal, "", UNSAFE_STATUS, [("unsafe", problem)]);
    let mut owned = Session::open(&server.url_of("owned")).await;
    owned.must("grant usage on schema fencegate to stranger").await;
    let note = "the role stranger may acquire leases and write to protected tables";
    check(&terminal, "", HEALTHY_STATUS, [("note", note)]);

    // The schema of its table is closed to the owner of fencegate.
    owned
        .must("create schema private authorization stranger; set role stranger; create table private.t (id int); reset role")
        .await;
    terminal.run("fencegate protect private.t --fence f");
    owned.must("alter table private.t disable trigger user").await;
    let problem = "private.t is not protected any more";
    for role in ["stranger", "bil%22ling"] {
        terminal.set("DATABASE_URL", &url(role));
        check(&terminal, "", UNSAFE_STATUS, [("unsafe", problem)]);
    }
}

#[tokio::test]
async fn role_that_may_only_read_all_data_gets_a_note() {
    let (terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    terminal.run(&format!("fencegate migrate --store {}", server.url()));
    let mut session = Session::open(&server.url()).await;
    session
        .must("create role analyst login in role pg_read_all_data")
        .await;
    let store = format!("--store {}", server.url().replace("postgres@", "analyst@"));
    check(
        &terminal,
        &store,
        HEALTHY_STATUS,
        [("note", "may not acquire leases")],
    );
    let error = terminal.fail(1, &format!("fencegate lease acquire a {store}"));
    assert!(
        error.contains("grant usage on schema fencegate to analyst"),
        "{error}"
    );
}

#[tokio::test]
async fn claims_about_a_role_match_what_it_can_do() {
    let (terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    terminal.run(&format!("fencegate migrate --store {}", server.url()));
    let mut session = Session::open(&server.url()).await;
    let create = "create table invoice (id int primary key); select fencegate.protect('invoice', 'billing');
        create role reader login in role pg_read_all_data; grant usage on schema fencegate to reader;
        create role stranger login; grant insert on invoice to stranger";
    session.must(create).await;
    let url = |role: &str| server.url().replace("postgres@", &format!("{role}@"));
    let store = |role: &str| format!("--store {}", url(role));
    let insert = |holder: &str, writer: &str| {
        let psql = format!("psql {} -c 'insert into invoice values (1)'", url(writer));
        format!("fencegate run billing {} -- {psql}", store(holder))
    };

    let claims = [
        "may acquire leases",
        "if it has privileges on them",
        "read the table record",
    ];
    check(
        &terminal,
        &store("reader"),
        HEALTHY_STATUS,
        claims.map(|claim| ("note", claim)),
    );
    let error = terminal.fail(1, &insert("reader", "reader"));
    assert!(error.contains("permission denied for table invoice"), "{error}");

    let findings = check(&terminal, &store("stranger"), UNSAFE_STATUS, []);
    assert!(
        json!(findings)
            .to_string()
            .contains("only with a token in PGOPTIONS"),
        "{findings:#?}"
    );
    terminal.fail(1, &format!("fencegate lease acquire a {}", store("stranger")));
    terminal.run(&insert("postgres", "stranger"));

    session
        .must("grant insert, update, delete on invoice to reader")
        .await;
    let as_gateway = format!("{} --table invoice", store("reader"));
    let findings = [
        ("warning", "lacks privileges of the schema's owner"),
        ("ok", "can be served"),
    ];
    check(&terminal, &as_gateway, WARNINGS_STATUS, findings);
    let gateway = Terminal::with_gateway_on(&url("reader"), &["--table=invoice"]).await;
    let token = gateway.acquire("billing");
    gateway.run(&format!(
        "curl -sf $FENCEGATE_GATEWAY/v1/fences/billing/tables/invoice -H 'Fencing-Token: {token}' \
         -H 'Content-Type: application/json' -d '{{\"id\": 2}}'"
    ));
    let error = gateway.fail(69, &format!("fencegate write billing k v --token {token}"));
    assert!(error.contains("lacks a right"), "{error}");

    session.must("alter table invoice disable trigger user").await;
    check(
        &terminal,
        &store("reader"),
        UNSAFE_STATUS,
        [("unsafe", "not protected any more")],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publication_of_all_tables_is_named_with_a_remedy_that_works() {
    let publisher = Postgres::builder().durable().set("wal_level", "logical").start();
    let (publisher, subscriber) = tokio::join!(publisher, Postgres::start());
    let mut source = Session::open(&publisher.url()).await;
    let mut target = Session::open(&subscriber.url()).await;
    for session in [&mut source, &mut target] {
        session.must("create table invoice (id int primary key)").await;
    }
    source.must("create publication reports for all tables").await;
    let subscribe = format!(
        "create subscription reports connection '{}' publication reports
           with (copy_data = false, enabled = false)",
        publisher.url()
    );
    target.must(&subscribe).await;

    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &publisher.url());
    let published = "the publication reports includes fencegate's tables";
    let output = terminal.run("fencegate migrate 2>&1 && fencegate run nightly -- true");
    assert!(output.contains(published), "{output}");
    check(&terminal, "", WARNINGS_STATUS, [("warning", published)]);

    terminal.run(&format!("fencegate migrate {}", subscriber.url()));
    target.must("alter subscription reports enable").await;
    source.must("insert into invoice values (1)").await;
    target.until("select count(*) = 1 from invoice").await;
    check(&terminal, "", HEALTHY_STATUS, [("note", published)]);
}

#[tokio::test]
async fn all_served_tables_are_checked_in_one_run() {
    let (mut terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    let mut session = Session::open(&server.url()).await;
    let create = "
        create role gateway login; alter database postgres owner to gateway;
        create table log (line text);
        create schema closed; create table closed.invoice (id int primary key);
        create table unreadable (id int primary key, note text);
        grant select (note), insert on unreadable to gateway;
        create table numbered (id serial primary key);
        create function next_id() returns int return 1; revoke execute on function next_id from public;
        create table computed (id int primary key default next_id());
        create table secured (id int primary key); insert into secured values (1);
        alter table secured enable row level security;
        create policy readers on secured for select using (true);
        grant select, insert on closed.invoice, numbered, computed, secured to gateway";
    session.must(create).await;
    terminal.set("DATABASE_URL", &server.url().replace("postgres@", "gateway@"));
    terminal.run("fencegate migrate");
    let tables = ["closed.invoice", "unreadable", "numbered", "computed", "secured"];
    let fixable = tables.map(|table| format!("--table {table}:fence=f")).join(" ");
    let problems = [
        ("down", "table missing cannot be served"),
        ("down", "table log cannot be served"),
        ("down", "may not use its schema"),
        ("warning", "may not read the table unreadable"),
        ("warning", "may not use the sequence numbered_id_seq"),
        ("warning", "may not call next_id()"),
        ("warning", "may not insert any row, for lack of a policy"),
        ("note", "may not delete or update rows of the table numbered"),
    ];
    let all = format!("--table missing:fence=f,log:fence=f {fixable}");
    for finding in check(&terminal, &all, DOWN_STATUS, problems) {
        let remedy = finding["remedy"].as_str().unwrap_or_default();
        let is_problem = finding["severity"] == "warning" || finding["severity"] == "down";
        if is_problem && !remedy.contains("--table") {
            session.must(&remedy.replace("...", "true")).await;
        }
    }
    check(&terminal, &fixable, HEALTHY_STATUS, []);
    let mut gateway = Session::open(terminal.variable("DATABASE_URL")).await;
    for (table, id) in tables.into_iter().zip(["2", "2", "default", "default", "2"]) {
        gateway
            .must(&format!("insert into {table} (id) values ({id}) returning id"))
            .await;
    }
}

#[tokio::test]
async fn advice_and_status_keep_the_prefix_of_a_fence_column() {
    let server = Postgres::builder().durable().start().await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    let mut session = Session::open(&server.url()).await;
    session.must("create table invoice (tenant_id int)").await;
    let protect = "fencegate protect public.invoice --fence-prefix tenant: --fence-column tenant_id";
    let status = terminal.run(&format!("fencegate migrate && {protect} && fencegate status"));
    assert!(status.contains("tenant:(in column tenant_id)"), "{status}");
    for (change, status) in [
        ("disable trigger user", UNSAFE_STATUS),
        ("rename tenant_id to owner", DOWN_STATUS),
    ] {
        terminal.run(&format!("{protect} && fencegate doctor"));
        session.must(&format!("alter table invoice {change}")).await;
        let report = terminal.fail(status, "fencegate doctor >&2");
        assert!(report.contains(protect), "{report}");
    }
}

#[tokio::test]
async fn remedy_for_a_lost_protection_works_as_printed() {
    let server = Postgres::builder().durable().start().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url());
    terminal.run("fencegate migrate");
    let mut session = Session::open(&server.url()).await;
    let setup = r#"create schema "acme.com"; create table session (id int);
        create table "Session" (); create table "sales$order" ("Owner's" text); create table "acme.com".t ();
        select fencegate.protect('"Session"', 'it''s $a\b'), fencegate.protect('"acme.com".t', 'f'),
               fencegate.protect('"sales$order"', fence_column => 'Owner''s', operations => 'update');
        create role app login; grant usage on schema fencegate to app"#;
    session.must(setup).await;
    let protections =
        "select string_agg(p::text, ' ' order by p::text) from fencegate.present_protections() p";
    let before = session.text(protections).await;
    for role in ["postgres@", "app@"] {
        for table in [r#""Session""#, r#""sales$order""#, r#""acme.com".t"#] {
            session
                .must(&format!("alter table {table} disable trigger user"))
                .await;
        }
        let store = format!("--store '{}'", server.url().replace("postgres@", role));
        let findings = check(&terminal, &store, UNSAFE_STATUS, []);
        for finding in findings.iter().filter(|finding| finding["severity"] == "unsafe") {
            let remedy = finding["remedy"].as_str().unwrap();
            let (protect, unprotect) = remedy.split_once("; or, if that is intended, ").unwrap();
            assert!(
                terminal.run(unprotect).contains("is no longer protected"),
                "{remedy}"
            );
            if let Some(statement) = protect.strip_prefix("as the table's owner: ") {
                session.must(statement).await;
            } else {
                terminal.run(protect);
            }
        }
        assert_eq!(session.text(protections).await, before);
        assert_eq!(
            session
                .text("select count(*) from fencegate.lost_protections()")
                .await,
            "0"
        );
    }
}

#[tokio::test]
async fn role_that_can_become_the_owner_is_told_so() {
    let server = Postgres::builder().durable().start().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url());
    terminal.run("fencegate migrate");
    let mut session = Session::open(&server.url()).await;
    let roles = "create role staff; create role app login noinherit in role staff;
        grant usage on schema fencegate to app";
    session.must(roles).await;
    terminal.set_database(&server.url().replace("postgres@", "app@"));
    let findings = check(&terminal, "", HEALTHY_STATUS, [("note", "but nothing else")]);
    let remedy = remedy_of(&findings, "but nothing else");
    assert!(
        remedy.contains("grant postgres to app -- this makes it a superuser"),
        "{remedy}"
    );
    session.must("grant postgres to staff").await;
    check(&terminal, "", HEALTHY_STATUS, [("note", "`set role postgres`")]);
    let remedy = "alter role app set role = postgres";
    assert!(terminal.run("fencegate doctor").contains(remedy));
    session.must(remedy).await;
    assert!(!terminal.run("fencegate doctor").contains("for a gateway"));
}

#[tokio::test]
async fn broken_protections_are_found() {
    let (mut terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    terminal.set("DATABASE_URL", &server.url());
    let mut session = Session::open(&server.url()).await;
    session
        .must("create table invoice (id int); create table account (id int); create role app")
        .await;
    let protect =
        "fencegate migrate; for table in invoice account; do fencegate protect $table --fence f; done";
    terminal.run(protect);
    check(&terminal, "", HEALTHY_STATUS, []);
    session.must("grant all on account to app").await;
    let warning = "the privilege TRIGGER on account is granted to app";
    check(&terminal, "", WARNINGS_STATUS, [("warning", warning)]);
    session.must("revoke trigger on account from app").await;

    // A migration tool replaces one table by a copy, and a restore disables the triggers of the other one.
    session
        .must("create table copy (like invoice); drop table invoice; alter table copy rename to invoice")
        .await;
    session.must("alter table account disable trigger user").await;
    let remedy = "do   fencegate protect public.account --fence f; or";
    let report = terminal.run("fencegate doctor || true");
    assert!(report.contains(remedy), "{report}");
    let broken = [
        "invoice is not protected any more",
        "account is not protected any more",
    ];
    check(
        &terminal,
        "",
        UNSAFE_STATUS,
        broken.map(|problem| ("unsafe", problem)),
    );
    terminal.run(protect);
    check(&terminal, "", HEALTHY_STATUS, []);

    session
        .must(
            "create table entry (day date, ledger text) partition by range (day);
             select fencegate.protect('entry', fence_column => 'ledger');
             create table entry_1 partition of entry for values from ('2027-01-01') to ('2027-02-01')",
        )
        .await;
    let outdated = "public.entry has a new partition";
    check(&terminal, "", HEALTHY_STATUS, [("note", outdated)]);
    terminal.run("fencegate protect entry --fence-column ledger");
    session
        .must(
            "create table entry_2 (like entry); select fencegate.protect('entry_2', mode => 'optional');
             alter table entry attach partition entry_2 for values from ('2027-02-01') to ('2027-03-01')",
        )
        .await;
    assert!(terminal.run("fencegate doctor").contains(outdated));
    terminal.run("fencegate protect entry --fence-column ledger");
    assert!(!terminal.run("fencegate doctor").contains("public.entry"));
    session.must("alter table entry rename ledger to book").await;
    let lost = "the column \"ledger\" of public.entry, which named the fence of each row, is gone";
    check(&terminal, "", DOWN_STATUS, [("down", lost)]);
    session.must("alter table entry add ledger text").await;
    check(&terminal, "", DOWN_STATUS, [("down", lost)]);

    terminal.run("fencegate protect entry --fence-column ledger");
    session
        .must("alter table entry detach partition entry_1; alter table entry_1 disable trigger user")
        .await;
    check(
        &terminal,
        "",
        UNSAFE_STATUS,
        [("unsafe", "entry_1 is not protected any more")],
    );
}

#[tokio::test]
async fn etcd_is_checked_for_its_size_and_known_bugs() {
    let (mut terminal, etcd) = (Terminal::new(), Etcd::start().await);
    terminal.set("FENCEGATE_STORE", "sqlite:store.db");
    terminal.set("FENCEGATE_LOCKS", &etcd_url(&etcd));
    check(
        &terminal,
        "",
        WARNINGS_STATUS,
        [("warning", "its cluster has 1 member")],
    );
    // The version of Debian 12 has known bugs.
    if terminal.run("etcd --version").contains("Version: 3.4.23") {
        check(&terminal, "", WARNINGS_STATUS, [("warning", "etcd 3.4.23")]);
    }
    let etcdctl = format!("etcdctl --endpoints={}", etcd.endpoint());
    terminal.run(&format!(
        "export ETCDCTL_API=3; {etcdctl} user add root:hunter2 && {etcdctl} user grant-role root root && {etcdctl} auth enable"
    ));
    for (login, status, expected) in [
        ("root:hunter2", WARNINGS_STATUS, ("ok", "etcd")),
        ("root:wrong", DOWN_STATUS, ("down", "authentication failed")),
    ] {
        let locks = format!("--locks etcd://{login}@{}", etcd.endpoint());
        check(&terminal, &locks, status, [expected]);
    }
    let cluster = Etcd::builder().start_cluster(3).await;
    let endpoints: Vec<_> = cluster.members.iter().map(Etcd::endpoint).collect();
    terminal.set("FENCEGATE_LOCKS", &format!("etcd://{}", endpoints.join(",")));
    let report = terminal.run("fencegate doctor || test $? = 3");
    assert_eq!(report.matches("a cluster of 3 members").count(), 3, "{report}");
    let one_member = format!("--locks etcd://{}", endpoints[0]);
    check(
        &terminal,
        &one_member,
        WARNINGS_STATUS,
        [("warning", "only one of its 3 members")],
    );
}

#[tokio::test]
async fn etcd_members_of_different_clusters_are_unsafe() {
    let (one, other) = tokio::join!(Etcd::start(), Etcd::start());
    let servers = format!(
        "--store sqlite:store.db --locks etcd://{},{}",
        one.endpoint(),
        other.endpoint()
    );
    check(
        &Terminal::new(),
        &servers,
        UNSAFE_STATUS,
        [("unsafe", "belong to different clusters")],
    );
}

#[tokio::test]
async fn etcd_that_fills_up_is_a_warning_and_then_down() {
    let etcd = Etcd::builder()
        .flag("--quota-backend-bytes=4000000")
        .start()
        .await;
    let terminal = Terminal::with_gateway(&["--locks", &etcd_url(&etcd)]).await;
    let servers = format!("--store sqlite:gateway.db --locks {}", etcd_url(&etcd));
    let fill = format!(
        "head -c 100000 /dev/zero | ETCDCTL_API=3 etcdctl --endpoints={} put filler",
        etcd.endpoint()
    );
    let is_up = || {
        let metrics = terminal.run("curl -s $FENCEGATE_GATEWAY/readyz $FENCEGATE_GATEWAY/metrics");
        metrics.contains("\nfencegate_lock_service_up 1")
    };
    check(&terminal, &servers, WARNINGS_STATUS, [("ok", "% of its quota")]);
    eventually(CONDITION_TIMEOUT, async || {
        let report = terminal.run(&format!(
            "{fill}; {fill}; {fill}; fencegate doctor {servers} || true"
        ));
        report.contains("--auto-compaction-mode")
    })
    .await;
    eventually(CONDITION_TIMEOUT, async || is_up()).await;
    terminal.run(&format!("while {fill}; do :; done"));
    assert!(!is_up());
    check(
        &terminal,
        &servers,
        UNSAFE_STATUS,
        [("down", "database space exceeded")],
    );
}

#[tokio::test]
async fn alarms_of_etcd_may_be_disarmed_only_if_no_member_is_corrupt() {
    let (terminal, etcd) = (Terminal::new(), Etcd::start().await);
    let servers = format!("--store sqlite:store.db --locks {}", etcd_url(&etcd));
    let post = |path: &str, body: Value| {
        let url = format!("http://{}/v3/maintenance/{path}", etcd.endpoint());
        json(&terminal.run(&format!("curl -fsS --noproxy '*' {url} -d '{body}'")))
    };
    let member = post("status", json!({}))["header"]["member_id"].take();
    for (action, alarm, is_corrupt) in [
        ("ACTIVATE", "NOSPACE", false),
        ("ACTIVATE", "CORRUPT", true),
        ("DEACTIVATE", "NOSPACE", true),
    ] {
        post(
            "alarm",
            json!({"action": action, "memberID": member, "alarm": alarm}),
        );
        let findings = check(&terminal, &servers, UNSAFE_STATUS, []);
        let remedy = remedy_of(&findings, "it has the alarm");
        assert_eq!(remedy.contains("Replace that member"), is_corrupt, "{remedy}");
        assert_eq!(remedy.contains("disarm"), !is_corrupt, "{remedy}");
    }
}

#[tokio::test]
async fn connection_limit_of_zookeeper_is_named() {
    let server = ZooKeeper::builder().set("maxClientCnxns", 2).start().await;
    let connect = || std::net::TcpStream::connect(server.endpoint()).unwrap();
    let terminal = Terminal::new();
    let servers = format!(
        "--store sqlite:store.db --locks zookeeper://{}",
        server.endpoint()
    );
    // More than the limit, because the connection of the readiness probe may still count.
    let _connections = [(); 8].map(|()| connect());
    let findings = check(&terminal, &servers, DOWN_STATUS, []);
    let is_of_zookeeper = |finding: &&Value| finding["server"].as_str().unwrap().contains("zookeeper");
    let remedies: Vec<_> = findings
        .iter()
        .filter(is_of_zookeeper)
        .map(|finding| finding["remedy"].to_string())
        .collect();
    assert!(!remedies.is_empty(), "{findings:#?}");
    assert!(
        remedies.iter().all(|remedy| remedy.contains("maxClientCnxns")),
        "{findings:#?}"
    );
    let error = terminal.fail(69, &format!("fencegate run a --wait 1s {servers} -- true"));
    assert!(error.contains("maxClientCnxns"), "{error}");
}

#[tokio::test]
async fn zookeeper_that_runs_standalone_is_a_warning() {
    let server = ZooKeeper::start().await;
    let servers = format!(
        "--store sqlite:store.db --locks zookeeper://{}",
        server.endpoint()
    );
    check(
        &Terminal::new(),
        &servers,
        WARNINGS_STATUS,
        [("warning", "it runs standalone")],
    );
}

#[tokio::test]
async fn zookeeper_servers_of_different_ensembles_are_unsafe() {
    let ports: [Port; 4] = std::array::from_fn(|_| Port::reserve());
    let lead = |quorum: &Port, election: &Port| {
        let addresses = format!("127.0.0.1:{}:{}", quorum.number(), election.number());
        ZooKeeper::builder().alone_in_ensemble(&addresses).start()
    };
    let (alone, leader, other_leader) = tokio::join!(
        ZooKeeper::start(),
        lead(&ports[0], &ports[1]),
        lead(&ports[2], &ports[3])
    );
    let terminal = Terminal::new();
    for (one, other, status, finding) in [
        (&leader, &alone, UNSAFE_STATUS, ("unsafe", "runs standalone, but")),
        (
            &leader,
            &other_leader,
            UNSAFE_STATUS,
            ("unsafe", "are both leaders"),
        ),
        (&alone, &alone, WARNINGS_STATUS, ("warning", "it runs standalone")),
    ] {
        let servers = format!(
            "--store sqlite:store.db --locks zookeeper://{},{}",
            one.endpoint(),
            other.endpoint()
        );
        check(&terminal, &servers, status, [finding]);
    }
}

#[tokio::test]
async fn check_that_fails_hides_no_other_problem() {
    let (terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    let mut session = Session::open(&server.url()).await;
    let harden = "create role app login; alter database postgres owner to app;
                  revoke select on pg_prepared_xacts from public";
    session.must(harden).await;
    let store = server.url().replace("postgres@", "app@");
    terminal.run(&format!("fencegate migrate {store}"));
    session
        .must("revoke insert on fencegate.current_token from app")
        .await;
    let problems = [
        ("down", "a check has failed"),
        ("down", "a lease cannot be acquired"),
        ("down", "it does not answer"),
    ];
    let mut redis = Redis::start().await;
    redis.kill9();
    let servers = format!("--store {store} --locks {}", redis.url());
    let findings = check(&terminal, &servers, DOWN_STATUS, problems);
    let remedy = remedy_of(&findings, "a check has failed");
    assert!(remedy.contains("grant select on pg_prepared_xacts"), "{remedy}");
}

#[tokio::test]
async fn redis_that_can_lose_locks_is_a_warning() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:store.db");
    let careless = Redis::start().await;
    terminal.set("FENCEGATE_LOCKS", &careless.url());
    let findings = check(&terminal, "", WARNINGS_STATUS, [("warning", "appendonly is off")]);
    let remedy = remedy_of(&findings, "appendonly is off");
    assert!(remedy.starts_with("run CONFIG SET appendonly yes"), "{remedy}");
    let evicting = Redis::builder()
        .set("appendonly", "yes")
        .set("maxmemory", "100mb");
    let evicting = evicting.set("maxmemory-policy", "allkeys-lru").start().await;
    terminal.set("FENCEGATE_LOCKS", &evicting.url());
    let warnings = ["appendfsync is everysec", "maxmemory-policy is allkeys-lru"];
    check(
        &terminal,
        "",
        WARNINGS_STATUS,
        warnings.map(|warning| ("warning", warning)),
    );
    // Providers hide the configuration.
    let hidden = Redis::builder()
        .durable()
        .set("rename-command", "CONFIG \"\"")
        .start()
        .await;
    terminal.set("FENCEGATE_LOCKS", &hidden.url());
    check(
        &terminal,
        "",
        HEALTHY_STATUS,
        [("note", "appendfsync cannot be read")],
    );
    let restricted = Redis::builder().set("user", "app on >hunter2 ~* +@all -@dangerous");
    let restricted = restricted.start().await;
    terminal.set(
        "FENCEGATE_LOCKS",
        &format!("redis://app:hunter2@{}", restricted.endpoint()),
    );
    check(&terminal, "", HEALTHY_STATUS, [("note", "may not run INFO")]);

    let start = || Redis::builder().durable().start();
    let (a, mut b, c) = tokio::join!(start(), start(), start());
    let redlock = format!("redlock://{},{},{}", a.endpoint(), b.endpoint(), c.endpoint());
    terminal.set("FENCEGATE_LOCKS", &redlock);
    check(&terminal, "", HEALTHY_STATUS, [("ok", "each write is on disk")]);
    b.kill9();
    check(
        &terminal,
        "",
        DOWN_STATUS,
        [("down", "it does not answer"), ("ok", "each write is on disk")],
    );
}

#[test]
fn servers_that_do_not_answer_are_named() {
    for servers in [
        "--store sqlite:store.db --locks etcd://127.0.0.1:1",
        "--store sqlite:store.db --locks redis://me:hunter2@127.0.0.1:1",
        "--store sqlite:store.db --locks zookeeper://127.0.0.1:1",
        "--store postgres://me:hunter2@127.0.0.1:1/app",
        "--gateway http://127.0.0.1:1",
    ] {
        let findings = check(&Terminal::new(), servers, DOWN_STATUS, []);
        let problem = findings
            .iter()
            .find(|finding| finding["severity"] == "down")
            .unwrap();
        assert!(
            problem["server"].as_str().unwrap().contains("127.0.0.1:1"),
            "{problem}"
        );
    }
}

#[tokio::test]
async fn gateway_reports_the_servers_behind_it() {
    let etcd = Etcd::builder().quick().start().await;
    let terminal = Terminal::with_gateway(&["--locks", &etcd_url(&etcd)]).await;
    check(
        &terminal,
        "",
        HEALTHY_STATUS,
        [("ok", "its lock service works"), ("ok", "its clock agrees")],
    );
    etcd.stop();
    check(
        &terminal,
        "",
        DOWN_STATUS,
        [
            ("down", "its lock service does not work"),
            ("ok", "its database works"),
        ],
    );
    etcd.cont();
}

#[tokio::test]
async fn gateway_that_hides_its_servers_is_healthy() {
    let clients = ClientsFile::new([("reader", json!({"*": ["read"]}))]);
    let mut terminal = Terminal::with_gateway(&["--clients", clients.path().to_str().unwrap()]).await;
    check(
        &terminal,
        "",
        HEALTHY_STATUS,
        [("note", "its database is hidden")],
    );
    terminal.set("FENCEGATE_API_KEY", clients.key("reader"));
    check(
        &terminal,
        "",
        HEALTHY_STATUS,
        [("note", "its database is hidden")],
    );
}

#[tokio::test]
async fn reader_of_a_gateway_learns_that_the_lock_service_is_down() {
    let clients = ClientsFile::new([("reader", json!({"*": ["read"]}))]);
    let closed = Port::reserve();
    let locks = format!("--locks=redis://127.0.0.1:{}", closed.number());
    let mut terminal = Terminal::with_gateway(&[&locks, "--clients", clients.path().to_str().unwrap()]).await;
    let hidden = ("note", "lost protections of tables are not shown");
    check(&terminal, "", HEALTHY_STATUS, [hidden]);
    terminal.set("FENCEGATE_API_KEY", clients.key("reader"));
    check(
        &terminal,
        "",
        DOWN_STATUS,
        [("down", "its lock service does not work: redis")],
    );
}

#[tokio::test]
async fn lost_protection_has_the_same_status_for_gateway_owner_and_application() {
    let server = Postgres::builder().durable().start().await;
    let owner = format!("--store {}", server.url());
    Terminal::new().run(&format!("fencegate migrate {owner}"));
    let mut session = Session::open(&server.url()).await;
    let create = "create role app login; grant usage on schema fencegate to app;
        create table invoice (tenant text); select fencegate.protect('invoice', fence_column => 'tenant')";
    session.must(create).await;
    for (change, status, severity) in [
        ("disable trigger user", UNSAFE_STATUS, "unsafe"),
        (
            "rename tenant to old; alter table invoice add tenant text",
            DOWN_STATUS,
            "down",
        ),
    ] {
        session
            .must("select fencegate.protect('invoice', fence_column => 'tenant')")
            .await;
        session.must(&format!("alter table invoice {change}")).await;
        let terminal = Terminal::with_gateway_on(&server.url(), &[]).await;
        eventually(CONDITION_TIMEOUT, async || {
            terminal
                .run("curl -s $FENCEGATE_GATEWAY/v1/troubles")
                .contains("invoice")
        })
        .await;
        check(&terminal, "", status, [(severity, "public.invoice")]);
        for store in [&owner, &owner.replace("postgres@", "app@")] {
            check(&Terminal::new(), store, status, [(severity, "public.invoice")]);
        }
    }
}

#[tokio::test]
async fn pgpool_survives_a_takeover_with_the_advised_settings() {
    let server = Postgres::builder().durable().start().await;
    let terminal = Terminal::new();
    let settings = ["failover_on_backend_shutdown", "load_balance_mode"];
    let advised = Pgpool::start(&server, &settings.map(|name| format!("{name} = off")).join("\n")).await;
    let store = format!("--store '{}'", advised.url);
    terminal.run(&format!("fencegate migrate {store}"));
    let mut writer = Session::open(&advised.url).await;
    let token = writer.text("select fencegate.acquire('f', '100 ms')").await;
    writer.must("begin").await;
    writer
        .must(&format!("select fencegate.enter('f', '{token}')"))
        .await;
    let transaction = writer.text("select pg_current_xact_id()::text").await;
    terminal.run(&format!("fencegate lease acquire f --wait 1m {store}"));
    // Pgpool-II reports the termination with an error of its own, so ask Postgres what became of the transaction.
    writer.run("commit").await.unwrap_err();
    let status = format!("select pg_xact_status('{transaction}')");
    assert_eq!(Session::open(&server.url()).await.text(&status).await, "aborted");
    check(
        &terminal,
        &store,
        HEALTHY_STATUS,
        settings.map(|name| ("ok", name)),
    );

    // The default of the first setting depends on the version.
    let unadvised = Pgpool::start(&server, "failover_on_backend_shutdown = on").await;
    let store = format!("--store '{}'", unadvised.url);
    check(
        &terminal,
        &store,
        UNSAFE_STATUS,
        settings.map(|name| ("unsafe", name)),
    );
}

#[tokio::test]
async fn missing_grant_on_a_schema_is_named_however_the_table_is_quoted() {
    let server = Postgres::start().await;
    let setup = r#"create role gateway login; grant create on database postgres to gateway;
        alter role gateway set search_path = shop;
        create schema shop; create table shop."User" (id int primary key);
        create table shop.item (id int primary key)"#;
    Session::open(&server.url()).await.must(setup).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url().replace("postgres@", "gateway@"));
    terminal.run("fencegate migrate");
    for table in [
        r#"shop."User""#,
        r#""shop"."User""#,
        "shop.User",
        "SHOP.Item",
        r#""item""#,
    ] {
        let doctor = format!("fencegate doctor --table '{table}:fence=f' --table 'no name:fence=f' || true");
        let report = Vec::from_iter(terminal.run(&doctor).split_whitespace()).join(" ");
        assert!(
            report.contains("grant usage on schema shop to gateway"),
            "{table}: {report}"
        );
    }
}
