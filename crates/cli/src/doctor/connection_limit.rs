//! Check of a gateway's pool against the connections that Postgres allows.

use fencegate::PrimaryPool;

use super::report::{Report, Severity};
use crate::{args::ServeArgs, small_limit::SmallLimit};

pub async fn check(report: &mut Report, pool: &PrimaryPool, serve: &ServeArgs) {
    let Some(limit) = SmallLimit::find(pool, serve.store_connections).await else {
        return;
    };
    // Without tables and functions, this may well be the role of an application that has no gateway.
    let severity = if serve.has_tables_or_functions() {
        Severity::Warning
    } else {
        Severity::Note
    };
    report
        .add(severity, limit.to_string())
        .why(SmallLimit::EFFECT)
        .remedy(limit.remedy());
}
