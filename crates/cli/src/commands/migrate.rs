//! `fencegate migrate`.

use std::{ops::RangeInclusive, time::Duration};

use anyhow::Context;
use clap::Args;
use fencegate::internal::database::{
    postgres::{self, PoolSize},
    schema,
};
use fencegate_gateway::store::Store;

use crate::{
    args::StoreArgs,
    output::{note, print_line},
    schema::{outdated_protections, setup_warnings},
    values,
};

const MAX_PAUSE_RANGE: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(3600);

#[derive(Args)]
pub struct MigrateCommand {
    /// Database, in place of --store
    #[arg(value_name = "URL", value_parser = values::secret, conflicts_with = "store")]
    database: Option<String>,
    #[command(flatten)]
    store: StoreArgs,
    /// Print the SQL for Postgres instead, as one script for psql
    #[arg(long)]
    print: bool,
    /// Let an upgrade pause all jobs for this long, while it waits for their open transactions
    ///
    /// Choose more than the longest transaction under a lock, and less than two thirds of the shortest TTL:
    /// renewals wait, too. Without it, a pause lasts for less than two seconds.
    #[arg(long, value_name = "DURATION", conflicts_with = "print",
          value_parser = values::in_range(MAX_PAUSE_RANGE, values::duration, values::format_duration))]
    max_pause: Option<Duration>,
}

impl MigrateCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        if self.print {
            return crate::output::print_bytes(schema::SCRIPT.as_bytes());
        }
        let url = match &self.database {
            Some(url) => url.clone(),
            None => self.store.required_url()?,
        };
        let (_, store) = fencegate_gateway::open(&url, None).await?;
        self.migrate(&url, &*store)
            .await
            .with_context(|| store.describe())?;
        print_line(&format!(
            "fencegate's tables are up to date in {}",
            store.describe()
        ))?;
        if !url.starts_with("sqlite:") {
            note_remaining_steps(&url).await?;
        }
        Ok(())
    }

    async fn migrate(&self, url: &str, store: &dyn Store) -> anyhow::Result<()> {
        if self.max_pause.is_some() && !url.starts_with("sqlite:") {
            let pool = postgres::connect(url, &PoolSize::default())?;
            return Ok(schema::migrate_with(&pool, self.max_pause).await?);
        }
        Ok(store.migrate().await?)
    }
}

/// Prints what an administrator or a table's owner still has to do after the migration.
async fn note_remaining_steps(url: &str) -> anyhow::Result<()> {
    let pool = postgres::connect(url, &PoolSize::default())?;
    pool.find_primary().await;
    for warning in setup_warnings(&pool).await? {
        note(&warning);
    }
    for (table, owner) in outdated_protections(&pool).await? {
        note(&format!(
            "{table} keeps the triggers of an earlier version, which stale writes can get past. \
             As {owner}, run: call fencegate.renew_protections()"
        ));
    }
    Ok(())
}
