//! The finding for a table that has lost its protection, whether the database or a gateway reports it.

use super::report::{
    Report,
    Severity::{Down, Unsafe},
};

/// `problem` is the text of `fencegate.broken_protections`, and `protect` protects the table again.
pub fn report(report: &mut Report, table: &str, problem: &str, protect: &str) {
    // That function has no code for a cause.
    if problem.contains("all writes are refused") {
        return report
            .add(Down, format!("{table} cannot be written: {problem}"))
            .why("even the holder of the current token cannot write to it")
            .remedy(format!("with the right column: {protect}"));
    }
    report
        .add(Unsafe, format!("{table} is not protected any more: {problem}"))
        .why("stale holders can write to it. If a migration has caused that, see docs/migrations.md")
        .remedy(format!(
            "{protect}; or, if that is intended, fencegate unprotect {table}"
        ));
}
