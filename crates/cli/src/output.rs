//! Output: tables for people, JSON for programs, notes on standard error.

use std::{
    borrow::Cow,
    io::{self, Write},
    time::Duration,
};

use anyhow::Context;
use clap::{Args, ValueEnum};
use comfy_table::{ColumnConstraint, Table, Width};
use fencegate::client::HolderInfo;
pub use fencegate_gateway::overview::{OF_OTHER_DATABASE, OTHER_DATABASE_ADVICE};
use serde::Serialize;

use crate::{error_output::ErrorOutput, values::format_duration};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// For people
    Table,
    /// One JSON document
    Json,
}

#[derive(Args)]
pub struct OutputArgs {
    /// Format of the output
    #[arg(
        short = 'o',
        long = "output",
        value_name = "FORMAT",
        env,
        default_value = "table"
    )]
    format: OutputFormat,
    /// The same as --output json
    #[arg(long)]
    json: bool,
}

impl OutputArgs {
    /// Prints a value in the chosen format.
    pub fn print(&self, json: &impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<()> {
        if !self.is_json() {
            return print_line(&text());
        }
        let mut printer = ChunkPrinter::default();
        serde_json::to_writer_pretty(&mut printer, json)?;
        printer.write_all(b"\n")?;
        Ok(printer.flush()?)
    }

    pub fn render(&self, json: &impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<String> {
        if self.is_json() {
            Ok(serde_json::to_string_pretty(json)?)
        } else {
            Ok(text())
        }
    }

    pub fn is_json(&self) -> bool {
        self.json || self.format == OutputFormat::Json
    }
}

/// Prints a text and a line break, or nothing if the text is empty. Control characters other than line
/// breaks and tabs do not reach the terminal.
pub fn print_line(text: &str) -> anyhow::Result<()> {
    if text.is_empty() {
        return Ok(());
    }
    let mut printer = ChunkPrinter::default();
    for line in text.split_inclusive('\n').chain(["\n"]) {
        printer.write_all(line.as_bytes())?;
    }
    Ok(printer.flush()?)
}

/// Prints a long text without a copy of all of it. Each write must consist of whole characters.
#[derive(Default)]
struct ChunkPrinter(Vec<u8>);

impl Write for ChunkPrinter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        const CHUNK_BYTES: usize = 64 * 1024;
        self.0.extend_from_slice(bytes);
        if self.0.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let printed = print_bytes(for_terminal(&String::from_utf8_lossy(&self.0)).as_bytes());
        self.0.clear();
        printed.map_err(io::Error::other)
    }
}

/// Prints bytes. If the reader has closed the pipe, as `head` does, the process exits with 0, because the
/// reader has what it needs.
pub fn print_bytes(bytes: &[u8]) -> anyhow::Result<()> {
    match write_stdout(bytes) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            crate::early_exit::prepare();
            std::process::exit(0)
        }
        written => written.context("writing to standard output"),
    }
}

pub fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()
}

/// Prints a line on standard error. An error, such as a closed terminal, does not matter.
pub fn note(text: &str) {
    let _ = ErrorOutput.write_all(format!("fencegate: {}\n", for_terminal(text)).as_bytes());
}

/// Joins the first ten names, and counts the others.
pub fn abbreviate(names: &[String]) -> String {
    const MAX_NAMES: usize = 10;
    match names.split_at_checked(MAX_NAMES) {
        Some((first, others)) if !others.is_empty() => {
            format!("{} and {} more", first.join(", "), others.len())
        }
        _ => names.join(", "),
    }
}

/// Formats rows under their headings; without rows the text is empty.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    table_without_empty(headings, &[], rows)
}

