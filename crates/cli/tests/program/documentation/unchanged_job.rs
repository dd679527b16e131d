//! docs/guide/unchanged-job.md: a job is fenced on a table that others write without a token.

use testkit::{Postgres, Session};

use super::run;
use crate::terminal::Terminal;

#[tokio::test]
async fn every_step_has_the_output_on_the_page() {
    let (server, mut terminal) = (Postgres::start().await, Terminal::new());
    terminal.set_database(&server.url());
    let page = include_str!("../../../../../docs/guide/unchanged-job.md");
    run(page, &terminal, "postgres://billing@db/shop", &server.url());
    // One fee and one deposit.
    let mut session = Session::open(&server.url()).await;
    assert_eq!(session.text("select balance from account").await, "91");
}
