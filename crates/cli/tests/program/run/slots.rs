//! `fencegate run --limit`.

use testkit::{Backend, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

#[tokio::test]
async fn waiter_gets_the_slot_that_another_run_has_lost() {
    let (backend, mut on_postgres) = (Backend::postgres().await, Terminal::new());
    on_postgres.set_database(&backend.url);
    let gateway = Terminal::with_gateway(&["--allow-force-release"]).await;
    for terminal in [Terminal::with_sqlite(), on_postgres, gateway] {
        let work = "sh -c 'echo $FENCEGATE_FENCE >> begun; exec sleep 600'";
        let start = || terminal.start(&format!("fencegate run export --limit 2 -- {work}"));
        let begun = || std::fs::read_to_string(terminal.file("begun")).unwrap_or_default();
        let mut first = start();
        eventually(CONDITION_TIMEOUT, async || begun() == "export.slot-1\n").await;
        let mut second = start();
        eventually(CONDITION_TIMEOUT, async || {
            begun() == "export.slot-1\nexport.slot-2\n"
        })
        .await;
        let third = start();
        eventually(CONDITION_TIMEOUT, async || {
            third.log().contains("no free slot (--limit 2)")
        })
        .await;
        terminal.fail(75, "fencegate run export --limit 2 --wait 0s -- true");
        assert_eq!(begun().lines().count(), 2);

        terminal.run("fencegate lease release export.slot-2 --force");
        assert_eq!(exit_status(&mut second).await, 76);
        eventually(CONDITION_TIMEOUT, async || {
            begun().ends_with("export.slot-2\nexport.slot-2\n")
        })
        .await;
        assert!(first.ended().is_none());
        // A caller with a higher limit has a slot of its own, which a run inside it shares.
        let nested = "fencegate run export --limit 3 --wait 0s -- ".repeat(2);
        assert_eq!(
            terminal.run(&format!("{nested} printenv FENCEGATE_FENCE")),
            "export.slot-3\n"
        );
    }
}
