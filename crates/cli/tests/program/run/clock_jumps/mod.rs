//! Jumps of the wall clock move no deadline: a lease is neither lost before its time nor kept beyond it.
//!
//! The program runs with its own clock, which jumps. The clocks of the servers and of the machine stay
//! as they are.

use std::{path::PathBuf, process::Stdio, time::Duration};

use tempfile::TempDir;
use testkit::{Backend, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT, folder};
use tokio::process::Command;

const DAY_SECONDS: i64 = 24 * 3600;

/// A wall clock that the test sets.
struct Clock {
    folder: TempDir,
}

impl Clock {
    async fn new() -> Self {
        let clock = Self {
            folder: folder("clock"),
        };
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .arg(clock.file("jump.so"))
            .arg(concat!(
                env!("CARGO_WORKSPACE_DIR"),
                "/crates/cli/tests/program/run/clock_jumps/jump.c"
            ))
            .arg("-ldl")
            .status()
            .await
            .unwrap();
        assert!(built.success(), "jump.c does not compile");
        clock.jump(0);
        clock
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Sets the difference to the real time. The file is replaced, so that no process reads half a number.
    fn jump(&self, seconds: i64) {
        std::fs::write(self.file("new"), seconds.to_string()).unwrap();
        std::fs::rename(self.file("new"), self.file("seconds")).unwrap();
    }

    /// `fencegate run` and all processes that it starts, with this clock.
    fn run(&self, options: &[&str], script: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fencegate"));
        command
            .args(["run", "nightly", "--ttl", "6s"])
            .args(options)
            .args(["--", "sh", "-c", script])
            .env_remove("FENCEGATE_LEASES")
            .env("LD_PRELOAD", self.file("jump.so"))
            .env("JUMP", self.file("seconds"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }
}

/// Runs a command for several TTLs, while the clock jumps a day ahead and then two days back.
async fn lease_lasts(options: &[&str]) {
    let clock = Clock::new().await;
    let [begun, ahead, next, back] = ["begun", "ahead", "next", "back"].map(|name| clock.file(name));
    let until = |file: &PathBuf| {
        format!(
            "while ! test -e {}; do sleep 0.1; done; date +%s;",
            file.display()
        )
    };
    let script = format!(
        "date +%s; touch {}; {} sleep 7; touch {}; {} sleep 7; echo done",
        begun.display(),
        until(&ahead),
        next.display(),
        until(&back)
    );
    let child = clock.run(options, &script).spawn().unwrap();
    eventually(CONDITION_TIMEOUT, async || begun.exists()).await;
    clock.jump(DAY_SECONDS);
    std::fs::write(ahead, "").unwrap();
    eventually(CONDITION_TIMEOUT, async || next.exists()).await;
    clock.jump(-DAY_SECONDS);
    std::fs::write(back, "").unwrap();
    let output = tokio::time::timeout(CONDITION_TIMEOUT, child.wait_with_output())
        .await
        .expect("it ends")
        .unwrap();
    assert_eq!(
        output.status.code(),
        Some(0),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let output = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<_> = output.lines().collect();
    assert_eq!((lines.len(), lines[3]), (4, "done"), "{output}");
    // The command saw the jumps.
    let times: Vec<i64> = lines[..3].iter().map(|line| line.parse().unwrap()).collect();
    assert!(
        times[1] - times[0] >= DAY_SECONDS && times[2] < times[0],
        "{output}"
    );
}

#[tokio::test]
async fn lease_in_sqlite_lasts_over_jumps() {
    let folder = folder("jumps");
    lease_lasts(&[
        "--store",
        &format!("sqlite:{}", folder.path().join("store.db").display()),
    ])
    .await;
}

#[tokio::test]
async fn lease_in_etcd_lasts_over_jumps() {
    let backend = Backend::postgres_and_etcd().await;
    lease_lasts(&[
        "--store",
        &backend.url,
        "--locks",
        &etcd_url(backend.etcd.as_ref().unwrap()),
    ])
    .await;
}

/// Nothing can be renewed while the clock goes back a day.
#[tokio::test]
async fn lease_is_lost_in_time_when_the_clock_goes_back() {
    let backend = Backend::postgres_and_etcd().await;
    let (clock, etcd) = (Clock::new().await, backend.etcd.as_ref().unwrap());
    let [begun, ended] = ["begun", "ended"].map(|name| clock.file(name));
    let script = format!(
        "trap 'touch {}; exit' TERM; touch {}; while :; do sleep 0.1; done",
        ended.display(),
        begun.display()
    );
    let locks = etcd_url(etcd);
    let options = ["--store", &backend.url, "--locks", &locks, "--grace", "10s"];
    let child = clock.run(&options, &script).spawn().unwrap();
    eventually(CONDITION_TIMEOUT, async || begun.exists()).await;
    etcd.stop();
    clock.jump(-DAY_SECONDS);
    // The TTL, and some time for a busy machine.
    eventually(Duration::from_secs(12), async || ended.exists()).await;
    etcd.cont();
    let output = tokio::time::timeout(CONDITION_TIMEOUT, child.wait_with_output())
        .await
        .expect("it ends")
        .unwrap();
    assert_eq!(
        output.status.code(),
        Some(76),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
