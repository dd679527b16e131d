//! `fencegate status`: servers, jobs, holders, failures and refused writes on one screen.

use std::{collections::HashMap, time::Duration};

use clap::Args;
use fencegate::{
    FenceName,
    client::{ClientError, FenceInfo, ServerHealth},
    internal::{
        connect::UrlSource,
        fence::{LostProtection, ProtectedTable},
    },
};
use fencegate_gateway::overview::{JobInfo, Overview, TableRefusalInfo};
use serde_json::json;
use time::OffsetDateTime;

use super::{
    history::{format_legend, format_strip, parse_time},
    rejections::format_rejections,
};
use crate::{
    args::BackendArgs,
    backend::{Backend, PAGE_SIZE},
    error_messages::{describe, is_not_permitted},
    exit_status::ExitStatus,
    output::{
        OF_OTHER_DATABASE, OutputArgs, format_milliseconds, format_time, note, print_bytes, print_line,
        table, table_without_empty,
    },
    usage_error, values,
};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REJECTIONS: u32 = 10;
const MAX_TROUBLED_LEASES: usize = 10;
/// A holder of more fences than this gets one line for all of them.
const MAX_LINES_OF_A_HOLDER: usize = 10;
const NO_JOB_LIST: &str = "not shown: that needs Postgres";
const NO_TOKEN_NOTE: &str =
    "tables in optional mode may accept their stale writes: see docs/guide/unchanged-job.md";
const GATEWAY_TABLES_NOTE: &str = "as of the gateway's last check, which it makes once a minute";

/// Moves the cursor to the first line of the terminal, and clears all from there.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Args)]
pub struct StatusCommand {
    /// Show only this fence, even if it is free. A URL names the database instead, like --store
    #[arg(value_name = "FENCE")]
    subject: Option<String>,
    /// Maximum number of fences, and of jobs, to show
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
            limit: self.limit,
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
    limit: u32,
    output: OutputArgs,
}

impl StatusReport {
    /// Returns the overview of all held or reserved fences. It lists at least one more fence than the limit
    /// if there are that many.
    async fn read_all(&self, backend: &Backend) -> anyhow::Result<Overview> {
        let limit = self.limit.saturating_add(1);
        let mut overview = backend.overview("", limit).await?;
        if limit > PAGE_SIZE && overview.fences.len() == PAGE_SIZE as usize {
            let mut fences = backend.fences("", false, usize::MAX).await?;
            fences.sort_by_cached_key(|fence| {
                let has_waiters = fence.waiting.unwrap_or(0) > 0;
                (!fence.held, !has_waiters, parse_time(fence.granted_at.as_deref()))
            });
            set_fences(&mut overview, fences);
        }
        if let Some(jobs) = &mut overview.jobs {
            jobs.truncate(self.limit as usize);
        }
        overview.select_table_refusals(|_| true, "", self.limit);
        Ok(overview)
    }

