//! A user's terminal: a shell that finds `fencegate` and `psql`, in an empty home folder.

use std::{
    os::{fd::AsRawFd, unix::process::CommandExt},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Mutex, mpsc},
    time::Duration,
};

use nix::sys::signal::{SigHandler, Signal, kill, signal};
use sqlx::{Connection, SqliteConnection, sqlite::SqliteConnectOptions};
use testkit::{
    Process, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{Program, ProgramOutput},
    postgres::LONG_CONNECT_TIMEOUT,
    process::descendants,
};

/// `cargo test` has no time limit of its own. This is the longest one in `.config/nextest.toml`.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);

/// With dozens of commands at once, some time out while they connect on a busy machine.
const MAX_CASES_AT_A_TIME: usize = 8;

pub struct Terminal {
    program: Program,
    environment: Vec<(&'static str, String)>,
    /// The gateway that the environment names.
    pub gateway: Option<Process>,
}

impl Terminal {
    /// Opens a terminal without settings.
    pub fn new() -> Self {
        Self {
            program: Program::new(),
            environment: Vec::new(),
            gateway: None,
        }
    }

    /// Opens a terminal whose `DATABASE_URL` names an SQLite file.
    pub fn with_sqlite() -> Self {
        let mut terminal = Self::new();
        terminal.set(
            "DATABASE_URL",
            &format!("sqlite:{}", terminal.file("locks.db").display()),
        );
        terminal
    }

    /// Opens a terminal whose commands can start servers as another user, if the tests run as root.
    pub fn with_capabilities() -> Self {
        let mut terminal = Self::new();
        terminal.program.keeps_capabilities = true;
        terminal
    }

    /// Starts a gateway with these flags, and names it in the environment.
    pub async fn with_gateway(flags: &[&str]) -> Self {
        Self::with_gateway_on("sqlite:gateway.db", flags).await
    }

    /// Does the same with another store than an SQLite file.
    pub async fn with_gateway_on(store: &str, flags: &[&str]) -> Self {
        let mut terminal = Self::new();
        let serve = ["serve", "--listen=127.0.0.1:0", "--store", store];
        let command = terminal.program.command(&[&serve, flags].concat());
        let (gateway, url) = terminal.program.serve_at(command).await;
        terminal.set("FENCEGATE_GATEWAY", &url);
        terminal.gateway = Some(gateway);
        terminal
    }

    /// Sets an environment variable.
    pub fn set(&mut self, name: &'static str, value: &str) {
        self.environment.push((name, value.into()));
    }

    /// Sets `DATABASE_URL` to a Postgres that stays up, and gives each login [`LONG_CONNECT_TIMEOUT`].
    pub fn set_database(&mut self, url: &str) {
        self.set("DATABASE_URL", url);
        self.set("PGCONNECT_TIMEOUT", LONG_CONNECT_TIMEOUT);
    }

    /// Returns an environment variable that a test has set.
    pub fn variable(&self, name: &str) -> &str {
        let mut variables = self.environment.iter().rev();
        &variables.find(|variable| variable.0 == name).unwrap().1
    }

    /// Returns the path of a file in the working directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.program.folder.path().join(name)
    }

    /// Copies an SQLite database in the working directory. Its file alone would lack what is still in its log.
    pub async fn back_up(&self, database: &str, copy: &str) {
        let options = SqliteConnectOptions::new().filename(self.file(database));
        let mut connection = SqliteConnection::connect_with(&options).await.unwrap();
        let backup = sqlx::query("vacuum into $1").bind(self.file(copy).display().to_string());
        backup.execute(&mut connection).await.unwrap();
        connection.close().await.unwrap();
    }

    pub fn command(&self, script: &str) -> Command {
        let mut shell = self.program.shell(script);
        shell.envs(self.environment.iter().map(|(name, value)| (name, value)));
        restore_default_signals(&mut shell);
        leave_controlling_terminal(&mut shell);
        shell
    }

