//! `fencegate lease` and `check`.

use std::process::Stdio;

use serde_json::json;
use testkit::{
    Backend, Etcd, Redis, ZooKeeper, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT,
    gateway::ClientsFile, ports::Port,
};

use crate::terminal::{Terminal, exit_status, json};

#[tokio::test]
async fn lease_is_acquired_shown_renewed_and_released() {
    let mut terminal = Terminal::with_gateway(&[]).await;
    terminal.fail(66, "fencegate lease show nightly");
    // Standard output has only the token, for a variable.
    let acquire = "fencegate lease acquire nightly --ttl 5m --label 'worker 7'";
    let token = terminal.run(acquire);
    let token = token.strip_suffix('\n').unwrap();
    token.parse::<fencegate::Token>().unwrap();
    terminal.set("FENCING_TOKEN", token);

    let shown = terminal.run("fencegate lease show nightly");
    assert!(
        shown.contains("held by       worker 7\n") && !shown.contains(token),
        "{shown}"
    );
    let shown = json(&terminal.run("fencegate lease show nightly --output json"));
    assert_eq!(
        (&shown["number"], &shown["holder"]["label"]),
        (&json!("1"), &json!("worker 7"))
    );
    let error = terminal.fail(75, acquire);
    assert!(
        error.contains("held by worker 7, whose lease expires in 4m"),
        "{error}"
    );
    assert_eq!(
        terminal.run("fencegate lease renew nightly"),
        "nightly is held for 5m from now\n"
    );
    let list = terminal.run("fencegate lease list");
    assert!(list.contains("\nnightly  1      worker 7  20"), "{list}");
    assert_eq!(terminal.run("fencegate lease list --prefix x"), "");
    terminal.run("fencegate check nightly");

    assert_eq!(
        terminal.run("fencegate lease release nightly"),
        "nightly is released\n"
    );
    assert_eq!(terminal.run("fencegate lease list"), "");
    assert!(terminal.run("fencegate lease list --all").contains("(free)"));
    let error = terminal.fail(76, "fencegate lease release nightly");
    assert!(
        error.contains("the lease of nightly with token 1 was over already"),
        "{error}"
    );
    terminal.fail(76, "fencegate lease renew nightly");
    let error = terminal.fail(77, "fencegate check nightly");
    assert!(error.contains("token 1 of nightly is stale"), "{error}");
}

#[tokio::test]
async fn client_without_the_right_to_read_releases_its_lease() {
    let clients = ClientsFile::new([("worker", json!({"*": ["lease"]}))]);
    let mut terminal = Terminal::with_gateway(&["--clients", clients.path().to_str().unwrap()]).await;
    terminal.set("FENCEGATE_API_KEY", clients.key("worker"));
    let token = terminal.acquire("a");
    terminal.run(&format!("fencegate lease release a --token {token}"));
    terminal.acquire("a");
}

