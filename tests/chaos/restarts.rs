//! Rolling restarts and `kill -9` of two gateways behind HAProxy. No holder may lose its lease or a write.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use fencegate::{
    AcquireOptions, Lease,
    client::{Client, Condition, WriteOptions},
};
use futures::future::{join_all, try_join_all};
use rustix::process::Signal;
use testkit::{
    Backend, Etcd, Process, ZooKeeper,
    backend::{etcd_url, name},
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, Program, load_balancer::start_haproxy},
    ports::Port,
};

const FENCES: [&str; 3] = ["a", "b", "c"];
const TTL: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_in_etcd_survive_restarts() {
    let server = Etcd::start().await;
    leases_survive_restarts(&etcd_url(&server)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_in_zookeeper_survive_restarts() {
    let server = ZooKeeper::start().await;
    leases_survive_restarts(&format!("zookeeper://{}", server.endpoint())).await;
}

async fn leases_survive_restarts(locks: &str) {
    let backend = Backend::postgres().await;
    let programs = [Program::new(), Program::new()];
    let ports = [Port::reserve(), Port::reserve()];
    let serve = async |index: usize| -> Process {
        let listen = format!("--listen=127.0.0.1:{}", ports[index].number());
        let arguments = [
            "serve",
            &listen,
            "--drain-notice=3s",
            "--store",
            &backend.url,
            "--locks",
            locks,
        ];
        programs[index]
            .serve_at(programs[index].command(&arguments))
            .await
            .0
    };
    let mut gateways = [serve(0).await, serve(1).await];
    let (_haproxy, _folder, http) = start_haproxy(ports.each_ref().map(Port::number)).await;
    let client = Client::new(&format!("http://127.0.0.1:{}", http.port())).unwrap();
    let leases = try_join_all(FENCES.map(|fence| client.acquire(fence, TTL)))
        .await
        .unwrap();

    let is_done = Cell::new(false);
    let restarts = async {
        // Until ZooKeeper has ended the sessions of the first processes.
        let end = Instant::now() + TTL * 3 / 2;
        while Instant::now() < end {
            for signal in [Signal::KILL, Signal::TERM] {
                for (index, gateway) in gateways.iter_mut().enumerate() {
                    gateway.end_by(signal).await;
                    *gateway = serve(index).await;
                    wait_until_serving(ports[index].number()).await;
                }
            }
        }
        is_done.set(true);
    };
    let holders = join_all(leases.iter().map(|lease| write_until(lease, &is_done)));
    let rivals = join_all(FENCES.map(|fence| compete_until(&client, fence, &is_done)));
    let ((), writes, _) = tokio::join!(restarts, holders, rivals);

    for lease in leases {
        lease.renew().await.unwrap();
        lease.release().await.unwrap();
    }
    let stored = backend.session().await.must("select from fencegate.record").await;
    assert_eq!(stored, writes.iter().sum::<usize>());
}

/// Waits until a gateway has answered a rival through HAProxy. Stopping the other one earlier is an outage.
async fn wait_until_serving(port: u16) {
    let gateway = HttpClient::new(port);
    eventually(CONDITION_TIMEOUT, async || {
        gateway.get("/metrics").await.text().contains(r#"status="409""#)
    })
    .await;
}

/// Creates records, and returns how many. A write that happened twice would fail its condition.
async fn write_until(lease: &Lease<Client>, is_done: &Cell<bool>) -> usize {
    let mut writes = 0;
    while !is_done.get() {
        let key = format!("{}-{writes}", lease.fence());
        let options = WriteOptions {
            condition: Condition::Absent,
            idempotency_key: Some(key.clone()),
        };
        lease
            .put(&key.parse().unwrap(), b"paid".to_vec(), "text/plain", options)
            .await
            .unwrap();
        writes += 1;
        assert!(!lease.is_lost(), "{key}");
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    writes
}

/// Waits for a fence again and again, and must never get it.
async fn compete_until(client: &Client, fence: &str, is_done: &Cell<bool>) {
    let options = AcquireOptions {
        ttl: TTL,
        wait: Duration::from_secs(1),
        ..AcquireOptions::default()
    };
    while !is_done.get() {
        let error = client.acquire_grant(&name(fence), &options).await.unwrap_err();
        assert!(error.is_held(), "{error}");
    }
}
