//! Functions that the operator has named: `pay_invoice:fence=billing`, `claim:fence-argument=tenant`.

use std::{str::FromStr, sync::Arc};

use fencegate::FenceName;

use super::{Columns, FenceSource, RowError, table::split_name};

/// A function of the user's that the gateway calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Function {
    /// Its name in requests: the operator's, without quotes.
    pub name: String,
    /// Its name as the operator wrote it.
    pub sql_name: String,
    /// The fence whose holder may call it.
    pub fence: FunctionFence,
}

/// The fence that guards the calls of a function.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FunctionFence {
    /// One fence guards all calls.
    Fixed(FenceName),
    /// The holder of any fence with the prefix may call it, and this argument gets the rest of the name.
    Argument(FenceSource),
}

/// One call of a function.
#[derive(Debug, Clone)]
pub struct FunctionCall {
    /// The fence of the request.
    pub fence: FenceName,
    /// The function.
    pub function: Arc<Function>,
    /// Its arguments by name.
    pub arguments: Columns,
}

impl FunctionFence {
    /// Returns the prefix of a fence argument, and `None` for a fixed fence.
    pub(crate) fn prefix(&self) -> Option<&str> {
        match self {
            Self::Fixed(_) => None,
            Self::Argument(source) => Some(&source.prefix),
        }
    }
}

impl Function {
    /// The error for a function that cannot be served.
    pub(crate) fn unusable(&self, reason: &str) -> RowError {
        RowError::Unusable {
            name: format!("function {}", self.name),
            reason: reason.to_owned(),
        }
    }
}

impl FromStr for Function {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const SYNTAX: &str = "write FUNCTION:fence=FENCE or FUNCTION:fence-argument=ARGUMENT, which \
                              :fence-prefix=PREFIX may follow";
        let (sql_name, option) = split_name(text);
        let fence = match option.split_once('=') {
            Some((":fence", fence)) => {
                FunctionFence::Fixed(fence.parse::<FenceName>().map_err(|error| error.to_string())?)
            }
            Some((":fence-argument" | ":fence_argument", argument)) if !argument.is_empty() => {
                FunctionFence::Argument(argument.parse()?)
            }
            // The flag's list is split at commas, so this may be the first half of `pay(int, text)`.
            _ if sql_name.contains('(') => return Err(format!("{SYNTAX}. Leave out the argument list")),
            _ => return Err(SYNTAX.into()),
        };
        let name = sql_name.replace('"', "");
        if name.is_empty() {
            return Err(SYNTAX.into());
        }
        Ok(Self {
            name,
            sql_name: sql_name.to_owned(),
            fence,
        })
    }
}
