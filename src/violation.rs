//! The details of an error about a row, which the store passes to an error response.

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
