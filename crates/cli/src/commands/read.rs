//! `fencegate read`: a record, or the list of a fence's records.

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use fencegate::{FenceName, RecordKey, client::RecordEntry};
use serde_json::json;

use crate::{
    args::{BackendArgs, TokenArgs},
    exit_status::{ExitStatus, Failure},
    output::{OutputArgs, format_time, note, print_bytes, table},
};

#[derive(Args)]
#[command(
    after_help = "Exit status: 66 if there is no such record, 77 if the token of a fenced read is stale."
)]
pub struct ReadCommand {
    /// Name of the fence
    fence: FenceName,
    /// Print the value of this record, unchanged [default: list the records]
    key: Option<RecordKey>,
    /// List only records with keys that begin with this
    #[arg(long, value_name = "TEXT", conflicts_with = "key", default_value = "")]
    prefix: String,
    /// Read only if the token is current
    #[arg(long, requires = "key")]
    fenced: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl ReadCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let (fence, backend) = (&self.fence, self.backend.connect_existing().await?);
        let Some(key) = &self.key else {
            let records = backend.records(fence, &self.prefix).await?;
            if records.is_empty() {
                note(&format!(
                    "no record of {fence} is stored in {}",
                    backend.describe()
                ));
            }
            return self.output.print(&records, || format_records(&records));
        };
        let token = self.fenced.then(|| self.token.read()).transpose()?;
        let Some(record) = backend.read(fence, key, token.as_ref()).await? else {
            return Err(Failure::error(
                ExitStatus::NotFound,
                format!("the record {key} does not exist in {fence}"),
            ));
        };
        if !self.output.is_json() {
            return print_bytes(&record.value.bytes);
        }
        let mut json = json!({
            "fence": fence.as_str(), "key": key.as_str(), "version": record.version, "content_type": record.value.content_type,
        });
        match std::str::from_utf8(&record.value.bytes) {
            Ok(text) => json["value"] = text.into(),
            Err(_) => json["value_base64"] = BASE64_STANDARD.encode(&record.value.bytes).into(),
        }
        self.output.print(&json, String::new)
    }
}

fn format_records(records: &[RecordEntry]) -> String {
    let row = |record: &RecordEntry| {
        [
            record.key.clone(),
            record.version.to_string(),
            record.content_type.clone(),
            record.length.to_string(),
            format_time(record.updated_at.as_deref()),
        ]
    };
    table(
        ["KEY", "VERSION", "TYPE", "BYTES", "WRITTEN"],
        records.iter().map(row),
    )
}
