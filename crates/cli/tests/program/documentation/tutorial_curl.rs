//! docs/guide/tutorial-curl.md, with a private etcd and a private gateway in place of those on the page.

use testkit::{Backend, Etcd};

use crate::terminal::Terminal;

const PAGE: &str = include_str!("../../../../../docs/guide/tutorial-curl.md");

/// Returns the text between the first `start` on the page and the next `end`.
fn between(start: &str, end: char) -> &'static str {
    let (_, rest) = PAGE.split_once(start).unwrap();
    rest.split_once(end).unwrap().0
}

#[tokio::test]
async fn token_from_etcd_is_refused_after_a_takeover() {
    let (backend, etcd) = (Backend::postgres().await, Etcd::start().await);
    let mut session = backend.session().await;
    session.must(between("-c '", '\'')).await;
    let locks = format!("etcd://{}", etcd.endpoint());
    let flags = ["--locks", &locks, "--table", between("--table ", '\n')];
    let mut terminal = Terminal::with_gateway_on(&backend.url, &flags).await;
    terminal.set("DATABASE_URL", &backend.url);
    terminal.set("ETCDCTL_ENDPOINTS", &etcd.endpoint());
    let gateway = terminal.variable("FENCEGATE_GATEWAY");
    super::run(PAGE, &terminal, "http://127.0.0.1:7411", gateway);
    assert_eq!(session.text("select balance from account").await, "130");
}
