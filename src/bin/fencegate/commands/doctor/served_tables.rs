//! Checks of the tables that a gateway serves: the same ones as at the gateway's start.

use std::sync::Arc;

use fencegate::internal::{
    connect,
    store::{FindingEffect, Table},
};

use super::report::{
    Report,
    Severity::{Note, Warning},
};

pub async fn check(report: &mut Report, url: &str, tables: &[Table]) -> anyhow::Result<()> {
    if tables.is_empty() {
        return Ok(());
    }
    let (_, store) = connect::open(url, None).await?;
    let tables: Vec<_> = tables.iter().cloned().map(Arc::new).collect();
    let findings = store.check_served(&tables, &[]).await?;
    if findings.is_empty() {
        report.ok("the served tables exist, and this role may use them. Their triggers are not checked");
    }
    for finding in findings {
        let (severity, reason) = match finding.effect {
            FindingEffect::Unusable => (Warning, "a gateway with these settings does not start"),
            FindingEffect::FailingRequests => (Warning, "requests for this table fail, or miss rows"),
            FindingEffect::LimitedWrites => (Note, "such requests are rejected, which you may intend"),
            FindingEffect::OtherTimeZone => (
                Note,
                "a gateway without --time-zone may write other times than psql",
            ),
        };
        let remedy = finding.remedy.as_deref();
        report
            .add(severity, finding.problem)
            .why(reason)
            .remedy(remedy.unwrap_or("correct the table, or remove it from --table"));
    }
    Ok(())
}
