//! Programs in other languages: unchanged ones under `fencegate run`, and the examples, which acquire their lease in SQL. Each is paused
//! past its lease, and refused when it wakes up.

use std::path::Path;

use futures::future::join_all;
use regex::Regex;
use rustix::process::{Signal, kill_process};
use testkit::{
    Postgres, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    installed_programs,
    process::{descendants, is_alive, pid},
};

use crate::terminal::{Terminal, exit_status};

const POSTGRES: &str = "postgres://postgres@ADDRESS";
const SQLALCHEMY: &str = "postgresql+psycopg2://postgres@ADDRESS";
const JDBC: &str = "jdbc:postgresql://ADDRESS?user=postgres";

/// Programs that know nothing of leases, each with its URL of the database. They read an invoice, then they update it.
const UNCHANGED_PROGRAMS: &[(&str, &str, &str)] = &[
    (
        "psql",
        POSTGRES,
        "psql -X -v ON_ERROR_STOP=1 -f unchanged/pay.sql $DATABASE_URL",
    ),
    (
        "pgbench",
        POSTGRES,
        "pgbench -n -t 1 -f unchanged/pay.sql $DATABASE_URL",
    ),
    (
        "psycopg 2",
        POSTGRES,
        "/usr/bin/python3 unchanged/pay_psycopg2.py",
    ),
    (
        "psycopg 3",
        POSTGRES,
        "/usr/bin/python3 unchanged/pay_psycopg3.py",
    ),
    (
        "SQLAlchemy",
        SQLALCHEMY,
        "/usr/bin/python3 unchanged/pay_sqlalchemy.py",
    ),
    (
        "connection pool",
        SQLALCHEMY,
        "/usr/bin/python3 unchanged/pay_sqlalchemy_pool.py",
    ),
    (
        "Django",
        "postgis://postgres@ADDRESS",
        "/usr/bin/python3 unchanged/pay_django.py",
    ),
    (
        "Alembic",
        SQLALCHEMY,
        "/usr/bin/alembic -c unchanged/alembic/alembic.ini upgrade head",
    ),
    ("node-postgres", POSTGRES, "node unchanged/pay_node_postgres.js"),
    ("Ruby's pg", POSTGRES, "ruby unchanged/pay_ruby_pg.rb"),
    ("asyncpg", POSTGRES, "/usr/bin/python3 unchanged/pay_asyncpg.py"),
    ("pgx", POSTGRES, "pay_pgx/program"),
    ("JDBC", JDBC, "java -cp .:/usr/share/java/postgresql.jar PayJdbc"),
];

/// The programs in `examples/any_language`.
const EXAMPLES: &[(&str, &str)] = &[
    (POSTGRES, "psql -X -f examples/pay.sql $DATABASE_URL"),
    (POSTGRES, "ruby examples/pay.rb"),
];
const EXAMPLE_TABLE: &str = "example_sql_invoice";

/// Copies and compiles all programs.
async fn prepare(terminal: &Terminal) {
    let root = Path::new(env!("CARGO_WORKSPACE_DIR"));
    let [unchanged, examples] = [
        "crates/cli/tests/program/applications/languages",
        "examples/any_language",
    ]
    .map(|path| root.join(path));
    installed_programs::require(
        "/usr/share/java/postgresql.jar".as_ref(),
        "libpostgresql-jdbc-java",
    );
    terminal.run(&format!(
        "cp -R {} unchanged && cp -R {} examples && ln -s {} node_modules && javac -d . */*.java && mkdir pay_pgx",
        unchanged.display(),
        examples.display(),
        installed_programs::node_modules("pg").display()
    ));
    installed_programs::compile_go(&unchanged.join("pay_pgx.go"), &terminal.file("pay_pgx")).await;
}

#[test]
fn every_unchanged_program_is_on_the_page() {
    let page = include_str!("../../../../../docs/guide/unchanged-job.md");
    for (program, ..) in UNCHANGED_PROGRAMS {
        assert!(page.contains(program), "{program}");
    }
}