    async fn render(&self, backend: &Backend) -> anyhow::Result<String> {
        let (mut overview, holder_lacks_token) = match &self.fence {
            Some(fence) => read_one(backend, fence).await?,
            None => (self.read_all(backend).await?, false),
        };
        let has_more = overview.fences.len() > self.limit as usize;
        overview.fences.truncate(self.limit as usize);
        let rejections = match backend.rejections(self.fence.as_ref(), MAX_REJECTIONS).await {
            Err(error) if is_not_permitted(&error) || is_forbidden(&error) => None,
            rejections => Some(rejections?),
        };
        let is_gateway = matches!(backend, Backend::Gateway(_));
        let tables = match backend.protected_tables().await {
            Ok(_) if is_gateway => Some(overview.protected_tables.clone()),
            Err(error) if is_not_permitted(&error) => None,
            tables => Some(tables?),
        };
        let tables = tables.map(|tables| with_lost_protections(tables, &overview.lost_protections));
        let listed_tables = tables.as_ref().map_or(0, Vec::len) as u64;
        overview.protected_table_count = overview.protected_table_count.max(listed_tables);
        let mut json = json!(overview);
        json["protected_tables"] = json!(tables);
        json["rejections"] = json!(rejections);
        if holder_lacks_token {
            json["fences"][0]["holder_lacks_token"] = json!(true);
        }
        self.output.render(&json, || {
            let section = |heading: &str, text: Option<String>| match text.as_deref() {
                None => format!("\n\n{heading}\nnot shown: only operators may see them"),
                Some("") => format!("\n\n{heading}\nnone"),
                Some(text) => format!("\n\n{heading}\n{text}"),
            };
            let mut text = backend.describe();
            if let Some(client) = overview
                .client
                .as_ref()
                .filter(|client| client.readable.is_empty())
            {
                text += &format!(
                    "\n(the key of {} may read no fence, so the lists are empty)",
                    client.name
                );
            }
            for outage in overview.servers.iter().filter_map(format_outage) {
                text += &section("DOWN", Some(outage));
            }
            match overview.jobs.as_deref() {
                None => text += &section("JOBS", Some(NO_JOB_LIST.into())),
                Some([]) => {}
                Some(jobs) => text += &section("JOBS", Some(format_jobs(jobs, overview.job_count))),
            }
            if !overview.jobs_without_token.is_empty() {
                let jobs = format!("{}\n({NO_TOKEN_NOTE})", overview.jobs_without_token.join("\n"));
                text += &section("JOBS WHOSE TOKEN HAS NEVER ARRIVED", Some(jobs));
            }
            let fences = match overview.fences.first() {
                Some(fence) if holder_lacks_token && !fence.held_for_other_database => {
                    format_lock_without_token(fence)
                }
                _ => format_fences(&count_by_holder(&overview.fences)),
            };
            let heading = match &overview.fences[..] {
                [fence] if !fence.held && fence.reserved_for_ms.is_none() => "FREE FENCE",
                _ => "HELD FENCES",
            };
            text += &section(heading, Some(fences));
            if has_more {
                text += &format!("\n(the first {}: `fencegate lease list` has all)", self.limit);
            }
            if let Some(leases) = format_troubled_leases(&overview) {
                text += &section("FAILED AND LOST LEASES", Some(leases));
            }
            if tables.as_ref().is_none_or(|tables| !tables.is_empty()) {
                text += &section("PROTECTED TABLES", tables.as_deref().map(format_tables));
                if is_gateway {
                    text += &format!("\n({GATEWAY_TABLES_NOTE})");
                }
                if listed_tables < overview.protected_table_count {
                    text += &format!("\n({listed_tables} of {})", overview.protected_table_count);
                }
            }
            if !overview.table_refusals.is_empty() {
                let refusals = format_table_refusals(&overview.table_refusals);
                text += &section("LATEST WRITE REFUSED BY A TABLE", Some(refusals));
            }
            let rejections = rejections.as_deref().map(format_rejections);
            text += &section("REFUSED AND REPORTED WRITES", rejections);
            text
        })
    }
}

/// Returns the overview of one fence, which it lists even if it is free. Also returns whether the fence's
/// holder has only a lock, and no token.
async fn read_one(backend: &Backend, fence: &FenceName) -> anyhow::Result<(Overview, bool)> {
    let name = fence.as_str();
    let mut overview = backend.overview(name, PAGE_SIZE).await?;
    overview.troubles.retain(|trouble| trouble.fence == name);
    overview.troubled_leases.retain(|lease| lease.fence == name);
    overview.refusals.retain(|refusal| refusal.fence == name);
    // A table without a fence of its own may have refused a token of any fence.
    overview.select_table_refusals(|fence| fence.is_none_or(|fence| fence == name), "", PAGE_SIZE);
    overview.jobs_without_token.retain(|job| job == name);
    if let Some(jobs) = &mut overview.jobs {
        jobs.retain(|job| job.fence == name);
        overview.job_count = jobs.len() as u64;
        overview.jobs_by_state = jobs.iter().map(|job| (job.state.clone(), 1)).collect();
    }
    let (found, holder_lacks_token) = match overview.fences.iter().find(|found| found.fence == name) {
        Some(found) if found.held => (Some(found.clone()), false),
        _ => match backend.fence(fence).await? {
            Some(status) => (Some(status.info), status.holder_lacks_token),
            None => (None, false),
        },
    };
    // While its lock service is down, a gateway also describes a fence that was never acquired.
    let found = found.filter(|found| found.held || found.granted_at.is_some());
    set_fences(&mut overview, Vec::from_iter(found));
    Ok((overview, holder_lacks_token))
}

