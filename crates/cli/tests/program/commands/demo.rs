//! `fencegate demo`.

use std::os::unix::{
    fs::PermissionsExt,
    process::{CommandExt, ExitStatusExt},
};

use regex::Regex;
use rustix::process::{Signal, geteuid, kill_process_group};
use testkit::{
    Etcd, Postgres, Process, Redis, Session, ZooKeeper,
    backend::etcd_url,
    eventually,
    eventually::CONDITION_TIMEOUT,
    process::{descendants, is_alive, pid},
};

use crate::terminal::Terminal;

/// Steps of the run with tokens, and of the one without.
const DEMO_STEPS: [&str; 16] = [
    "A acquires the lock",
    "B acquires the lock",
    "B writes [B]\n",
    "< 201 Created\n",
    "A writes [A]: REFUSED",
    "> PUT /v1/fences/demo:",
    "> Fencing-Token: ",
    "< 412 Precondition Failed\n",
    "A writes [B, A]\n",
    "The list is [B, A]: both updates are there.",
    "THE SAME WITHOUT TOKENS",
    "B writes [B]\n",
    "A writes [A]\n",
    "The list is [A]: B's update is LOST.",
    "Over HTTP",
    "From Rust",
];

/// Runs the demo, and checks that its steps happen in this order.
#[track_caller]
pub fn play(arguments: &str) -> Terminal {
    let mut terminal = Terminal::new();
    // The demo ignores settings, which may name a production database.
    for variable in ["FENCEGATE_STORE", "DATABASE_URL"] {
        terminal.set(variable, "postgres://127.0.0.1:1/production");
    }
    let text = terminal.run(&format!("fencegate demo {arguments} >output && cat output"));
    assert_has_all_steps(&text);
    terminal
}

#[track_caller]
fn assert_has_all_steps(text: &str) {
    assert!(
        !Regex::new("[0-9a-f]{32}").unwrap().is_match(text),
        "a secret: {text}"
    );
    let mut rest = text;
    for step in DEMO_STEPS {
        let found = rest.split_once(step);
        rest = found
            .unwrap_or_else(|| panic!("no {step:?} in its place: {text}"))
            .1;
    }
}

#[test]
fn stale_writer_is_refused_with_nothing_installed() {
    play("");
    let terminal = play("--scenario force-release");
    let picture = terminal.run(concat!(env!("CARGO_WORKSPACE_DIR"), "/tools/draw-demo <output"));
    assert!(
        picture.contains("REFUSED") && picture.contains("B's update is LOST"),
        "{picture}"
    );
}

#[tokio::test]
async fn stale_writer_is_refused_with_every_server() {
    let postgres = Postgres::start().await;
    let (etcd, redis, zookeeper) = tokio::join!(Etcd::start(), Redis::start(), ZooKeeper::start());
    let store = postgres.url();
    play(&format!("--store {store}"));
    let mut session = Session::open(&store).await;
    let old_fence = "select fencegate.release('old', fencegate.acquire('old', '1 minute'));
        update fencegate.current_token set granted_at = '2020-01-01', expires_at = '2020-01-01'
        where name = 'old'";
    session.must(old_fence).await;
    for locks in [
        etcd_url(&etcd),
        redis.url(),
        format!("zookeeper://{}", zookeeper.endpoint()),
    ] {
        play(&format!("--store {store} --locks {locks}"));
    }
    assert_eq!(session.text("select count(*) from fencegate.record").await, "0");
    // Other gateways delete idle fences.
    let old_fences = "select count(*) from fencegate.current_token where name = 'old'";
    assert_eq!(session.text(old_fences).await, "1");
}

