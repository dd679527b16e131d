//! Clients that share a gateway learn nothing about each other's fences, and a client without rights takes
//! no memory from the others.

use serde_json::json;
use testkit::{
    Backend, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    gateway::{ClientsFile, HttpResponse, Program},
};
use tokio::io::AsyncWriteExt;

use crate::in_process_gateway::sqlite_gateway;

#[tokio::test]
async fn transaction_of_a_client_that_may_not_write_is_rejected_before_its_body() {
    let clients = ClientsFile::new([("monitor", json!({"*": ["read", "lease"]}))]);
    let gateway = sqlite_gateway(|config| {
        *config = clients.config(None);
        config.body_timeout = std::time::Duration::from_secs(3600);
    });
    let mut connection = gateway.await.client().connect().await;
    let head = format!(
        "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\
         Content-Length: 4000000\r\n\r\n",
        clients.key("monitor")
    );
    connection.write_all(head.as_bytes()).await.unwrap();
    in_time(HttpResponse::read(connection))
        .await
        .problem(403, "forbidden");
}

#[tokio::test]
async fn refused_cascade_names_the_other_fence_only_to_a_client_that_may_read_all() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "
        create table part (id int primary key, tenant text, made_of int references part on delete cascade);
        insert into part values (1, 'north', null), (2, 'south', 1);
        select fencegate.protect('part', fence_column => 'tenant')";
    sql.must(create).await;
    let clients = ClientsFile::new([
        ("tenant", json!({"north": ["lease", "write", "read"]})),
        ("operator", json!({"north": ["write"], "*": ["read"]})),
    ]);
    let program = Program::new();
    let mut serve = program.command(&["serve", "--listen=127.0.0.1:0", "--table=part"]);
    serve
        .args(["--store", &backend.url, "--clients"])
        .arg(clients.path());
    let (process, client) = program.serve(serve).await;
    let token = client
        .with_credential(clients.key("tenant"))
        .acquire("north")
        .await;

    for (name, may_read_all) in [("tenant", false), ("operator", true)] {
        let client = client.with_credential(clients.key(name));
        let single = client
            .request("DELETE", "/v1/fences/north/tables/part/1")
            .token(&token);
        let operations = json!([{"op": "delete", "fence": "north", "table": "part", "key": 1}]);
        for request in [single, client.transact(json!({"north": token}), operations)] {
            let problem = request.await.problem(403, "fence-mismatch");
            assert_eq!(problem.to_string().contains("south"), may_read_all, "{problem}");
        }
    }
    eventually(CONDITION_TIMEOUT, async || process.log().contains("south")).await;
    assert_eq!(sql.text("select count(*) from part").await, "2");
}
