//! Backup and restore of an SQLite file, by the steps in docs/operations/database.md.

use crate::terminal::Terminal;

const RESTORE: &str = "rm -f gateway.db-wal gateway.db-shm; cp backup.db gateway.db";

#[tokio::test]
async fn restored_backup_has_its_records_and_none_of_its_leases() {
    let mut terminal = Terminal::with_gateway(&[]).await;
    let (released, kept) = (terminal.acquire("a"), terminal.acquire("b"));
    terminal.run(&format!("fencegate write a k saved --token {released}"));
    terminal.back_up("gateway.db", "backup.db").await;
    terminal.run(&format!("fencegate write a k unsaved --token {released}"));
    terminal.run(&format!("fencegate lease release a --token {released}"));
    // That leaves a log which does not belong to the backup.
    terminal.gateway.take().unwrap().kill9();
    assert!(terminal.file("gateway.db-wal").exists());

    let direct = |verb: &str| format!("fencegate {verb} --store sqlite:gateway.db");
    // A new process finds the leases as they were.
    terminal.run(&direct(&format!("lease renew b --token {kept}")));
    for _ in 0..2 {
        terminal.run(RESTORE);
        for (fence, token) in [("a", &released), ("b", &kept)] {
            terminal.fail(77, &direct(&format!("write {fence} k late --token {token}")));
            terminal.fail(76, &direct(&format!("lease renew {fence} --token {token}")));
        }
        assert_eq!(terminal.run(&direct("read a k")), "saved");
        // Later processes agree on the new lease.
        let next = terminal.run(&direct("lease acquire a --ttl 10m"));
        terminal.run(&direct(&format!("write a k next --token {}", next.trim())));
    }
}

#[tokio::test]
async fn restore_ends_a_lease_whose_writes_it_has_lost() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:gateway.db");
    let token = terminal.acquire("ledger");
    terminal.run(&format!("fencegate write ledger balance 100 --token {token}"));
    terminal.back_up("gateway.db", "backup.db").await;
    terminal.run(&format!("fencegate write ledger balance 120 --token {token}"));

    terminal.run(RESTORE);
    terminal.fail(76, &format!("fencegate lease renew ledger --token {token}"));
    terminal.fail(77, &format!("fencegate write ledger balance 130 --token {token}"));
    assert_eq!(terminal.run("fencegate read ledger balance"), "100");
}

/// Checks that the database file alone has this value in the record `total` of `ledger`.
#[track_caller]
fn check_copy(terminal: &Terminal, total: &str) {
    assert!(!terminal.file("gateway.db-wal").exists(), "{total}");
    let read = "cp gateway.db copy.db; fencegate read ledger total --store sqlite:copy.db";
    assert_eq!(terminal.run(read), total);
}

#[test]
fn file_alone_has_all_writes_after_a_command() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:gateway.db");
    // A pool that is only dropped sometimes closes in time, too.
    for (ending, status) in [("true", 0), ("false", 1), ("kill -INT $$", 130)].repeat(3) {
        let job = format!("fencegate run ledger -- sh -c 'fencegate write ledger total {status}; {ending}'");
        assert_eq!(
            terminal.run(&format!("{job} >&2; echo $?")),
            format!("{status}\n")
        );
        check_copy(&terminal, &status.to_string());
    }
}

#[test]
fn file_alone_has_all_writes_after_a_command_whose_output_is_closed() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:gateway.db");
    let token = terminal.acquire("ledger");
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut write = terminal.command(&format!("fencegate write ledger total 7 --token {token}"));
    assert!(write.stdout(writer).status().unwrap().success());
    check_copy(&terminal, "7");
}

#[tokio::test]
async fn file_alone_has_all_writes_after_a_gateway() {
    let mut terminal = Terminal::with_gateway(&[]).await;
    terminal.run("fencegate run ledger -- fencegate write ledger total 7");
    assert!(terminal.gateway.take().unwrap().terminate().await.success());
    check_copy(&terminal, "7");
}
