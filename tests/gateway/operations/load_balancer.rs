//! HAProxy and nginx with the files of `deploy/`, in front of two gateways.

use std::{cell::Cell, time::Duration};

use fencegate::{
    RecordKey,
    client::{Client, ClientError, RowFilter, RowKey, WriteOptions},
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{
    Process, Proxy, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{
        HttpClient, Program,
        load_balancer::{HAPROXY, start, start_haproxy},
    },
    ports::Port,
};

use crate::{
    in_process_gateway::{GatewayBackend, InProcessGateway},
    rows::ServedTables,
};

const NGINX: &str = include_str!("../../../deploy/nginx/nginx.conf");

/// Starts nginx in the foreground, and without the folders that belong to the system's one.
async fn start_nginx(configuration: &str, gateways: [u16; 2]) -> (Process, TempDir, HttpClient) {
    let folders = "http {\n access_log off; client_body_temp_path FOLDER/body; proxy_temp_path FOLDER/proxy;\n\
                   fastcgi_temp_path FOLDER/fastcgi; uwsgi_temp_path FOLDER/uwsgi; scgi_temp_path FOLDER/scgi;";
    let configuration = configuration.replace("http {", folders);
    let configuration = format!("daemon off; pid FOLDER/pid; error_log stderr;\n{configuration}");
    start("nginx", &["-c"], &configuration, gateways).await
}

/// Waits until a gateway has answered two more health checks of HAProxy, or HAProxy has given them up.
async fn two_health_checks(gateway: &InProcessGateway) {
    let client = gateway.client();
    let count = async || -> f64 {
        let metrics = client.get("/metrics").await.text();
        let checks = metrics
            .lines()
            .filter(|line| line.starts_with(r#"fencegate_http_requests_total{route="/readyz""#));
        checks
            .map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap())
            .sum()
    };
    let before = count().await;
    // One of them may have begun earlier.
    eventually(CONDITION_TIMEOUT, async || count().await >= before + 3.0).await;
}

#[tokio::test]
async fn writes_pass_while_the_lock_service_does_not_answer() {
    let mut backend = GatewayBackend::etcd().await;
    let gateways = [backend.gateway().await, backend.gateway().await];
    let (_haproxy, _folder, client) = start_haproxy([gateways[0].port, gateways[1].port]).await;
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);

    backend.etcd.as_ref().unwrap().stop();
    for gateway in &gateways {
        two_health_checks(gateway).await;
    }
    client.put("a", "k", &token, "w").await.expect(200);
    client.get("/readyz").await.expect(200);

    // Without the database as well, no gateway is ready. Clients still learn the reason.
    backend.postgres.as_mut().unwrap().kill9();
    for gateway in &gateways {
        two_health_checks(gateway).await;
    }
    client.read("a", "k").await.problem(503, "store-unavailable");
    backend.etcd.as_ref().unwrap().cont();
    backend.postgres.as_mut().unwrap().restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/readyz").await.status == 200
    })
    .await;
    client.lease("b", json!({})).await.expect(201);
}

#[tokio::test]
async fn client_outlives_a_gateway_behind_a_proxy() {
    let backend = GatewayBackend::sqlite().await;
    for program in ["haproxy", "nginx"] {
        let gateways = [backend.gateway().await, backend.gateway().await];
        let (mut process, _folder, http) = match program {
            "haproxy" => start_haproxy([gateways[0].port, gateways[1].port]).await,
            _ => start_nginx(NGINX, [gateways[0].port, gateways[1].port]).await,
        };
        // Without a drain notice, so the proxy is not warned.
        gateways[0].shutdown.cancel();
        let client = Client::new(&format!("http://127.0.0.1:{}", http.port())).unwrap();
        for i in 0..8 {
            let fence = format!("{program}-{i}");
            let lease = client.acquire(&*fence, CONDITION_TIMEOUT).await.unwrap();
            lease.release().await.unwrap();
        }
        process.terminate().await;
    }
}

