//! `fencegate run` around psql, which does not know fencegate, and writes to a protected table.

use testkit::{
    Backend, PgBouncer, Postgres, Session, eventually, eventually::CONDITION_TIMEOUT, gateway::ClientsFile,
};

use crate::terminal::{Terminal, exit_status};

/// Creates a protected table with an invoice.
async fn open() -> (Backend, Session, Terminal) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let create =
        "create table invoice (id int primary key, paid_by text); insert into invoice values (7, 'none');
        select fencegate.protect('invoice', fence => 'billing')";
    session.must(create).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    (backend, session, terminal)
}

#[tokio::test]
async fn psql_writes_to_a_protected_table() {
    let (_backend, mut session, terminal) = open().await;
    std::fs::write(
        terminal.file("job.sql"),
        "update invoice set paid_by = 'script'; show geqo",
    )
    .unwrap();
    let psql = "psql -X -v ON_ERROR_STOP=1 -f job.sql $DATABASE_URL";
    let error = terminal.fail(3, psql);
    assert!(error.contains("this transaction has no token"), "{error}");
    for remedy in [
        "your client's lock",
        "`fencegate run billing -- ...`",
        "fencegate.lift_protection",
    ] {
        assert!(error.contains(remedy), "{error}");
    }
    // The options of the environment still count.
    let run = format!("PGOPTIONS='-c geqo=off' fencegate run billing -- {psql}");
    assert!(terminal.run(&run).contains("off"));
    assert_eq!(session.text("select paid_by from invoice").await, "script");
}

/// `fencegate run` is stopped, as when a machine stands still, so it neither renews the lease nor ends the command.
#[tokio::test]
async fn psql_that_was_paused_past_its_lease_is_refused() {
    let (_backend, mut session, terminal) = open().await;
    let job = "\\! touch begun; while ! test -e continue; do sleep 0.05; done
        update invoice set paid_by = 'paused'";
    std::fs::write(terminal.file("job.sql"), job).unwrap();
    let psql = "psql -X -v ON_ERROR_STOP=1 $DATABASE_URL";
    let mut paused = terminal.start(&format!("fencegate run billing --ttl 1s -- {psql} -f job.sql"));
    terminal.until("begun").await;
    paused.stop();

    terminal.run(&format!(
        "fencegate run billing -- {psql} -c \"update invoice set paid_by = 'next'\""
    ));
    std::fs::write(terminal.file("continue"), "").unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        paused.log().contains("token 1 is stale")
    })
    .await;
    paused.cont();
    assert_ne!(exit_status(&mut paused).await, 0);
    assert_eq!(session.text("select paid_by from invoice").await, "next");
}

/// A prepared transaction belongs to no session that could be ended.
#[tokio::test]
async fn job_waits_for_the_last_holders_transaction() {
    let server = Postgres::builder().set("max_prepared_transactions", 1);
    let backend = Backend::on(server.start().await).await;
    let (mut session, mut terminal) = (backend.session().await, Terminal::new());
    terminal.set_database(&backend.url);
    let acquire = "select fencegate.acquire('billing', '100 ms')";
    let token = session.text(acquire).await.parse().unwrap();
    session.must("begin").await;
    session.enter("billing", &token).await.unwrap();
    session
        .must("prepare transaction 'last'; select pg_sleep(0.2)")
        .await;
    let mut job = terminal.start("fencegate run billing -- touch done");
    eventually(CONDITION_TIMEOUT, async || {
        job.log().contains(
            "waiting for billing, which is free, but a transaction of its last holder is still open",
        )
    })
    .await;
    session.must("commit prepared 'last'").await;
    assert_eq!(exit_status(&mut job).await, 0, "{}", job.log());
    assert!(terminal.file("done").exists());
}

#[tokio::test]
async fn job_waits_through_an_outage_of_postgres() {
    let mut terminal = Terminal::new();
    let mut backend = Backend::postgres().await;
    terminal.set("DATABASE_URL", &backend.url);
    let holder = terminal.acquire("nightly");
    let mut job = terminal.start("fencegate run nightly -- touch done");
    eventually(CONDITION_TIMEOUT, async || {
        job.log().contains("waiting for nightly")
    })
    .await;
    let postgres = backend.postgres.as_mut().unwrap();
    postgres.shut_down().await;
    eventually(CONDITION_TIMEOUT, async || {
        job.log().contains("still waiting for nightly")
    })
    .await;
    postgres.restart().await;
    terminal.run(&format!("fencegate lease release nightly --token {holder}"));
    assert_eq!(exit_status(&mut job).await, 0);
    assert!(terminal.file("done").exists());
}

