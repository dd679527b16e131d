//! A Redis server for each test.

use std::{path::Path, process::Command, sync::Arc};

use tempfile::TempDir;

use super::ports::{Port, with_free_ports};
use super::process::{NotReady, Process};
use super::readiness_probe;
use super::{installed_programs, reaper};

const REDIS_PACKAGES: &str = "redis-server";

pub struct Redis {
    process: Process,
    port: Port,
    /// Where it demands TLS with a client certificate.
    secure_port: Option<Arc<Port>>,
    settings: Vec<(String, String)>,
    folder: TempDir,
}

#[derive(Default)]
pub struct RedisBuilder {
    settings: Vec<(String, String)>,
    secure_port: Option<Arc<Port>>,
}

impl RedisBuilder {
    /// A line of `redis.conf`.
    pub fn set(mut self, name: &str, value: impl ToString) -> Self {
        self.settings.push((name.into(), value.to_string()));
        self
    }

    /// Every write is on disk before it is answered.
    pub fn durable(self) -> Self {
        self.set("appendonly", "yes").set("appendfsync", "always")
    }

    /// Opens a second port for TLS. The folder has `ca.pem`, `server.pem` and `server.key`.
    pub fn tls(mut self, certificates: &Path) -> Self {
        let port = self.secure_port.insert(Port::reserve().into()).number();
        self.set("tls-port", port)
            .set("tls-ca-cert-file", certificates.join("ca.pem").display())
            .set("tls-cert-file", certificates.join("server.pem").display())
            .set("tls-key-file", certificates.join("server.key").display())
    }

    pub async fn start(self) -> Redis {
        with_free_ports(|| async {
            let (folder, port) = (reaper::folder("redis"), Port::reserve());
            let process = spawn(&folder, &port, &self.settings);
            let mut server = Redis {
                process,
                port,
                secure_port: self.secure_port.clone(),
                settings: self.settings.clone(),
                folder,
            };
            server.ready().await?;
            Ok(server)
        })
        .await
    }
}

impl Redis {
    /// One that forgets everything when it ends.
    pub async fn start() -> Self {
        Self::builder().start().await
    }

    pub fn builder() -> RedisBuilder {
        RedisBuilder::default()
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

    pub fn url(&self) -> String {
        format!("redis://{}", self.endpoint())
    }

    /// Opens a connection that belongs to the test.
    pub async fn connect(&self) -> redis::aio::MultiplexedConnection {
        connect(self.port()).await.unwrap()
    }

    pub async fn delete_all_keys(&self) {
        let mut connection = self.connect().await;
        let () = redis::cmd("FLUSHALL").query_async(&mut connection).await.unwrap();
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// A setting for the next restart.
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

    pub fn kill9(&mut self) {
        self.process.kill9();
    }

    pub fn stop(&self) {
        self.process.stop();
    }

    pub fn cont(&self) {
        self.process.cont();
    }

    pub async fn ready(&mut self) -> Result<(), NotReady> {
        let port = self.port();
        self.process
            .ready(move || async move {
                match readiness_probe::exchange(port, "PING\r\nQUIT\r\n").await {
                    // A server that asks for a password is up.
                    Ok(answer) if answer.starts_with("+PONG") || answer.starts_with("-NOAUTH") => Ok(()),
                    Ok(answer) | Err(answer) => Err(answer),
                }
            })
            .await
    }
}

/// Connects to a server or a sentinel. The library's own time-out of 500 ms is too short for a busy machine.
pub async fn connect(port: u16) -> redis::RedisResult<redis::aio::MultiplexedConnection> {
    let timeout = Some(super::eventually::CONDITION_TIMEOUT);
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(timeout)
        .set_response_timeout(timeout);
    let client = redis::Client::open(("127.0.0.1", port))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

fn spawn(folder: &TempDir, port: &Port, settings: &[(String, String)]) -> Process {
    let mut lines = format!("bind 127.0.0.1\nport {}\nsave \"\"\n", port.number());
    for (name, value) in settings {
        lines.push_str(&format!("{name} {value}\n"));
    }
    let configuration = folder.path().join("redis.conf");
    std::fs::write(&configuration, lines).unwrap();
    let mut command = Command::new(installed_programs::find("redis-server", REDIS_PACKAGES, &[]));
    command.current_dir(folder.path()).arg(configuration);
    Process::spawn("redis", command, &folder.path().join("log"))
}
