//! `fencegate serve`, `config` and `key`, as an operator runs them.

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::json;
use testkit::{
    PgBouncer, Postgres, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{Authority, Program},
};

use super::outages::until_metric;
use crate::{
    in_process_gateway::GatewayBackend,
    security::tls::{prepare, status_of},
};

const SERVE_ARGUMENTS: [&str; 3] = ["serve", "--listen", "127.0.0.1:0"];

#[tokio::test]
async fn everything_is_in_one_file_without_settings() {
    for signal in [Signal::TERM, Signal::INT] {
        let program = Program::new();
        let (mut process, client) = program.serve(program.command(&SERVE_ARGUMENTS)).await;
        let token = client.acquire("a").await;
        client.put("a", "k", &token, "v").await.expect(201);
        let status = process.end_by(signal).await;
        assert!(status.success(), "{status} {}", process.log());
        // The file belongs to the user, not to the working directory.
        let file = program.folder.path().join(".local/share/fencegate/fencegate.db");
        assert!(file.exists());

        let (_process, client) = program.serve(program.command(&SERVE_ARGUMENTS)).await;
        assert_eq!(client.text("a", "k").await.as_deref(), Some("v"));
        client.renew("a", &token).await.expect(200);
    }
}

#[tokio::test]
async fn default_store_is_a_warning_that_mentions_an_unread_env_file() {
    let program = Program::new();
    let log = async |flags: &[&str]| {
        let command = program.command(&[&SERVE_ARGUMENTS, flags].concat());
        program.serve(command).await.0.log()
    };
    let without_file = log(&[]).await;
    assert!(
        without_file.contains("uses SQLite") && !without_file.contains(".env"),
        "{without_file}"
    );
    std::fs::write(
        program.folder.path().join(".env"),
        "DATABASE_URL=postgres://localhost/app",
    )
    .unwrap();
    let with_file = log(&[]).await;
    assert!(with_file.contains("does not read the file .env"), "{with_file}");
    let with_store = log(&["--store=sqlite:chosen.db"]).await;
    assert!(!with_store.contains("uses SQLite"), "{with_store}");
}

#[tokio::test]
async fn settings_come_from_flags_then_the_environment_then_the_file() {
    let authority = Authority::new();
    let (program, _clients) = prepare(&authority);
    let folder = program.folder.path();
    let write = |file: &str, text: &str| std::fs::write(folder.join(file), text).unwrap();
    write("store", "sqlite:from-a-secret.db\n");
    let file =
        "listen = '127.0.0.1:0'\nstore = 'file:store'\nclients = 'clients.toml'\nmax_value = '10KiB'\n";
    write("fencegate.toml", file);
    let mut command = program.command(&["config", "print", "--max-headers=70", "--output=json"]);
    command.env("FENCEGATE_MAX_VALUE", "20KiB");
    command.env("FENCEGATE_LOCKS", "etcd://u:hunter2@h:2379");
    let printed = program.run(&mut command).ends_with(0).out;
    assert!(!printed.contains("hunter2"), "{printed}");
    let printed: serde_json::Value = serde_json::from_str(&printed).unwrap();
    for (key, value, source) in [
        ("max_value", "20KiB", "FENCEGATE_MAX_VALUE"),
        ("max_headers", "70", "--max-headers"),
        ("clients", "clients.toml", "fencegate.toml"),
        ("store", "file:store", "fencegate.toml"),
        ("max_json", "16KiB", "default"),
    ] {
        assert_eq!(printed[key], json!({"value": value, "source": source}), "{key}");
    }
    // The output is a settings file.
    write("printed.toml", &program.run_line("config print").ends_with(0).out);
    program
        .run_line("config check --config=printed.toml")
        .ends_with(0);

    let (_process, url) = program.serve_at(program.command(&["serve"])).await;
    let status = status_of(&authority.http_client(None), &url, None).await;
    assert_eq!(status.unwrap(), 401);
    assert!(folder.join("from-a-secret.db").exists());
    write("fencegate.toml", "max_vaule = 1\n");
    let error = program.run_line("serve").ends_with(2).err;
    assert!(error.contains("did you mean max_value"), "{error}");
}

