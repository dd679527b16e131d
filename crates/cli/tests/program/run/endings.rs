//! How `run` ends each shape of job: which rows are written, and which processes are left.
//!
//! A change to how jobs end begins with a new row in [`TABLE`], and keeps all the others.

use std::process::{Child, Stdio};

use futures::{StreamExt, stream};
use rustix::process::{Signal, kill_process};
use testkit::{
    Backend, eventually,
    eventually::CONDITION_TIMEOUT,
    process::{is_alive, pid},
};

use crate::terminal::Terminal;

/// A cell says what happens to the job's last write. `row`: it is stored. `refused`: Postgres refuses it.
/// `none`: it is never sent. `+daemon`: the daemon outlives `run`, which no other process may. `?`:
/// undefined. A process in its own session looks like a daemon if its parent dies before `run` has seen it.
/// And if all processes get SIGTERM, the one that `run` forwards can interrupt a cleanup that has begun.
///
/// A command without `exec` runs under a shell that dies of SIGTERM at once, as `npm start` does.
const TABLE: &str = "
command                                | grace | TERM to run | TERM to all | lost lease     | killed command
exec sh worker                         | 1h    | row         | row         | refused        | none
trap 'exit 0' TERM; . ./idle           | 1h    | none        | none        | none           | none
sh worker                              | 1h    | row         | row         | refused        | row
sh -c 'echo $$ >command; sh worker; :' | 1h    | row         | row         | refused        | row
timeout 1h sh worker                   | 1h    | row         | row         | refused        | row
setsid -fw sh worker                   | 1h    | row         | ?           | refused        | row
sh nested-run sh worker                | 1h    | row         | row         | refused        | row
(trap '' TERM; . ./idle)               | 1s    | none        | none        | none           | none
exec sh queue                          | 1h    | row         | none        | none           | none
sh queue                               | 1h    | row         | none        | none           | row
(trap exit TERM; timeout 1h sh worker) | 15s   | row         | row         | refused        | row
sh cleanup 'timeout 1h sh save'        | 1h    | row         | row         | refused        | row
sh cleanup 'timeout 1h sh save &'      | 1h    | row         | row         | refused        | row
exec sh with-daemon                    | 1h    | row+daemon  | row         | refused+daemon | none+daemon
sh nested-run sh with-daemon           | 1h    | row+daemon  | row         | refused+daemon | row+daemon
sh cleanup 'sh start-daemon'           | 1h    | none+daemon | none+daemon | none+daemon    | none+daemon
. ./reload; sh worker                  | 1h    | row         | row         | refused        | row
. ./reload; sh queue                   | 1h    | row         | none        | none           | row
sh crowd; timeout 1h sh worker         | 1h    | row         | row         | refused        | row
sh task-in-session                     | 1h    | row         | ?           | refused        | row
sh save-at-exit                        | 1h    | row         | ?           | refused        | row
exec sh pool                           | 1h    | row         | none        | none           | none
trap 'sh save & exit' TERM; . ./idle   | 1h    | row         | ?           | refused        | none
";