/// Like [`table`], but leaves out each `optional` column that is empty in all rows.
pub fn table_without_empty<const N: usize>(
    headings: [&str; N],
    optional: &[&str],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    // A `Table` needs more than a kilobyte for each row. So each row is kept as one string, and only a
    // chunk of them is formatted at a time.
    const CHUNK_ROWS: usize = 1000;
    const SEPARATOR: &str = "\0";
    let mut is_shown = headings.map(|heading| !optional.contains(&heading));
    let mut lines = vec![headings.join(SEPARATOR)];
    for row in rows {
        for (is_shown, cell) in is_shown.iter_mut().zip(&row) {
            *is_shown |= !cell.is_empty();
        }
        lines.push(
            row.map(|cell| cell.replace(SEPARATOR, "\u{fffd}"))
                .join(SEPARATOR),
        );
    }
    if lines.len() == 1 {
        return String::new();
    }
    let tables = lines.chunks(CHUNK_ROWS).map(|chunk| {
        let mut table = Table::new();
        for line in chunk {
            let cells = line.split(SEPARATOR).zip(is_shown);
            table.add_row(cells.filter_map(|(cell, is_shown)| is_shown.then_some(cell)));
        }
        table
    });
    let mut widths = [0; N];
    for table in tables.clone() {
        for (widest, width) in widths.iter_mut().zip(table.column_max_content_widths()) {
            *widest = width.max(*widest);
        }
    }
    let minimum =
        |width: u16| ColumnConstraint::LowerBoundary(Width::Fixed(width.saturating_add(COLUMN_GAP)));
    let line_width: usize = widths
        .iter()
        .map(|&width| usize::from(width) + usize::from(COLUMN_GAP))
        .sum();
    let mut text = String::with_capacity(lines.len() * line_width);
    for mut table in tables {
        table.set_constraints(widths.map(minimum));
        text += &format_table(table);
        text.push('\n');
    }
    text.pop();
    text
}

/// Formats names and values, without those that are `None`.
pub fn fields<const N: usize>(fields: [(&str, Option<String>); N]) -> String {
    let mut table = Table::new();
    table.add_rows(
        fields
            .into_iter()
            .filter_map(|(name, value)| Some([name.to_owned(), value?])),
    );
    format_table(table)
}

/// Shortens a time of RFC 3339 to whole seconds; without a time the text is empty.
pub fn format_time(time: Option<&str>) -> String {
    let time = time.unwrap_or_default();
    time.split_once('.')
        .map_or(time.into(), |(seconds, _)| format!("{seconds}Z"))
}

const COLUMN_GAP: u16 = 2;

fn format_table(mut table: Table) -> String {
    table.load_style(comfy_table::presets::NOTHING);
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    table.trim_fmt()
}

/// Returns the holder's label, or what else is known of it.
pub fn describe_holder(holder: &HolderInfo) -> String {
    match (holder.label.as_str(), holder.external) {
        ("", true) => "a program that does not use fencegate".into(),
        ("", false) => "a client without a label".into(),
        (label, _) => label.into(),
    }
}

/// Formats whole seconds, or milliseconds below one second.
pub fn format_milliseconds(ms: u64) -> String {
    format_truncated(Duration::from_millis(ms), Duration::from_secs(1))
}

/// Formats a measured time, whose milliseconds matter for the first ten seconds.
pub fn format_span(span: Duration) -> String {
    format_truncated(span, Duration::from_secs(10))
}

fn format_truncated(duration: Duration, whole_seconds_from: Duration) -> String {
    let mut truncated = Duration::from_secs(duration.as_secs());
    if duration < whole_seconds_from {
        truncated += Duration::from_millis(duration.subsec_millis().into());
    }
    format_duration(truncated)
}

/// Replaces control characters, which a terminal would interpret, except line feeds and tabs. A label
/// that was set through SQL may contain any character.
pub fn for_terminal(text: &str) -> Cow<'_, str> {
    let is_obeyed = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if text.contains(is_obeyed) {
        text.replace(is_obeyed, "\u{fffd}").into()
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_gets_no_control_characters() {
        assert_eq!(for_terminal("a\x1b[2J\x07\nb"), "a\u{fffd}[2J\u{fffd}\nb");
        assert_eq!(for_terminal("añ🦀"), "añ🦀");
    }
}