#[tokio::test]
async fn other_machines_need_tls_and_authentication_or_a_flag_for_each() {
    const TLS_ARGUMENTS: &str = "--tls-certificate=tls.pem --tls-key=tls.key";
    let authority = Authority::new();
    let (program, _clients) = prepare(&authority);
    for address in ["0.0.0.0:0", "[::]:0"] {
        for (flags, expected) in [
            ("", "--allow-unauthenticated"),
            (TLS_ARGUMENTS, "--allow-unauthenticated"),
            ("--allow-plaintext", "--allow-unauthenticated"),
            ("--clients=clients.toml", "--allow-plaintext"),
            ("--allow-unauthenticated", "--allow-plaintext"),
        ] {
            let line = format!("serve --listen {address} {flags}");
            let run = program.run_line(line.trim()).ends_with(1);
            assert!(run.err.contains(expected), "{line}: {}", run.err);
            assert!(!run.out.contains("listening"), "{line}");
        }
        for encryption in [TLS_ARGUMENTS, "--allow-plaintext"] {
            for authentication in ["--clients=clients.toml", "--allow-unauthenticated"] {
                let line = format!("config check --listen {address} {encryption} {authentication}");
                program.run_line(&line).ends_with(0);
            }
        }
    }
    let line = format!("serve --listen=0.0.0.0:0 --clients=clients.toml {TLS_ARGUMENTS}");
    let command = program.command(&line.split(' ').collect::<Vec<_>>());
    let (_process, url) = program.serve_at(command).await;
    let url = url.replace("0.0.0.0", "127.0.0.1");
    let status = status_of(&authority.http_client(None), &url, None).await;
    assert_eq!(status.unwrap(), 401);
}

/// Flags, and the error that they cause.
const INVALID_SETTINGS: &str = "
    --tls-certificate=tls.pem => are needed together
    --tls-certificate=tls.pem --tls-key=other.key => does not match the key other.key
    --tls-certificate=tls.key --tls-key=tls.key => no valid certificate
    --tls-certificate=tls.pem --tls-key=tls.pem => no unencrypted private key
    --tls-certificate=nowhere --tls-key=tls.key => nowhere: it cannot be read
    --tls-client-ca=ca.pem => client certificates need TLS
    --tls-require-client-certificate => client certificates need TLS
    --tls-certificate=tls.pem --tls-key=tls.key --tls-require-client-certificate => needs tls_client_ca
    --jwt-algorithm=HS256 => name its file
    --jwt-keys=tls.pem => needs jwt_algorithm
    --jwt-algorithm=RS256 --jwt-keys=tls.key => name its public key
    --clients=tls.pem => tls.pem: line 1
    --advertise=gateway-1:7411 => does not begin with http
    --advertise=http://root:hunter2@gateway-1 => it contains a user name or a password
    --advertise=http://0.0.0.0:7411 => clients cannot connect
    --advertise=gateway-1 => write it as https://gateway-1.example.com:7411
    --advertise=http://gateway-1 --tls-certificate=tls.pem --tls-key=tls.key => advertise an https URL";

#[test]
fn invalid_settings_end_the_start_with_the_reason() {
    let (program, _clients) = prepare(&Authority::new());
    let (_, key) = Authority::new().issue_client("other");
    std::fs::write(program.folder.path().join("other.key"), key).unwrap();
    for line in INVALID_SETTINGS.trim().lines() {
        let (flags, expected) = line.trim().split_once(" => ").unwrap();
        for verb in ["config check", "serve --listen 127.0.0.1:0"] {
            let run = program.run_line(&format!("{verb} {flags}")).ends_with(1);
            assert!(run.err.contains(expected), "{flags}: {}", run.err);
            assert!(
                !run.err.contains("hunter2") && !run.out.contains("listening"),
                "{}",
                run.err
            );
        }
    }
    for listen in ["localhost:7411", "127.0.0.1", "7411", ":7411"] {
        let error = program
            .run_line(&format!("serve --listen {listen}"))
            .ends_with(2)
            .err;
        assert!(error.contains("as 127.0.0.1:7411"), "{error}");
    }
}

