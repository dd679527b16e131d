//! A gateway whose log is not read.

use testkit::{eventually::in_time, gateway::Program};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::unix::pipe,
};

use crate::operations::outages::until_metric;

#[tokio::test]
async fn gateway_renews_leases_and_counts_the_lines_that_it_drops() {
    // Each one is an error, and so gets a line. Together they are more than a pipe holds.
    const REQUESTS: u64 = 600;
    let program = Program::new();
    program.run(&mut program.shell("mkfifo errors")).ends_with(0);
    let log = pipe::OpenOptions::new().open_receiver(program.folder.path().join("errors"));
    let serve = "exec fencegate serve --listen 127.0.0.1:0 --store sqlite:store.db 2> errors";
    let (_process, client) = program.serve(program.shell(serve)).await;
    let token = client.acquire("a").await;
    for _ in 0..REQUESTS {
        in_time(client.get("/nope").into_future()).await.expect(404);
    }
    client.renew("a", &token).await.expect(200);

    let mut lines = BufReader::new(log.unwrap()).lines();
    let mut next_line = async || -> serde_json::Value {
        serde_json::from_str(&in_time(lines.next_line()).await.unwrap().unwrap()).unwrap()
    };
    let mut written = 0;
    let dropped = loop {
        let line = next_line().await;
        written += u64::from(line["status"] == 404);
        if let Some(dropped) = line["lines"].as_u64() {
            break dropped;
        }
    };
    assert!(
        written < REQUESTS && written + dropped >= REQUESTS,
        "{written} and {dropped}"
    );
    until_metric(&client, &format!("log_lines_dropped_total {dropped}")).await;
    client.request("BREW", "/v1/fences").await.expect(405);
    while next_line().await["status"] != 405 {}
}
