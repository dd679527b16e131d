//! The checks of `fencegate doctor`. They change no data, but may briefly hold a lock of their own to test a
//! lock service.

mod citus;
mod connection_limit;
mod etcd_quota;
mod gateway;
mod lock_services;
mod lost_protections;
mod migration;
mod misplaced_objects;
mod optional_mode;
mod patterns;
mod pgpool;
mod postgres;
mod publications;
mod report;
mod roles;
mod schema_functions;
mod serve_settings;
mod served_tables;
mod server_version;
mod sqlite;
mod unreadable_files;

use fencegate::{ConnectError, client::Client, internal::connect};

pub use self::{
    report::{Report, Severity},
    unreadable_files::parse_url,
};
use crate::args::ServeArgs;

/// Checks the gateways of `client`, and the servers and settings in `serve`.
pub async fn examine(serve: &mut ServeArgs, client: Option<Client>) -> anyhow::Result<Report> {
    let mut report = Report::default();
    for client in client.iter().flat_map(Client::each_gateway) {
        gateway::check(&mut report, &client).await;
    }
    if serve.servers.are_given() || client.is_none() {
        check_servers(&mut report, serve).await?;
        serve_settings::check(&mut report, serve);
    } else {
        report
            .add(
                Severity::Note,
                "the settings and roles of its servers are not checked",
            )
            .why("a gateway does not show them")
            .remedy("run fencegate doctor with the gateway's --store and --locks");
    }
    Ok(report)
}

async fn check_servers(report: &mut Report, serve: &ServeArgs) -> anyhow::Result<()> {
    let (store, locks) = serve.servers.urls()?;
    let has_store = accept_url(report, "database", &store, connect::check(&store, None).await)?.is_some();
    let service = match connect::open_lock_service(locks.as_deref().map(Into::into), &store).await {
        // It may well be the database whose URL is not known here.
        Err(ConnectError::OtherDatabase) if !has_store => None,
        opened => accept_url(
            report,
            "lock service",
            locks.as_deref().unwrap_or_default(),
            opened,
        )?
        .flatten(),
    };
    match connect::sqlite_file(&store) {
        _ if !has_store => {}
        Some(file) => sqlite::check(report, &file, !serve.servers.are_given()).await,
        None => postgres::check(report, &store, serve).await?,
    }
    if !serve.servers.are_given() {
        report
            .add(
                Severity::Note,
                "no database was given, so this is your default SQLite file",
            )
            .why("all commands use it unless you set --store")
            .remedy(
                "to check the servers of a gateway: fencegate doctor with its --store and --locks, or its \
                        --config",
            );
    }
    if let Some(service) = service {
        let mut servers = service.servers().await;
        for server in &mut servers {
            etcd_quota::add_from_metrics(server).await;
            lock_services::check(report, service.name(), server);
        }
        lock_services::check_same_cluster(report, &servers);
        lock_services::check_same_ensemble(report, &servers);
        if servers.iter().any(|server| server.facts.is_ok()) {
            lock_services::check_rights(report, &*service).await;
        }
    }
    Ok(())
}

/// Returns what a server's URL has opened, or `None` after a warning if the URL needs an unreadable file.
fn accept_url<T>(
    report: &mut Report,
    server: &str,
    url: &str,
    opened: Result<T, ConnectError>,
) -> Result<Option<T>, ConnectError> {
    report.server(server);
    if let Err(error) = &opened {
        let unreadable = unreadable_files::behind_url_failure(url, &error.to_string());
        if unreadable_files::warn(report, "the server", unreadable) {
            return Ok(None);
        }
    }
    opened.map(Some)
}
