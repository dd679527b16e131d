//! The commands that a report suggests: a `--check` for the user's own table, and the table's protection.

use std::collections::BTreeSet;

use fencegate::internal::text::shell_word;

use super::{
    committed_row::{CommittedRow, TriggerOperation},
    late_writes::is_timestamp,
};

/// The TTL in a suggested proof. A trial lasts until the lease has expired.
const TRIAL_TTL: &str = "2s";

/// How the user has called `prove`.
pub struct Invocation {
    /// The options that a further proof needs, too.
    pub options: Vec<String>,
    pub command: Vec<String>,
}

/// Suggests an invariant for the table of a row. The user must complete it, because only the user knows a
/// column's right value. A ready-made query, such as `balance >= 0`, could pass for a wrong value and seem to
/// confirm it.
pub fn suggest_check(row: &CommittedRow) -> String {
    const EXPECTED: &str = "replace EXPECTED with a query for the right value";
    let table = &row.source.table;
    let columns: Vec<_> = row
        .columns()
        .iter()
        .filter(|(name, [_, new])| {
            !row.source.key.contains(name) && new.as_deref().is_some_and(|new| !is_timestamp(new))
        })
        .map(|(name, _)| format!("\"{}\"", name.replace('"', "\"\"")))
        .collect();
    let (instruction, query) = match (row.source.operation, columns.first()) {
        (TriggerOperation::Insert, Some(_)) => (
            "keep only the columns that identify a piece of work",
            format!(
                "select {0} from {table} group by {0} having count(*) > 1",
                columns.join(", ")
            ),
        ),
        (TriggerOperation::Update, Some(column)) => (
            EXPECTED,
            format!("select * from {table} where {column} is distinct from (EXPECTED)"),
        ),
        _ => (EXPECTED, format!("select count(*) = (EXPECTED) from {table}")),
    };
    format!(
        "\
Only --check can confirm whether your data is right. It takes a query that returns true, or the wrong rows.
Restore the data, and add it. In this example, {instruction}:
  --check {}",
        shell_word(&query)
    )
}

/// Suggests a protection for the schemas of these late writes, and the command that proves the result. The
/// application may write to further tables after the first late write.
pub fn suggest_protection(rows: &[&CommittedRow], invocation: &Invocation) -> Option<String> {
    if let Some(row) = rows.iter().find(|row| row.source.lacks_token) {
        return Some(format!(
            "\
{} is in optional mode, but the late write has reached it without a token, so nothing was checked.
Start the command with `fencegate run`. If you have, its driver, a pooler or sudo has dropped the token.
docs/guide/unchanged-job.md says how to pass PGOPTIONS on with each driver.",
            row.source.table
        ));
    }
    let (_, first_table) = split_schema(&rows.first()?.source.table);
    let fence = first_table.replace('"', "");
    let schemas: BTreeSet<_> = rows.iter().map(|row| split_schema(&row.source.table).0).collect();
    let protections: Vec<_> = schemas
        .into_iter()
        .map(|schema| {
            format!(
                "  fencegate protect --all-tables {} --mode optional",
                shell_word(schema)
            )
        })
        .collect();
    let run = ["--", "fencegate", "run", &fence, "--ttl", TRIAL_TTL, "--"].map(String::from);
    let arguments = [&invocation.options[..], &run, &invocation.command].concat();
    let arguments: Vec<_> = arguments.iter().map(|word| shell_word(word)).collect();
    Some(format!(
        "\
Postgres can refuse the late write, whatever happens to the lock. In optional mode, a table refuses stale
tokens, and still accepts other writers, such as a web application:
  fencegate migrate
{}
Then start your command with `fencegate run`, which gives it a token. Restore the data, and prove the result:
  fencegate prove {}",
        protections.join("\n"),
        arguments.join(" "),
    ))
}

/// Splits a qualified name at its first dot outside quotes.
fn split_schema(name: &str) -> (&str, &str) {
    let mut is_quoted = false;
    let is_separator = |character| {
        is_quoted ^= character == '"';
        character == '.' && !is_quoted
    };
    name.split_once(is_separator).unwrap_or(("public", name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_schema_may_contain_a_dot() {
        assert_eq!(split_schema("public.invoice"), ("public", "invoice"));
        assert_eq!(split_schema(r#""a""b.c"."d.e""#), (r#""a""b.c""#, r#""d.e""#));
    }
}
