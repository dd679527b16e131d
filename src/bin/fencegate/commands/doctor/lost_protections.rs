//! The finding for a table that has lost its protection, whether the database or a gateway reports it.

use super::report::{
    Report,
    Severity::{Down, Unsafe},
};

/// Returns the command that protects a table again. A view that has taken its name cannot be protected.
#[cfg(feature = "postgres")]
pub fn protect_command(table: &str, problem: Option<&str>, arguments: &str) -> String {
    let is_view = problem.is_some_and(|problem| problem.starts_with("a view"));
    let target = if is_view { "TABLE_UNDER_THE_VIEW" } else { table };
    format!("fencegate protect {target} {arguments}")
}

/// `problem` is the text of `fencegate.broken_protections`, and `protect` protects the table again.
pub fn report(report: &mut Report, table: &str, problem: &str, protect: &str) {
    // That function has no code for a cause.
    if problem.contains("all writes are refused") {
        return report
            .add(Down, format!("{table} cannot be written: {problem}"))
            .why("even the holder of the current token cannot write to it")
            .remedy(format!("with the right column: {protect}"));
    }
    let effect = if problem.contains("is gone") {
        "its rows have no fence, so writes can be refused even with the token"
    } else {
        "stale holders can write to it"
    };
    report
        .add(Unsafe, format!("{table} is not protected any more: {problem}"))
        .why(format!(
            "{effect}. If a migration has caused that, see docs/migrations.md"
        ))
        .remedy(format!(
            "{protect}; or, if that is intended, fencegate unprotect {table}"
        ));
}
