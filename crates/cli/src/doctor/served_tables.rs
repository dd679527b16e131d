//! Checks of the tables and functions that a gateway serves: the same ones as at the gateway's start.

use fencegate_gateway::store::FindingEffect;

use super::{
    patterns,
    report::{
        Report,
        Severity::{Down, Note, Warning},
    },
    serve_settings::NO_START,
};
use crate::args::ServeArgs;

pub async fn check(report: &mut Report, url: &str, serve: &ServeArgs) -> anyhow::Result<()> {
    if !serve.has_tables_or_functions() {
        return Ok(());
    }
    let (_, store) = fencegate_gateway::open(url, None).await?;
    let findings = serve.prepare_store(&*store).await?;
    if findings.is_empty() {
        report.ok("the tables and functions can be served. Triggers and function bodies are not checked");
    }
    for finding in findings {
        let (severity, reason) = match finding.effect {
            FindingEffect::Unusable => (Down, NO_START),
            FindingEffect::FailingRequests => (Warning, "requests for it fail, or miss rows"),
            FindingEffect::LimitedWrites => (Note, "such requests are rejected, which you may intend"),
            FindingEffect::LiteralPattern => {
                patterns::note_once(report, finding.problem);
                continue;
            }
        };
        let remedy = finding.remedy.as_deref();
        report
            .add(severity, finding.problem)
            .why(reason)
            .remedy(remedy.unwrap_or("correct it, or remove it from --table or --function"));
    }
    Ok(())
}
