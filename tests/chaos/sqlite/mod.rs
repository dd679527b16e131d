//! A storm of signals on SQLite. Several `run` and `lease` commands and a gateway share one file, and get
//! SIGKILL, SIGINT and SIGSTOP at random times. `judge.rs` checks what their clients have seen.
//!
//! A commit is a tiny part of a command's life. So half of the signals wait for the next commit of any process.

mod judge;

use std::{
    cell::{Cell, RefCell},
    path::Path,
    time::{Duration, Instant},
};

use fencegate::{SqliteFile, Token};
use futures::future::join_all;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use tempfile::NamedTempFile;
use testkit::{
    Process, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, Program},
    ports::Port,
    process::pid,
    random::Random,
};
use tokio::time::sleep;

use self::judge::{Grant, History};

const DURATION: Duration = Duration::from_secs(30);

/// Short, because a holder that is killed blocks its fence for so long.
const TTL: Duration = Duration::from_secs(1);
const FENCES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// One lease of this fence lasts for the whole storm, so every further one has a second holder.
const HELD_FENCE: &str = "held";

const SIGNALS: [Signal; 3] = [Signal::KILL, Signal::INT, Signal::STOP];
const SIGNALLED_PERCENT: u64 = 50;

/// With fewer leases, records or jobs, the storm has tested too little.
const MIN_OPERATIONS: usize = 5;

#[tokio::test]
async fn sqlite_file_has_one_holder_under_signals() {
    let storm = Storm::new();
    let options = ["lease", "acquire", HELD_FENCE, "--ttl=1h"];
    let requested_at = Instant::now();
    let token = storm.program.run(&mut storm.command(&options)).ends_with(0).out;
    let held_until = requested_at + Duration::from_secs(3600);
    storm.record_grant(HELD_FENCE, token.trim(), requested_at..Instant::now(), held_until);

    let seed = crate::history::now_micros().unsigned_abs();
    let clients = [
        Client::Lease,
        Client::Lease,
        Client::Run,
        Client::Job,
        Client::Job,
        Client::Http,
    ];
    let clients = clients.into_iter().zip(1..);
    let clients = clients.map(|(client, stream)| storm.work(client, Random::stream(seed, stream)));
    tokio::join!(join_all(clients), storm.serve(Random::new(seed)));

    let file = SqliteFile::open(&storm.folder().join("store.db")).await.unwrap();
    let keys = sqlx::query_scalar("select key from record").fetch_all(file.pool());
    let stored = keys.await.unwrap().into_iter().collect();
    let history = storm.history.take();
    let counts = [
        history.grants.len(),
        history.written.len(),
        history.successes.len(),
    ];
    println!("leases, records and jobs: {counts:?}");
    assert_eq!(history.violations(&stored), []);
    assert!(counts.iter().all(|count| *count >= MIN_OPERATIONS));
}

#[derive(Clone, Copy)]
enum Client {
    /// `lease acquire`, `write` and `lease release`.
    Lease,
    /// The same through the gateway.
    Http,
    /// `run`, for a command that prints its token.
    Run,
    /// `run --once-for`, for the current second.
    Job,
}

struct Storm {
    program: Program,
    port: Port,
    end: Instant,
    /// How long the last command without a signal took. A signal is due within that time.
    command_duration: Cell<Duration>,
    history: RefCell<History>,
}

impl Storm {
    fn new() -> Self {
        Self {
            program: Program::new(),
            port: Port::reserve(),
            end: Instant::now() + DURATION,
            command_duration: Cell::default(),
            history: RefCell::default(),
        }
    }

    fn folder(&self) -> &Path {
        self.program.folder.path()
    }

    fn command(&self, arguments: &[&str]) -> std::process::Command {
        let mut command = self.program.command(arguments);
        command.env("FENCEGATE_STORE", "sqlite:store.db");
        command
    }

    /// Keeps a gateway running, and sends it signals.
    async fn serve(&self, mut random: Random) {
        let listen = format!("--listen=127.0.0.1:{}", self.port.number());
        while Instant::now() < self.end {
            let (mut gateway, _) = self.program.serve_at(self.command(&["serve", &listen])).await;
            sleep(random.millis(500, 2000)).await;
            gateway.stop();
            resume_later(&gateway, &mut random).await;
            sleep(random.millis(500, 2000)).await;
            gateway.end_by(*random.pick(&[Signal::KILL, Signal::INT])).await;
        }
    }

    async fn work(&self, client: Client, mut random: Random) {
        while Instant::now() < self.end {
            let fence = if random.percent(15) {
                HELD_FENCE
            } else {
                random.pick(&FENCES)
            };
            match client {
                Client::Lease => self.write_with_commands(fence, &mut random).await,
                Client::Http => self.write_over_http(fence, &mut random).await,
                Client::Run => self.run_command(fence, &mut random).await,
                Client::Job => self.run_job(&mut random).await,
            };
            sleep(random.millis(0, 30)).await;
        }
    }

