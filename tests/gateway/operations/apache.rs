//! Apache in front of a gateway, below the path `/locks`.

use std::process::Command;

use serde_json::json;
use tempfile::TempDir;
use testkit::{
    Process, folder,
    gateway::{ClientsFile, HttpClient, Program},
    installed_programs,
    ports::{Port, with_free_ports},
    readiness_probe,
};

use crate::in_process_gateway::{GatewayBackend, sqlite_gateway};

const MODULES: [&str; 4] = ["mpm_event", "authz_core", "proxy", "proxy_http"];

/// The line of the manual, the usual line, and one with which Apache normalizes the path.
const MANUAL: &str = "ProxyPass /locks http://GATEWAY nocanon";
const USUAL: &str = "ProxyPass /locks/ http://GATEWAY/ nocanon";
const MERGING: &str = "ProxyPass /locks/ http://GATEWAY/";

async fn start_apache(rule: &str, gateway: u16) -> (Process, TempDir, u16) {
    let rule = rule.replace("GATEWAY", &format!("127.0.0.1:{gateway}"));
    let modules =
        MODULES.map(|name| format!("LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so"));
    with_free_ports(|| async {
        let (folder, reserved) = (folder("apache"), Port::reserve());
        let (path, port, modules) = (folder.path().display(), reserved.number(), modules.join("\n"));
        let configuration = format!(
            "{modules}
             Listen 127.0.0.1:{port}
             ServerName localhost
             DefaultRuntimeDir {path}
             PidFile {path}/pid
             ErrorLog {path}/log
             User nobody
             Group nogroup
             AllowEncodedSlashes NoDecode
             ProxyPreserveHost On
             {rule}\n"
        );
        let file = folder.path().join("configuration");
        std::fs::write(&file, configuration).unwrap();
        let mut command = Command::new(installed_programs::find("apache2", "apache2-bin", &[]));
        command.args(["-X", "-f"]).arg(file);
        let mut process = Process::spawn("apache2", command, &folder.path().join("log"));
        process
            .ready(|| async move { readiness_probe::get(port, "/locks/livez").await.map(drop) })
            .await?;
        Ok((process, folder, port))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_reports_merged_slashes_only_if_a_key_changes() {
    for (rule, stored) in [(MANUAL, "a//b"), (USUAL, "a//b"), (MERGING, "a/b")] {
        let gateway = sqlite_gateway(|_| ()).await;
        let (_apache, _folder, port) = start_apache(rule, gateway.port).await;
        let token = gateway.client().acquire("f").await;
        let put = HttpClient::new(port).request("PUT", "/locks/v1/fences/f/records/a//b");
        put.token(&token)
            .body("v")
            .open()
            .await
            .error_for_status()
            .unwrap();
        let listed = gateway.client().get("/v1/fences/f/records").await.json();
        assert_eq!(listed["records"][0]["key"], stored, "{rule}");

        let report = Program::new().run_line(&format!("doctor --gateway http://127.0.0.1:{port}/locks"));
        assert_eq!(
            report.out.contains("slashes"),
            stored == "a/b",
            "{rule}: {}",
            report.out
        );
        assert_eq!(report.code == Some(4), stored == "a/b", "{rule}: {}", report.out);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_needs_a_key_but_no_right_to_be_sure_of_merged_slashes() {
    let (backend, clients) = (
        GatewayBackend::sqlite().await,
        ClientsFile::new([("probe", json!({}))]),
    );
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    for (rule, merges) in [(USUAL, false), (MERGING, true)] {
        let (_apache, _folder, port) = start_apache(rule, gateway.port).await;
        let (program, url) = (Program::new(), format!("http://127.0.0.1:{port}/locks"));
        let mut doctor = program.command(&["doctor", "--gateway", &url]);
        let report = program.run(&mut doctor).ends_with(3).out;
        assert!(report.contains("may merge slashes"), "{rule}: {report}");
        let report = program
            .run(doctor.env("FENCEGATE_API_KEY", clients.key("probe")))
            .out;
        assert_eq!(report.contains("merges slashes"), merges, "{rule}: {report}");
        assert!(!report.contains("may merge"), "{rule}: {report}");
    }
}
