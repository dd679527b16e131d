//! The details of an error about a row, which the store passes to an error response.

use std::fmt;

/// What is wrong with a request, for people and for programs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Violation {
    /// The cause in words.
    pub message: String,
    /// The column, or the argument of a function.
    pub column: Option<String>,
    /// The constraint.
    pub constraint: Option<String>,
    /// The error code, if Postgres has raised the error.
    pub sqlstate: Option<String>,
}

impl Violation {
    /// Returns a violation that has only a message.
    pub fn new(message: impl Into<String>) -> Box<Self> {
        Box::new(Self {
            message: message.into(),
            ..Self::default()
        })
    }

    /// `reason` continues a sentence that begins with the column.
    pub fn of_column(name: &str, reason: &str) -> Box<Self> {
        Self::of_named("column", name, reason)
    }

    /// Like [`Self::of_column`], for a column or an argument.
    pub fn of_named(noun: &str, name: &str, reason: &str) -> Box<Self> {
        // The name is the caller's, and can have any length.
        let name: String = name.chars().take(100).collect();
        let mut violation = Self::new(format!("{noun} {name:?} {reason}"));
        violation.column = Some(name);
        violation
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
