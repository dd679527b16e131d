//! The finding for a table that has lost its protection, whether the database or a gateway reports it.

use fencegate::internal::text::shell_word;

use super::report::{
    Report,
    Severity::{Down, Unsafe},
};

/// Returns the command that protects a table again. A view that has taken its name cannot be protected.
pub fn protect_command(table: &str, cause: Option<&str>, arguments: &[String]) -> String {
    let is_view = cause == Some("replaced-by-view");
    let target = if is_view { "TABLE_UNDER_THE_VIEW" } else { table };
    let arguments: Vec<_> = arguments.iter().map(|word| shell_word(word)).collect();
    format!("fencegate protect {} {}", shell_word(target), arguments.join(" "))
}

/// Returns the advice for a `remedy` of `fencegate.lost_protections`.
pub fn protect_statement(remedy: &str) -> String {
    format!("as the table's owner: {}", remedy.trim_end_matches(';'))
}

/// `cause` and `problem` are those of `fencegate.examine_protections`. `protect` protects the table again.
pub fn report(report: &mut Report, table: &str, cause: &str, problem: &str, protect: &str) {
    if cause == "column-renamed" {
        return report
            .add(Down, format!("{table} cannot be written: {problem}"))
            .why("even the holder of the current token cannot write to it")
            .remedy(format!("with the right column: {protect}"));
    }
    let effect = if cause == "column-dropped" {
        "its rows have no fence, so writes can be refused even with the token"
    } else {
        "stale holders can write to it"
    };
    report
        .add(Unsafe, format!("{table} is not protected any more: {problem}"))
        .why(format!(
            "{effect}. If a migration has caused that, see docs/guide/migrations.md"
        ))
        .remedy(format!(
            "{protect}; or, if that is intended, fencegate unprotect {}",
            shell_word(table)
        ));
}