    /// Like the other clients, this returns `None` if it has not finished its work.
    async fn write_with_commands(&self, fence: &'static str, random: &mut Random) -> Option<()> {
        let requested_at = Instant::now();
        let acquire = ["lease", "acquire", fence, "--wait=0s", &ttl_flag()];
        let output = self.execute(&acquire, random).await.ok()?;
        let received_at = Instant::now();
        let token = find_token(&output).unwrap();
        let key = format!("{:x}", random.next_u64());
        let written = self
            .execute(&["write", fence, &key, "x", "--token", token], random)
            .await;
        self.history
            .borrow_mut()
            .written
            .extend(written.ok().map(|_| key));
        let held_until = Instant::now().min(requested_at + TTL);
        self.record_grant(fence, token, requested_at..received_at, held_until);
        let released = self
            .execute(&["lease", "release", fence, "--token", token], random)
            .await;
        released.ok().map(drop)
    }

    async fn write_over_http(&self, fence: &'static str, random: &mut Random) -> Option<()> {
        let client = HttpClient::new(self.port.number());
        let requested_at = Instant::now();
        let options = json!({"ttl": humantime::format_duration(TTL).to_string(), "wait": "0s"});
        let response = client.lease(fence, options).try_send().await.ok()?;
        let received_at = Instant::now();
        let token = (response.status == 201).then(|| response.token())?;
        let key = format!("{:x}", random.next_u64());
        let written = client.put(fence, &key, &token, "x").try_send().await;
        if written.is_ok_and(|response| response.status == 201) {
            self.history.borrow_mut().written.insert(key);
        }
        sleep(random.millis(0, 200)).await;
        let held_until = Instant::now().min(requested_at + TTL);
        self.record_grant(fence, &token, requested_at..received_at, held_until);
        client.release(fence, &token).try_send().await.ok().map(drop)
    }

    async fn run_command(&self, fence: &'static str, random: &mut Random) -> Option<()> {
        let requested_at = Instant::now();
        let run = [
            "run",
            fence,
            "--wait=0s",
            &ttl_flag(),
            "--",
            "printenv",
            "FENCING_TOKEN",
        ];
        let (Ok(output) | Err(output)) = self.execute(&run, random).await;
        // `run` may have released its lease at any time.
        self.record_grant(
            fence,
            find_token(&output)?,
            requested_at..Instant::now(),
            requested_at,
        );
        Some(())
    }

    async fn run_job(&self, random: &mut Random) -> Option<()> {
        let time = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
        let run = [
            "run",
            "job",
            "--once-for",
            &time,
            &ttl_flag(),
            "--",
            "printenv",
            "FENCING_TOKEN",
        ];
        let output = self.execute(&run, random).await.ok()?;
        // A run that is skipped exits with 0, too.
        find_token(&output)?;
        *self.history.borrow_mut().successes.entry(time).or_default() += 1;
        Some(())
    }

    /// Runs the program, which may get a signal. Returns its output, as an error unless it has exited with 0.
    async fn execute(&self, arguments: &[&str], random: &mut Random) -> Result<String, String> {
        let log = NamedTempFile::new_in(self.folder()).unwrap();
        let started_at = Instant::now();
        let mut process = Process::spawn("fencegate", self.command(arguments), log.path());
        let is_signalled = random.percent(SIGNALLED_PERCENT);
        if is_signalled {
            sleep(self.command_duration.get() * random.below(100) as u32 / 100).await;
            let signal = *random.pick(&SIGNALS);
            if random.percent(50) {
                self.signal_at_next_commit(&process, signal).await;
            } else {
                process.signal(signal);
            }
            if signal == Signal::STOP {
                resume_later(&process, random).await;
            }
        }
        eventually(CONDITION_TIMEOUT, async || process.ended().is_some()).await;
        if !is_signalled {
            self.command_duration.set(started_at.elapsed().min(TTL));
        }
        if process.ended().unwrap().success() {
            Ok(process.log())
        } else {
            Err(process.log())
        }
    }

    /// Sends a signal as soon as the count of commits changes. A timer of the runtime would be too coarse.
    async fn signal_at_next_commit(&self, process: &Process, signal: Signal) {
        let (side_file, process) = (self.folder().join("store.db-changes"), pid(process.id()));
        let give_up = Instant::now() + self.command_duration.get();
        let watch = move || {
            let before = std::fs::read(&side_file).unwrap();
            while std::fs::read(&side_file).unwrap() == before && Instant::now() < give_up {
                std::thread::sleep(Duration::from_micros(200));
            }
            kill_process(process, signal).unwrap();
        };
        tokio::task::spawn_blocking(watch).await.unwrap();
    }

    fn record_grant(
        &self,
        fence: &'static str,
        token: &str,
        request: std::ops::Range<Instant>,
        held_until: Instant,
    ) {
        self.history.borrow_mut().grants.push(Grant {
            fence,
            number: token.parse::<Token>().unwrap().number(),
            requested_at: request.start,
            received_at: request.end,
            held_until,
        });
    }
}

/// Resumes a stopped process after a while, and sometimes only after its lease has expired.
async fn resume_later(process: &Process, random: &mut Random) {
    let pause = if random.percent(5) {
        TTL * 3 / 2
    } else {
        random.millis(0, 100)
    };
    sleep(pause).await;
    process.cont();
}

fn ttl_flag() -> String {
    format!("--ttl={}", humantime::format_duration(TTL))
}

fn find_token(output: &str) -> Option<&str> {
    output.lines().find(|line| line.parse::<Token>().is_ok())
}
