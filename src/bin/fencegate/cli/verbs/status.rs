//! `fencegate status`: holders and refused writes on one screen.

use std::time::Duration;

use clap::Args;
use fencegate::{
    FenceName,
    client::{ClientError, FenceInfo},
    internal::{connect::UrlSource, fence::ProtectedTable},
};
use serde_json::json;

use super::rejections::{PROTECTED_TABLES_NOTE, format_rejections};
use crate::cli::{
    args::{BackendArgs, values},
    backend::Backend,
    error_messages::{describe, is_not_permitted},
    exit_status::ExitStatus,
    output::{
        OutputArgs, format_milliseconds, format_time, note, print_bytes, print_line, table,
        table_without_empty,
    },
    usage_error,
};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REJECTIONS: u32 = 10;

/// Moves the cursor to the first line of the terminal, and clears all from there.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Args)]
pub struct StatusCommand {
    /// Show only this fence, even if it is free. A URL names the database instead, like --store
    #[arg(value_name = "FENCE")]
    subject: Option<String>,
    /// Maximum number of fences to show
    #[arg(long, value_name = "NUMBER", default_value_t = 1000, allow_negative_numbers = true,
          value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Update the output every second, until Ctrl-C
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl StatusCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let (fence, url) = parse_subject(self.subject.as_deref()).unwrap_or_else(|error| usage_error(&error));
        let backend = match url {
            Some(url) => self.backend.connect_existing_store(url).await?,
            None => self.backend.connect_existing().await?,
        };
        let report = StatusReport {
            fence,
            limit: self.limit as usize,
            output: self.output,
        };
        if !self.watch {
            return print_line(&report.render(&backend).await?);
        }
        let clear_screen = if report.output.is_json() { "" } else { CLEAR_SCREEN };
        loop {
            match report.render(&backend).await {
                Err(error) if ExitStatus::of(&error) == ExitStatus::Unavailable => note(&describe(&error)),
                rendered => {
                    print_bytes(clear_screen.as_bytes())?;
                    print_line(&rendered?)?;
                }
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

/// Reads the argument as a fence or as a database. No fence has a slash in its name.
fn parse_subject(subject: Option<&str>) -> Result<(Option<FenceName>, Option<UrlSource>), String> {
    match subject {
        None => Ok((None, None)),
        Some(url) if url.contains('/') => Ok((None, Some(values::url_source(url)?))),
        Some(name) => match name.parse::<FenceName>() {
            Ok(fence) => Ok((Some(fence), None)),
            Err(error) => Err(error.to_string()),
        },
    }
}

struct StatusReport {
    fence: Option<FenceName>,
    limit: usize,
    output: OutputArgs,
}

impl StatusReport {
    async fn render(&self, backend: &Backend) -> anyhow::Result<String> {
        let mut fences = match &self.fence {
            Some(fence) => Vec::from_iter(backend.fence(fence).await?.map(|status| status.info)),
            None => backend.fences("", false, self.limit.saturating_add(1)).await?,
        };
        let has_more = fences.len() > self.limit;
        fences.truncate(self.limit);
        let rejections = match backend.rejections(self.fence.as_ref(), MAX_REJECTIONS).await {
            Err(error) if is_not_permitted(&error) || is_forbidden(&error) => None,
            rejections => Some(rejections?),
        };
        let tables = match backend.protected_tables().await {
            Err(error) if is_not_permitted(&error) => None,
            tables => Some(tables?),
        };
        let json = json!({"fences": fences, "protected_tables": tables, "rejections": rejections});
        self.output.render(&json, || {
            let section = |heading: &str, text: Option<String>| match text.as_deref() {
                None => format!("\n\n{heading}\nnot shown: only operators may see them"),
                Some("") => format!("\n\n{heading}\nnone"),
                Some(text) => format!("\n\n{heading}\n{text}"),
            };
            let mut text = backend.describe() + &section("HELD FENCES", Some(format_fences(&fences)));
            if has_more {
                text += &format!("\n(the first {}: `fencegate lease list` has all)", self.limit);
            }
            if tables.as_ref().is_none_or(|tables| !tables.is_empty()) {
                text += &section("PROTECTED TABLES", tables.as_deref().map(format_tables));
            }
            let rejections = rejections.as_deref().map(format_rejections);
            text += &section("REFUSED AND REPORTED WRITES", rejections);
            if backend.can_protect_tables() {
                text += &format!("\n({PROTECTED_TABLES_NOTE})");
            }
            text
        })
    }
}

/// Returns the table of fences that `fencegate lease list` prints, too.
pub fn format_fences(fences: &[FenceInfo]) -> String {
    let row = |fence: &FenceInfo| {
        [
            fence.fence.clone(),
            fence.number.clone(),
            match (fence.held, fence.label.as_str(), fence.waiting) {
                (false, ..) if fence.reserved_for_ms.is_some() => "(reserved)".into(),
                (false, ..) => "(free)".into(),
                (true, "", _) => "(no label)".into(),
                (true, label, None | Some(0)) => label.into(),
                (true, label, Some(waiting)) => format!("{label}, {waiting} waiting"),
            },
            format_time(fence.granted_at.as_deref()),
            fence
                .expires_in_ms
                .filter(|_| fence.held)
                .max(fence.reserved_for_ms)
                .map(format_milliseconds)
                .unwrap_or_default(),
            format_time(fence.scheduled_for.as_deref()),
        ]
    };
    table_without_empty(
        [
            "FENCE",
            "TOKEN",
            "HELD BY",
            "SINCE",
            "EXPIRES IN",
            "SCHEDULED FOR",
        ],
        &["SCHEDULED FOR"],
        fences.iter().map(row),
    )
}

fn format_tables(tables: &[ProtectedTable]) -> String {
    let rows = tables.iter().map(|protected| {
        let column = protected
            .column
            .as_ref()
            .map(|column| format!("(in column {column})"));
        let fence = protected.fence.clone().or(column).unwrap_or_default();
        [protected.table.clone(), fence, protected.mode.clone()]
    });
    table(["TABLE", "FENCE", "MODE"], rows)
}

/// Returns whether the client lacks a right at the gateway.
fn is_forbidden(error: &anyhow::Error) -> bool {
    let problem = error.downcast_ref().and_then(ClientError::problem);
    problem.is_some_and(|problem| problem.name() == "forbidden")
}
