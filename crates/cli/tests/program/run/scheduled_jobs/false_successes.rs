//! Neither a skip nor a release reports a success for a time that no client has run.

use testkit::{Etcd, backend::etcd_url};

use super::{RUN_FOR_A_DAY, machines, on_each_backend};
use crate::terminal::{exit_status, side_by_side};

#[tokio::test]
async fn time_that_no_holder_runs_exits_with_75_also_with_etcd() {
    on_each_backend(async |terminal| {
        let tonight = format!("{RUN_FOR_A_DAY} --quiet -- echo ran");
        let hold = "sh -c 'touch begun; until [ -e end ]; do sleep 0.05; done; rm begun end'";
        for (flags, cause) in [
            ("--once-for 2026-12-25", "The run for 2026-12-25T00:00:00Z holds"),
            ("", "Another client holds"),
        ] {
            let mut holder = terminal.start(&format!("fencegate run nightly {flags} -- {hold}"));
            terminal.until("begun").await;
            let error = terminal.fail(75, &tonight);
            assert!(error.contains("still due") && error.contains(cause), "{error}");
            terminal.run("touch end");
            assert_eq!(exit_status(&mut holder).await, 0);
        }
        assert_eq!(terminal.run(&tonight), "ran\n");
        let token = terminal.acquire("nightly");
        assert_eq!(terminal.run(&format!("{tonight} 2>&1")), "");
        terminal.run(&format!("fencegate lease release nightly --token {token}"));
    })
    .await;
}

/// The winner has its lock before its time is stored.
#[tokio::test]
async fn machines_that_start_together_all_exit_with_0_also_with_etcd() {
    let ((_backend, [mut terminal, _]), etcd) = tokio::join!(machines(), Etcd::start());
    for (job, locks) in [("first", ""), ("second", &etcd_url(&etcd))] {
        terminal.set("FENCEGATE_LOCKS", locks);
        let run = format!("fencegate run {job} --once-for 2026-12-26 -- sh -c 'echo ran >> {job}'");
        side_by_side(0..4, |_| drop(terminal.run(&run)));
        assert_eq!(terminal.run(&format!("cat {job}")), "ran\n");
    }
}

#[tokio::test]
async fn release_in_a_trap_does_not_make_a_failed_run_done_also_with_etcd() {
    on_each_backend(async |terminal| {
        let job = "trap 'fencegate lease release nightly; echo release: $? >&2' EXIT; exit 7";
        std::fs::write(terminal.file("job"), job).unwrap();
        let error = terminal.fail(7, &format!("{RUN_FOR_A_DAY} -- sh job"));
        assert!(
            error.contains("release: 2") && error.contains("exit with 0") && !error.contains("lost"),
            "{error}"
        );
        assert_eq!(terminal.run(&format!("{RUN_FOR_A_DAY} -- echo ran")), "ran\n");
    })
    .await;
}
