//! The alert rules and the dashboard of `deploy/`, in a real Prometheus that scrapes a real gateway.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use fencegate_gateway::http::Config;
use regex::Regex;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{
    Process, eventually,
    eventually::CONDITION_TIMEOUT,
    folder, installed_programs,
    ports::{Port, with_free_ports},
};

use crate::{
    in_process_gateway::{GatewayBackend, InProcessGateway},
    rows::ServedTables,
};

const RULES: &str = include_str!("../../../deploy/prometheus/alerts.yml");
const DASHBOARD: &str = include_str!("../../../deploy/grafana/fencegate.json");

fn program(name: &str) -> PathBuf {
    installed_programs::find(name, "prometheus", &[])
}

struct Prometheus {
    _process: Process,
    port: Port,
    http: reqwest::Client,
    _folder: TempDir,
}

impl Prometheus {
    /// Scrapes the gateways twice a second, and does not wait before an alert fires.
    async fn start(gateways: &[u16]) -> Self {
        let targets = Vec::from_iter(gateways.iter().map(|port| format!("127.0.0.1:{port}")));
        with_free_ports(|| async {
            let (folder, port) = (folder("prometheus"), Port::reserve());
            let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
            let wait = Regex::new("for: .*").unwrap();
            write("alerts.yml", &wait.replace_all(RULES, "for: 0s"));
            let configuration = format!(
                "global: {{ scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 500ms }}\n\
                 rule_files: [alerts.yml]\n\
                 scrape_configs:\n  - {{ job_name: fencegate, static_configs: [{{ targets: {targets:?} }}] }}\n"
            );
            write("prometheus.yml", &configuration);
            let mut command = Command::new(program("prometheus"));
            command
                .current_dir(folder.path())
                .arg("--config.file=prometheus.yml")
                .arg("--storage.tsdb.path=data")
                .arg(format!("--web.listen-address=127.0.0.1:{}", port.number()));
            let process = Process::spawn("prometheus", command, &folder.path().join("log"));
            let http = reqwest::Client::builder().no_proxy().build().unwrap();
            let mut server = Self { _process: process, port, http, _folder: folder };
            let (http, url) = (server.http.clone(), server.url("/-/ready"));
            server
                ._process
                .ready(|| async {
                    let response = http.get(&url).send().await.and_then(|response| response.error_for_status());
                    response.map(drop).map_err(|error| error.to_string())
                })
                .await?;
            Ok(server)
        })
        .await
    }

    fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.port.number())
    }

    async fn get(&self, path: &str, query: &[(&str, &str)]) -> Value {
        let response = self.http.get(self.url(path)).query(query).send().await.unwrap();
        response.json().await.unwrap()
    }

    /// Waits until an alert fires, or does not.
    async fn until_alert(&self, name: &str, fires: bool) {
        eventually(CONDITION_TIMEOUT, async || {
            let answer = self.get("/api/v1/alerts", &[]).await;
            let alerts = answer["data"]["alerts"].as_array().unwrap().clone();
            let is_it = |alert: &Value| alert["labels"]["alertname"] == name && alert["state"] == "firing";
            alerts.iter().any(is_it) == fires
        })
        .await;
    }
}

#[test]
fn alert_rules_pass_their_tests() {
    let folder = Path::new(env!("CARGO_WORKSPACE_DIR")).join("deploy/prometheus");
    let mut command = Command::new(program("promtool"));
    command
        .current_dir(folder)
        .args(["test", "rules", "alerts_test.yml"]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn kubernetes_has_the_same_rules() {
    let rules = RULES.lines().skip_while(|line| *line != "groups:");
    let rules: String = rules.map(|line| format!("  {line}\n")).collect();
    let kubernetes = include_str!("../../../deploy/kubernetes/monitoring.yaml");
    assert!(
        kubernetes.ends_with(&rules),
        "deploy/kubernetes/monitoring.yaml has to end with:\n{rules}"
    );
}

#[test]
fn every_alert_is_documented() {
    let page = include_str!("../../../docs/operations/gateway.md");
    for alert in RULES
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        assert!(
            page.contains(&format!("| `{alert}` |")),
            "docs/operations/gateway.md lacks {alert}"
        );
    }
}

#[tokio::test]
async fn alerts_fire_while_servers_are_down() {
    let mut backend = GatewayBackend::etcd().await;
    let gateway = backend.gateway().await;
    let client = gateway.client();
    let prometheus = Prometheus::start(&[gateway.port]).await;
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    prometheus.until_alert("FencegateDown", false).await;

    backend.etcd.as_mut().unwrap().kill9();
    prometheus.until_alert("FencegateLockServiceDown", true).await;
    backend.postgres.as_mut().unwrap().kill9();
    prometheus.until_alert("FencegateDatabaseDown", true).await;
    client.read("a", "k").await.expect(503);
    prometheus.until_alert("FencegateRequestsFail", true).await;
    backend.etcd.as_mut().unwrap().restart().await;
    backend.postgres.as_mut().unwrap().restart().await;
    prometheus.until_alert("FencegateLockServiceDown", false).await;
    prometheus.until_alert("FencegateDatabaseDown", false).await;

    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
            println!("{query}");
            // After a scrape that timed out, there are no series until the next one.
            eventually(CONDITION_TIMEOUT, async || {
                let answer = prometheus.get("/api/v1/query", &[("query", &query)]).await;
                let series = answer["data"]["result"].as_array();
                !series.unwrap_or_else(|| panic!("{answer}")).is_empty()
            })
            .await;
        }
    }
    gateway.shutdown.cancel();
    prometheus.until_alert("FencegateDown", true).await;
}

