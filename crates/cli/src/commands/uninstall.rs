//! `fencegate uninstall`: it calls the SQL procedure of the same name.

use anyhow::bail;
use clap::Args;
use fencegate::internal::{connect, database::postgres};
use sqlx::{AssertSqlSafe, Row};

use super::protect::explain;
use crate::{args::StoreArgs, output::print_line};

const IS_OWNER_QUERY: &str =
    "select pg_has_role(nspowner, 'usage') from pg_namespace where nspname = 'fencegate'";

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
        let schemas = postgres::rows(&pool, || sqlx::query(IS_OWNER_QUERY)).await?;
        let Some(schema) = schemas.first() else {
            return print_line("there is no fencegate in this database");
        };
        let is_owner: bool = schema.try_get(0)?;
        if !is_owner {
            bail!(
                "this role may not remove fencegate: connect as a superuser, or as the owner of the schema \
                 fencegate and of the protected tables"
            );
        }
        let mut connection = postgres::acquire(&pool.for_current_schema()).await?;
        // Call the procedure without a prepared statement. Poolers keep those only within a transaction, and
        // the procedure cannot run in one, because it commits.
        let call = format!(
            "call fencegate.uninstall({}, {})",
            self.delete_records, self.force
        );
        let call = sqlx::raw_sql(AssertSqlSafe(call));
        call.execute(&mut *connection).await.map_err(explain)?;
        print_line("fencegate is removed from this database, and no table is protected any more")
    }
}
