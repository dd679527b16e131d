//! Lists of fences and jobs for operators.

use std::{collections::BTreeMap, time::Duration};

use time::OffsetDateTime;

use super::{Ending, ScheduledTime, recent_times::TimeOutcome};
use crate::types::name::FenceName;

/// Selects the fences that have one of the prefixes or names, and whose name contains `search`.
#[derive(Debug, Clone, Default)]
pub struct NameFilter {
    /// Prefixes of names. The empty prefix selects all fences.
    pub prefixes: Vec<String>,
    /// Exact names of fences.
    pub names: Vec<String>,
    /// Text that the name must contain. The case of ASCII letters does not matter. In the lists of holders,
    /// troubled leases and rejections, it may also be in the label or the client.
    pub search: String,
}

impl NameFilter {
    /// Selects all fences with this prefix.
    pub fn prefix(prefix: &str) -> Self {
        Self {
            prefixes: vec![prefix.into()],
            ..Self::default()
        }
    }
}

/// The first entries of a list.
#[derive(Debug)]
pub struct Listing<T> {
    /// The entries.
    pub first: Vec<T>,
    /// How many fences are held, or how many jobs are not retired. At most 10,000 jobs are counted.
    pub total: u64,
    /// The total for each state, if the entries are jobs.
    pub by_state: BTreeMap<String, u64>,
}

/// The state of a job, as `sql/history/jobs.sql` decides it.
#[derive(Debug)]
pub struct JobStatus {
    /// The job's fence.
    pub fence: FenceName,
    /// `overdue`, `failed`, `running` or `succeeded`.
    pub state: String,
    /// When a run last succeeded.
    pub last_success_at: Option<OffsetDateTime>,
    /// When the latest run began. For a scheduled job, this is the run that decides the outcome of its latest
    /// scheduled time.
    pub last_run_at: OffsetDateTime,
    /// How that run ended.
    pub last_ending: Ending,
    /// Its exit code, if it reported one.
    pub exit_code: Option<i32>,
    /// The label of its holder.
    pub label: String,
    /// The longest recent gap between two scheduled times, once there are three. For a job without such
    /// times, the starts of its runs count. A semaphore's slot has none.
    pub longest_gap: Option<Duration>,
    /// The latest scheduled times, oldest first.
    pub times: Vec<(ScheduledTime, TimeOutcome)>,
}

/// A write that a protected table has refused, as `sql/history/table_refusals.sql` describes it.
#[derive(Debug)]
pub struct TableRefusal {
    /// When it was refused, in whole seconds.
    pub at: OffsetDateTime,
    /// The table, unless it has since been renamed or dropped.
    pub table: Option<String>,
    /// The fence that guards the whole table, if it has one.
    pub fence: Option<String>,
    /// `stale`, `other-fence`, `not-renewed`, `missing` or `truncate`.
    pub reason: String,
    /// The fences whose jobs were running with a lost lease at that time.
    pub lost_fences: Vec<String>,
}
