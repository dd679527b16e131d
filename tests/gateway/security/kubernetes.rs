//! A gateway with the arguments and the files that `deploy/kubernetes` gives it.

use serde_json::json;
use testkit::gateway::{ClientsFile, Program};

const MANIFEST: &str = include_str!("../../../deploy/kubernetes/gateway.yaml");

#[tokio::test]
async fn shipped_gateway_serves_only_the_clients_of_its_secret() {
    let clients = ClientsFile::new([("worker", json!({"*": ["lease"]}))]);
    let mount = clients.folder.path().to_str().unwrap();
    let flags = MANIFEST
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- --"));
    let flags = flags.map(|flag| format!("--{flag}").replace("0.0.0.0:7411", "127.0.0.1:0"));
    let program = Program::new();
    let mut serve = program.command(&["serve", "--store=sqlite:gateway.db"]);
    serve.args(flags.map(|flag| flag.replace("/etc/fencegate", mount)));
    let (_process, client) = program.serve(serve).await;

    client.lease("a", json!({})).await.problem(401, "unauthenticated");
    client.with_credential(clients.key("worker")).acquire("a").await;
    // The kubelet's probes have no key.
    client.exchange([], "GET (/livez|/readyz) -> 200").await;
    assert!(MANIFEST.contains("{ key: clients, path: clients.toml }"));
}