#[tokio::test]
async fn release_and_run_store_no_refused_write() {
    let terminal = Terminal::with_gateway(&[]).await;
    let release = format!("fencegate lease release a --token {}", terminal.acquire("a"));
    terminal.run(&release);
    terminal.fail(76, &release);
    let token = terminal.acquire("a");
    terminal.fail(76, &release);
    // The outer run holds a fence of the same name in another database.
    terminal.run("fencegate run b --store sqlite:other.db -- fencegate run b -- true");
    // The gateway stores refusals in batches, so the earlier ones would be there when this one is.
    terminal.fail(77, &format!("fencegate write last k v --token {token}"));
    let refused = || json(&terminal.run("fencegate rejections --json"));
    eventually(CONDITION_TIMEOUT, async || {
        refused().to_string().contains(r#""last""#)
    })
    .await;
    assert_eq!(refused().as_array().unwrap().len(), 1, "{}", refused());
}

#[tokio::test]
async fn commands_take_a_list_of_gateways() {
    let mut terminal = Terminal::with_gateway(&["--allow-force-release"]).await;
    let port = Port::reserve();
    let down = format!("http://127.0.0.1:{}", port.number());
    let up = terminal.variable("FENCEGATE_GATEWAY").to_owned();
    terminal.set("FENCEGATE_GATEWAY", &format!("{down}, {up}"));
    terminal.run("fencegate run a -- fencegate write a k v");
    terminal.acquire("a");
    terminal.run("fencegate lease release a --force");
    let report = terminal.fail(69, "fencegate doctor >&2");
    for url in [down, up] {
        assert!(report.contains(&format!("gateway: {url}\n")), "{report}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn lease_whose_token_cannot_be_printed_is_released() {
    let terminal = Terminal::with_sqlite();
    for format in ["table", "json"] {
        let full_device = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let (reader, closed_pipe) = std::io::pipe().unwrap();
        drop(reader);
        for out in [Stdio::from(full_device), Stdio::from(closed_pipe)] {
            let mut acquire = terminal.command(&format!("fencegate lease acquire a --output {format}"));
            let output = acquire.stdout(out).stderr(Stdio::piped()).output().unwrap();
            let error = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(1), "{error}");
            assert!(
                error.contains("a is released: its token could not be printed: "),
                "{error}"
            );
            assert_eq!(terminal.run("fencegate lease list"), "");
        }
    }
}

#[tokio::test]
async fn list_through_a_gateway_has_only_held_fences() {
    let terminal = Terminal::with_gateway(&[]).await;
    let token = terminal.acquire("released");
    terminal.run(&format!("fencegate lease release released --token {token}"));
    terminal.acquire("taken");
    let list = terminal.run("fencegate lease list");
    assert!(list.contains("taken") && !list.contains("released"), "{list}");
    assert_eq!(terminal.run("fencegate lease list --prefix r"), "");
}

#[tokio::test]
async fn operator_ends_a_lease_by_force() {
    let terminal = Terminal::with_gateway(&["--allow-force-release"]).await;
    let token = terminal.acquire("a");
    terminal.fail(66, "fencegate lease release typo --force");
    terminal.run("fencegate lease release a --force");
    terminal.fail(77, &format!("fencegate check a --token {token}"));
    terminal.acquire("a");
}

#[tokio::test]
async fn acquire_waits_until_the_fence_is_free() {
    let terminal = Terminal::with_gateway(&[]).await;
    let token = terminal.acquire("a");
    let mut waiting = terminal.start("fencegate lease acquire a --wait 10m");
    let metrics = "curl -s $FENCEGATE_GATEWAY/metrics";
    let is_waiting = async || {
        terminal
            .run(metrics)
            .contains("fencegate_lease_requests_waiting 1\n")
    };
    eventually(CONDITION_TIMEOUT, is_waiting).await;
    assert!(waiting.ended().is_none());
    terminal.run(&format!("fencegate lease release a --token {token}"));
    assert_eq!(exit_status(&mut waiting).await, 0);
}

#[test]
fn idle_fences_are_deleted() {
    let terminal = Terminal::with_sqlite();
    terminal.run("fencegate lease acquire free > token && fencegate lease release free --token-file token");
    terminal.run("fencegate lease acquire held --ttl 5m");
    assert_eq!(
        terminal.run("fencegate lease prune"),
        "0 idle fences are deleted\n"
    );
    assert_eq!(
        json(&terminal.run("fencegate lease prune --idle 0s --output json")),
        json!({"deleted": 1})
    );
    let list = terminal.run("fencegate lease list --all");
    assert!(list.contains("held") && !list.contains("free"), "{list}");
    let error = terminal.fail(1, "fencegate lease prune --gateway http://127.0.0.1:1");
    assert!(error.contains("deletes idle fences by itself"), "{error}");
}

#[tokio::test]
async fn token_of_another_fence_is_called_so() {
    let (backend, mut direct) = (Backend::postgres().await, Terminal::new());
    direct.set_database(&backend.url);
    for mut terminal in [direct, Terminal::with_gateway(&[]).await] {
        let token = terminal.acquire("a");
        terminal.acquire("b");
        terminal.set("FENCING_TOKEN", &token);
        for (status, command) in [
            (77, "write b k v"),
            (77, "check b"),
            (77, "read b k --fenced"),
            (76, "lease renew b"),
        ] {
            let error = terminal.fail(status, &format!("fencegate {command}"));
            assert!(
                error.contains("token 1 belongs to another fence, \"a\""),
                "{command}: {error}"
            );
        }
        let error = terminal.fail(76, "fencegate lease release b");
        assert!(error.contains("belongs to another fence"), "{error}");
        let rejections = || terminal.run("fencegate rejections");
        eventually(CONDITION_TIMEOUT, async || rejections().contains("other-fence")).await;
    }
}

/// Two databases use this lock service, with the same prefix.
async fn holder_of_another_database_is_shown(locks: &str) {
    let staging = Backend::with_locks(locks).await;
    let production = staging.postgres.as_ref().unwrap().create_database().await;
    Backend::at(&production).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&production);
    terminal.set("FENCEGATE_LOCKS", locks);
    terminal.run("fencegate run known -- true");
    for fence in ["new", "known"] {
        let store = &staging.url;
        terminal.run(&format!(
            "fencegate lease acquire {fence} --ttl 5m --label stage --store {store}"
        ));
        for command in ["lease show", "status"] {
            let shown = terminal.run(&format!("fencegate {command} {fence}"));
            assert!(shown.contains("stage, a client of another database"), "{shown}");
            let shown = terminal.run(&format!("fencegate {command} {fence} --store {store}"));
            assert!(
                shown.contains("stage") && !shown.contains("another database"),
                "{shown}"
            );
        }
    }
    terminal.fail(66, "fencegate lease show free");
    let error = terminal.fail(66, "fencegate lease release new --force");
    assert!(error.contains("stays with stage"), "{error}");
    let job = terminal.start("fencegate run new -- true");
    eventually(CONDITION_TIMEOUT, async || {
        job.log().contains("give each its own prefix")
    })
    .await;

    let gateway = Terminal::with_gateway_on(&production, &["--locks", locks]).await;
    let token = gateway.acquire("own");
    let acquire = |fence: &str, options: &str| {
        let url = format!("$FENCEGATE_GATEWAY/v1/fences/{fence}/lease");
        gateway.run(&format!(
            "curl -s {url} -H 'Content-Type: application/json' {options}"
        ))
    };
    for options in [
        "-d {}",
        r#"-d '{"once": "1h"}'"#,
        r#"-d '{"once_for": "2026-01-01"}'"#,
        &format!("-d {{}} -H 'Fencing-Token: {token}'"),
    ] {
        // A slow lock service costs the response this explanation.
        eventually(CONDITION_TIMEOUT, async || {
            let problem = acquire("known", options);
            assert!(problem.contains("lock-held"), "{problem}");
            problem.contains("a client of another database. Both databases")
        })
        .await;
    }
    let problem = acquire("own", "-d {}");
    assert!(
        problem.contains("lock-held") && !problem.contains("database"),
        "{problem}"
    );
}

#[tokio::test]
async fn holder_of_another_database_in_etcd() {
    let server = Etcd::start().await;
    holder_of_another_database_is_shown(&etcd_url(&server)).await;
}

#[tokio::test]
async fn holder_of_another_database_in_zookeeper() {
    let server = ZooKeeper::start().await;
    holder_of_another_database_is_shown(&format!("zookeeper://{}", server.endpoint())).await;
}

#[tokio::test]
async fn holder_of_another_database_in_redis() {
    let server = Redis::start().await;
    holder_of_another_database_is_shown(&server.url()).await;
}
