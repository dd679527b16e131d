//! Acquisitions that wait for their turn, because a server does not keep up.

use std::time::Duration;

use fencegate_gateway::http::Config;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use serde_json::json;
use testkit::{Proxy, eventually, eventually::CONDITION_TIMEOUT};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    in_process_gateway::{GatewayBackend, InProcessGateway},
    operations::outages::until_metric,
};

/// Starts a gateway whose requests to etcd pass a proxy.
async fn start(configure: impl FnOnce(&mut Config)) -> (GatewayBackend, Proxy, InProcessGateway) {
    let mut backend = GatewayBackend::etcd().await;
    let proxy = Proxy::start(backend.etcd.as_ref().unwrap().endpoint()).await;
    backend.locks = Some(format!("etcd://{}", proxy.addr()));
    let gateway = backend.gateway_with(configure).await;
    (backend, proxy, gateway)
}

#[tokio::test]
async fn metric_shows_the_queue_until_each_acquisition_has_had_its_turn() {
    let (_backend, proxy, gateway) = start(|config| config.lease_timeout = 4 * CONDITION_TIMEOUT).await;
    let client = gateway.client();
    proxy.pause();
    let acquire = async |number| client.lease(&format!("f{number}"), json!({})).await.expect(201);
    let observe = async {
        until_metric(&client, "acquisitions_queued 12").await;
        proxy.resume();
    };
    tokio::join!(join_all((0..20).map(acquire)), observe);
    until_metric(&client, "acquisitions_queued 0").await;
}

#[tokio::test]
async fn acquisition_without_a_turn_is_overloaded_and_sends_nothing_to_etcd() {
    let (backend, proxy, gateway) = start(|config| config.lease_timeout = Duration::from_secs(3)).await;
    let client = gateway.client();
    proxy.pause();
    // Each attempt keeps its turn for two seconds, so a newcomer would wait for over ten.
    let keep_queueing = async |number| loop {
        client.lease(&format!("f{number}"), json!({"wait": "5m"})).await;
    };
    let newcomer = async {
        until_metric(&client, "acquisitions_queued 56").await;
        client.lease("new", json!({"ttl": "4321s"})).await
    };
    let problem = tokio::select! {
        _ = join_all((0..64).map(keep_queueing)) => unreachable!(),
        response = newcomer => response.problem(503, "lock-service-unavailable"),
    };
    assert_eq!(problem["retryable"], true);
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("overloaded"), "{detail}");

    // The requests that the proxy has held back reach etcd before this one.
    until_metric(&client, "acquisitions_queued 0").await;
    proxy.resume();
    let later = json!({"ttl": "1234s", "nonce": "a".repeat(32)});
    let acquire_later = async || client.lease("later", later.clone()).await.status == 201;
    eventually(CONDITION_TIMEOUT, acquire_later).await;
    let endpoint = backend.etcd.as_ref().unwrap().endpoint();
    let mut etcd = etcd_client::Client::connect([endpoint], None).await.unwrap();
    let mut ttls = Vec::new();
    for lease in etcd.leases().await.unwrap().leases() {
        let status = etcd.lease_time_to_live(lease.id(), None).await.unwrap();
        ttls.push(status.granted_ttl());
    }
    assert!(ttls.contains(&1234) && !ttls.contains(&4321), "{ttls:?}");
}

#[tokio::test]
async fn queue_leaves_client_connections_to_holders() {
    let (_backend, proxy, gateway) = start(|config| {
        config.lease_timeout = 4 * CONDITION_TIMEOUT;
        config.max_connections = 60;
    })
    .await;
    let client = gateway.client();
    let token = client.acquire("held").await;
    proxy.pause();
    let acquire = |number: usize| {
        let request = gateway
            .client()
            .lease(&format!("f{number}"), json!({"wait": "20s"}));
        AbortOnDropHandle::new(tokio::spawn(request.into_future()))
    };
    // These get the eight turns.
    let mut admitted = Vec::from_iter((0..8).map(acquire));
    let rejected = loop {
        let mut acquisition = acquire(admitted.len());
        let queued = format!("acquisitions_queued {}", admitted.len() + 1 - 8);
        tokio::select! {
            response = &mut acquisition => break response.unwrap(),
            () = until_metric(&client, &queued) => admitted.push(acquisition),
        }
    };
    assert!(admitted.len() >= 50, "{}", admitted.len());
    assert_eq!(rejected.header("retry-after"), Some("5"), "{rejected:?}");
    let problem = rejected.problem(503, "too-many-waiting");
    assert!(problem["detail"].as_str().unwrap().contains("overloaded"));
    gateway.client().put("held", "k", &token, "v").await.expect(201);

    proxy.resume();
    for acquisition in admitted {
        acquisition.await.unwrap().expect(201);
    }
}

#[tokio::test]
async fn stuck_acquisitions_leave_connections_to_renewals() {
    let backend = GatewayBackend::postgres().await;
    let (proxy, url) = backend.database_proxy().await;
    let gateway = InProcessGateway::start(&url, None, Config::default()).await;
    let client = gateway.client();
    let token = client.acquire("held").await;
    proxy.pause_at_request(|request| String::from_utf8_lossy(request).contains("stuck"));
    let acquire = async |number| client.lease(&format!("stuck{number}"), json!({})).await;
    let mut acquisitions: FuturesUnordered<_> = (0..40).map(acquire).collect();
    let renewal = async {
        proxy.until_faults_fired().await;
        // The other 14 have taken every connection that acquisitions may.
        until_metric(&client, "acquisitions_queued 26").await;
        client.renew("held", &token).await.expect(200);
    };
    tokio::select! {
        _ = renewal => {}
        _ = acquisitions.next() => panic!("the renewal has waited for an acquisition"),
    }
}

#[tokio::test]
async fn slow_database_gets_acquisitions_on_nearly_all_connections() {
    let backend = GatewayBackend::postgres().await;
    let (proxy, url) = backend.database_proxy().await;
    let gateway = InProcessGateway::start(&url, None, Config::default()).await;
    let client = gateway.client();
    client.acquire("first").await;
    proxy.pause();
    let acquire = async |number| client.lease(&format!("f{number}"), json!({})).await;
    tokio::select! {
        () = until_metric(&client, "acquisitions_queued 26") => {}
        _ = join_all((0..40).map(acquire)) => panic!("14 acquisitions never ran together"),
    }
}
