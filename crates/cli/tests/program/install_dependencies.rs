//! What `tools/install-dependencies` advises on systems that it does not install on.

use crate::terminal::Terminal;

const SCRIPT: &str = include_str!("../../../../tools/install-dependencies");
const INSTALL: &str = "PATH=$PWD/bin /bin/sh install-dependencies";

/// Returns a machine that has Rust and these programs. Each program does nothing but record its call.
fn machine_with(programs: &str) -> Terminal {
    let terminal = Terminal::new();
    // Otherwise the script would find the programs of this machine.
    let script = SCRIPT.replace("/usr/", "./usr/").replace(" /opt/", " ./opt/");
    std::fs::write(terminal.file("install-dependencies"), script).unwrap();
    std::fs::write(terminal.file("program"), "#!/bin/sh\necho \"$0\" >> calls\n").unwrap();
    terminal.run(&format!(
        "chmod +x program; touch calls; mkdir bin; ln -s \"$(command -v id)\" bin
         for path in bin/cargo {programs}; do mkdir -p ${{path%/*}}; ln -s \"$PWD/program\" $path; done"
    ));
    terminal
}

/// Returns the commands that the script prints for a task, and checks that it has run no package manager.
fn advice(programs: &str, task: &str) -> Vec<String> {
    let terminal = machine_with(programs);
    let errors = terminal.fail(1, &format!("{INSTALL} {task}"));
    assert_eq!(terminal.run("sed '/cc$/d' calls"), "");
    let commands = errors.lines().filter_map(|line| line.strip_prefix("    "));
    commands.map(String::from).collect()
}

#[test]
fn command_is_that_of_the_package_manager() {
    let dnf = "dnf install gcc glibc-devel postgresql-server postgresql-contrib";
    let apk = "apk add gcc musl-dev postgresql postgresql-contrib";
    assert_eq!(advice("bin/dnf", "core"), [dnf]);
    assert_eq!(advice("bin/apk", "core"), [apk]);
    assert_eq!(
        advice("bin/brew", "core"),
        ["xcode-select --install", "brew install postgresql@17"]
    );
    // Homebrew also runs on Linux.
    assert_eq!(advice("bin/brew bin/dnf", "core"), [dnf]);
    assert_eq!(advice("", "core"), ["apt-get install gcc libc6-dev postgresql"]);
}

#[test]
fn command_names_only_what_is_missing() {
    assert_eq!(advice("bin/apk", "build"), ["apk add gcc musl-dev"]);
    assert_eq!(advice("bin/brew bin/cc", "core"), ["brew install postgresql@17"]);
}

#[test]
fn other_packages_have_the_names_of_debian() {
    assert_eq!(advice("bin/dnf", "valgrind"), ["apt-get install valgrind"]);
}

#[test]
fn language_that_is_too_old_is_named_with_its_version() {
    for (version, is_too_old) in [
        ("1.9.7", true),
        ("1.26.8", true),
        ("1.27.0", false),
        ("1.100", false),
    ] {
        let terminal = machine_with("bin/cc");
        terminal.run(&format!(
            "for tool in grep head sort; do ln -s \"$(command -v $tool)\" bin; done
             printf '#!/bin/sh\\necho go version go{version} linux/amd64\\n' > bin/go; chmod +x bin/go"
        ));
        if is_too_old {
            let error = terminal.fail(1, &format!("{INSTALL} platforms"));
            assert!(
                error.contains(&format!("Go 1.27 or newer, and found {version}")),
                "{error}"
            );
        } else {
            terminal.run(&format!("{INSTALL} platforms"));
        }
    }
}

#[test]
fn postgres_of_homebrew_is_found() {
    for prefix in ["opt/homebrew", "usr/local"] {
        let terminal = machine_with(&format!("bin/brew bin/cc {prefix}/opt/postgresql@17/bin/initdb"));
        terminal.run(&format!("{INSTALL} core"));
    }
}
