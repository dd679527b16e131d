//! Checks of the tables that a gateway serves: the same ones as at the gateway's start.

use std::sync::Arc;

use fencegate::internal::{connect, store::Table};

use super::report::{Report, Severity::Warning};

pub async fn check(report: &mut Report, url: &str, tables: &[Table]) -> anyhow::Result<()> {
    if tables.is_empty() {
        return Ok(());
    }
    let (_, store) = connect::open(url, None).await?;
    let tables: Vec<_> = tables.iter().cloned().map(Arc::new).collect();
    let checked = store.check_served(&tables, &[]).await;
    let problems = checked.unwrap_or_else(|error| vec![error.to_string()]);
    if problems.is_empty() {
        report.ok("the served tables exist, and this role may read them");
    }
    for problem in problems {
        report
            .add(Warning, problem)
            .why("a gateway with these settings cannot serve its tables as intended")
            .remedy("correct the table or its privileges, or remove it from --table");
    }
    Ok(())
}
