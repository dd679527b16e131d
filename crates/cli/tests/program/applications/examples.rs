//! The programs in `examples/`.

use std::sync::Mutex;

use fencegate::connect;
use sqlx::PgPool;
use testkit::{
    Backend, Etcd, Postgres, Redis, Session, ZooKeeper,
    backend::{etcd_url, name},
    eventually,
    eventually::CONDITION_TIMEOUT,
    folder,
    gateway::HttpClient,
};

use crate::terminal::Terminal;

#[path = "../../../../../examples/axum_handler.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod axum_handler;
#[path = "../../../../../examples/etcd.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod etcd_example;
#[path = "../../../../../examples/guarded_job.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod guarded_job;
#[path = "../../../../../examples/leader.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod leader;
#[path = "../../../../../examples/redis.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod redis_example;
#[path = "../../../../../examples/stale_writer.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod stale_writer;
#[path = "../../../../../examples/zookeeper.rs"]
#[allow(dead_code, reason = "it is also a program")]
mod zookeeper_example;

const EXAMPLES_FOLDER: &str = concat!(env!("CARGO_WORKSPACE_DIR"), "/examples");

#[tokio::test]
async fn stale_writer_is_refused() {
    let folder = folder("stale_writer");
    let (refusal, balance) = stale_writer::run(&folder.path().join("bank.db")).await.unwrap();
    assert!(refusal.contains("token 1 of account:7 is stale"), "{refusal}");
    assert_eq!(balance, 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guarded_job_that_stalls_is_refused() {
    let server = Postgres::start().await;
    let (first, paid_by) = guarded_job::run(&server.url()).await.unwrap();
    assert!(first.contains("lease"), "{first}");
    assert_eq!(paid_by, ["second"; 3]);
}

#[tokio::test]
async fn leader_that_loses_its_lease_steps_down() {
    let folder = folder("leader");
    let path = folder.path().join("leader.db");
    let url = format!("sqlite:{}", path.display());
    let file = leader::open(&path).await.unwrap();
    let events = Mutex::new(Vec::new());
    let candidate = async |name: &'static str| {
        let locks = connect(&url, None).await.unwrap();
        let report = |event| events.lock().unwrap().push(format!("{name} {event}"));
        leader::campaign(&locks, &file, name, report).await
    };
    let happens = async |part: &str| {
        eventually(CONDITION_TIMEOUT, async || {
            events.lock().unwrap().iter().any(|event| event.contains(part))
        })
        .await;
    };
    let force_release = async {
        happens("leads with token 1").await;
        connect(&url, None)
            .await
            .unwrap()
            .force_release(&name("leader"), None)
            .await
            .unwrap();
        happens("steps down").await;
        happens("leads with token 2").await;
    };
    tokio::select! {
        ended = candidate("alice") => panic!("{ended:?}"),
        ended = candidate("bob") => panic!("{ended:?}"),
        () = force_release => {}
    }
}

#[tokio::test]
async fn late_write_is_refused_on_etcd_and_on_zookeeper() {
    let (postgres, etcd, zookeeper) = tokio::join!(Postgres::start(), Etcd::start(), ZooKeeper::start());
    let zookeeper_url = format!("zookeeper://{}", zookeeper.endpoint());
    for refusal in [
        etcd_example::run(&postgres.url(), &etcd_url(&etcd))
            .await
            .unwrap(),
        zookeeper_example::run(&postgres.url(), &zookeeper_url)
            .await
            .unwrap(),
    ] {
        assert!(refusal.to_string().contains("is stale"), "{refusal}");
    }
    let mut session = Session::open(&postgres.url()).await;
    let workers = session
        .text("select string_agg(worker, ' ') from example_stock_count")
        .await;
    assert_eq!(workers, "second second");
}

#[tokio::test]
async fn holder_of_a_lock_that_redis_lost_is_refused() {
    let (server, folder) = (Redis::start().await, folder("redis"));
    let refusal = redis_example::run(&server.url(), &folder.path().join("shop.db"))
        .await
        .unwrap();
    assert!(refusal.contains("stale"), "{refusal}");
}

async fn start_http_handler(pool: PgPool) -> HttpClient {
    axum_handler::create_invoices(&pool).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move { axum::serve(listener, axum_handler::router(pool)).await });
    HttpClient::new(port)
}

#[tokio::test]
async fn http_handler_writes_with_the_token_of_its_client() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let client = start_http_handler(backend.pool()).await;
    let protect = "select fencegate.protect('example_axum_invoice', fence => 'invoices:2026-11')";
    session.must(protect).await;
    let pay = async || client.request("POST", "/invoices/1/pay");
    let token = session.take("invoices:2026-11").await.expose();
    for (header, status) in [("1042", 400), (&*token, 204), (&*token, 409)] {
        pay().await.token(header).await.expect(status);
    }
    pay().await.await.expect(428);
    session.take("invoices:2026-11").await;
    pay().await.token(&token).await.expect(412);
}

/// Runs all Rust examples for Postgres in one database, as a reader does who has followed the README.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_examples_change_only_their_own_tables() {
    let (postgres, etcd, zookeeper) = tokio::join!(Postgres::start(), Etcd::start(), ZooKeeper::start());
    let url = postgres.url();
    let mut session = Session::open(&url).await;
    let create = "create table invoice (id int primary key, paid bool);
                  insert into invoice values (1, false), (2, true), (7, null)";
    session.must(create).await;
    // `xmin` also shows an update that leaves the values as they were.
    let invoices = "select string_agg(concat(invoice, xmin), ' ' order by id) from invoice";
    let before = session.text(invoices).await;

    guarded_job::run(&url).await.unwrap();
    etcd_example::run(&url, &etcd_url(&etcd)).await.unwrap();
    let zookeeper_url = format!("zookeeper://{}", zookeeper.endpoint());
    zookeeper_example::run(&url, &zookeeper_url).await.unwrap();
    let client = start_http_handler(PgPool::connect(&url).await.unwrap()).await;
    let token = session.take("invoices:2026-11").await.expose();
    client
        .request("POST", "/invoices/1/pay")
        .token(&token)
        .await
        .expect(204);

    assert_eq!(session.text(invoices).await, before);
    let other_tables = "select string_agg(tablename, ' ') from pg_tables
                         where schemaname = 'public' and not starts_with(tablename, 'example_')";
    assert_eq!(session.text(other_tables).await, "invoice");
}

/// Runs the crontab's command as cron does, on three machines at once.
#[tokio::test]
async fn cron_job_runs_on_one_machine() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("create table example_bill (day date primary key, host text not null)")
        .await;
    session
        .must("select fencegate.protect('example_bill', fence => 'nightly-billing')")
        .await;
    let crontab = include_str!("../../../../../examples/cron/crontab");
    let job = crontab
        .lines()
        .find_map(|line| line.strip_prefix("0 3-6 * * * billing "))
        .unwrap();
    let job = job.replace("/opt/billing", &format!("{EXAMPLES_FOLDER}/cron"));
    // A fixed day, in case midnight passes.
    let job = job.replace("-I)", "-I -d @1798254000)");
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &backend.url);
    terminal.run(&format!(
        "for machine in 1 2 3; do ({job}; echo $? > $machine) & done; wait"
    ));
    assert_eq!(terminal.run("cat 1 2 3"), "0\n0\n0\n");
    assert_eq!(session.text("select count(*) from example_bill").await, "1");
    let error = terminal.fail(3, &format!("{EXAMPLES_FOLDER}/cron/bill.sh"));
    assert!(error.contains("this transaction has no token"), "{error}");
}
