//! Release 0.1.3 stored only the latest success of a job. Its baseline has `daily`, done for 2026-12-26.

use super::V0_1_3;
use crate::terminal::Terminal;

fn check_upgrade(terminal: &Terminal) {
    terminal.run("fencegate migrate");
    let run = |time: &str| terminal.run(&format!("fencegate run daily --once-for {time} -- echo ran 2>&1"));
    let skip = |time: &str| terminal.fail(1, &format!("fencegate run daily --once-for {time} -- true"));
    let check_old_times = || {
        assert_eq!(run("2026-12-26 --quiet"), "");
        for options in ["--quiet", "--backfill"] {
            let note = skip(&format!("2026-12-25 {options}"));
            assert!(note.contains("is not known") && note.contains("reopen"), "{note}");
        }
    };
    check_old_times();
    assert_eq!(run("2026-12-28"), "ran\n");
    check_old_times();
    // Times after the upgrade have records.
    let note = skip("2026-12-27");
    assert!(note.contains("use backfill"), "{note}");
    assert_eq!(run("2026-12-27 --backfill"), "ran\n");
    for day in ["2026-12-24", "2026-12-26"] {
        terminal.run(&format!("fencegate reopen daily {day}"));
        assert_eq!(run(day), "ran\n");
    }
    check_old_times();
}

#[tokio::test]
async fn stored_time_survives_the_upgrade_of_postgres() {
    let (server, _) = V0_1_3.restore().await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    check_upgrade(&terminal);
}

#[tokio::test]
async fn run_that_began_before_the_upgrade_stores_its_time() {
    let (server, mut session) = V0_1_3.restore().await;
    let token = session
        .text("select fencegate.acquire_once_for('daily', '2026-12-27Z', '1 h')")
        .await;
    let terminal = Terminal::new();
    terminal.run(&format!("fencegate migrate --store {}", server.url()));
    session
        .must(&format!(
            "select fencegate.release('daily', '{token}', failed => false)"
        ))
        .await;
    let done = "select count(*) from fencegate.scheduled_runs where fence = 'daily'";
    assert_eq!(session.text(done).await, "2");
}

#[test]
fn stored_time_survives_the_upgrade_of_an_sqlite_file() {
    let mut terminal = Terminal::new();
    std::fs::copy(V0_1_3.path("sqlite.db"), terminal.file("jobs.db")).unwrap();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    check_upgrade(&terminal);
}
