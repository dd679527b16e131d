//! The how-to pages: their commands for the CLI and for HTTP have the output on the page.

use crate::terminal::Terminal;

async fn run_with_gateway(page: &str) {
    let terminal = Terminal::with_gateway(&[]).await;
    let gateway = terminal.variable("FENCEGATE_GATEWAY");
    super::run(page, &terminal, "http://127.0.0.1:7411", gateway);
}

#[tokio::test]
async fn scheduled_jobs_have_the_output_on_the_page() {
    run_with_gateway(include_str!("../../../../../docs/guide/scheduled-jobs.md")).await;
}

#[tokio::test]
async fn semaphore_has_the_output_on_the_page() {
    run_with_gateway(include_str!("../../../../../docs/guide/leader-election.md")).await;
}
