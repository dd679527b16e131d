//! `fencegate write`: a fenced write.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use fencegate::{FenceName, Nonce, RecordKey, client::WriteOptions, internal::text::shell_word};
use fencegate_gateway::store::{Change, Condition, MergePatch, Value, Version};
use serde_json::json;

use crate::{
    args::{BackendArgs, TokenArgs},
    error_messages::describe,
    exit_status::{ExitStatus, Failure, is_outcome_unknown},
    input,
    output::OutputArgs,
    usage_error,
};

#[derive(Args)]
#[command(
    after_help = "If a gateway's response is lost, the write is retried with the same idempotency key, so it \
        happens only once.\n\nExit status: 77 if the token may not write, 73 if the condition is not met, 74 \
        if the outcome is unknown. In that case, retry with the idempotency key that is printed."
)]
pub struct WriteCommand {
    /// Name of the fence
    fence: FenceName,
    /// The record
    key: RecordKey,
    /// The value [default: standard input]
    #[arg(value_name = "VALUE", conflicts_with_all = ["file", "delete"])]
    value: Option<String>,
    /// File with the value, of at most 512 MiB; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "delete")]
    file: Option<PathBuf>,
    /// Media type of the value
    #[arg(long, value_name = "TYPE", default_value = "application/octet-stream", value_parser = content_type)]
    content_type: String,
    /// Apply the value to the record as a JSON merge patch
    #[arg(long, conflicts_with_all = ["delete", "content_type"])]
    patch: bool,
    /// Delete the record
    #[arg(long)]
    delete: bool,
    /// Only if the record has this version; * for any
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent", value_parser = version)]
    if_match: Option<Condition>,
    /// Only if there is no such record
    #[arg(long)]
    if_absent: bool,
    /// A write that is repeated with the same key happens once [default: a random key]
    #[arg(long, value_name = "TEXT", value_parser = idempotency_key)]
    idempotency_key: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl WriteCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let (fence, key, token) = (&self.fence, &self.key, self.token.read()?);
        let change = self.change()?;
        let backend = self.backend.connect_existing_to_write().await?;
        let idempotency_key = self
            .idempotency_key
            .clone()
            .unwrap_or_else(|| Nonce::random().expose());
        let options = WriteOptions {
            condition: if self.if_absent {
                Condition::Absent
            } else {
                self.if_match.unwrap_or(Condition::Always)
            },
            idempotency_key: Some(idempotency_key.clone()),
        };
        let written = backend.write(fence, &token, key, change, options).await;
        let version = written.map_err(|error| {
            if is_outcome_unknown(&error) {
                Failure::error(
                    ExitStatus::OutcomeUnknown,
                    format!(
                        "{}; the write may or may not have happened: retry it with --idempotency-key {}",
                        describe(&error),
                        shell_word(&idempotency_key)
                    ),
                )
            } else {
                error
            }
        })?;
        let written = json!({"fence": fence.as_str(), "key": key.as_str(), "version": version});
        self.output.print(&written, || match version {
            Some(version) => format!("{key} has version {version}"),
            None => format!("{key} is deleted"),
        })
    }

    fn change(&self) -> anyhow::Result<Change> {
        if self.delete {
            return Ok(Change::Delete);
        }
        let bytes = self.read_value()?;
        Ok(if self.patch {
            Change::Merge(MergePatch::new(&bytes, usize::MAX)?)
        } else {
            Change::Put(Value {
                bytes,
                content_type: self.content_type.clone(),
            })
        })
    }

    fn read_value(&self) -> anyhow::Result<Vec<u8>> {
        if let Some(value) = &self.value {
            return Ok(value.clone().into_bytes());
        }
        let file = self.file.as_deref().unwrap_or(Path::new("-"));
        if input::is_stdin(file) && self.token.is_from_stdin() {
            usage_error("standard input cannot contain both the token and the value");
        }
        input::read(file, input::MAX_VALUE_MIB).with_context(|| format!("reading {}", input::describe(file)))
    }
}

fn content_type(text: &str) -> Result<String, String> {
    let has_type = text
        .split_once('/')
        .is_some_and(|(kind, subtype)| !kind.is_empty() && !subtype.is_empty());
    if has_type && !text.chars().any(char::is_control) {
        Ok(text.to_owned())
    } else {
        Err("expected a media type, such as text/plain".into())
    }
}

fn idempotency_key(text: &str) -> Result<String, String> {
    if (1..=255).contains(&text.len()) && text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        Ok(text.to_owned())
    } else {
        Err("the idempotency key must have 1 to 255 visible ASCII characters".into())
    }
}

fn version(text: &str) -> Result<Condition, String> {
    if text == "*" {
        return Ok(Condition::Present);
    }
    match text.trim_matches('"').parse() {
        Ok(number) if number > 0 => Ok(Condition::Version(Version(number))),
        _ => Err("the version must be a number, as `fencegate read` prints it, or *".into()),
    }
}