/// Adds the unprotected tables that the list lacks: detached partitions, and those beyond a gateway's limit.
fn with_lost_protections(mut tables: Vec<ProtectedTable>, lost: &[LostProtection]) -> Vec<ProtectedTable> {
    for lost in lost {
        if !tables.iter().any(|listed| listed.table == lost.table) {
            tables.push(ProtectedTable {
                table: lost.table.clone(),
                fence: lost.fence.clone(),
                column: None,
                fence_prefix: None,
                mode: "NOT PROTECTED".into(),
                operations: None,
                is_optional: false,
            });
        }
    }
    tables
}

fn set_fences(overview: &mut Overview, fences: Vec<FenceInfo>) {
    overview.held_count = fences.iter().filter(|fence| fence.held).count() as u64;
    overview.fences = fences;
}

fn format_outage(server: &ServerHealth) -> Option<String> {
    let problem = server.problem.as_ref()?;
    let since = match server.down_since.as_deref() {
        None => String::new(),
        time => format!(", since {}", format_time(time)),
    };
    let impact = server.impact.as_deref().unwrap_or_default();
    Some(format!(
        "the {} {}{since}\n{problem}\n{impact}",
        server.role, server.name
    ))
}

fn format_jobs(jobs: &[JobInfo], total: u64) -> String {
    let row = |job: &JobInfo| {
        let last_success = match job.last_success_at.as_deref() {
            None => "none".into(),
            time => format_time(time),
        };
        [
            job.fence.clone(),
            job.state.clone(),
            last_success,
            format_strip(&job.times),
        ]
    };
    let headings = ["JOB", "STATE", "LAST SUCCESS", "TIMES"];
    let mut text = table_without_empty(headings, &["TIMES"], jobs.iter().map(row));
    if jobs.iter().any(|job| !job.times.is_empty()) {
        let legend = format_legend(jobs.iter().flat_map(|job| &job.times));
        text += &format!("\n({legend})");
    }
    if total > jobs.len() as u64 {
        text += &format!("\n(the first {})", jobs.len());
    }
    text
}

/// Returns the table of the newest leases that have ended badly, if there are any. It leaves out the jobs,
/// whose own lines also tell whether they have recovered.
fn format_troubled_leases(overview: &Overview) -> Option<String> {
    let is_job = |fence: &str| overview.jobs.iter().flatten().any(|job| job.fence == fence);
    let mut rows = overview
        .troubled_leases
        .iter()
        .filter(|lease| !is_job(&lease.fence))
        .map(|lease| {
            [
                format_time(lease.at.as_deref()),
                lease.fence.clone(),
                lease.trouble.clone(),
            ]
        })
        .peekable();
    rows.peek()?;
    let mut text = table(
        ["AT", "FENCE", "OUTCOME"],
        rows.by_ref().take(MAX_TROUBLED_LEASES),
    );
    if rows.next().is_some() {
        text += &format!("\n(the newest {MAX_TROUBLED_LEASES})");
    }
    Some(text)
}

/// Formats how long a fence has been held, in the two largest units.
fn format_held_for(fence: &FenceInfo) -> Option<String> {
    let granted_at = parse_time(fence.granted_at.as_deref()).filter(|_| fence.held)?;
    let age = (OffsetDateTime::now_utc() - granted_at).whole_milliseconds();
    let text = format_milliseconds(age.try_into().unwrap_or(0));
    Some(text.split(' ').take(2).collect::<Vec<_>>().join(" "))
}

