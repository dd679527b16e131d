//! A process in a container or a sandbox shares the locks of an SQLite file, or does not open the file.

use crate::terminal::Terminal;

const SECOND_BACKUP: &str = "fencegate run backup --wait 0s --store sqlite:container/locks.db -- true";

/// Returns a terminal in which `backup` is held in `host/locks.db`.
fn host() -> Terminal {
    let terminal = Terminal::new();
    terminal.run("mkdir host container; touch container/locks.db");
    terminal.run("fencegate lease acquire backup --ttl 10m --store sqlite:host/locks.db");
    terminal
}

/// Returns a script that runs a command with mounts of its own. It needs no privileges.
fn with_mounts(mounts: &[&str], command: &str) -> String {
    let mounts: String = mounts
        .iter()
        .map(|paths| format!("mount --bind {paths} && "))
        .collect();
    format!("unshare --user --keep-caps --mount sh -c '{mounts}{command}'")
}

#[test]
fn mounted_folder_shares_its_locks() {
    let terminal = host();
    terminal.fail(75, &with_mounts(&["host container"], SECOND_BACKUP));
    let folder_and_file = ["host container", "host/locks.db container/locks.db"];
    terminal.fail(75, &with_mounts(&folder_and_file, SECOND_BACKUP));
}

#[test]
fn file_that_is_mounted_alone_is_refused() {
    let terminal = host();
    let file = ["host/locks.db container/locks.db"];
    let error = terminal.fail(1, &with_mounts(&file, SECOND_BACKUP));
    assert!(error.contains("mount the folder instead"), "{error}");
    assert_eq!(terminal.run("ls container"), "locks.db\n");
}

#[test]
fn process_without_the_boot_id_is_refused() {
    let terminal = host();
    // The file is missing, or masked.
    for hidden in [
        "host /proc/sys/kernel/random",
        "/dev/null /proc/sys/kernel/random/boot_id",
    ] {
        let error = terminal.fail(1, &with_mounts(&["host container", hidden], SECOND_BACKUP));
        assert!(error.contains("ProcSubset=pid"), "{error}");
    }
}