#[tokio::test]
async fn programs_that_were_paused_past_their_lease_are_refused() {
    let server = Postgres::builder().set("max_connections", 400).start().await;
    let terminal = Terminal::new();
    prepare(&terminal).await;
    // New databases are copies of this one.
    let template = server.url_of("template1");
    terminal.run(&format!(
        "fencegate migrate --store {template} && psql -X -v ON_ERROR_STOP=1 {template} -c \"
            create table invoice (id int primary key, paid bool); insert into invoice values (7, false);
            select fencegate.protect('invoice', fence => 'billing');
            create table alembic_version (version_num varchar(32) not null)\" \
            -f examples/schema.sql"
    ));
    let unchanged = UNCHANGED_PROGRAMS
        .iter()
        .map(|(_, url, command)| (url, format!("fencegate run billing -- {command}"), "invoice"));
    let examples = EXAMPLES
        .iter()
        .map(|(url, command)| (url, (*command).to_owned(), EXAMPLE_TABLE));
    let cases = unchanged.chain(examples).map(async |(url, command, table)| {
        let database = server.create_database().await;
        let (_, address) = database.split_once('@').unwrap();
        let url = url.replace("ADDRESS", address);
        let command = command.replace("$DATABASE_URL", &url);
        let command = format!("env 'DATABASE_URL={url}' {command}");
        is_refused_after_a_pause(&terminal, &command, table, Session::open(&database).await).await;
    });
    join_all(cases).await;
}

async fn is_refused_after_a_pause(terminal: &Terminal, command: &str, table: &str, mut session: Session) {
    session.must(&format!("begin; lock table {table}")).await;
    let mut paused = terminal.start(command);
    let is_reading = "select exists (select from pg_locks l join pg_database d on d.oid = l.database
                                      where d.datname = current_database() and not l.granted)";
    eventually(CONDITION_TIMEOUT, async || {
        assert!(paused.ended().is_none(), "{command}: {}", paused.log());
        session.text(is_reading).await == "t"
    })
    .await;
    paused.stop();
    let mut children = descendants(paused.id());
    // The watchdog of `fencegate run` stays as long as that.
    children.retain(|child| {
        let command = std::fs::read_to_string(format!("/proc/{child}/cmdline"));
        !command.unwrap_or_default().contains("kill -s KILL")
    });
    let signal_children = |signal| {
        for child in &children {
            kill_process(pid(*child), signal).unwrap();
        }
    };
    signal_children(Signal::STOP);
    session.must("commit").await;
    if children.is_empty() {
        let mut second = terminal.start(command);
        assert_ne!(exit_status(&mut second).await, 0, "{command}");
        let paid = session.text(&format!("select paid from {table}")).await;
        assert_eq!(paid, "f", "{command}: {}", second.log());
    }
    // In place of a wait until the lease ends.
    session
        .must("update fencegate.current_token set expires_at = clock_timestamp()")
        .await;

    let mut next = terminal.start(command);
    assert_eq!(exit_status(&mut next).await, 0, "{command}: {}", next.log());
    // One more invoice, in case the paused program has not read yet.
    let take = "select set_config('fencegate.token', fencegate.take('billing'), false)";
    session
        .must(&format!("{take}; insert into {table} values (8, false)"))
        .await;
    let invoices = format!("select string_agg(concat(id, paid, xmin), ' ' order by id) from {table}");
    let written = session.text(&invoices).await;
    assert!(written.contains("7t"), "{command}: {written}");

    // `fencegate run` sleeps on, because it would end the program.
    signal_children(Signal::CONT);
    eventually(CONDITION_TIMEOUT, async || {
        !children.iter().any(|child| is_alive(*child))
    })
    .await;
    paused.cont();
    let status = exit_status(&mut paused).await;
    let log = paused.log();
    assert!(
        status != 0 && log.contains("token 1 is stale"),
        "{command}: {status} {log}"
    );
    assert_eq!(session.text(&invoices).await, written, "{command}");
    let token = Regex::new("[0-9]+-[0-9a-f]{32}").unwrap();
    assert!(!token.is_match(&log), "{command}: {log}");

    if command.contains("fencegate run") {
        session.must("select fencegate.force_release('billing')").await;
        let nested = command.replace("run billing --", "run billing -- fencegate run inner --");
        let mut nested = terminal.start(&nested);
        assert_eq!(
            exit_status(&mut nested).await,
            0,
            "nested: {command}: {}",
            nested.log()
        );
    }
}

