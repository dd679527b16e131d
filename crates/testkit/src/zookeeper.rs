//! A ZooKeeper server for each test.
//!
//! `FENCEGATE_TEST_ZOOKEEPER=/folder/with/jars` runs the tests on another version than the installed one.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::ports::{Port, with_free_ports};
use super::process::{NotReady, Process};
use super::readiness_probe;
use super::{installed_programs, reaper};

const ZOOKEEPER_PACKAGES: &str = "libzookeeper-java default-jre-headless";
/// Its manifest names the jars that it needs, except one that writes the log.
const ZOOKEEPER_JAR: &str = "/usr/share/java/zookeeper.jar";
const LOGGER_JAR: &str = "/usr/share/java/slf4j-simple.jar";
/// A jar that its manifest forgets, and TLS needs.
const CODEC_JAR: &str = "/usr/share/java/netty-codec.jar";

/// A small, quick and quiet virtual machine. By default it leaves a file in `/tmp` when it is killed.
const JVM_OPTIONS: [&str; 8] = [
    "-Xmx128m",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Xshare:auto",
    "-XX:-UsePerfData",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    "-Dzookeeper.jmx.log4j.disable=true",
    // Unused queues of locks are deleted after a second, not after a minute.
    "-Dznode.container.checkIntervalMs=1000",
];

pub struct ZooKeeper {
    process: Process,
    port: Port,
    /// Where it demands TLS with a client certificate.
    secure_port: Option<Port>,
    settings: Vec<(String, String)>,
    folder: TempDir,
}

#[derive(Default)]
pub struct ZooKeeperBuilder {
    settings: Vec<(String, String)>,
    certificates: Option<PathBuf>,
}

impl ZooKeeperBuilder {
    /// A line of `zoo.cfg`.
    pub fn set(mut self, name: &str, value: impl ToString) -> Self {
        self.settings.push((name.into(), value.to_string()));
        self
    }

    /// Flushes to disk as in production. Without it the server survives all but a crash of the machine, `kill
    /// -9` included, and does not stand still while the disk does, which can be for seconds.
    pub fn durable(self) -> Self {
        self.set("forceSync", "yes")
    }

    /// Makes it the leader of an ensemble of one server, at `host:quorum port:election port`.
    pub fn alone_in_ensemble(self, addresses: &str) -> Self {
        self.set("standaloneEnabled", false)
            .set("initLimit", 100)
            .set("syncLimit", 100)
            .set("server.1", addresses)
    }

    /// Opens a second port for TLS. The folder has `ca.pem` and `server-with-key.pem`.
    pub fn tls(mut self, certificates: &Path) -> Self {
        self.certificates = Some(certificates.into());
        self
    }

    pub async fn start(mut self) -> ZooKeeper {
        let secure_port = self.certificates.take().map(|certificates| {
            let port = Port::reserve();
            let store = certificates.join("server-with-key.pem");
            for (name, value) in [
                (
                    "serverCnxnFactory",
                    "org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
                ),
                ("secureClientPortAddress", "127.0.0.1".to_owned()),
                ("secureClientPort", port.number().to_string()),
                ("ssl.keyStore.location", store.display().to_string()),
                (
                    "ssl.trustStore.location",
                    certificates.join("ca.pem").display().to_string(),
                ),
            ] {
                self.settings.push((name.into(), value));
            }
            port
        });
        let mut server = self.start_plain().await;
        server.secure_port = secure_port;
        server
    }

    async fn start_plain(self) -> ZooKeeper {
        with_free_ports(|| async {
            let (folder, port) = (reaper::folder("zookeeper"), Port::reserve());
            let process = spawn(&folder, &port, &self.settings);
            let mut server = ZooKeeper {
                process,
                port,
                secure_port: None,
                settings: self.settings.clone(),
                folder,
            };
            server.ready().await?;
            Ok(server)
        })
        .await
    }
}

impl ZooKeeper {
    pub async fn start() -> Self {
        Self::builder().start().await
    }

    pub fn builder() -> ZooKeeperBuilder {
        ZooKeeperBuilder::default()
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// `host:port`.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    /// `host:port` for TLS.
    pub fn secure_endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.secure_port.as_ref().unwrap().number())
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Changes a line of `zoo.cfg` for the next start.
    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.settings.push((name.into(), value.to_string()));
    }

    /// Starts it again on the same data and port, after a shutdown if it still runs.
    pub async fn restart(&mut self) {
        self.process.terminate().await;
        self.process = spawn(&self.folder, &self.port, &self.settings);
        if let Err(error) = self.ready().await {
            panic!("{}", error.text);
        }
    }

    /// Kills it and starts it again on the same port with nothing in it.
    pub async fn restart_empty(&mut self) {
        self.process.kill9();
        std::fs::remove_dir_all(self.folder.path().join("data")).unwrap();
        self.restart().await;
    }

    /// Where its data is.
    pub fn data(&self) -> std::path::PathBuf {
        self.folder.path().join("data")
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

    /// Sends a four-letter command (`cons`, `dump`, `mntr`, ...), and returns the answer.
    pub async fn ask(&self, word: &str) -> Result<String, String> {
        readiness_probe::exchange(self.port(), word).await
    }

    pub async fn ready(&mut self) -> Result<(), NotReady> {
        let port = self.port();
        self.process
            .ready(move || async move {
                match readiness_probe::exchange(port, "srvr").await {
                    Ok(answer) if answer.contains("\nMode: ") => Ok(()),
                    Ok(answer) | Err(answer) => Err(answer),
                }
            })
            .await
    }
}

fn spawn(folder: &TempDir, port: &Port, settings: &[(String, String)]) -> Process {
    // Short ticks let sessions expire soon; the longest session would be twenty of them. The log is
    // otherwise preallocated in pieces of 64 MB.
    let mut lines = format!(
        "clientPortAddress=127.0.0.1\nclientPort={}\ndataDir={}\ntickTime=200\nmaxSessionTimeout=60000\n\
         admin.enableServer=false\n4lw.commands.whitelist=*\npreAllocSize=1024\nforceSync=no\n",
        port.number(),
        folder.path().join("data").display(),
    );
    for (name, value) in settings {
        lines.push_str(&format!("{name}={value}\n"));
    }
    if lines.contains("\nserver.1=") {
        std::fs::create_dir_all(folder.path().join("data")).unwrap();
        std::fs::write(folder.path().join("data/myid"), "1").unwrap();
    }
    let configuration = folder.path().join("zoo.cfg");
    std::fs::write(&configuration, lines).unwrap();
    let class_path = match std::env::var("FENCEGATE_TEST_ZOOKEEPER") {
        Ok(jars) => format!("{jars}/*"),
        Err(_) => {
            let jar = installed_programs::require(Path::new(ZOOKEEPER_JAR), ZOOKEEPER_PACKAGES);
            format!("{}:{LOGGER_JAR}:{CODEC_JAR}", jar.display())
        }
    };
    let mut command = Command::new(installed_programs::find("java", ZOOKEEPER_PACKAGES, &[]));
    command
        .env_remove("CLASSPATH")
        .env_remove("JAVA_TOOL_OPTIONS")
        .current_dir(folder.path());
    command
        .args(JVM_OPTIONS)
        .arg(format!("-Djava.io.tmpdir={}", folder.path().display()));
    command.arg("-cp").arg(class_path);
    command
        .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
        .arg(configuration);
    Process::spawn("zookeeper", command, &folder.path().join("log"))
}
