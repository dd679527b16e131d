//! The gateway follows its clients file without a signal.

use std::{fs, time::Duration};

use serde_json::json;
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient, Program},
};

use crate::in_process_gateway::sqlite_gateway;

/// Two files with different keys for the same client.
fn old_and_new() -> [ClientsFile; 2] {
    [(); 2].map(|()| ClientsFile::new([("worker", json!({"*": ["read"]}))]))
}

async fn is_accepted(client: &HttpClient, file: &ClientsFile) -> bool {
    let worker = client.with_credential(file.key("worker"));
    worker.get("/v1/fences").await.status == 200
}

#[tokio::test]
async fn key_is_rotated_and_unusable_files_change_nothing() {
    let [old, new] = old_and_new();
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen", "127.0.0.1:0", "--clients"]);
    command.arg(old.path());
    let (process, client) = program.serve(command).await;
    let assert_ignored = async |cause: &str| {
        eventually(CONDITION_TIMEOUT, async || process.log().contains(cause)).await;
        assert!(is_accepted(&client, &old).await, "{cause}");
    };
    fs::write(old.path(), "").unwrap();
    assert_ignored("it is empty").await;
    fs::write(old.path(), "[clients.worker]").unwrap();
    assert_ignored("missing field").await;
    fs::write(old.path(), " \r\n\t\n").unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        process.log().matches("it is empty").count() > 1 || process.log().contains("clients reloaded")
    })
    .await;
    assert!(is_accepted(&client, &old).await, "white space");
    fs::remove_file(old.path()).unwrap();
    assert_ignored("it cannot be read").await;

    fs::copy(new.path(), old.path()).unwrap();
    eventually(CONDITION_TIMEOUT, async || is_accepted(&client, &new).await).await;
    assert!(!is_accepted(&client, &old).await);
}

#[tokio::test]
async fn only_client_is_removed() {
    let [file, _] = old_and_new();
    let client = sqlite_gateway(|config| *config = file.config(None))
        .await
        .client();
    assert!(is_accepted(&client, &file).await);
    fs::write(file.path(), "# The gateway's clients.\n").unwrap();
    eventually(CONDITION_TIMEOUT, async || !is_accepted(&client, &file).await).await;
    client.get("/v1/fences").await.problem(401, "unauthenticated");
}

/// The gateway polls on the thread that writes, so a stall of the writer is no pause for the gateway.
#[tokio::test]
async fn file_is_not_loaded_while_it_grows() {
    let [old, new] = old_and_new();
    let client = sqlite_gateway(|config| *config = old.config(None)).await.client();
    fs::copy(new.path(), old.path()).unwrap();
    let grow = async {
        for number in 0..u64::MAX {
            old.append(&format!("[clients.c{number}]\nrights = {{}}\n"));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let after_several_polls = async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        is_accepted(&client, &old).await
    };
    tokio::select! {
        () = grow => unreachable!(),
        has_old_key = after_several_polls => assert!(has_old_key),
    }
    eventually(CONDITION_TIMEOUT, async || is_accepted(&client, &new).await).await;
}
