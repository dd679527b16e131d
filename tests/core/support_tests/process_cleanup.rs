//! Cleanup: no process and no folder outlives a test, also when it is killed.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Signal, kill_process};
use testkit::{
    Postgres, Process, eventually,
    eventually::CONDITION_TIMEOUT,
    folder, ports,
    process::{descendants, is_alive, pid},
};

#[tokio::test]
async fn killed_test_leaves_no_process_and_no_folder() {
    let folder = folder("cleanup");
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([
        "--exact",
        "support_tests::process_cleanup::victim",
        "--ignored",
        "--nocapture",
    ]);
    let victim = Process::spawn("victim", command, &folder.path().join("log"));
    let announced = || {
        victim
            .log()
            .lines()
            .find_map(|line| line.strip_prefix("all is in ").map(str::to_owned))
    };
    eventually(CONDITION_TIMEOUT, async || announced().is_some()).await;
    let theirs = announced().unwrap();
    let started = descendants(victim.id());
    assert!(started.len() > 8, "{started:?}");

    // Only the victim: its servers have to end without it.
    kill_process(pid(victim.id()), Signal::KILL).unwrap();
    eventually(CONDITION_TIMEOUT, async || !Path::new(&theirs).exists()).await;
    eventually(CONDITION_TIMEOUT, async || {
        !started.iter().any(|id| is_alive(*id))
    })
    .await;
}

/// Two servers, one of them stopped.
#[tokio::test]
#[ignore = "the test above runs and kills it"]
async fn victim() {
    let (_running, stopped) = (Postgres::start().await, Postgres::start().await);
    stopped.stop();
    println!("\nall is in {}", folder("any").path().parent().unwrap().display());
    tokio::time::sleep(CONDITION_TIMEOUT).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
async fn kill_9_ends_descendants_in_other_process_groups() {
    let folder = folder("cleanup");
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "setsid sh -c 'trap \"\" TERM; while :; do sleep 600; done' & echo up; wait",
    ]);
    let mut process = Process::spawn("tree", command, &folder.path().join("log"));
    eventually(CONDITION_TIMEOUT, async || descendants(process.id()).len() == 2).await;
    let below = descendants(process.id());
    process.kill9();
    assert!(!below.iter().any(|id| is_alive(*id)));
}

#[tokio::test]
async fn server_that_does_not_start_fails_the_test_with_its_log() {
    let failure = tokio::spawn(Postgres::builder().set("no_such_setting", 1).start())
        .await
        .err()
        .unwrap();
    let message = failure.into_panic().downcast::<String>().unwrap();
    assert!(
        message.contains("unrecognized configuration parameter \"no_such_setting\""),
        "{message}"
    );
}

#[tokio::test]
async fn port_in_use_is_replaced() {
    let folder = folder("stranger");
    let attempts = AtomicUsize::new(0);
    let last = ports::with_free_ports(|| async {
        let attempt = attempts.fetch_add(1, Ordering::Relaxed);
        let script = ["echo 'bind: Address already in use'; exit 1", "sleep 600"][attempt];
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let mut process = Process::spawn("server", command, &folder.path().join("log"));
        let serves = attempt == 1;
        process
            .ready(|| async move { serves.then_some(()).ok_or("not yet".into()) })
            .await?;
        Ok(attempt)
    })
    .await;
    assert_eq!(last, 1);
}
