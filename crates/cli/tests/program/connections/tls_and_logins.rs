//! `fencegate doctor` and the demo, with lock services that demand a client certificate and a login.

use testkit::{Etcd, certificates::write_certificates, folder};

use crate::{commands::demo::play, terminal::Terminal};

#[tokio::test]
async fn doctor_and_demo_log_in_over_tls() {
    let folder = folder("tls");
    write_certificates(folder.path());
    let files = folder.path().display();
    let etcd = Etcd::builder().tls(folder.path()).start().await;
    #[cfg(feature = "zookeeper-tls")]
    let zookeeper = testkit::ZooKeeper::builder().tls(folder.path()).start().await;
    let terminal = Terminal::new();
    let etcdctl = format!(
        "etcdctl --endpoints=https://{} --cacert={files}/ca.pem --cert={files}/client.pem --key={files}/client.key",
        etcd.endpoint()
    );
    terminal.run(&format!(
        "export ETCDCTL_API=3; {etcdctl} user add root:hunter2 && {etcdctl} user grant-role root root && {etcdctl} auth enable"
    ));
    let certificates = format!("?ca={files}/ca.pem&cert={files}/client.pem&key={files}/client.key");
    let servers = [
        format!("etcds://root:hunter2@{}", etcd.endpoint()),
        #[cfg(feature = "zookeeper-tls")]
        format!("zookeepers://root:hunter2@{}", zookeeper.secure_endpoint()),
    ];
    for server in servers {
        let doctor = |url: &str| format!("fencegate doctor --store sqlite:store.db --locks '{url}'");
        // A warning: the service has one server. The first handshake of a JVM can outlast the timeout.
        let healthy = doctor(&format!("{server}{certificates}"));
        terminal.run(&format!("{healthy} || true"));
        terminal.fail(3, &healthy);
        terminal.fail(69, &doctor(&format!("{server}?ca={files}/ca.pem")));
        play(&format!("--locks '{server}{certificates}'"));
    }
}