/// Replaces the fences of a holder that has many by one entry, with their number and the first one's start.
/// A fence with a waiter or a scheduled time keeps its own entry.
fn count_by_holder(fences: &[FenceInfo]) -> Vec<FenceInfo> {
    let is_ordinary = |fence: &FenceInfo| {
        fence.held
            && !fence.held_for_other_database
            && fence.waiting.unwrap_or(0) == 0
            && fence.scheduled_for.is_none()
    };
    let mut counts = HashMap::<&str, usize>::new();
    for fence in fences.iter().filter(|fence| is_ordinary(fence)) {
        *counts.entry(&fence.label).or_default() += 1;
    }
    let mut entries = Vec::new();
    for fence in fences {
        let label = fence.label.as_str();
        // The first fence of a holder with many removes the count, so that the others get no entry.
        if !is_ordinary(fence)
            || counts
                .get(label)
                .is_some_and(|count| *count <= MAX_LINES_OF_A_HOLDER)
        {
            entries.push(fence.clone());
        } else if let Some(count) = counts.remove(label) {
            let mut entry = fence.clone();
            entry.fence = format!("({count} fences)");
            entry.number.clear();
            entry.expires_in_ms = None;
            entry.reserved_for_ms = None;
            entries.push(entry);
        }
    }
    entries
}

/// Returns the table of fences that `fencegate lease list` prints, too.
pub fn format_fences(fences: &[FenceInfo]) -> String {
    let row = |fence: &FenceInfo| {
        let label = if fence.label.is_empty() {
            "(no label)"
        } else {
            &fence.label
        };
        if fence.held_for_other_database {
            // The token and the times are those of this database's last lease.
            let mut cells: [String; 7] = Default::default();
            cells[0].clone_from(&fence.fence);
            cells[2] = format!("{label}, {OF_OTHER_DATABASE}");
            return cells;
        }
        [
            fence.fence.clone(),
            fence.number.clone(),
            match (fence.held, fence.waiting) {
                (false, _) if fence.reserved_for_ms.is_some() => "(reserved)".into(),
                (false, _) => "(free)".into(),
                (true, None | Some(0)) => label.into(),
                (true, Some(waiting)) => format!("{label}, {waiting} waiting"),
            },
            format_time(fence.granted_at.as_deref()),
            format_held_for(fence).unwrap_or_default(),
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
            "FOR",
            "EXPIRES IN",
            "SCHEDULED FOR",
        ],
        &["SCHEDULED FOR"],
        fences.iter().map(row),
    )
}

/// The fence's number and times are those of an earlier lease, so this leaves them out.
fn format_lock_without_token(fence: &FenceInfo) -> String {
    let label = if fence.label.is_empty() {
        "(no label)"
    } else {
        &fence.label
    };
    let holder = format!("{label}, which has a lock but no token");
    let row = [fence.fence.clone(), "none".into(), holder];
    table(["FENCE", "TOKEN", "HELD BY"], [row])
}

fn format_table_refusals(refusals: &[TableRefusalInfo]) -> String {
    let row = |refusal: &TableRefusalInfo| {
        [
            format_time(refusal.at.as_deref()),
            refusal.table.as_deref().unwrap_or("(renamed or dropped)").into(),
            refusal.reason.clone(),
            refusal.lost_fences.join(", "),
        ]
    };
    let headings = ["AT", "TABLE", "REASON", "DURING A LOST LEASE OF"];
    table_without_empty(headings, &headings[3..], refusals.iter().map(row))
}

fn format_tables(tables: &[ProtectedTable]) -> String {
    let rows = tables.iter().map(|protected| {
        let prefix = protected.fence_prefix.as_deref().unwrap_or_default();
        let column = protected
            .column
            .as_ref()
            .map(|column| format!("{prefix}(in column {column})"));
        let fence = protected.fence.clone().or(column);
        // A lost protection does not tell why it has no fence.
        let placeholder = if protected.is_optional || protected.mode == "optional" {
            "(any)"
        } else {
            "(any, or in a column)"
        };
        let fence = fence.unwrap_or_else(|| placeholder.into());
        let mode = match &protected.operations {
            Some(operations) => format!("{} (only {})", protected.mode, operations.join(", ")),
            None => protected.mode.clone(),
        };
        [protected.table.clone(), fence, mode]
    });
    table(["TABLE", "FENCE", "MODE"], rows)
}

/// Returns whether the client lacks a right at the gateway.
fn is_forbidden(error: &anyhow::Error) -> bool {
    let problem = error.downcast_ref().and_then(ClientError::problem);
    problem.is_some_and(|problem| problem.name() == "forbidden")
}
