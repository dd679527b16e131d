//! `fencegate doctor`. It changes no data. To test a lock service, it holds a lock of its own for a moment.

#[cfg(feature = "postgres")]
mod citus;
mod etcd_quota;
mod gateway;
mod lock_services;
#[cfg(feature = "postgres")]
mod misplaced_objects;
#[cfg(feature = "postgres")]
mod pgpool;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "postgres")]
mod publications;
mod report;
#[cfg(feature = "postgres")]
mod roles;
#[cfg(feature = "postgres")]
mod served_tables;
mod server_version;
mod sqlite;

use std::process::ExitCode;

use clap::Args;
use fencegate::internal::{connect, store::Table};

use self::report::{Report, Severity};
use crate::{
    args::{GatewayArgs, ServerArgs},
    exit_status::ExitStatus,
    output::OutputArgs,
};

#[derive(Args)]
#[command(
    after_help = "Exit status: 0 without problems, 3 with warnings, 4 if something is unsafe, 69 \
        if a server does not answer."
)]
pub struct DoctorCommand {
    /// Also check these tables, which a gateway serves: see `fencegate serve --help`
    #[arg(long, value_name = "TABLE,...", env, value_delimiter = ',')]
    table: Vec<Table>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    servers: ServerArgs,
    #[command(flatten)]
    gateway: GatewayArgs,
}

impl DoctorCommand {
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        let mut report = Report::default();
        let client = self.gateway.client()?;
        for client in client.iter().flat_map(fencegate::client::Client::each_gateway) {
            gateway::check(&mut report, &client).await;
        }
        if self.servers.are_given() || client.is_none() {
            self.check_servers(&mut report).await?;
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
        let (store, locks) = self.servers.urls()?;
        connect::check(&store, locks.as_deref()).await?;
        match connect::sqlite_file(&store) {
            Some(file) => sqlite::check(report, &file).await,
            #[cfg(feature = "postgres")]
            None => postgres::check(report, &store, &self.table).await?,
            #[cfg(not(feature = "postgres"))]
            None => {}
        }
        if !self.servers.are_given() {
            report
                .add(Severity::Note, "no database was given, so this is your default SQLite file")
                .why("all commands use it unless you set --store")
                .remedy(
                    "to check the servers of a gateway: fencegate doctor with its --store and --locks, or its \
                        --config",
                );
        }
        if let Some(service) = connect::open_lock_service(locks.as_deref(), &store).await? {
            let mut servers = service.servers().await;
            for server in &mut servers {
                etcd_quota::add_from_metrics(server).await;
                lock_services::check(report, service.name(), server);
            }
            lock_services::check_same_cluster(report, &servers);
            if servers.iter().any(|server| server.facts.is_ok()) {
                lock_services::check_rights(report, &*service).await;
            }
        }
        Ok(())
    }
}