/// Returns the query of a panel's line, with totals in place of rates, and counts in place of quantiles.
fn total_of(title: &str, line: usize) -> String {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let mut panels = dashboard["panels"].as_array().unwrap().iter();
    let panel = panels.find(|panel| panel["title"] == title).expect(title);
    let query = panel["targets"][line]["expr"].as_str().unwrap();
    let query = query.replace("rate(", "(").replace("[$__rate_interval]", "");
    let quantile = Regex::new(r"histogram_quantile\([\d.]+,").unwrap();
    format!(
        "sum({})",
        quantile.replace(&query, "(").replace("_bucket", "_count")
    )
}

#[tokio::test]
async fn panels_and_alerts_see_the_traffic_of_two_gateways() {
    let slow_commits = "
        create function slow() returns trigger language plpgsql
            as 'begin perform pg_sleep(0.3); return null; end';
        create constraint trigger slow after insert on invoice initially deferred
            for each row execute function slow()";
    let served = ServedTables::invoices(slow_commits).await;
    let other = InProcessGateway::start(&served.backend.url, None, Config::default()).await;
    let first = &served.client;
    let second = other.client();
    let prometheus = Prometheus::start(&[first.port(), second.port()]).await;
    let insert = |token: &str| {
        let request = first.request("POST", "/v1/fences/billing/tables/invoice");
        request.token(token).body("{}")
    };

    let stale = first.acquire("billing").await;
    second.release("billing", &stale).await.expect(204);
    second.renew("billing", &stale).await.expect(412);
    insert(&stale).await.expect(412);
    let token = second.acquire("billing").await;
    insert(&token).await.expect(201);
    second.put("billing", "k", &token, "v").await.expect(201);
    for client in [first, &second] {
        client.renew("billing", &token).await.expect(200);
        client.read("billing", "k").await.expect(200);
        tokio::spawn(client.lease("billing", json!({"wait": "5m"})).try_send());
    }
    for (title, line, expected) in [
        ("Database and lock service", 0, "1"),
        ("Problems", 0, "2"),
        ("Requests", 0, "11"),
        ("Writes", 0, "3"),
        ("Refused tokens", 0, "1"),
        ("Duration of requests, 99 %", 0, "5"),
        ("Waiting lease requests", 0, "2"),
        ("Lease requests", 0, "2"),
        ("Lease requests", 1, "1"),
        ("Lease requests", 2, "2"),
        ("Lease requests", 3, "1"),
        ("Wait for a lease", 0, "2"),
        ("Duration of writes, 99 %", 0, "3"),
        ("Memory for bodies", 0, "0"),
        ("Refused connections", 0, "0"),
    ] {
        let query = total_of(title, line);
        println!("{query} must be {expected}");
        eventually(CONDITION_TIMEOUT, async || {
            let answer = prometheus.get("/api/v1/query", &[("query", &query)]).await;
            answer["data"]["result"][0]["value"][1] == expected
        })
        .await;
    }

    // A rate needs an increase after the first scrape.
    insert(&token).await.expect(201);
    prometheus.until_alert("FencegateCommitsSlow", true).await;
    insert(&stale).await.expect(412);
    prometheus.until_alert("FencegateStaleWrites", true).await;
    for _ in 0..100 {
        second.renew("billing", &stale).await.expect(412);
    }
    prometheus.until_alert("FencegateLeasesLost", true).await;
}
