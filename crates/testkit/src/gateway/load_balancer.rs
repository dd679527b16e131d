//! A load balancer with a configuration of `deploy/`, in front of two gateways.

use std::process::Command;

use tempfile::TempDir;

use super::HttpClient;
use crate::{
    Process, folder, installed_programs,
    ports::{Port, with_free_ports},
    readiness_probe,
};

pub const HAPROXY: &str = include_str!("../../../../deploy/haproxy/haproxy.cfg");

/// Starts a proxy in front of these gateways. Its arguments end with the name of its file.
pub async fn start(
    program: &str,
    arguments: &[&str],
    configuration: &str,
    gateways: [u16; 2],
) -> (Process, TempDir, HttpClient) {
    let [first, second] = gateways.map(|port| format!(" 127.0.0.1:{port}"));
    with_free_ports(|| async {
        let (folder, port) = (folder(program), Port::reserve());
        let configuration = configuration
            .replace(" gateway-1:7411", &first)
            .replace(" gateway-2:7411", &second)
            .replace(" resolvers docker init-addr none", "")
            .replace("bind :7411", &format!("bind 127.0.0.1:{}", port.number()))
            .replace("listen 7411", &format!("listen 127.0.0.1:{}", port.number()))
            .replace("FOLDER", folder.path().to_str().unwrap());
        let file = folder.path().join("configuration");
        std::fs::write(&file, configuration).unwrap();
        let mut command = Command::new(installed_programs::find(program, program, &[]));
        command.args(arguments).arg(file);
        let mut process = Process::spawn(program, command, &folder.path().join("log"));
        let port = port.number();
        process
            .ready(|| async move { readiness_probe::get(port, "/livez").await.map(drop) })
            .await?;
        Ok((process, folder, HttpClient::new(port)))
    })
    .await
}

pub async fn start_haproxy(gateways: [u16; 2]) -> (Process, TempDir, HttpClient) {
    start("haproxy", &["-db", "-f"], HAPROXY, gateways).await
}