const SCRIPTS: [(&str, &str); 15] = [
    ("idle", ": > ready; while :; do sleep 0.2; done"),
    // The pause lets a wrong signal or an early release arrive first.
    (
        "save",
        r#"sleep 0.5; psql $DATABASE_URL -X -v VERBOSITY=verbose -c "insert into bill values ('$JOB')""#,
    ),
    ("worker", r#"trap 'trap "" TERM; sh save; exit 0' TERM; . ./idle"#),
    (
        "nested-run",
        r#"exec fencegate run $JOB.inner --ttl 10m --grace 1h -- "$@""#,
    ),
    // After SIGTERM, runs its argument when `run` has handled the end of the command. That is so once `run`
    // has reaped the command, and has then forwarded another signal.
    (
        "cleanup",
        r#"await_run() {
            read pid < command; while kill -0 $pid; do sleep 0.2; done; sleep 0.5
            trap ': > handled' USR1; kill -s USR1 $RUN; until [ -e handled ]; do sleep 0.2; done
        }
        trap 'trap : TERM; await_run; eval "$1"; exit' TERM; . ./idle"#,
    ),
    // Like RQ, it runs a task in another process group, and lets that finish after SIGTERM.
    (
        "queue",
        "trap ': > stopping' TERM; timeout 1h sh task & while kill -0 $!; do wait; done",
    ),
    // Like Celery, it lets a task in its own group finish after SIGTERM.
    (
        "pool",
        "trap ': > stopping' TERM; sh task & while kill -0 $!; do wait; done",
    ),
    (
        "task",
        ": > ready; until [ -e stopping ]; do sleep 0.2; done; sleep 2; sh save",
    ),
    // Like `pg_ctl start`, it exits when the daemon is up.
    (
        "start-daemon",
        "setsid sh -c 'echo $$ > daemon; exec sleep 600' & until [ -s daemon ]; do sleep 0.2; done",
    ),
    ("with-daemon", "sh start-daemon; exec sh worker"),
    // SIGHUP through `run`, which a service takes as a request to reload its settings.
    (
        "reload",
        "trap ': > reloaded' HUP; kill -s HUP $RUN; until [ -e reloaded ]; do sleep 0.2; done",
    ),
    // More processes than `run` may have open files.
    ("crowd", "for _ in $(seq $(ulimit -n)); do sleep 600 & done"),
    // Like a worker of gunicorn, it notices that the command is gone. It lets `run` react first: once `run`
    // has reaped the command, it does not sleep before it has sent its SIGTERM. So only a `run` that delays
    // that signal lets this script end.
    (
        "watch-command",
        "read pid < command; while kill -0 $pid; do sleep 0.2; done; sleep 0.5
        until grep -q '^State:.S' /proc/$RUN/status; do sleep 0.2; done",
    ),
    // If it exits before `run` has seen its task, the task looks like a daemon, and outlives the lease.
    ("task-in-session", "setsid sh worker & . ./watch-command"),
    // Saves its work when it is stopped or has lost its parent. A late SIGTERM cuts the save off.
    (
        "save-at-exit",
        "trap exit TERM; trap 'sleep 3 && sh save' EXIT; : > ready; . ./watch-command",
    ),
];

/// In the order of the table's columns.
#[derive(Clone, Copy)]
enum Ending {
    TermToRun,
    TermToAll,
    LostLease,
    KilledCommand,
}

impl Ending {
    fn exit_status(self) -> i32 {
        match self {
            Self::TermToRun | Self::TermToAll => 143,
            Self::LostLease => 76,
            Self::KilledCommand => 137,
        }
    }
}

/// A scheduled job under `run`, in a folder of its own.
struct RunningJob {
    terminal: Terminal,
    run: Child,
}

impl RunningJob {
    async fn start(url: &str, name: &str, command: &str, grace: &str) -> Self {
        let mut terminal = Terminal::new();
        terminal.set_database(url);
        terminal.set("JOB", name);
        let script = format!("echo $$ > command; {command}; exit");
        for (file, text) in SCRIPTS.into_iter().chain([("job", script.as_str())]) {
            std::fs::write(terminal.file(file), text).unwrap();
        }
        let mut run = terminal.command(&format!(
            "ulimit -Sn 50; export RUN=$$
             exec fencegate run $JOB --once-for 2026-12-26 --ttl 10m --grace {grace} -- sh job >log 2>&1"
        ));
        let run = run.stdin(Stdio::null()).spawn().unwrap();
        let job = Self { terminal, run };
        job.terminal.until("ready").await;
        job
    }

