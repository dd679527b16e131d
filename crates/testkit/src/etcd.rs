//! etcd: a single server, or a cluster whose members fail one by one.

use std::{path::PathBuf, process::Command};

use tempfile::TempDir;

use super::ports::{Port, with_free_ports};
use super::process::{NotReady, Process};
use super::readiness_probe;
use super::{installed_programs, reaper};

const ETCD_PACKAGES: &str = "etcd-server etcd-client";

/// One member, of a cluster of one unless it belongs to an [`EtcdCluster`].
pub struct Etcd {
    process: Process,
    place: MemberConfig,
    folder: TempDir,
}

/// Name, ports and flags of a member. Restarts keep them.
struct MemberConfig {
    name: String,
    client: Port,
    peer: Port,
    cluster: String,
    flags: Vec<String>,
    /// The folder of the certificates, and a port without TLS that tells whether the member is ready.
    tls: Option<(PathBuf, Port)>,
}

/// A server, or a cluster, that is about to start.
#[derive(Default)]
pub struct EtcdBuilder {
    flags: Vec<String>,
    tls: Option<PathBuf>,
}

impl EtcdBuilder {
    /// A flag of `etcd`, as in `--election-timeout=300`.
    pub fn flag(mut self, flag: impl Into<String>) -> Self {
        self.flags.push(flag.into());
        self
    }

    /// Elections of half a second and leases from one second on. Without it both are etcd's defaults,
    /// under which a lease has at least two seconds, and a restart takes about two.
    pub fn quick(self) -> Self {
        self.flag("--heartbeat-interval=50")
            .flag("--election-timeout=500")
    }

    /// TLS with `server.pem` and `server.key` of this folder, for clients with a certificate of the authority
    /// `ca.pem`.
    pub fn tls(mut self, folder: impl Into<PathBuf>) -> Self {
        self.tls = Some(folder.into());
        self
    }

    pub async fn start(self) -> Etcd {
        self.start_cluster(1).await.members.remove(0)
    }

    pub async fn start_cluster(self, size: usize) -> EtcdCluster {
        with_free_ports(|| async {
            let places = places(size, &self);
            let mut members: Vec<Etcd> = places.into_iter().map(Etcd::spawn).collect();
            for member in &mut members {
                member.ready().await?;
            }
            Ok(EtcdCluster { members })
        })
        .await
    }
}

impl Etcd {
    pub async fn start() -> Self {
        Self::builder().start().await
    }

    pub fn builder() -> EtcdBuilder {
        EtcdBuilder::default()
    }

    fn spawn(place: MemberConfig) -> Self {
        let folder = reaper::folder("etcd");
        let process = place.spawn(&folder);
        Self {
            process,
            place,
            folder,
        }
    }

    /// `host:port`, without a scheme.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.place.client.number())
    }

    pub fn endpoints(&self) -> Vec<String> {
        vec![self.endpoint()]
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    pub fn kill9(&mut self) {
        self.process.kill9();
    }

    pub fn stop(&self) {
        self.process.stop();
    }

    pub fn cont(&self) {
        self.process.cont();
    }

    /// Starts it again on the same data and ports, after a shutdown if it still runs, and waits until it
    /// serves. In a cluster that needs a majority: see [`Etcd::respawn`].
    pub async fn restart(&mut self) {
        self.process.terminate().await;
        self.respawn();
        if let Err(error) = self.ready().await {
            panic!("{}", error.text);
        }
    }

    /// Returns the metrics of a member without TLS.
    pub async fn metrics(&self) -> String {
        readiness_probe::get(self.place.client.number(), "/metrics")
            .await
            .unwrap()
    }

    /// Where its data is.
    pub fn data(&self) -> std::path::PathBuf {
        self.folder.path().join("data")
    }

    /// Runs `etcdctl` with these arguments and the address of this member, and returns its output.
    pub fn control(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(installed_programs::find("etcdctl", ETCD_PACKAGES, &[]));
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &self.endpoint()]);
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts it again from a snapshot, as an administrator would: with its own flags, so that the cluster
    /// has the same name again, but for the token.
    pub async fn restore(&mut self, snapshot: &std::path::Path, token: &str) {
        self.process.terminate().await;
        std::fs::remove_dir_all(self.data()).unwrap();
        let peer = format!("http://127.0.0.1:{}", self.place.peer.number());
        let (snapshot, data) = (snapshot.to_str().unwrap(), self.data());
        // From 3.6 on, a server needs its own `etcdutl` for that.
        let etcdutl = installed_programs::find("etcd", ETCD_PACKAGES, &[]).with_file_name("etcdutl");
        let arguments = [
            "snapshot",
            "restore",
            snapshot,
            "--data-dir",
            data.to_str().unwrap(),
            "--name",
            &self.place.name,
            "--initial-cluster",
            &self.place.cluster,
            "--initial-advertise-peer-urls",
            &peer,
            "--initial-cluster-token",
            token,
        ];
        if etcdutl.exists() {
            let output = Command::new(etcdutl).args(arguments).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        } else {
            self.control(&arguments);
        }
        self.restart().await;
    }

    /// Adds a learner to the cluster of this single member, and starts it without waiting for it.
    pub async fn add_learner(&self) -> Self {
        let builder = Self::builder().flag("--initial-cluster-state=existing");
        let mut place = places(1, &builder).remove(0);
        let peer = format!("http://127.0.0.1:{}", place.peer.number());
        place.name = "learner".into();
        place.cluster = format!("{},learner={peer}", self.place.cluster);
        let mut client = etcd_client::Client::connect([self.endpoint()], None)
            .await
            .unwrap();
        let learner = etcd_client::MemberAddOptions::new().with_is_learner();
        client.member_add([peer], Some(learner)).await.unwrap();
        Self::spawn(place)
    }

    /// Starts a member that has ended, without waiting for it.
    pub fn respawn(&mut self) {
        self.process.kill9();
        self.process = self.place.spawn(&self.folder);
    }

    /// Waits until it takes part in a cluster that has a leader and can write.
    pub async fn ready(&mut self) -> Result<(), NotReady> {
        let port = self
            .place
            .tls
            .as_ref()
            .map_or(&self.place.client, |(_, port)| port)
            .number();
        self.process
            .ready(move || async move {
                match readiness_probe::get(port, "/health").await {
                    Ok(answer) if answer.contains(r#""health":"true""#) => Ok(()),
                    Ok(answer) | Err(answer) => Err(answer),
                }
            })
            .await
    }
}

