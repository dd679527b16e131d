//! The little that `prove` reads from the text of a statement. Text that is not understood never makes a
//! write harmless.

use serde::Deserialize;

/// `triggers.sql` truncates statements here, and `pg_stat_activity` a little later.
const TRUNCATED_LENGTH: usize = 1000;

/// A statement that writes to a table.
#[derive(Clone, Deserialize)]
pub struct WriteStatement {
    pub session: i32,
    pub table: String,
    pub statement: String,
}

impl WriteStatement {
    /// Returns whether two statements differ only in their literals. Either may have been truncated.
    pub fn is_like(&self, other: &Self) -> bool {
        self.table == other.table && (self.matches(other) || other.matches(self))
    }

    pub fn is_insert(&self) -> bool {
        shape(&self.statement).starts_with("insert")
    }

    fn matches(&self, whole: &Self) -> bool {
        let own = shape(&self.statement);
        let theirs = shape(&whole.statement);
        own == theirs || self.statement.len() >= TRUNCATED_LENGTH && theirs.starts_with(&own)
    }
}

impl std::fmt::Display for WriteStatement {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let words: Vec<_> = self.statement.split_whitespace().collect();
        write!(formatter, "{}: {:.200}", self.table, words.join(" "))
    }
}

/// One `column = value` of a `set` clause.
pub struct Assignment {
    /// In lower case.
    pub column: String,
    /// Whether the database computes the value from the column's current one, as in `n = n + 1`.
    pub is_computed: bool,
}

/// Returns the assignments of all `set` clauses in a text.
pub fn assignments(text: &str) -> Vec<Assignment> {
    let mut assignments = Vec::new();
    for statement in without_strings(text).split(';').map(str::trim) {
        for (start, keyword) in statement.match_indices(" set ") {
            for item in set_items(&statement[start + keyword.len()..]) {
                let (column, value) = item.split_once('=').unwrap_or((item, ""));
                assignments.push(Assignment {
                    column: column.trim().to_owned(),
                    is_computed: is_computed(&statement[..start], column.trim(), value),
                });
            }
        }
    }
    assignments
}

/// Splits the text after `set` at its commas, up to the end of the clause.
fn set_items(text: &str) -> Vec<&str> {
    let starts_clause = |rest: &str| {
        [" from ", " where ", " returning "]
            .iter()
            .any(|k| rest.starts_with(k))
    };
    let mut items = Vec::new();
    let mut item = 0..text.len();
    let mut depth = 0;
    for (index, character) in text.char_indices() {
        match character {
            '(' | '[' => depth += 1,
            ')' | ']' if depth > 0 => depth -= 1,
            _ if depth > 0 || text[..index].ends_with(" distinct") => {}
            ',' => {
                items.push(&text[item.start..index]);
                item.start = index + 1;
            }
            _ if character == ')' || starts_clause(&text[index..]) => {
                item.end = index;
                break;
            }
            _ => {}
        }
    }
    items.push(&text[item]);
    items
}

/// `head` is the statement up to its `set`, which names the table and its alias.
fn is_computed(head: &str, column: &str, value: &str) -> bool {
    // Not `excluded`, or a table that follows.
    let is_target = |table| names(head).any(|name| last_part(name) == last_part(table));
    let is_column = |name| match str::rsplit_once(name, '.') {
        Some((table, name)) => name == column && is_target(table),
        None => name == column,
    };
    // These name the column, and still store a value of the application: `coalesce($1, n)`,
    // `case id when 1 then $1 else n end` and `jsonb_set(n, '{a}', $1)`.
    let replaces = names(value).any(|name| ["coalesce", "case", "jsonb_set"].contains(&name))
        && !value.replace("->", "").contains(['+', '-', '*', '/', '|']);
    names(value).any(is_column) && !replaces
}

/// Returns a statement without its literals.
fn shape(statement: &str) -> String {
    let code = without_strings(statement);
    let words = names(&code).filter(|name| !["true", "false", "null"].contains(name));
    words.flat_map(str::chars).filter(|c| c.is_alphabetic()).collect()
}

/// Returns a statement in lower case, without quotes and the strings in them.
fn without_strings(statement: &str) -> String {
    let code: Vec<_> = statement
        .split('\'')
        .step_by(2)
        .flat_map(str::split_whitespace)
        .collect();
    code.join(" ").replace('"', "").to_lowercase()
}

fn names(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && !"_$.".contains(c))
}

fn last_part(name: &str) -> Option<&str> {
    name.rsplit('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_the_application_are_told_from_computed_ones() {
        let cases: &[(&str, &[bool])] = &[
            ("update t set n = $1 where id = $2", &[false]),
            (
                "UPDATE \"t\"\nSET \"name\" = 'name', \"n\" = 105 WHERE n > 7",
                &[false, false],
            ),
            (
                "insert into t values (1, 7) on conflict (id) do update set n = excluded.n",
                &[false],
            ),
            (
                "update t set n = v.n from (values (1, 7)) v (id, n) where v.id = t.id",
                &[false],
            ),
            (
                "update t set n = coalesce($1, n), m = case id when 1 then 7 else m end",
                &[false, false],
            ),
            ("update t set n = jsonb_set(n, '{a}', $1)", &[false]),
            ("update t set n = n + 1 where id = 1", &[true]),
            ("update public.t as w set n = coalesce(w.n, 0) + 1", &[true]),
            (
                "insert into t values (1, 1) on conflict (id) do update set n = t.n + excluded.n",
                &[true],
            ),
            ("update t set n = n + (select 1 from u), m = 7", &[true, false]),
            (
                "update t set n = greatest(n, 1); set role r; update t set n = 7",
                &[true, false],
            ),
            ("call pay()", &[]),
        ];
        for (statement, expected) in cases {
            let found: Vec<_> = assignments(statement).iter().map(|one| one.is_computed).collect();
            assert_eq!(found, *expected, "{statement}");
        }
    }
}
