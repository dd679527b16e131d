//! `tests/run/http-client`, which tests clients of the HTTP API, is tested with a correct client and two faulty ones.

use crate::terminal::Terminal;

const TOOL: &str = concat!(env!("CARGO_WORKSPACE_DIR"), "/tests/run/http-client");

async fn terminal() -> Terminal {
    let mut terminal = Terminal::with_gateway(&[]).await;
    let log = terminal.gateway.as_ref().unwrap().log_file().to_owned();
    terminal.set("GATEWAY_LOGS", log.to_str().unwrap());
    terminal
}

#[tokio::test]
async fn own_client_passes() {
    let terminal = terminal().await;
    let write = "end=$(($(date +%s) + 2 * TTL)); while [ $(date +%s) -le $end ]; do fencegate write $FENCE k now; sleep 0.5; done";
    std::fs::write(terminal.file("write.sh"), write).unwrap();
    // `status` stands for any other request of a client, which must not count as a repetition.
    let client = "sh -c 'exec >/dev/null; (sleep 1; fencegate status) &
        fencegate run $FENCE --ttl ${TTL}s ${ONCE_FOR:+--once-for $ONCE_FOR} -- sh write.sh'";
    // The tool allows a quarter of the TTL to stop the work, and a renewal has a third of it.
    let output = terminal.run(&format!("TTL=4 {TOOL} $FENCEGATE_GATEWAY {client}"));
    let passed = output.lines().filter(|line| line.starts_with("passed"));
    assert_eq!(passed.count(), 10, "{output}");
}

/// Returns the tool's report on a client in the folder `test_http_client`, which has to break a rule.
async fn report_on(client: &str, ttl: u32) -> String {
    let terminal = terminal().await;
    let folder = concat!(
        env!("CARGO_WORKSPACE_DIR"),
        "/crates/cli/tests/program/applications/test_http_client"
    );
    let tool = format!("TTL={ttl} {TOOL} $FENCEGATE_GATEWAY python3 {folder}/{client}");
    terminal.fail(1, &format!("{tool} >out; status=$?; cat out >&2; exit $status"))
}

#[tokio::test]
async fn naive_client_fails() {
    let report = report_on("naive_client.py", 2).await;
    assert_eq!(report.matches("FAILED").count(), 10, "{report}");
    assert!(report.contains("The longest stall of this process"), "{report}");
    assert!(report.contains(r#""status":201"#), "no log: {report}");
}

#[tokio::test]
async fn single_write_long_after_the_lease_fails() {
    let report = report_on("late_client.py", 1).await;
    assert!(report.contains("But it still tried to write"), "{report}");
}
