//! `fencegate uninstall`: it calls the SQL procedure of the same name.

use anyhow::bail;
use clap::Args;
use fencegate::internal::{connect, database::postgres};

use crate::{args::StoreArgs, output::print_line, schema};

#[derive(Args)]
#[command(
    after_help = "First remove fencegate from your jobs. While a lease is held, the command fails and \
        removes nothing. With --force, it waits for the holders' transactions, and lists the leases that it \
        ends. `fencegate run` terminates a command whose lease is gone."
)]
pub struct UninstallCommand {
    /// Delete the records that gateways have stored, too
    #[arg(long)]
    delete_records: bool,
    /// Remove fencegate even while leases are held
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    store: StoreArgs,
}

impl UninstallCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let url = self.store.required_url()?;
        if let Some(file) = connect::sqlite_file(&url) {
            bail!(
                "fencegate has nothing but this file there: delete {}",
                file.display()
            );
        }
        let pool = postgres::connect(&url, &postgres::PoolSize::default())?;
        print_line(
            if schema::uninstall(pool, self.delete_records, self.force).await? {
                "fencegate is removed from this database, and no table is protected any more"
            } else {
                "there is no fencegate in this database"
            },
        )
    }
}