/// The next regular renewal is twenty minutes away.
#[tokio::test]
async fn psql_writes_soon_after_a_restart_of_postgres() {
    let (mut backend, _, terminal) = open().await;
    let job = "touch begun; while ! test -e continue; do sleep 0.05; done
        for i in $(seq 60); do
            psql -X -v ON_ERROR_STOP=1 $DATABASE_URL -c \"update invoice set paid_by = 'job'\" && exit; sleep 0.5
        done; exit 1";
    std::fs::write(terminal.file("job.sh"), job).unwrap();
    let mut run = terminal.start("fencegate run billing --ttl 1h -- sh job.sh");
    terminal.until("begun").await;
    backend.postgres.as_mut().unwrap().restart().await;
    std::fs::write(terminal.file("continue"), "").unwrap();
    assert_eq!(exit_status(&mut run).await, 0, "{}", run.log());
}

#[tokio::test]
async fn run_through_a_gateway_renews_soon_after_a_restart_of_postgres() {
    let (mut backend, _, _) = open().await;
    let rights = serde_json::json!({"billing": ["lease"], "readable": ["lease", "read"]});
    let clients = ClientsFile::new([("worker", rights)]);
    let mut terminal =
        Terminal::with_gateway_on(&backend.url, &["--clients", clients.path().to_str().unwrap()]).await;
    terminal.set("FENCEGATE_API_KEY", clients.key("worker"));
    terminal.set_database(&backend.url);
    let job = r#"touch begun; until test -e continue; do sleep 0.1; done
        psql -X $DATABASE_URL -c "update invoice set paid_by = 'job'""#;
    std::fs::write(terminal.file("job.sh"), job).unwrap();
    let mut run =
        terminal.start("fencegate run billing --ttl 1h -- fencegate run readable --ttl 1h -- sh job.sh");
    terminal.until("begun").await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut session = backend.session().await;
    let are_renewed = "select count(*) = 2 from fencegate.current_token
        where name in ('billing', 'readable') and server_run = fencegate.server_run()";
    session.until(are_renewed).await;
    terminal.run("touch continue");
    assert_eq!(exit_status(&mut run).await, 0, "{}", run.log());
    assert_eq!(session.text("select paid_by from invoice").await, "job");
    assert_eq!(
        session.text("select count(*) from fencegate.rejections").await,
        "0"
    );
}

#[tokio::test]
async fn table_behind_a_pooler_refuses_and_leads_to_the_cause() {
    let (world, mut session, mut terminal) = open().await;
    let pooler = PgBouncer::start(world.postgres.as_ref().unwrap(), 1).await;
    terminal.set("FENCEGATE_STORE", &world.url);
    terminal.set_database(pooler.url().split('?').next().unwrap());
    let update = "update invoice set paid_by = 'pooled'";
    let error = terminal.fail(
        1,
        &format!("fencegate run billing -- psql -X $DATABASE_URL -c \"{update}\""),
    );
    assert!(error.contains("this transaction has no token"), "{error}");
    assert!(
        error.contains("see docs/operations/troubleshooting.md"),
        "{error}"
    );
    assert_eq!(session.text("select paid_by from invoice").await, "none");
    // So does a job that changes its environment.
    let error = terminal.fail(
        1,
        &format!(
            "fencegate run billing -- env -i PATH=\"$PATH\" psql -X -v ON_ERROR_STOP=1 {} -c \"{update}\"",
            world.url
        ),
    );
    assert!(
        error.contains("see docs/operations/troubleshooting.md"),
        "{error}"
    );
    let page = include_str!("../../../../../docs/operations/troubleshooting.md");
    let (_, section) = page.split_once("### `this transaction has no token`").unwrap();
    let causes = section.split("###").next().unwrap();
    assert!(causes.contains("pooler") && causes.contains("env -i"), "{causes}");
}

/// PgBouncer's own default.
#[tokio::test]
async fn pooler_that_refuses_the_token_leads_to_the_way_out() {
    let (world, _session, mut terminal) = open().await;
    let pooler = PgBouncer::start_with(world.postgres.as_ref().unwrap(), 2, "extra_float_digits").await;
    terminal.set("FENCEGATE_STORE", &world.url);
    terminal.set_database(pooler.url().split('?').next().unwrap());
    let error = terminal.fail(2, "fencegate run billing -- psql -X $DATABASE_URL -c 'select 1'");
    assert!(error.contains("unsupported startup parameter"), "{error}");
    let help = terminal.run("fencegate run --help");
    let way_out = "--explicit-token";
    assert!(
        help.contains("unsupported startup parameter") && help.contains(way_out),
        "{help}"
    );
    // Its test server is faster than it is safe.
    let report = terminal.run(&format!(
        "fencegate doctor --store '{}' || test $? = 4",
        pooler.url()
    ));
    assert!(
        report.contains("unsupported startup parameter") && report.contains(way_out),
        "{report}"
    );
    terminal.run(&format!(
        "fencegate run billing {way_out} -- psql -X $DATABASE_URL -c 'select 1'"
    ));
}
