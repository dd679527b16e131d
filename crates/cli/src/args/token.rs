//! The token of a lease.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use fencegate::{Token, internal::text};

use crate::{input, settings::read_text_variable};

pub const NO_TOKEN: &str = "no token: set FENCING_TOKEN, or give --token-file FILE";

#[derive(Args)]
#[command(next_help_heading = "Token")]
pub struct TokenArgs {
    /// The lease's token. All users of this machine can see it in the list of processes, so prefer
    /// FENCING_TOKEN
    #[arg(long, value_name = "TOKEN", conflicts_with = "token_file")]
    token: Option<String>,
    /// File with the token; - for standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl TokenArgs {
    pub fn read(&self) -> anyhow::Result<Token> {
        match self.read_if_given()? {
            Some(token) => Ok(token),
            None => crate::usage_error(NO_TOKEN),
        }
    }

    /// Returns `None` if neither arguments nor environment have a token.
    pub fn read_if_given(&self) -> anyhow::Result<Option<Token>> {
        let (text, source) = match (&self.token_file, &self.token) {
            (Some(file), _) => (read(file)?, "--token-file"),
            (None, Some(token)) => (token.clone(), "--token"),
            (None, None) => match read_text_variable("FENCING_TOKEN") {
                Some(token) => (token, "FENCING_TOKEN"),
                None => return Ok(None),
            },
        };
        // The error does not show the text, which is a credential.
        text::unquote(&text)
            .parse()
            .map(Some)
            .with_context(|| format!("{source} is not a token"))
    }

    /// Returns whether the token comes from standard input, which then has no value to store.
    pub fn is_from_stdin(&self) -> bool {
        self.token_file.as_deref().is_some_and(input::is_stdin)
    }
}

fn read(file: &Path) -> anyhow::Result<String> {
    let context = || format!("reading the token from {}", input::describe(file));
    let bytes = input::read(file, text::MAX_FILE_MIB).with_context(context)?;
    text::decode(&bytes)
        .map_err(anyhow::Error::msg)
        .with_context(context)
}
