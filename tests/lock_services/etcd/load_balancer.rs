//! Several members behind one address.

use testkit::{EtcdCluster, Proxy};

use super::*;

/// A server of its own stands for the healthy members.
#[tokio::test]
async fn client_leaves_a_member_without_a_leader() {
    let (mut cluster, healthy) = tokio::join!(EtcdCluster::start(2), Etcd::start());
    let mut balancer = Proxy::start(cluster.members[0].endpoint()).await;
    let locks = connect(balancer.addr()).await;
    eventually(CONDITION_TIMEOUT, async || locks.check().await.is_ok()).await;
    cluster.members[1].kill9();
    eventually(CONDITION_TIMEOUT, async || {
        locks
            .check()
            .await
            .is_err_and(|error| error.to_string().contains("no leader"))
    })
    .await;
    balancer.lead_new_connections_to(healthy.endpoint()).await;
    eventually(CONDITION_TIMEOUT, async || locks.check().await.is_ok()).await;
}