/// Starts `tools/demo`, as `make demo` does, with `tmp` as its folder for temporary files. If the tests run
/// as root, `is_ordinary_user` starts it as nobody.
fn start_with_private_servers(terminal: &Terminal, arguments: &str, is_ordinary_user: bool) -> Process {
    // Copies, since another user may not reach the repository.
    let root = env!("CARGO_WORKSPACE_DIR");
    terminal.run(&format!(
        "mkdir -p tools tests/testbed && cp {root}/tools/demo tools && \
         cp {root}/tests/testbed/*.py tests/testbed && cp $(command -v fencegate) . && mkdir -m 1777 tmp"
    ));
    std::fs::set_permissions(terminal.file("."), PermissionsExt::from_mode(0o755)).unwrap();
    let mut command = terminal.command(&format!("exec tools/demo ./fencegate {arguments}"));
    command.env("TMPDIR", terminal.file("tmp"));
    if is_ordinary_user && geteuid().is_root() {
        command.uid(65534).gid(65534);
    }
    // It stops its servers after SIGTERM.
    Process::spawn_ended_by(Signal::TERM, "tools/demo", command, &terminal.file("log"))
}

#[tokio::test]
async fn token_has_the_number_that_etcd_or_zookeeper_reports() {
    for (service, number, is_ordinary_user) in
        [("etcd", "create revision", true), ("zookeeper", "czxid", false)]
    {
        let terminal = Terminal::with_capabilities();
        let arguments = format!("{service} --scenario force-release --ttl 20s");
        let mut demo = start_with_private_servers(&terminal, &arguments, is_ordinary_user);
        eventually(CONDITION_TIMEOUT * 3, async || demo.ended().is_some()).await;
        let text = demo.log();
        assert!(demo.ended().unwrap().success(), "{text}");
        assert_has_all_steps(&text);
        let reported = Regex::new(&format!(r"token (\d+)\n.* has the {number} (\d+)\n")).unwrap();
        let numbers: Vec<_> = reported
            .captures_iter(&text)
            .map(|found| found.extract().1)
            .collect();
        assert_eq!(numbers.len(), 2, "{text}");
        for [token, reported] in numbers {
            assert_eq!(token, reported, "{text}");
            assert!(text.contains(&format!("Fencing-Token: {token}-")), "{text}");
        }
        assert_eq!(terminal.run("ls -A tmp"), "");
    }
}

#[tokio::test]
async fn ctrl_c_leaves_no_postgres_no_etcd_and_no_file() {
    for moment in ["Starting", "B wants the lock"] {
        let terminal = Terminal::with_capabilities();
        let mut demo = start_with_private_servers(&terminal, "etcd --ttl 60s", false);
        eventually(CONDITION_TIMEOUT * 2, async || {
            demo.log().contains(moment) && !descendants(demo.id()).is_empty()
        })
        .await;
        let processes = descendants(demo.id());
        kill_process_group(pid(demo.id()), Signal::INT).unwrap();
        eventually(CONDITION_TIMEOUT, async || demo.ended().is_some()).await;
        assert_eq!(
            demo.ended().unwrap().signal(),
            Some(Signal::INT.as_raw()),
            "{}",
            demo.log()
        );
        assert!(!demo.log().contains("Traceback"), "{}", demo.log());
        assert_eq!(terminal.run("ls -A tmp"), "");
        eventually(CONDITION_TIMEOUT, async || {
            !processes.iter().any(|id| is_alive(*id))
        })
        .await;
    }
}

#[tokio::test]
async fn interrupted_demo_ends_its_writers() {
    let terminal = Terminal::new();
    let mut demo = terminal.start("fencegate demo --ttl 60s");
    // A is stopped, and B waits.
    eventually(CONDITION_TIMEOUT, async || descendants(demo.id()).len() >= 2).await;
    let writers = descendants(demo.id());
    demo.signal(Signal::INT);
    eventually(CONDITION_TIMEOUT, async || demo.ended().is_some()).await;
    assert_eq!(demo.ended().unwrap().signal(), Some(Signal::INT.as_raw()));
    assert!(!demo.log().contains("fencegate:"), "{}", demo.log());
    eventually(CONDITION_TIMEOUT, async || {
        !writers.iter().any(|writer| is_alive(*writer))
    })
    .await;
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux's script")]
fn colours_are_for_terminals() {
    let terminal = Terminal::new();
    let demo = "script -qec 'fencegate demo --scenario force-release' /dev/null";
    assert!(terminal.run(demo).contains("\x1b[1;31m"));
    assert!(!terminal.run(&format!("NO_COLOR=1 {demo}")).contains('\x1b'));
}