/// Returns a terminal with the table `charge` in optional mode, and a function from the end of a JDBC URL to
/// the command that inserts a row.
fn open_jdbc_job(server: &Postgres) -> (Terminal, impl Fn(&str) -> String) {
    let mut terminal = Terminal::new();
    let jar = "/usr/share/java/postgresql.jar";
    installed_programs::require(jar.as_ref(), "libpostgresql-jdbc-java");
    let source = concat!(
        env!("CARGO_WORKSPACE_DIR"),
        "/crates/cli/tests/program/applications/languages/Charge.java"
    );
    terminal.set_database(&server.url());
    terminal.run(&format!(
        "javac -d . {source} && jar cf job.jar Charge.class && chmod 755 . && mkdir -m 755 'temporary files' &&
         psql -X $DATABASE_URL -c 'create table charge (n int)' &&
         fencegate migrate && fencegate protect --all-tables public --mode optional"
    ));
    terminal.set("TMPDIR", terminal.file("temporary files").to_str().unwrap());
    let url = JDBC.replace("ADDRESS", server.url().split_once('@').unwrap().1);
    let java = move |options: &str| format!("java -cp job.jar:{jar} Charge '{url}{options}'");
    (terminal, java)
}

#[tokio::test]
async fn jdbc_job_that_archives_its_classes_succeeds() {
    let server = Postgres::start().await;
    let (terminal, java) = open_jdbc_job(&server);
    let archives = "JDK_JAVA_OPTIONS='-XX:ArchiveClassesAtExit=job.jsa'";
    terminal.run(&format!("{archives} fencegate run billing -- {}", java("")));
    assert!(terminal.file("job.jsa").exists());
}

#[tokio::test]
async fn jdbc_step_that_starts_after_run_has_exited_is_refused() {
    let server = Postgres::start().await;
    let (terminal, java) = open_jdbc_job(&server);
    let step = format!(
        "(until [ -e go ]; do sleep 0.1; done; {}; touch done) >log 2>&1 &",
        java("")
    );
    std::fs::write(terminal.file("job"), step).unwrap();
    terminal.run("fencegate run billing -- sh job && touch go");
    terminal.until("done").await;
    assert!(terminal.run("cat log").contains("is stale"));
    assert_eq!(
        Session::open(&server.url()).await.run("table charge").await,
        Ok(0)
    );
}

/// The path of the jars has a space, an outer `run` has jars too, and the URL may have options.
#[tokio::test]
async fn unchanged_jdbc_job_is_fenced_in_optional_mode() {
    let server = Postgres::start().await;
    let (terminal, java) = open_jdbc_job(&server);
    for options in ["", "&options=-c%20geqo%3Doff"] {
        let java = java(options);
        let output = terminal.run(&format!(
            "fencegate run outer -- fencegate run billing -- {java} 2>&1"
        ));
        assert!(!output.contains("token of billing"), "{output}");
        let stale = format!("trap '' TERM; fencegate lease release billing --force; {java}");
        std::fs::write(terminal.file("stale"), stale).unwrap();
        let error = terminal.fail(
            76,
            "fencegate run outer -- fencegate run billing --grace 1h -- sh stale",
        );
        assert!(error.contains("is stale"), "{error}");
    }
    assert_eq!(
        Session::open(&server.url()).await.run("table charge").await,
        Ok(2)
    );
}
