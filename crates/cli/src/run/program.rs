//! Why the program of a command cannot be started, after an attempt or in advance.

use std::{
    env,
    ffi::OsStr,
    fs::File,
    io::{self, ErrorKind, Read},
    path::Path,
};

use fencegate::internal::text::shell_word;
use rustix::{
    fs::{Access, access},
    io::Errno,
};

use crate::exit_status::{ExitStatus, Failure};

/// How many bytes of a file Linux reads to find its interpreter.
const HEAD_LENGTH: u64 = 256;

/// Fails as a start of the program would, as far as its file shows that.
pub(super) fn require_startable(program: &OsStr) -> anyhow::Result<()> {
    search(program).map_err(|error| start_error(&program.to_string_lossy(), &error))
}

/// Searches `PATH`, as `execvp` does.
fn search(program: &OsStr) -> io::Result<()> {
    if program.as_encoded_bytes().contains(&b'/') {
        return check_file(Path::new(program));
    }
    // The default differs between systems.
    let Some(folders) = env::var_os("PATH") else {
        return Ok(());
    };
    let mut failure = ErrorKind::NotFound;
    for folder in env::split_paths(&folders) {
        match check_file(&folder.join(program)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => failure = error.kind(),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            checked => return checked,
        }
    }
    Err(failure.into())
}

fn check_file(path: &Path) -> io::Result<()> {
    access(path, Access::EXEC_OK)?;
    if !path.is_file() {
        return Err(Errno::ACCESS.into());
    }
    // A program need not be readable. Only a text can be a script.
    let mut head = String::new();
    let read = File::open(path).and_then(|file| file.take(HEAD_LENGTH).read_to_string(&mut head));
    if read.is_err() || head.contains('\0') {
        return Ok(());
    }
    match head.strip_prefix("#!") {
        Some(line) => match line.trim_start_matches([' ', '\t']).split_once([' ', '\t', '\n']) {
            Some((interpreter, _)) => Ok(access(interpreter, Access::EXEC_OK)?),
            None => Ok(()),
        },
        // Other systems pass such a file to the shell.
        None if cfg!(target_os = "linux") => Err(Errno::NOEXEC.into()),
        None => Ok(()),
    }
}

/// Returns an error with the exit status that shells have for it.
pub(super) fn start_error(program: &str, error: &io::Error) -> anyhow::Error {
    let exists = Path::new(program).exists();
    let is_missing = error.kind() == ErrorKind::NotFound && !(exists && program.contains('/'));
    let reason = match error.kind() {
        _ if is_missing && exists => {
            format!(
                "it is in the current folder, which is not in PATH: write ./{}",
                shell_word(program)
            )
        }
        _ if is_missing && program.contains(|c: char| c.is_whitespace() || "|&;<>$".contains(c)) => {
            "there is no program of this name. If it is a command line, let a shell run it: -- sh -c '...'"
                .into()
        }
        _ if is_missing => "there is no such program".into(),
        ErrorKind::NotFound => "the interpreter in its first line does not exist".into(),
        ErrorKind::PermissionDenied if Path::new(program).is_dir() => "it is a folder".into(),
        ErrorKind::PermissionDenied if exists && program.contains('/') => {
            format!("it may not be executed: try chmod +x {}", shell_word(program))
        }
        _ if error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error()) => {
            "it is not an executable program: a script needs a first line such as #!/bin/sh".into()
        }
        _ => error.to_string(),
    };
    let status = if is_missing {
        ExitStatus::CommandNotFound
    } else {
        ExitStatus::NotExecutable
    };
    Failure::error(status, format!("{program} was not started: {reason}"))
}
