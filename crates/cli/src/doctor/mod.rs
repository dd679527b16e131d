//! `fencegate doctor`. It changes no data. To test a lock service, it may briefly hold a lock of its own.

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
mod serve_settings;
mod served_tables;
mod server_version;
mod sqlite;
mod unreadable_files;

use std::process::ExitCode;

use clap::{Arg, Args, Command};
use fencegate::{ConnectError, internal::connect};

use self::report::{Report, Severity};
use crate::{args::GatewayArgs, commands::serve::ServeCommand, exit_status::ExitStatus, output::OutputArgs};

#[derive(Args)]
#[command(
    after_help = "doctor also takes all flags and settings of `serve`, and checks that a gateway can start \
        with them.\n\nExit status: 0 without problems, 3 with warnings, 4 if something is unsafe, 69 if a \
        server does not answer or a gateway cannot start. A file that cannot be read here is a warning.",
    mut_args = adapt_flags()
)]
pub struct DoctorCommand {
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    serve: Box<ServeCommand>,
    #[command(flatten)]
    gateway: GatewayArgs,
}

/// Leaves most flags of `serve` to its own help, and accepts a URL whose file cannot be read.
fn adapt_flags() -> impl Fn(Arg) -> Arg {
    let serve = ServeCommand::augment_args(Command::new("serve"));
    move |arg| match arg.get_id().as_str() {
        "config" => arg,
        "store" | "locks" => arg.value_parser(unreadable_files::parse_url),
        "table" => arg
            .help("Also check these tables, which a gateway serves")
            .long_help(None),
        "function" => arg
            .help("Also check these functions, which a gateway serves")
            .long_help(None),
        id if serve.get_arguments().any(|flag| flag.get_id() == id) => arg.hide(true),
        _ => arg,
    }
}

impl DoctorCommand {
    pub async fn run(mut self) -> anyhow::Result<ExitCode> {
        let mut report = Report::default();
        let client = self.gateway.client()?;
        for client in client.iter().flat_map(fencegate::client::Client::each_gateway) {
            gateway::check(&mut report, &client).await;
        }
        if self.serve.servers.are_given() || client.is_none() {
            self.check_servers(&mut report).await?;
            serve_settings::check(&mut report, &mut self.serve);
        } else {
            report
                .add(
                    Severity::Note,
                    "the settings and roles of its servers are not checked",
                )
                .why("a gateway does not show them")
                .remedy("run fencegate doctor with the gateway's --store and --locks");
        }
        self.output.print(&report, || report.to_string())?;
        Ok(match report.worst() {
            Severity::Ok | Severity::Note => ExitCode::SUCCESS,
            Severity::Warning => ExitStatus::Warnings.into(),
            Severity::Down => ExitStatus::Unavailable.into(),
            Severity::Unsafe => ExitStatus::Unsafe.into(),
        })
    }

    async fn check_servers(&self, report: &mut Report) -> anyhow::Result<()> {
        let (store, locks) = self.serve.servers.urls()?;
        let has_store = accept_url(report, "database", &store, connect::check(&store, None).await)?.is_some();
        let service = match connect::open_lock_service(locks.as_deref(), &store).await {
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
            Some(file) => sqlite::check(report, &file, !self.serve.servers.are_given()).await,
            None => postgres::check(report, &store, &self.serve).await?,
        }
        if !self.serve.servers.are_given() {
            report
                .add(Severity::Note, "no database was given, so this is your default SQLite file")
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
