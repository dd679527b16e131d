//! `fencegate rejections`.

use std::time::Duration;

use clap::Args;
use fencegate::{FenceName, client::RejectionInfo};

use crate::{
    args::BackendArgs,
    backend::Backend,
    output::{OutputArgs, format_span, format_time, note, table_without_empty},
};

/// A protected table raises an error, which undoes all that the transaction has stored.
const PROTECTED_TABLES_NOTE: &str =
    "this list lacks the refusals by protected tables: the log of Postgres has all";

#[derive(Args)]
pub struct RejectionsCommand {
    /// List only this fence's rejections
    #[arg(long, value_name = "NAME")]
    fence: Option<FenceName>,
    /// Number of rejections, the newest first
    #[arg(long, value_name = "NUMBER", default_value_t = 50,
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl RejectionsCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let backend = self.backend.connect_existing().await?;
        let rejections = backend.rejections(self.fence.as_ref(), self.limit).await?;
        self.output
            .print(&rejections, || format_rejections(&rejections))?;
        if rejections.is_empty() {
            note(&format!("no refusal is recorded in {}", backend.describe()));
        }
        if backend.can_protect_tables() || has_protected_tables(&backend).await {
            note(PROTECTED_TABLES_NOTE);
        }
        Ok(())
    }
}

/// Returns whether the backend is a gateway that reports protected tables to this client.
async fn has_protected_tables(backend: &Backend) -> bool {
    if !matches!(backend, Backend::Gateway(_)) {
        return false;
    }
    let overview = backend.overview("", 1).await;
    overview.is_ok_and(|overview| overview.protected_table_count > 0 || overview.table_refusal.is_some())
}

pub fn format_rejections(rejections: &[RejectionInfo]) -> String {
    let headings = [
        "AT", "FENCE", "TOKEN", "CURRENT", "LATE", "REASON", "SOURCE", "CLIENT", "COUNT", "KEY",
    ];
    table_without_empty(headings, &["KEY"], rejections.iter().map(row))
}

fn row(rejection: &RejectionInfo) -> [String; 10] {
    let late = rejection.late_ms.map(Duration::from_millis).map(format_span);
    let is_released = rejection.reason == "stale" && rejection.presented == rejection.current;
    [
        format_time(rejection.at.as_deref()),
        match &rejection.table {
            Some(table) => format!("{} (table {table})", rejection.fence),
            None => rejection.fence.clone(),
        },
        rejection.presented.clone().unwrap_or_default(),
        rejection.current.clone().unwrap_or_default(),
        late.unwrap_or_default(),
        if is_released {
            "released".into()
        } else {
            rejection.reason.clone()
        },
        rejection.source.clone(),
        rejection.client.clone(),
        rejection.count.to_string(),
        rejection.key.clone().unwrap_or_default(),
    ]
}
