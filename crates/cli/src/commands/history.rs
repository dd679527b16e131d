//! `fencegate history`: who held a fence, and whether a job has run.

use std::{cmp::Reverse, time::Duration};

use anyhow::bail;
use clap::Args;
use fencegate::{
    FenceName,
    client::{HistoryEntry, ScheduledTimeInfo},
    internal::lease::MAX_SLOTS,
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{
    args::BackendArgs,
    backend::Backend,
    output::{
        OutputArgs, for_terminal, format_span, format_time, note, print_line, table_without_empty,
        write_stdout,
    },
    values,
};

#[derive(Args)]
pub struct HistoryCommand {
    /// Name of the fence. Its slots are included
    fence: FenceName,
    /// Exit with 1 unless a run has succeeded in this time. If jobs have run on the fence, other leases are
    /// ignored
    #[arg(long, value_name = "DURATION", value_parser = values::past_period, allow_hyphen_values = true)]
    expect: Option<Duration>,
    /// Number of leases, the newest first
    #[arg(long, value_name = "NUMBER", default_value_t = 20, allow_negative_numbers = true,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Show the job's latest 30 scheduled times instead, and list the failed and missing ones
    #[arg(long, conflicts_with_all = ["expect", "limit"])]
    times: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    backend: BackendArgs,
}

impl HistoryCommand {
    pub async fn run(self) -> anyhow::Result<()> {
        let backend = self.backend.connect_existing().await?;
        if self.times {
            let times = backend.scheduled_times(&self.fence).await?;
            return self.output.print(&times, || format_times(&self.fence, &times));
        }
        let history = read_with_slots(&backend, &self.fence, self.limit).await?;
        let text = self
            .output
            .render(&history, || format_history(&self.fence, &history))?;
        let verdict = match self.expect {
            Some(period) => expect_success(&backend, &self.fence, period).await,
            None => Ok(()),
        };
        match verdict {
            // A reader that closes the pipe early, as `head` does, must not turn the alarm into a success.
            Err(_) if !text.is_empty() => drop(write_stdout(format!("{}\n", for_terminal(&text)).as_bytes())),
            _ => print_line(&text)?,
        }
        if history.is_empty() && self.expect.is_none() {
            note(&format!(
                "{} has no history in {}",
                self.fence,
                backend.describe()
            ));
        }
        verdict
    }
}

/// Returns the newest leases of a fence and of its slots.
async fn read_with_slots(
    backend: &Backend,
    name: &FenceName,
    limit: u32,
) -> anyhow::Result<Vec<HistoryEntry>> {
    let mut history = backend.history(name, limit).await?;
    // A name can be too long to have slots.
    if name.slots(1).is_err() {
        return Ok(history);
    }
    let (prefix, own_leases) = (name.slot_prefix(), history.len());
    for slot in backend.fences(&prefix, true, MAX_SLOTS as usize).await? {
        let number = slot.fence.strip_prefix(&prefix).unwrap_or_default();
        if number.starts_with(|first| ('1'..='9').contains(&first)) && number.parse::<u32>().is_ok() {
            history.extend(backend.history(&slot.fence.parse()?, limit).await?);
        }
    }
    if history.len() > own_leases {
        history.sort_by_key(|entry| Reverse(parse_time(entry.granted_at.as_deref())));
        history.truncate(limit as usize);
    }
    Ok(history)
}

async fn expect_success(backend: &Backend, fence: &FenceName, period: Duration) -> anyhow::Result<()> {
    let last = match backend.last_success(fence).await? {
        Some(age) if age <= period => return Ok(()),
        Some(age) => format!("the last success was {} ago", format_span(age)),
        None => "the history has no success\nIt leaves out leases of less than a second, \
                 except those of jobs and `fencegate run`."
            .into(),
    };
    let period = values::format_duration(period);
    bail!("no run of {fence} has succeeded in the last {period}: {last}")
}

fn format_history(name: &FenceName, history: &[HistoryEntry]) -> String {
    let has_slots = history.iter().any(|entry| entry.fence != name.as_str());
    let row = |entry: &HistoryEntry| {
        let outcome = match entry.outcome.as_str() {
            "released" if entry.job => "succeeded",
            outcome => outcome,
        };
        let outcome = match (entry.exit_code, &entry.taken_over_at) {
            (Some(code), _) if code != 0 => format!("{outcome}, exit status {code}"),
            (_, Some(_)) => format!("{outcome}, taken over"),
            _ => outcome.to_owned(),
        };
        [
            if has_slots {
                entry.fence.clone()
            } else {
                String::new()
            },
            entry.number.clone(),
            format_time(entry.scheduled_for.as_deref()),
            format_time(entry.granted_at.as_deref()),
            held_for(entry).map(format_span).unwrap_or_default(),
            outcome,
            entry.label.clone(),
            match (&entry.forced_by, &entry.force_reason) {
                (Some(by), Some(reason)) => format!("{by}: {reason}"),
                (by, _) => by.clone().unwrap_or_default(),
            },
        ]
    };
    table_without_empty(
        [
            "FENCE",
            "TOKEN",
            "SCHEDULED FOR",
            "SINCE",
            "FOR",
            "OUTCOME",
            "HELD BY",
            "FORCED BY",
        ],
        &["FENCE", "SCHEDULED FOR", "FORCED BY"],
        history.iter().map(row),
    )
}

/// Formats a strip with a mark for each time, and a line for each time that has not succeeded.
fn format_times(fence: &FenceName, times: &[ScheduledTimeInfo]) -> String {
    let (Some(first), Some(last)) = (times.first(), times.last()) else {
        return format!("the recent history of {fence} has no run with a scheduled time");
    };
    let mut lines = vec![format!(
        "{} {} {}",
        first.scheduled_for,
        format_strip(times),
        last.scheduled_for
    )];
    for time in times.iter().filter(|time| time.outcome != "succeeded") {
        lines.push(format!("{} {} {}", mark(time), time.scheduled_for, time.outcome));
    }
    lines.join("\n")
}

/// Formats a mark for each time; without times the text is empty.
pub fn format_strip(times: &[ScheduledTimeInfo]) -> String {
    if times.is_empty() {
        return String::new();
    }
    format!("[{}]", times.iter().map(mark).collect::<String>())
}

/// Explains the marks of these times, and no others: scripts search the output for "failed".
pub fn format_legend<'a>(times: impl Iterator<Item = &'a ScheduledTimeInfo>) -> String {
    let marks: String = times.map(mark).collect();
    let meanings = [". succeeded", "X failed", "> running", "? missing"];
    let shown = meanings
        .into_iter()
        .filter(|meaning| marks.contains(&meaning[..1]));
    format!("oldest time first: {}", Vec::from_iter(shown).join(", "))
}

fn mark(time: &ScheduledTimeInfo) -> char {
    match time.outcome.as_str() {
        "succeeded" => '.',
        "running" => '>',
        "failed" => 'X',
        _ => '?',
    }
}

pub fn parse_time(time: Option<&str>) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(time?, &Rfc3339).ok()
}

/// Returns `None` while the lease is held.
fn held_for(entry: &HistoryEntry) -> Option<Duration> {
    (parse_time(entry.ended_at.as_deref())? - parse_time(entry.granted_at.as_deref())?)
        .try_into()
        .ok()
}