    async fn end(&self, ending: Ending, backend: &Backend) {
        let command = self.read("command").parse().unwrap();
        match ending {
            Ending::TermToRun => send(Signal::TERM, [self.run.id()]),
            // As systemd does by default, on a machine where `run` gets the processor last.
            Ending::TermToAll => {
                send(Signal::STOP, [self.run.id()]);
                send(Signal::TERM, self.processes());
                eventually(CONDITION_TIMEOUT, async || !is_alive(command)).await;
                send(Signal::CONT, [self.run.id()]);
            }
            Ending::LostLease => {
                // After a loss, `run` sends all SIGTERMs at once, and forwards no signal to a cleanup.
                std::fs::write(self.terminal.file("handled"), "").unwrap();
                let fence: fencegate::FenceName = self.terminal.variable("JOB").parse().unwrap();
                backend.locks.force_release(&fence, None).await.unwrap();
            }
            Ending::KilledCommand => send(Signal::KILL, [command]),
        }
    }

    /// Returns the running processes that work in the job's folder.
    fn processes(&self) -> Vec<u32> {
        let folder = self.terminal.file("").canonicalize().unwrap();
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        entries
            .filter(|entry| {
                entry
                    .path()
                    .join("cwd")
                    .read_link()
                    .is_ok_and(|cwd| cwd == folder)
            })
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn read(&self, file: &str) -> String {
        let text = std::fs::read_to_string(self.terminal.file(file));
        text.unwrap_or_default().trim().to_owned()
    }
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("unfinished: {}\n{}", self.read("job"), self.read("log"));
        }
        while !self.processes().is_empty() {
            send(Signal::KILL, self.processes());
        }
        let _ = self.run.wait();
    }
}

fn send(signal: Signal, processes: impl IntoIterator<Item = u32>) {
    for id in processes {
        // It may have exited.
        let _ = kill_process(pid(id), signal);
    }
}

async fn check_cell(backend: &Backend, name: String, row: &str, ending: Ending) {
    let cells: Vec<_> = row.split('|').map(str::trim).collect();
    let expected = cells[2 + ending as usize];
    if expected == "?" {
        return;
    }
    let mut job = RunningJob::start(&backend.url, &name, cells[0], cells[1]).await;
    job.end(ending, backend).await;
    eventually(CONDITION_TIMEOUT, async || job.run.try_wait().unwrap().is_some()).await;
    let describe = |id: u32| {
        if id.to_string() == job.read("daemon") {
            "+daemon"
        } else {
            "+other"
        }
    };
    let left: String = job.processes().into_iter().map(describe).collect();

    let mut session = backend.session().await;
    let write = match session
        .must(&format!("select from bill where job = '{name}'"))
        .await
    {
        0 if job.read("log").contains("ZF001") => "refused".into(),
        0 => "none".into(),
        rows => "row".repeat(rows),
    };
    assert_eq!(write + &left, expected, "{row}");
    let state = format!("select fencegate.run_state('{name}', '2026-12-26Z')");
    assert_eq!(session.text(&state).await, "due", "{row}");
    assert_eq!(
        job.run.wait().unwrap().code(),
        Some(ending.exit_status()),
        "{row}"
    );
}

async fn check_column(ending: Ending) {
    let backend = Backend::postgres().await;
    let table = "create table bill (job text); select fencegate.protect('bill', fence_column => 'job')";
    backend.session().await.must(table).await;
    stream::iter(TABLE.trim().lines().enumerate().skip(1))
        .for_each_concurrent(4, |(line, row)| {
            check_cell(&backend, format!("job-{line}"), row, ending)
        })
        .await;
}

#[tokio::test]
async fn jobs_end_as_the_table_says_after_sigterm_to_run() {
    check_column(Ending::TermToRun).await;
}

#[tokio::test]
async fn jobs_end_as_the_table_says_after_sigterm_to_all_processes() {
    check_column(Ending::TermToAll).await;
}

#[tokio::test]
async fn jobs_end_as_the_table_says_after_a_lost_lease() {
    check_column(Ending::LostLease).await;
}

#[tokio::test]
async fn jobs_end_as_the_table_says_after_their_command_was_killed() {
    check_column(Ending::KilledCommand).await;
}
