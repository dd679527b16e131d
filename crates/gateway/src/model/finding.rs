//! What the check of the served tables and functions has found.

use std::fmt;

use super::RowError;

/// Something that the operator should know about a served table or function.
#[derive(Debug)]
pub struct ServedFinding {
    /// What it means for the gateway.
    pub effect: FindingEffect,
    /// What was observed.
    pub problem: String,
    /// What to do, in SQL where possible. `None` if `problem` says it.
    pub remedy: Option<String>,
}

/// What a [`ServedFinding`] means for the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FindingEffect {
    /// The table or the function cannot be served.
    Unusable,
    /// Requests fail, or miss rows.
    FailingRequests,
    /// The role lacks a privilege to write, which may be intended.
    LimitedWrites,
    /// A fence or a prefix looks like a pattern, which may be intended.
    LiteralPattern,
}

impl ServedFinding {
    /// Logs a warning, except for `LimitedWrites`, which the operator may have intended.
    pub fn log(&self) {
        if self.effect != FindingEffect::LimitedWrites {
            tracing::warn!("{self}");
        }
    }
}

impl From<RowError> for ServedFinding {
    fn from(error: RowError) -> Self {
        Self {
            effect: FindingEffect::Unusable,
            problem: error.to_string(),
            remedy: None,
        }
    }
}

impl fmt::Display for ServedFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}: {remedy}", self.problem),
            None => f.write_str(&self.problem),
        }
    }
}
