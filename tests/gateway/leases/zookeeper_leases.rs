//! A lease in ZooKeeper outlives the process that acquired it.

use serde_json::json;
use testkit::gateway::Program;

use crate::in_process_gateway::GatewayBackend;

#[tokio::test]
async fn lease_passes_between_gateways_and_commands() {
    let backend = GatewayBackend::zookeeper().await;
    let program = Program::new();
    let servers = format!(
        "--store {} --locks {}",
        backend.store,
        backend.locks.as_ref().unwrap()
    );
    let serve =
        || program.serve(program.shell(&format!("exec fencegate serve --listen 127.0.0.1:0 {servers}")));
    let acquired = program
        .run_line(&format!("lease acquire f --ttl 1m {servers}"))
        .ends_with(0);
    let token = acquired.out.trim();

    let (mut stopped, client) = serve().await;
    client.renew("f", token).await.expect(200);
    stopped.terminate().await;
    let (mut killed, client) = serve().await;
    client.renew("f", token).await.expect(200);
    killed.kill9();
    program
        .run_line(&format!("lease renew f --token {token} {servers}"))
        .ends_with(0);

    let client = backend.gateway().await.client();
    client.lease("f", json!({})).await.problem(409, "lock-held");
    client.put("f", "k", token, "v").await.expect(201);
    client.release("f", token).await.expect(204);
    client.acquire("f").await;
}
