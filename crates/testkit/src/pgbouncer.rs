//! A PgBouncer in transaction mode: each transaction gets any server connection.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::process::Command;

use sqlx::{ConnectOptions, Connection, Executor};
use tempfile::TempDir;

use super::ports::{Port, with_free_ports};
use super::postgres::other_user;
use super::process::{NotReady, Process};
use super::{Postgres, installed_programs, reaper};

fn command() -> Command {
    Command::new(installed_programs::find("pgbouncer", "pgbouncer", &[]))
}

pub struct PgBouncer {
    port: Port,
    process: Process,
    _folder: TempDir,
}

impl PgBouncer {
    /// Returns whether its clients can have prepared statements. PgBouncer has them since version 1.21.
    pub fn has_prepared_statements() -> bool {
        let output = command().arg("--version").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let minor = text
            .lines()
            .next()
            .and_then(|line| line.split('.').nth(1)?.parse::<u32>().ok());
        minor.unwrap_or_else(|| panic!("{text}")) >= 21
    }

    /// Starts a PgBouncer with this number of connections to the server, for sqlx and psql.
    pub async fn start(server: &Postgres, connections: u16) -> Self {
        Self::start_with(server, connections, "extra_float_digits, options").await
    }

    /// It refuses clients that send other parameters than the ignored ones.
    pub async fn start_with(server: &Postgres, connections: u16, ignored_parameters: &str) -> Self {
        Self::start_configured(server, connections, ignored_parameters, "").await
    }

    /// It opens its sessions with these settings, as other poolers do: `application_name=pooler`.
    pub async fn start_with_startup(server: &Postgres, connections: u16, settings: &str) -> Self {
        Self::start_configured(server, connections, "extra_float_digits", settings).await
    }

    pub async fn start_configured(
        server: &Postgres,
        connections: u16,
        ignored_parameters: &str,
        startup: &str,
    ) -> Self {
        with_free_ports(|| async {
            let (folder, port) = (reaper::folder("pgbouncer"), Port::reserve());
            let config = folder.path().join("pgbouncer.ini");
            let text = format!(
                "[databases]\n* = host=127.0.0.1 port={} user=postgres {startup}\n[pgbouncer]\n\
                 listen_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\nauth_type = any\n\
                 pool_mode = transaction\n\
                 default_pool_size = {connections}\nignore_startup_parameters = {ignored_parameters}\n",
                server.port(),
                port.number()
            );
            let statements = if Self::has_prepared_statements() {
                "max_prepared_statements = 100\n"
            } else {
                ""
            };
            std::fs::write(&config, text + statements).unwrap();
            let mut command = command();
            command.arg(&config);
            // It refuses to run as root.
            if let Some((uid, gid)) = other_user() {
                chown(folder.path(), Some(uid), Some(gid)).unwrap();
                command.uid(uid).gid(gid);
            }
            let process = Process::spawn("pgbouncer", command, &folder.path().join("log"));
            let mut pooler = Self {
                port,
                process,
                _folder: folder,
            };
            pooler.ready().await?;
            Ok(pooler)
        })
        .await
    }

    pub fn url(&self) -> String {
        format!(
            "postgres://postgres@127.0.0.1:{}/postgres?statement-cache-capacity=0",
            self.port.number()
        )
    }

    async fn ready(&mut self) -> Result<(), NotReady> {
        let options: sqlx::postgres::PgConnectOptions = self.url().parse().unwrap();
        let options = options.extra_float_digits(None);
        self.process
            .ready(|| async {
                let asked = async {
                    let mut connection = options.connect().await?;
                    connection.execute("select 1").await?;
                    connection.close().await
                };
                asked.await.map_err(|error: sqlx::Error| error.to_string())
            })
            .await
    }
}
