//! The program `fencegate`, as a user runs it.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

use tempfile::TempDir;

use super::{super::eventually::CONDITION_TIMEOUT, HttpClient};
use crate::{Process, eventually, folder, postgres};

/// The path of the program. Cargo sets the variable when it runs a test or a benchmark of fencegate-cli.
static PROGRAM: LazyLock<String> =
    LazyLock::new(|| std::env::var("CARGO_BIN_EXE_fencegate").expect("cargo runs the tests of the program"));

/// The program, in an empty folder, with a home in it, and without settings in the environment.
pub struct Program {
    pub folder: TempDir,
    /// For a script that starts servers as another user, if the tests run as root.
    pub keeps_capabilities: bool,
}

/// A run that has ended.
pub struct ProgramOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl ProgramOutput {
    /// Checks the exit status.
    #[track_caller]
    pub fn ends_with(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{}{}", self.out, self.err);
        self
    }
}

impl Program {
    pub fn new() -> Self {
        Self {
            folder: folder("program"),
            keeps_capabilities: false,
        }
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.prepare(&PROGRAM);
        command.args(arguments);
        command
    }

    /// Returns a command that runs a shell script, which finds `fencegate` and `psql`.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = self.prepare("sh");
        command.args(["-c", script]);
        command
    }

    fn prepare(&self, program: &str) -> Command {
        let psql = postgres::command("psql");
        let folders = [PROGRAM.as_ref(), psql.get_program()];
        let folders = folders.map(|program| Path::new(program).parent().unwrap().to_owned());
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = folders.into_iter().chain(std::env::split_paths(&path));
        let mut command = Command::new(program);
        for (name, _) in std::env::vars() {
            let others = ["DATABASE_URL", "FENCING_TOKEN", "RUST_LOG", "XDG_DATA_HOME"];
            if name.starts_with("FENCEGATE_") || name.starts_with("PG") || others.contains(&name.as_str()) {
                command.env_remove(name);
            }
        }
        command.env("PATH", std::env::join_paths(path).unwrap());
        command.env("HOME", self.folder.path());
        command.current_dir(self.folder.path());
        #[cfg(target_os = "linux")]
        if !self.keeps_capabilities {
            drop_capabilities(&mut command);
        }
        command
    }

    pub fn run(&self, command: &mut Command) -> ProgramOutput {
        let output = command.output().unwrap();
        ProgramOutput {
            code: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Runs the program with arguments that are separated by spaces.
    pub fn run_line(&self, arguments: &str) -> ProgramOutput {
        self.run(&mut self.command(&arguments.split(' ').collect::<Vec<_>>()))
    }

    /// Starts a gateway, and returns its URL as soon as it listens.
    pub async fn serve_at(&self, command: Command) -> (Process, String) {
        // The log of an earlier start has another address.
        let _ = std::fs::remove_file(self.log());
        let mut process = Process::spawn("fencegate", command, &self.log());
        let mut url = None;
        eventually(CONDITION_TIMEOUT, async || {
            assert!(process.ended().is_none(), "{}", process.log());
            let log = process.log();
            url = log
                .lines()
                .find_map(|line| line.strip_prefix("listening on ").map(str::to_owned));
            url.is_some()
        })
        .await;
        (process, url.unwrap())
    }

    /// Starts a gateway without TLS, and returns a client of it.
    pub async fn serve(&self, command: Command) -> (Process, HttpClient) {
        let (process, url) = self.serve_at(command).await;
        let (_, port) = url.rsplit_once(':').unwrap();
        (process, HttpClient::new(port.parse().unwrap()))
    }

    fn log(&self) -> PathBuf {
        self.folder.path().join("log")
    }
}

/// Our image, unit and pod give the program no capabilities, so it gets none if the tests run as root.
#[cfg(target_os = "linux")]
fn drop_capabilities(command: &mut Command) {
    use std::os::unix::process::CommandExt;

    use nix::libc::{PR_CAPBSET_DROP, c_ulong, prctl};

    if !rustix::process::geteuid().is_root() {
        return;
    }
    let drop_all = || {
        for capability in 0..c_ulong::from(u64::BITS) {
            // SAFETY: this request takes one number. It fails for one that the kernel does not know.
            unsafe { prctl(PR_CAPBSET_DROP, capability) };
        }
        Ok(())
    };
    // SAFETY: a system call takes no lock of this process, so it may be made between fork and exec.
    unsafe { command.pre_exec(drop_all) };
}
