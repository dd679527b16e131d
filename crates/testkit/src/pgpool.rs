//! A Pgpool-II in front of one Postgres.

use std::process::Command;

use rustix::process::Signal;
use sqlx::{Connection, PgConnection};
use tempfile::TempDir;

use super::{
    Postgres, Process, folder, installed_programs,
    ports::{Port, with_free_ports},
};

pub struct Pgpool {
    pub url: String,
    _process: Process,
    _folder: TempDir,
}

impl Pgpool {
    /// Starts it with these further lines in `pgpool.conf`.
    pub async fn start(server: &Postgres, settings: &str) -> Self {
        with_free_ports(|| async {
            let folder = folder("pgpool");
            let ports = [Port::reserve(), Port::reserve()];
            let [port, control_port] = ports.each_ref().map(Port::number);
            let path = folder.path().display();
            let configuration = format!(
                "listen_addresses = '127.0.0.1'
                 port = {port}
                 pcp_listen_addresses = '127.0.0.1'
                 pcp_port = {control_port}
                 backend_clustering_mode = 'streaming_replication'
                 backend_hostname0 = '127.0.0.1'
                 backend_port0 = {}
                 backend_weight0 = 1
                 sr_check_user = 'postgres'
                 pool_passwd = ''
                 pid_file_name = '{path}/pid'
                 socket_dir = '{path}'
                 pcp_socket_dir = '{path}'
                 logdir = '{path}'
                 {settings}\n",
                server.port()
            );
            std::fs::write(folder.path().join("pgpool.conf"), configuration).unwrap();
            std::fs::write(folder.path().join("pcp.conf"), "").unwrap();
            let mut command = Command::new(installed_programs::find("pgpool", "pgpool2", &[]));
            command.args([
                "-n",
                "-f",
                &format!("{path}/pgpool.conf"),
                "-F",
                &format!("{path}/pcp.conf"),
            ]);
            // SIGKILL would leave its shared memory behind.
            let mut process =
                Process::spawn_ended_by(Signal::INT, "pgpool", command, &folder.path().join("log"));
            let url = format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable");
            let connects = || async {
                PgConnection::connect(&url)
                    .await
                    .map(drop)
                    .map_err(|error| error.to_string())
            };
            process.ready(connects).await?;
            Ok(Self {
                url,
                _process: process,
                _folder: folder,
            })
        })
        .await
    }
}
