//! Use in a shell: completions, `--version`, closed pipes and full devices.

use std::process::Stdio;

use crate::terminal::Terminal;

#[test]
fn shells_complete_verbs() {
    let terminal = Terminal::new();
    for shell in ["bash", "zsh", "fish"] {
        let script = terminal.run(&format!("fencegate completions {shell}"));
        assert!(script.contains("unprotect"), "{shell}");
    }
    let complete = r#". ./script; COMP_WORDS=(fencegate lease ac); COMP_CWORD=2
        _fencegate fencegate ac lease; echo "${COMPREPLY[@]}""#;
    std::fs::write(terminal.file("complete"), complete).unwrap();
    assert_eq!(
        terminal.run("fencegate completions bash > script; bash complete"),
        "acquire\n"
    );
}

#[test]
fn version_lists_the_features() {
    let terminal = Terminal::new();
    assert_eq!(
        terminal.run("fencegate -V"),
        format!("fencegate {}\n", env!("CARGO_PKG_VERSION"))
    );
    let long = terminal.run("fencegate --version");
    assert!(
        long.contains("features: etcd, zookeeper, redis, postgres, sqlite"),
        "{long}"
    );
}

/// Verbs that print much, or have files to clean up.
const PRINTING_VERBS: [&str; 5] = [
    "migrate --print",
    "migrate --store sqlite:other.db",
    "completions bash",
    "key new worker",
    "demo --scenario force-release",
];

/// Runs a verb with its temporary files in a folder of their own, which has to be empty at the end. Returns the exit
/// status and the errors.
fn run_to(terminal: &Terminal, verb: &str, stdout: impl Into<Stdio>) -> (Option<i32>, String) {
    let mut command = terminal.command(&format!("mkdir -p tmp; TMPDIR=$PWD/tmp exec fencegate {verb}"));
    let output = command.stdout(stdout).stderr(Stdio::piped()).output().unwrap();
    assert_eq!(terminal.run("ls tmp"), "", "{verb}");
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn closed_pipe_is_no_error() {
    let terminal = Terminal::with_sqlite();
    for verb in PRINTING_VERBS {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(
            run_to(&terminal, verb, writer),
            (Some(0), String::new()),
            "{verb}"
        );
    }
    // Closed after the first bytes of more than a pipe holds.
    let script = "export FENCING_TOKEN=$(fencegate lease acquire a 2>/dev/null)
        head -c 500000 /dev/zero | fencegate write a k; fencegate read a k 2>&1 | head -c 1 | wc -c";
    assert!(terminal.run(script).ends_with("\n1\n"));
}

#[test]
fn full_device_is_an_error_of_one_line() {
    let terminal = Terminal::new();
    for verb in PRINTING_VERBS {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let (status, error) = run_to(&terminal, verb, full);
        assert_eq!(status, Some(1), "{verb}: {error}");
        let is_one_line = error.lines().count() == 1 && error.contains("No space left on device");
        assert!(is_one_line && error.starts_with("fencegate: "), "{verb}: {error}");
    }
}
