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

/// Returns a script that runs a command while another process has `host/locks.db` open.
fn while_open(command: &str) -> String {
    format!("fencegate run other --store sqlite:host/locks.db -- {command}")
}

#[test]
fn open_file_is_shared_through_a_mounted_folder_and_a_symbolic_link() {
    let terminal = host();
    terminal.fail(75, &while_open(&with_mounts(&["host container"], SECOND_BACKUP)));
    terminal.run("ln -sf ../host/locks.db container/locks.db");
    terminal.fail(75, &while_open(SECOND_BACKUP));
}

#[test]
fn hard_link_is_refused_while_the_file_is_open() {
    let terminal = host();
    terminal.run("ln -f host/locks.db container/locks.db; ln host/locks.db host/link.db");
    for command in [SECOND_BACKUP, "fencegate status --store sqlite:host/link.db"] {
        let error = terminal.fail(1, &while_open(command));
        assert!(error.contains("such as a hard link"), "{error}");
    }
    assert_eq!(terminal.run("ls container"), "locks.db\n");
    // A link alone, as backup tools make it, does no harm.
    terminal.fail(75, SECOND_BACKUP);
}

#[test]
fn another_boot_id_is_refused_while_the_file_is_open() {
    let terminal = host();
    terminal.run("cat /proc/sys/kernel/random/uuid > boot_id");
    let mounts = ["host container", "boot_id /proc/sys/kernel/random/boot_id"];
    let second_backup = with_mounts(&mounts, SECOND_BACKUP);
    let error = terminal.fail(1, &while_open(&second_backup));
    assert!(error.contains("another boot id"), "{error}");
    // Otherwise it is a reboot.
    terminal.run(&second_backup);
}

#[test]
fn process_that_creates_the_file_refuses_a_hard_link_too() {
    let terminal = Terminal::new();
    terminal.run("mkdir host container");
    let command = format!("sh -c 'ln host/locks.db container && {SECOND_BACKUP}'");
    let error = terminal.fail(1, &while_open(&command));
    assert!(error.contains("such as a hard link"), "{error}");
}