    /// Runs a script that has to succeed, and returns its output.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        self.end(0, script).out
    }

    /// Runs a script that has to fail with this exit status, and returns its errors.
    #[track_caller]
    pub fn fail(&self, status: i32, script: &str) -> String {
        self.end(status, script).err
    }

    #[track_caller]
    fn end(&self, status: i32, script: &str) -> ProgramOutput {
        let mut shell = self.command(script);
        shell
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let run = wait_for_output(shell.spawn().unwrap());
        assert_eq!(run.code, Some(status), "{script}\n{}{}", run.out, run.err);
        run
    }

    /// Starts a program in the background. Its output is in the log of the process.
    pub fn start(&self, command: &str) -> Process {
        let log = tempfile::NamedTempFile::new_in(self.program.folder.path());
        let (_, log) = log.unwrap().keep().unwrap();
        // Signals are for the program itself.
        Process::spawn(command, self.command(&format!("exec {command}")), &log)
    }

    /// Waits until a script has created a file.
    #[track_caller]
    pub fn until(&self, file: &str) -> impl Future<Output = ()> {
        let file = self.file(file);
        eventually(CONDITION_TIMEOUT, async move || file.exists())
    }

    /// Acquires a fence for longer than a test takes, and returns the token.
    #[track_caller]
    pub fn acquire(&self, fence: &str) -> String {
        let script = format!("fencegate lease acquire {fence} --ttl 10m --label 'worker 7'");
        self.run(&script).trim().to_owned()
    }
}

/// Under `nohup make test &`, the tests ignore these signals. A command would inherit that, and a shell
/// cannot undo it.
fn restore_default_signals(command: &mut Command) {
    let restore = || {
        for ignored in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT] {
            // SAFETY: the default action runs no code of this program.
            unsafe { signal(ignored, SigHandler::SigDfl) }?;
        }
        Ok(())
    };
    // SAFETY: `signal` is async-signal-safe, so it may be called between fork and exec.
    unsafe { command.pre_exec(restore) };
}

/// On the terminal of `make test`, `run` would treat its command as a part of a pipeline.
fn leave_controlling_terminal(command: &mut Command) {
    let Ok(terminal) = std::fs::File::open("/dev/tty") else {
        return;
    };
    let leave = move || {
        // SAFETY: the file is open, and the request takes no argument.
        unsafe { nix::libc::ioctl(terminal.as_raw_fd(), nix::libc::TIOCNOTTY as _) };
        Ok(())
    };
    // SAFETY: a system call takes no lock of this process, so it may be made between fork and exec.
    unsafe { command.pre_exec(leave) };
}

/// Waits until a child has exited and its output is closed. At the time limit, kills it and fails the test.
#[track_caller]
pub fn wait_for_output(child: Child) -> ProgramOutput {
    let id = child.id();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output().unwrap()));
    let Ok(output) = receiver.recv_timeout(SCRIPT_TIMEOUT) else {
        for id in [descendants(id), vec![id]].concat() {
            let _ = kill(nix::unistd::Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
        panic!("the command has not finished after {SCRIPT_TIMEOUT:?}");
    };
    ProgramOutput {
        code: output.status.code(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Returns the exit status of a process, when it has ended by itself.
pub async fn exit_status(process: &mut Process) -> i32 {
    eventually(CONDITION_TIMEOUT, async || process.ended().is_some()).await;
    process.ended().unwrap().code().unwrap()
}

/// Runs cases side by side, for commands that mostly wait for a timeout.
pub fn side_by_side<T: Send>(cases: impl IntoIterator<Item = T>, test: impl Fn(T) + Sync) {
    let cases = Mutex::new(Vec::from_iter(cases).into_iter());
    let next_case = || cases.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..MAX_CASES_AT_A_TIME {
            scope.spawn(|| std::iter::from_fn(next_case).for_each(&test));
        }
    });
}

/// Parses the output of `--output json`.
#[track_caller]
pub fn json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}
