//! docs/guide/protected-tables.md: from an unprotected table to one that refuses writes without a token.

use testkit::Postgres;

use super::run;
use crate::terminal::Terminal;

#[tokio::test]
async fn every_step_has_the_output_on_the_page() {
    let (server, mut terminal) = (Postgres::start().await, Terminal::new());
    terminal.set("DATABASE_URL", &server.url());
    run(
        include_str!("../../../../../docs/guide/protected-tables.md"),
        &terminal,
        "postgres://billing@db/shop",
        &server.url(),
    );
}
