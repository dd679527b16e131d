//! `examples/curl`: tokens from a lock service guard an ordinary table.

use regex::Regex;
use testkit::{Backend, Etcd, ZooKeeper};

use crate::terminal::Terminal;

#[tokio::test]
async fn late_write_is_refused_with_etcd() {
    let server = Etcd::start().await;
    late_write_is_refused(&format!("etcd://{}", server.endpoint())).await;
}

#[tokio::test]
async fn late_write_is_refused_with_zookeeper() {
    let server = ZooKeeper::start().await;
    late_write_is_refused(&format!("zookeeper://{}", server.endpoint())).await;
}

async fn late_write_is_refused(locks: &str) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must(include_str!("../../../../../examples/curl/invoice.sql"))
        .await;
    let flags = ["--locks", locks, "--table", "example_curl_invoice:fence=billing"];
    let terminal = Terminal::with_gateway_on(&backend.url, &flags).await;
    let script = concat!(env!("CARGO_WORKSPACE_DIR"), "/examples/curl/takeover.sh");
    let output = terminal.run(&format!("{script} $FENCEGATE_GATEWAY"));
    let expected = [
        "first writes with token N: 200",
        "first stalls, and second waits for the lease",
        "second writes with token N: 200",
        "first writes with token N: 412",
        r#"{"id":7,"paid_by":"second"}"#,
    ];
    let output = Regex::new(r"token \d+").unwrap().replace_all(&output, "token N");
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
    let paid_by = session.text("select paid_by from example_curl_invoice").await;
    assert_eq!(paid_by, "second");
    let service = session.text("select service from fencegate.current_token").await;
    assert!(locks.starts_with(&service), "{service}");
}