#[tokio::test]
async fn nginx_leaves_a_gateway_without_its_database() {
    // The second database stands for one that its gateway cannot reach.
    let mut backends = [GatewayBackend::postgres().await, GatewayBackend::postgres().await];
    let gateways = [backends[0].gateway().await, backends[1].gateway().await];
    let (mut nginx, _folder, client) = start_nginx(NGINX, [gateways[0].port, gateways[1].port]).await;
    let token = gateways[0].client().acquire("a").await;
    let value = "v".repeat(1_000_000);

    backends[1].postgres.as_mut().unwrap().kill9();
    gateways[1].client().get("/readyz").await.expect(503);
    let read = gateways[1].client().read("a", "k");
    read.header("fencegate-may-decline", "1").await.expect(429);
    for key in ["k", "l", "m", "n"] {
        client.put("a", key, &token, value.clone()).await.expect(201);
    }

    // If all gateways decline, one of them still tells the reason.
    backends[0].postgres.as_mut().unwrap().kill9();
    gateways[0].client().get("/readyz").await.expect(503);
    for _ in 0..2 {
        client.read("a", "k").await.problem(503, "store-unavailable");
    }
    nginx.terminate().await;
}

#[tokio::test]
async fn retry_of_a_proxy_gets_the_lease_of_its_first_attempt() {
    let backend = GatewayBackend::postgres().await;
    let gateway = backend.gateway().await;
    let network = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let (running, stopped) = (network.addr().port(), Port::reserve());
    // In one of the last two cases, nginx goes on to its next group of servers after the 503.
    let cases = [
        ("haproxy", [running, running]),
        ("nginx", [running, running]),
        ("nginx", [running, stopped.number()]),
        ("nginx", [stopped.number(), running]),
    ];
    for (number, (proxy, gateways)) in (1..).zip(cases) {
        let (mut process, _folder, client) = match proxy {
            "haproxy" => start_haproxy(gateways).await,
            _ => start_nginx(NGINX, gateways).await,
        };
        // As from a gateway that has lost its database just after the grant.
        let unavailable =
            "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        let lost_grant = network.replace_reply(|bytes| bytes.starts_with(b"POST "), unavailable.into());
        let options = json!({"once_for": number, "ttl": "5m"});
        let lease = client.lease("job", options.clone()).await.expect(201);
        lost_grant.await.unwrap();
        assert_eq!(lease.json()["number"], number.to_string(), "{proxy}");

        // Each request has a nonce of its own.
        let skip = client.lease("job", options).await.problem(409, "lock-held");
        assert_eq!(skip["skip_reason"], "running", "{proxy}");
        let release = client.release("job", &lease.token());
        release.body(r#"{"exit_code": 0}"#.to_owned()).await.expect(204);
        process.terminate().await;
    }
}

/// Acquires, writes and releases once. No request is retried.
async fn use_a_lease(client: &HttpClient, fence: &str) {
    let token = client.acquire(fence).await;
    assert!([200, 201].contains(&client.put(fence, "k", &token, "v").await.status));
    client.release(fence, &token).await.expect(204);
}

#[tokio::test]
async fn restart_behind_haproxy_costs_no_request() {
    restart_behind("haproxy").await;
}

#[tokio::test]
async fn restart_behind_nginx_costs_no_request() {
    restart_behind("nginx").await;
}

async fn restart_behind(proxy: &str) {
    let backend = GatewayBackend::postgres().await;
    let (other, program, port) = (backend.gateway().await, Program::new(), Port::reserve());
    let listen = format!("--listen=127.0.0.1:{}", port.number());
    let serve = || {
        program.serve(program.command(&["serve", &listen, "--drain-notice=6s", "--store", &backend.store]))
    };
    let (mut process, direct) = serve().await;
    let (mut proxy_process, _folder, client) = match proxy {
        "haproxy" => start_haproxy([port.number(), other.port]).await,
        _ => start_nginx(NGINX, [port.number(), other.port]).await,
    };
    let has_metric = async |line: &str| direct.get("/metrics").await.text().contains(line);
    let mut waiters = Vec::new();
    eventually(CONDITION_TIMEOUT, async || {
        // The fence's name decides which gateway gets the request.
        let fence = format!("held-{}", waiters.len());
        let held = other.client().acquire(&fence).await;
        let waiter = client.lease(&fence, json!({"ttl": "5m", "wait": "4m"}));
        waiters.push((fence, held, tokio::spawn(waiter.into_future())));
        !has_metric("\nfencegate_lease_requests_waiting 0\n").await
    })
    .await;

    // nginx has no health checks, and sends requests up to the instant at which the port is closed.
    let (is_done, running) = (Cell::new(false), tokio::sync::RwLock::new(()));
    let load = async |prefix| {
        for number in (0..).take_while(|_| !is_done.get()) {
            let _running = running.read().await;
            use_a_lease(&client, &format!("{prefix}-{number}")).await;
        }
    };
    let restart = async {
        process.signal(Signal::TERM);
        eventually(CONDITION_TIMEOUT, async || {
            has_metric("\nfencegate_draining 1\n").await
        })
        .await;
        for _ in 0..3 {
            use_a_lease(&client, "draining").await;
        }
        eventually(CONDITION_TIMEOUT, async || process.ended().is_some()).await;
        for _ in 0..3 {
            use_a_lease(&client, "stopped").await;
        }
        let _restarted = serve().await;
        eventually(CONDITION_TIMEOUT, async || {
            has_metric(r#"route="/v1/fences/{fence}/lease""#).await
        })
        .await;
        is_done.set(true);
        // The gateway has to outlive the last requests.
        drop(running.write().await);
    };
    tokio::join!(restart, load("a"), load("b"));
    for (fence, held, waiter) in waiters {
        other.client().release(&fence, &held).await.expect(204);
        waiter.await.unwrap().expect(201);
    }
    proxy_process.terminate().await;
}

#[tokio::test]
async fn wait_is_longer_than_the_timeout_of_a_proxy() {
    let backend = GatewayBackend::sqlite().await;
    let gateway = backend.gateway().await;
    let configuration = HAPROXY.replace("timeout server 330s", "timeout server 6s");
    let (_haproxy, _folder, http) = start("haproxy", &["-db", "-f"], &configuration, [gateway.port; 2]).await;
    gateway.client().acquire_for("a", "8s").await;
    // The answer of the proxy is no failure, after which the client would give up.
    let client = Client::builder(&format!("http://127.0.0.1:{}", http.port()))
        .retry_timeout(Duration::ZERO)
        .build()
        .unwrap();
    drop(client.acquire("a", CONDITION_TIMEOUT).await.unwrap());
}

#[track_caller]
fn assert_path_changed(error: ClientError) {
    let name = error.problem().map(|problem| problem.name());
    assert_eq!(name, Some("path-changed"), "{error}");
}

#[tokio::test]
async fn row_with_a_slash_is_reached_below_a_path_or_the_request_fails() {
    let create = "create table file (path text primary key)";
    let mut served = ServedTables::start(&[create], &["file:fence=index"]).await;
    let token = served.client.acquire("index").await.parse().unwrap();
    let raw_path = "if ($request_uri ~ ^/locks(/.*)) { proxy_pass http://gateways$1; }";
    for (rule, decodes) in [("proxy_pass http://gateways/;", true), (raw_path, false)] {
        let insert = "truncate file; insert into file values ('./notes'), ('notes'), ('100% ä?')";
        served.sql.must(insert).await;
        let location =
            format!("location /locks/ {{ proxy_set_header Host $http_host; {rule} }}\nlocation / {{");
        let configuration = NGINX.replace("location / {", &location);
        let (mut nginx, _folder, http) = start_nginx(&configuration, [served.client.port(); 2]).await;
        let client = Client::new(&format!("http://127.0.0.1:{}/locks", http.port())).unwrap();
        let files = client.table(&"index".parse().unwrap(), "file");
        let delete = async |key| {
            files
                .delete(&token, &RowKey::new(key), &WriteOptions::default())
                .await
        };
        delete("100% ä?").await.unwrap();
        let left = if decodes {
            assert_path_changed(delete("./notes").await.unwrap_err());
            "./notes notes"
        } else {
            delete("./notes").await.unwrap();
            "notes"
        };
        let paths = "select string_agg(path, ' ' order by length(path) desc) from file";
        assert_eq!(served.sql.text(paths).await, left);
        nginx.terminate().await;
    }
}

/// Below a path, nginx sends its own form of the rest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nginx_keeps_records_with_several_slashes_apart() {
    let backend = GatewayBackend::sqlite().await;
    let gateway = backend.gateway().await;
    let below_path = NGINX
        .replace(
            "location / {",
            "location = /livez { proxy_pass http://gateways; }\n location /locks/ {",
        )
        .replacen(
            "proxy_pass http://gateways;\n",
            "proxy_pass http://gateways/;\n",
            1,
        );
    let merging = below_path.replace("merge_slashes off;", "");
    for (configuration, records, severity) in [(below_path, 2, "ok"), (merging, 1, "UNSAFE")] {
        let (_process, _folder, http) = start_nginx(&configuration, [gateway.port; 2]).await;
        let url = format!("http://127.0.0.1:{}/locks", http.port());
        let client = Client::new(&url).unwrap();
        let lease = client.acquire(severity, CONDITION_TIMEOUT).await.unwrap();
        for key in ["a/b", "a//b"] {
            let key: RecordKey = key.parse().unwrap();
            let put = lease.put(
                &key,
                key.to_string().into_bytes(),
                "text/plain",
                WriteOptions::default(),
            );
            if records == 1 && key.as_str() == "a//b" {
                assert_path_changed(put.await.unwrap_err());
            } else {
                put.await.unwrap();
            }
        }
        assert_eq!(gateway.client().text(severity, "a/b").await.unwrap(), "a/b");
        let listed = gateway
            .client()
            .get(&format!("/v1/fences/{severity}/records"))
            .await;
        assert_eq!(
            listed.expect(200).json()["records"].as_array().unwrap().len(),
            records
        );
        let report = Program::new().run_line(&format!("doctor --gateway {url}"));
        assert_eq!(
            report.out.contains("a proxy in front of it merges slashes"),
            records == 1
        );
        assert!(report.out.contains(severity), "{}", report.out);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_warns_of_a_proxy_that_decodes_paths() {
    let backend = GatewayBackend::sqlite().await;
    let gateway = backend.gateway().await;
    let raw_path = "if ($request_uri ~ ^/locks(/.*)) { proxy_pass http://gateways$1; }";
    for (rule, decodes) in [("proxy_pass http://gateways/;", true), (raw_path, false)] {
        let location =
            format!("location /locks/ {{ proxy_set_header Host $http_host; {rule} }}\nlocation / {{");
        let configuration = NGINX.replace("location / {", &location);
        let (_process, _folder, http) = start_nginx(&configuration, [gateway.port; 2]).await;
        let report = Program::new().run_line(&format!(
            "doctor --gateway http://127.0.0.1:{}/locks",
            http.port()
        ));
        assert_eq!(report.out.contains("decodes paths"), decodes, "{}", report.out);
        report.ends_with(if decodes { 3 } else { 0 });
    }
}

#[tokio::test]
async fn requests_at_the_limits_pass_the_proxies() {
    let create = "create table item (id uuid primary key, note text);
                  insert into item select md5(n::text)::uuid, '' from generate_series(1, 1000) n;
                  create table page (id text primary key default repeat('/', 2000))";
    let mut served = ServedTables::start(&[create], &["item:fence=billing", "page:fence=billing"]).await;
    let ids = served
        .sql
        .text("select string_agg(id::text, ',') from item")
        .await;
    let token = served.client.acquire("billing").await;
    let gateways = [served.client.port(); 2];
    for (mut process, _folder, http) in [start_haproxy(gateways).await, start_nginx(NGINX, gateways).await] {
        let client = Client::new(&format!("http://127.0.0.1:{}", http.port())).unwrap();
        let items = client.table(&"billing".parse().unwrap(), "item");
        let most_values = RowFilter::new().is_in("id", ids.split(','));
        let most_filters = (0..100).fold(RowFilter::new(), |filter, _| filter.neq("note", "ä".repeat(90)));
        let longest_link = RowFilter::new().neq("note", "x".repeat(60 * 1024 - 110));
        for filter in [most_values, most_filters, longest_link] {
            let mut pages = items.list(&filter.page_length(400));
            let mut count = 0;
            while let Some(rows) = pages.next_page::<Value>().await.unwrap() {
                count += rows.len();
            }
            assert_eq!(count, 1000);
        }
        // The longest head, in the URL or in a header, the most headers, the longest names and values, and a
        // long `Location`.
        let headers = Vec::from_iter((0..97).map(|n| format!("x-{n}: 1"))).join(" | ");
        let requests = format!(
            "GET billing/tables/item?note=eq.$x65300
             GET billing/tables/item?limit=1000 | cookie: $x65300
             GET billing/tables/item | {headers} -> 200
             GET {}/records/{} -> 404 record-not-found
             PUT billing/records/k | token: $t | $x1048576 -> 201
             POST billing/tables/page | token: $t | {{}} -> 201 | location: *%2F",
            "%C3%A4".repeat(100),
            "%C3%A4".repeat(512),
        );
        http.exchange([("t", &token)], &requests).await;
        served.sql.must("truncate page, fencegate.record").await;
        process.terminate().await;
    }
}
