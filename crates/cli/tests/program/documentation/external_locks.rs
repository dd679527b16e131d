//! docs/guide/external-locks.md: programs keep their locks. A holder that stalls past its lock's timeout is
//! refused when it wakes up.

use std::fs;

use regex::Regex;
use testkit::{Backend, Etcd, Redis, Session, ZooKeeper, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

const PAGE: &str = include_str!("../../../../../docs/guide/external-locks.md");

/// What the page leaves to the reader: a name, and work that lasts until there is a file.
const PYTHON_START: &str = "
import os, sys, time
name = sys.argv[1]
def work():
    print('working', flush=True)
    while not os.path.exists('continue'):
        time.sleep(0.05)
";

const REDIS_LOCK: &str = r#"redis.from_url("redis://cache").lock("billing", timeout=30)"#;

/// Returns the code blocks of the page in a language.
fn blocks(language: &str) -> Vec<&'static str> {
    let blocks = PAGE.split("```").skip(1).step_by(2);
    blocks
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}

async fn unpaid_invoice() -> (Backend, Session, Terminal) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let create = "create table invoice (id int primary key, paid_by text); insert into invoice values (7)";
    session.must(create).await;
    (backend, session, Terminal::new())
}

/// Runs a program twice. The first one is stopped while it works, until the second one has acquired its lock and written.
/// A lock in `redis` expires when its holder is stopped: a short timeout could also end one that is in use.
async fn assert_stalled_holder_fails(
    program: &str,
    error: &str,
    redis: Option<&Redis>,
    terminal: &Terminal,
    session: &mut Session,
) {
    let mut first = terminal.start(&format!("{program} first"));
    eventually(CONDITION_TIMEOUT, async || first.log().contains("working")).await;
    first.stop();
    if let Some(redis) = redis {
        let expire = format!("redis-cli -p {} pexpire billing 1", redis.port());
        assert_eq!(terminal.run(&expire), "1\n");
    }
    terminal.run(&format!("touch continue && {program} second"));
    first.cont();
    assert_ne!(exit_status(&mut first).await, 0);
    assert!(first.log().contains(error), "{}", first.log());
    assert_eq!(session.text("select paid_by from invoice").await, "second");
}

/// Writes the Python program of the page, with another lock, and returns its command.
fn python(backend: &Backend, terminal: &Terminal, lock: &str, renew_lock: &str) -> String {
    let [program] = blocks("python")[..] else {
        panic!("there is another Python program");
    };
    assert!(program.contains(REDIS_LOCK));
    let program = program
        .replace(REDIS_LOCK, lock)
        .replace("lock.reacquire", renew_lock)
        .replace("postgres://db/shop", &backend.url);
    fs::write(terminal.file("pay.py"), format!("{PYTHON_START}{program}")).unwrap();
    format!(
        "env PYTHONPATH={} {} -B pay.py",
        super::PYTHON_CLIENT,
        super::PYTHON
    )
}

fn redis_lock(server: &Redis) -> String {
    REDIS_LOCK.replace("redis://cache", &server.url())
}

#[tokio::test]
async fn redis_py() {
    let (backend, mut session, terminal) = unpaid_invoice().await;
    let server = Redis::start().await;
    let program = python(&backend, &terminal, &redis_lock(&server), "lock.reacquire");
    assert_stalled_holder_fails(&program, "is stale", Some(&server), &terminal, &mut session).await;
}

/// The holder stalls after it has renewed its lock, and before it calls `take`.
#[tokio::test]
async fn late_take_changes_nothing() {
    let (backend, mut session, terminal) = unpaid_invoice().await;
    let server = Redis::start().await;
    let renew_lock = "lambda: (lock.reacquire(), work())";
    let program = python(&backend, &terminal, &redis_lock(&server), renew_lock);
    let error = "LockNotOwnedError";
    assert_stalled_holder_fails(&program, error, Some(&server), &terminal, &mut session).await;
    assert_eq!(session.text("select number from fencegate.fences").await, "1");
}

#[tokio::test]
async fn kazoo() {
    let (backend, mut session, terminal) = unpaid_invoice().await;
    let server = ZooKeeper::start().await;
    let renew_lock = Regex::new(r"kazoo \| `([^`]+)`").unwrap();
    let renew_lock = &renew_lock.captures(PAGE).unwrap()[1];
    let lock = r#"client.Lock("/billing", extra_lock_patterns=["-lock-"])"#;
    let program = python(&backend, &terminal, lock, renew_lock);
    let connect = format!(
        "from kazoo.client import KazooClient\nclient = KazooClient('{}', timeout=2)\nclient.start()\n",
        server.endpoint()
    );
    let text = fs::read_to_string(terminal.file("pay.py")).unwrap();
    fs::write(terminal.file("pay.py"), connect + &text).unwrap();
    assert_stalled_holder_fails(&program, "is stale", None, &terminal, &mut session).await;
}

#[tokio::test]
async fn advisory_lock() {
    let (backend, mut first, _) = unpaid_invoice().await;
    let (lock, take) = blocks("sql")[0].split_once('\n').unwrap();
    first.must(lock).await;
    let token = first.text(take).await.parse().unwrap();
    // The program does not notice that the connection with the lock breaks, and writes through another one.
    let mut second = backend.session().await;
    let end_first = format!("select pg_terminate_backend({}, 10000)", first.pid);
    second.must(&end_first).await;
    second.must(lock).await;
    second.text(take).await;
    let mut pool = backend.session().await;
    pool.begin("read committed").await;
    assert_eq!(pool.enter("billing", &token).await, Err("ZF001".into()));
}

#[tokio::test]
async fn etcdctl_that_had_to_wait_writes_and_releases_the_fence() {
    let (backend, mut session, _) = unpaid_invoice().await;
    let etcd = Etcd::start().await;
    let locks = format!("etcd://{}", etcd.endpoint());
    let flags = ["--locks", &locks, "--table", "invoice:fence=billing"];
    let mut terminal = Terminal::with_gateway_on(&backend.url, &flags).await;
    terminal.set("ETCDCTL_ENDPOINTS", &etcd.endpoint());
    let [script, command] = blocks("sh")[..] else {
        panic!("there is another script");
    };
    let script = script.replace("http://127.0.0.1:7411", terminal.variable("FENCEGATE_GATEWAY"));
    fs::write(terminal.file("pay.sh"), script).unwrap();
    let token = terminal.acquire("billing");
    let mut waiter = terminal.start(command);
    let list_keys = "etcdctl get --prefix --keys-only fencegate/locks/billing/";
    eventually(CONDITION_TIMEOUT, async || {
        terminal.run(list_keys).split_whitespace().count() == 2
    })
    .await;
    terminal.run(&format!("fencegate lease release billing --token {token}"));
    assert_eq!(exit_status(&mut waiter).await, 0, "{}", waiter.log());
    assert_eq!(session.text("select paid_by from invoice").await, "alice");
    let turns = "select string_agg(outcome, ',') from fencegate.history where label like 'external%'";
    assert_eq!(session.text(turns).await, "released");
    session.acquire("billing").await;
}
