//! Fences and prefixes that look like patterns. They are notes, because jobs may use exactly such a name.

use fencegate::{PrimaryPool, internal::database::postgres::begin_without_standby_check};

use super::report::{Report, Severity::Note};

const PROTECTIONS_QUERY: &str = "
    select warning from fencegate.present_protections() p, fencegate.pattern_warning(p.fence) warning
     where warning is not null order by 1";

pub async fn check_protections(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let query = sqlx::query_scalar(PROTECTIONS_QUERY);
    for warning in query
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?
    {
        note_once(report, warning);
    }
    Ok(())
}

/// Several tables may have the same fence, and a protected table may also be served.
pub fn note_once(report: &mut Report, warning: String) {
    if !report.findings.iter().any(|found| found.finding == warning) {
        report
            .add(Note, warning)
            .why("only the holder of exactly such a fence may write");
    }
}