#[test]
fn help_does_not_show_the_environment() {
    let program = Program::new();
    let mut help = program.command(&["help", "serve"]);
    let run = program.run(help.env("FENCEGATE_STORE", "postgres://root:hunter2@db/x"));
    let help = run.ends_with(0).out;
    assert!(
        help.contains("FENCEGATE_STORE") && !help.contains("hunter2"),
        "{help}"
    );
}

#[tokio::test]
async fn new_key_is_accepted_with_its_printed_entry() {
    let program = Program::new();
    let printed = program
        .run(&mut program.command(&["key", "new", "a name"]))
        .ends_with(0)
        .out;
    let mut words = printed.split_whitespace();
    let key = words.find(|word| word.starts_with("fgk_")).unwrap();
    let (_, entry) = printed.split_once("[clients").unwrap();
    let file = program.folder.path().join("clients.toml");
    std::fs::write(file, format!("[clients{entry}")).unwrap();
    let mut command = program.command(&SERVE_ARGUMENTS);
    command.arg("--clients=clients.toml");
    let (_process, client) = program.serve(command).await;
    client.get("/v1/fences").await.problem(401, "unauthenticated");
    client.with_credential(key).get("/v1/fences").await.expect(200);
}

#[tokio::test]
async fn stopped_gateway_leaves_no_waiter_behind() {
    let backend = GatewayBackend::etcd().await;
    let other = backend.client().await;
    let token = other.acquire("a").await;
    let program = Program::new();
    let mut command = program.command(&SERVE_ARGUMENTS);
    command.args([
        "--store",
        &backend.store,
        "--locks",
        backend.locks.as_ref().unwrap(),
    ]);
    let (mut process, client) = program.serve(command).await;
    let wait = |_| client.lease("a", json!({"ttl": "5m", "wait": "4m"}));
    let waiters: Vec<_> = (0..20).map(|i| tokio::spawn(wait(i).into_future())).collect();
    // A request that has not arrived by the end gets no response.
    until_metric(&client, "lease_requests_waiting 20").await;
    let queue = async || other.get("/v1/fences/a").await.json()["waiting"].clone();
    // The waiters of one process may have one place together.
    eventually(CONDITION_TIMEOUT, async || queue().await != 0).await;
    assert!(process.terminate().await.success(), "{}", process.log());
    for waiter in waiters {
        waiter.await.unwrap().problem(503, "draining");
    }
    eventually(CONDITION_TIMEOUT, async || queue().await == 0).await;
    other.release("a", &token).await.expect(204);
    other.acquire("a").await;
}

/// Before version 1.21, PgBouncer in transaction mode mixes up the prepared statements of its clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_works_behind_a_pooler() {
    let (program, postgres) = (Program::new(), Postgres::start().await);
    let pooler = PgBouncer::start_with(&postgres, 4, "").await;
    let url = pooler.url().replace("?statement-cache-capacity=0", "");
    let mut command = program.command(&SERVE_ARGUMENTS);
    command.args(["--migrate", "--store", &url]);
    let (_process, client) = program.serve(command).await;
    join_all((0..16).map(async |worker| {
        let fence = format!("fence-{}", worker / 2);
        for _ in 0..10 {
            let token = client.acquire(&fence).await;
            // A single one would not be a transaction of its own.
            let puts =
                ["k", "l"].map(|key| json!({"op": "put", "fence": fence, "key": key, "value": worker}));
            client
                .transact(json!({(fence.as_str()): token}), json!(puts))
                .await
                .expect(200);
            client.put(&fence, "k", &token, "v").await.expect(200);
            client.check(&fence, &token).await.expect(200);
            client.release(&fence, &token).await.expect(204);
            client
                .put(&fence, "k", &token, "late")
                .await
                .problem(412, "token-stale");
        }
    }))
    .await;
}