impl MemberConfig {
    fn spawn(&self, folder: &TempDir) -> Process {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let client = format!("{scheme}://127.0.0.1:{}", self.client.number());
        let peer = format!("http://127.0.0.1:{}", self.peer.number());
        let mut command = Command::new(installed_programs::find("etcd", ETCD_PACKAGES, &[]));
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_")) {
            command.env_remove(name);
        }
        // Version 3.4 refuses to start on Arm unless told that this is meant.
        command.env(
            "ETCD_UNSUPPORTED_ARCH",
            if cfg!(target_arch = "aarch64") {
                "arm64"
            } else {
                ""
            },
        );
        command
            .current_dir(folder.path())
            .args(["--logger=zap", "--log-level=warn", "--data-dir=data"])
            .args([
                format!("--name={}", self.name),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster={}", self.cluster),
            ]);
        if let Some((folder, port)) = &self.tls {
            let folder = folder.display();
            command.args([
                format!("--cert-file={folder}/server.pem"),
                format!("--key-file={folder}/server.key"),
                format!("--trusted-ca-file={folder}/ca.pem"),
                "--client-cert-auth".into(),
                format!("--listen-metrics-urls=http://127.0.0.1:{}", port.number()),
            ]);
        }
        command.args(&self.flags);
        Process::spawn(&self.name, command, &folder.path().join("log"))
    }
}

fn places(size: usize, builder: &EtcdBuilder) -> Vec<MemberConfig> {
    let peers: Vec<Port> = (0..size).map(|_| Port::reserve()).collect();
    let cluster: Vec<String> = peers
        .iter()
        .enumerate()
        .map(|(index, peer)| format!("etcd{index}=http://127.0.0.1:{}", peer.number()))
        .collect();
    let cluster = cluster.join(",");
    peers
        .into_iter()
        .enumerate()
        .map(|(index, peer)| MemberConfig {
            name: format!("etcd{index}"),
            client: Port::reserve(),
            peer,
            cluster: cluster.clone(),
            flags: builder.flags.clone(),
            tls: builder.tls.clone().map(|folder| (folder, Port::reserve())),
        })
        .collect()
}

pub struct EtcdCluster {
    pub members: Vec<Etcd>,
}

impl EtcdCluster {
    pub async fn start(size: usize) -> Self {
        Etcd::builder().start_cluster(size).await
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Etcd::endpoint).collect()
    }

    /// Returns the index of the leader, as far as a member knows it.
    pub async fn leader(&self) -> Option<usize> {
        for member in &self.members {
            let Ok(mut client) = etcd_client::Client::connect([member.endpoint()], None).await else {
                continue;
            };
            let Ok(status) = client.status().await else {
                continue;
            };
            let Ok(list) = client.member_list().await else {
                continue;
            };
            let name = list
                .members()
                .iter()
                .find(|other| other.id() == status.leader())?
                .name()
                .to_owned();
            return self.members.iter().position(|member| member.place.name == name);
        }
        None
    }
}

/// A program that locks with etcd alone, with the keys of Go's `concurrency.Mutex`.
pub struct EtcdLockClient {
    client: etcd_client::Client,
    lease: i64,
}

impl EtcdLockClient {
    pub async fn connect(etcd: &Etcd) -> Self {
        let mut client = etcd_client::Client::connect([etcd.endpoint()], None)
            .await
            .unwrap();
        let lease = client.lease_grant(600, None).await.unwrap().id();
        Self { client, lease }
    }

    /// Joins the queue of a fence, and returns the number of the lock. It holds the lock when it is the
    /// first.
    pub async fn lock(&mut self, fence: &str) -> i64 {
        let key = self.key(fence);
        let options = etcd_client::PutOptions::new().with_lease(self.lease);
        self.client.put(key.clone(), "", Some(options)).await.unwrap();
        self.client.get(key, None).await.unwrap().kvs()[0].create_revision()
    }

    pub async fn unlock(&mut self, fence: &str) {
        let key = self.key(fence);
        self.client.delete(key, None).await.unwrap();
    }

    fn key(&self, fence: &str) -> String {
        format!("fencegate/locks/{fence}/{:x}", self.lease)
    }
}
