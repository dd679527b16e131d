//! The overview for the person on call: is anything down, has each job run, and who holds what?
//!
//! `GET /v1/troubles` returns it, and the dashboard and `fencegate status` show it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use fencegate::{
    Error, Locks,
    client::{FenceInfo, RejectionInfo, ScheduledTimeInfo, ServerHealth},
    internal::{
        api::bodies::{milliseconds, rfc3339},
        fence::{
            Fence, JobStatus, LostProtection, NameFilter, ProtectedTable, TableRefusal, TroubledFence,
            rejections::StoredRejection,
        },
        runtime::clock::Moment,
    },
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// For how many of the longest held fences a lock service is queried.
const MAX_QUERIED_LOCKS: u32 = 1_000;

/// Describes a holder that uses the same lock service, but another database.
pub const OF_OTHER_DATABASE: &str = "a client of another database";

/// What to do about such a holder.
pub const OTHER_DATABASE_ADVICE: &str =
    "Both databases use the same lock service and prefix: give each its own prefix in --locks";

/// The servers, jobs, holders and recent troubles.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = TroubleList)]
pub struct Overview {
    /// The client of this request. Absent if the gateway has no authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<ClientInfo>,
    /// The database, and the lock service if that is another server.
    pub servers: Vec<ServerHealth>,
    /// The tables that had lost their protection at the gateway's last check, which it makes once a minute.
    /// Absent if there are none. The query does not filter or limit this list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_protections: Vec<LostProtection>,
    /// The protected tables at that check, by name. `search` matches a table's name or its fence, and
    /// `prefix` does not apply. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protected_tables: Vec<ProtectedTable>,
    /// The number of those tables, including those beyond the limit.
    pub protected_table_count: u64,
    /// The latest write that a protected table has refused, however long ago. The query does not filter it.
    /// Absent if there is none among the tables that the client may see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_refusal: Option<TableRefusalInfo>,
    /// The latest write that each protected table has refused, however long ago, newest first. A refusal can
    /// be missing if those of eight other tables have followed it within seconds, or while no gateway ran.
    /// `search` matches a table's name or its fences, and `prefix` does not apply. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub table_refusals: Vec<TableRefusalInfo>,
    /// The jobs, overdue and failed ones first. Null unless the database is Postgres.
    pub jobs: Option<Vec<JobInfo>>,
    /// The number of jobs, including those beyond the limit, up to 10,000. Retired jobs do not count.
    pub job_count: u64,
    /// How many of them are in each state. Absent without jobs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub jobs_by_state: BTreeMap<String, u64>,
    /// The fences whose commands under `fencegate run` have never written to a protected table with their
    /// token. Tables in optional mode may accept their stale writes. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs_without_token: Vec<String>,
    /// The held fences, and then the reserved ones. Those with waiters come first, then the longest held.
    pub fences: Vec<FenceInfo>,
    /// The number of held fences, including those beyond the limit.
    pub held_count: u64,
    /// The fences that had trouble in the last 24 hours, newest first.
    pub troubles: Vec<TroubleInfo>,
    /// Like `troubles`, but only for leases, so that refused writes do not push them out. Absent if there are
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub troubled_leases: Vec<TroubledLeaseInfo>,
    /// The newest refused write of each fence in the last 24 hours, newest first. Writes that a table in
    /// report mode has accepted come last. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<RejectionInfo>,
}

/// An authenticated client of a gateway.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ClientInfo {
    /// Its name.
    pub name: String,
    /// The fences that it may read, as names and as patterns such as `invoices:*`.
    pub readable: Vec<String>,
}

/// A write that a protected table has refused.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TableRefusalInfo {
    /// When it was refused, as RFC 3339 in whole seconds.
    pub at: Option<String>,
    /// The table, with its schema; null if it has since been renamed or dropped.
    pub table: Option<String>,
    /// The table's fence; null if a column names the fence of each row, and in optional mode.
    pub fence: Option<String>,
    /// `stale`, `other-fence`, `not-renewed`, `missing` or `truncate`.
    pub reason: String,
    /// The fences whose jobs under `fencegate run` were running with a lost lease at that time, so that the
    /// write may have been theirs. Absent if there are none, or if the table has a `fence`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_fences: Vec<String>,
}

/// A job, and whether it has run.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct JobInfo {
    /// Its fence.
    pub fence: String,
    /// `overdue`, `failed`, `running` or `succeeded`.
    pub state: String,
    /// When a run last succeeded, as RFC 3339.
    pub last_success_at: Option<String>,
    /// When the latest run began, as RFC 3339.
    pub last_run_at: Option<String>,
    /// The outcome of that run's lease: `held`, `released`, `failed`, `expired` or `forced`.
    pub last_outcome: String,
    /// The exit code of that run, if it reported one.
    pub exit_code: Option<i32>,
    /// The label of that run's holder.
    pub label: String,
    /// The longest recent gap between two runs, in milliseconds; null before the third run.
    pub longest_gap_ms: Option<u64>,
    /// The latest 30 scheduled times, oldest first. Empty without runs of `once_for`.
    pub times: Vec<ScheduledTimeInfo>,
}

/// The newest trouble of a fence.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TroubleInfo {
    /// The fence.
    pub fence: String,
    /// When it happened, as RFC 3339.
    pub at: Option<String>,
    /// `failed`, `expired` or `forced` for the end of a lease, or `refused` for a write.
    pub trouble: String,
}

/// The newest lease of a fence that has ended badly.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TroubledLeaseInfo {
    /// The fence.
    pub fence: String,
    /// When the lease ended, as RFC 3339.
    pub at: Option<String>,
    /// `failed`, `expired` or `forced`.
    pub trouble: String,
    /// The label of its holder.
    #[serde(default)]
    pub label: String,
    /// The exit code of its job, if that reported one.
    pub exit_code: Option<i32>,
    /// When another client acquired the fence after the expiry, as RFC 3339.
    pub taken_over_at: Option<String>,
    /// Who released it by force.
    pub forced_by: Option<String>,
    /// The reason for the forced release.
    pub force_reason: Option<String>,
}

impl Overview {
    /// Reads up to `limit` entries of each list from the database. The future `servers` checks the servers'
    /// health at the same time. The refusals of tables are not limited: see
    /// [`Overview::select_table_refusals`].
    pub async fn read(
        locks: &Locks,
        filter: &NameFilter,
        limit: u32,
        servers: impl Future<Output = Vec<ServerHealth>>,
    ) -> Result<Self, Error> {
        // One query at a time, so that an open dashboard takes only one connection from the pool.
        let lists = async {
            let jobs = locks.fences().jobs(filter, limit).await?;
            let troubles = locks.fences().troubled(filter, limit).await?;
            let without_token = locks.fences().jobs_without_token(filter, limit).await?;
            let (holders, held_count) = read_holders(locks, filter, limit).await?;
            let refusals = locks.fences().recent_rejections(filter, limit).await?;
            let by_tables = locks.fences().table_refusals(u32::MAX).await?;
            Ok::<_, Error>((
                jobs,
                troubles,
                without_token,
                holders,
                held_count,
                refusals,
                by_tables,
            ))
        };
        let (servers, lists) = futures::future::join(servers, lists).await;
        let (jobs, troubles, without_token, holders, held_count, refusals, by_tables) = lists?;
        Ok(Self {
            servers,
            table_refusals: by_tables.into_iter().map(TableRefusalInfo::from).collect(),
            job_count: jobs.as_ref().map_or(0, |jobs| jobs.total),
            jobs_by_state: jobs
                .as_ref()
                .map(|jobs| jobs.by_state.clone())
                .unwrap_or_default(),
            jobs: jobs.map(|jobs| jobs.first.into_iter().map(JobInfo::from).collect()),
            jobs_without_token: without_token.iter().map(ToString::to_string).collect(),
            held_count,
            fences: holders.into_iter().map(FenceInfo::from).collect(),
            troubles: newest_troubles(&troubles, &refusals, limit),
            troubled_leases: troubles.into_iter().map(TroubledLeaseInfo::from).collect(),
            refusals: refusals.into_iter().map(RejectionInfo::from).collect(),
            ..Self::default()
        })
    }

    /// Keeps the refusals of the tables whose fence passes `is_shown`, and takes `table_refusal` from them.
    /// Of those, the list keeps the first `limit` whose table or fences contain `search`.
    pub fn select_table_refusals(
        &mut self,
        is_shown: impl Fn(Option<&str>) -> bool,
        search: &str,
        limit: u32,
    ) {
        let refusals = &mut self.table_refusals;
        refusals.retain(|refusal| is_shown(refusal.fence.as_deref()));
        self.table_refusal = refusals.first().cloned();
        let search = search.to_ascii_lowercase();
        refusals.retain(|refusal| {
            let mut names = refusal
                .table
                .iter()
                .chain(&refusal.fence)
                .chain(&refusal.lost_fences);
            search.is_empty() || names.any(|name| name.to_ascii_lowercase().contains(&search))
        });
        refusals.truncate(limit as usize);
    }
}

/// Merges the troubled leases and the refused writes, and returns the newest trouble of up to `limit` fences.
fn newest_troubles(leases: &[TroubledFence], refusals: &[StoredRejection], limit: u32) -> Vec<TroubleInfo> {
    let leases = leases
        .iter()
        .map(|lease| (lease.at, lease.fence.as_str(), lease.trouble.as_str()));
    let refusals = refusals
        .iter()
        .map(|refusal| (refusal.at, refusal.fence.as_str(), "refused"));
    let mut troubles: Vec<_> = leases.chain(refusals).collect();
    troubles.sort_by_key(|(at, ..)| Reverse(*at));
    let mut listed = HashSet::new();
    troubles.retain(|(_, fence, _)| listed.insert(*fence));
    let describe = |(at, fence, trouble): (_, &str, &str)| TroubleInfo {
        fence: fence.into(),
        at: rfc3339(at),
        trouble: trouble.into(),
    };
    troubles.into_iter().take(limit as usize).map(describe).collect()
}

/// Returns the fences in use, without those whose locks the lock service knows to have ended, and the
/// number of all held ones.
async fn read_holders(locks: &Locks, filter: &NameFilter, limit: u32) -> Result<(Vec<Fence>, u64), Error> {
    let count_held = |fences: &[Fence]| fences.iter().filter(|fence| fence.is_held).count() as u64;
    // Only a lock service knows which of its locks have waiters, or have ended.
    let searched = if locks.service().is_some() {
        limit.max(MAX_QUERIED_LOCKS)
    } else {
        limit
    };
    let awaited = locks.locally_awaited_fences();
    let mut holders = locks.fences().longest_held(filter, &awaited, searched).await?;
    let fences = &mut holders.first;
    let order = |fence: &Fence| (!fence.is_held, fence.waiting.unwrap_or(0) == 0);
    let mut not_described = holders.total.saturating_sub(count_held(fences));
    // If the service can count all queues at once, only the fences that are shown cost a request each.
    if fences.len() > limit as usize && locks.update_queue_lengths(fences).await {
        fences.sort_by_key(order);
        not_described += count_held(&fences.split_off(limit as usize));
    }
    locks.describe_fences(fences).await;
    let total = count_held(fences) + not_described;

    fences.retain(|fence| fence.is_held || fence.reserved_for.is_some());
    fences.sort_by_key(order);
    fences.truncate(limit as usize);
    Ok((holders.first, total))
}

/// Runs the lock service's health check, and returns the problem if it fails or takes longer than `timeout`.
/// Returns `None` if the check passes, or if the database itself grants the leases.
pub async fn check_lock_service(locks: &Locks, timeout: Duration) -> Option<String> {
    let service = locks.service()?;
    let start = Moment::now();
    if let Ok(checked) = tokio::time::timeout(timeout, service.check()).await {
        return checked.err().map(|error| error.to_string());
    }
    let problem = format!("no answer within {}", humantime::format_duration(timeout));
    Some(match service.last_failure(start) {
        Some(failure) => format!("{problem}. The last attempt failed: {failure}"),
        None => problem,
    })
}

/// Describes the servers behind these locks, given the problems of the database and of the lock service.
pub fn describe_servers(
    locks: &Locks,
    database: Option<String>,
    lock_service: Option<String>,
) -> Vec<ServerHealth> {
    let without_database = if locks.service().is_some() && lock_service.is_none() {
        "Expect writes and acquisitions to fail. Holders can still renew their locks."
    } else {
        "Expect writes, acquisitions and renewals to fail."
    };
    let without_lock_service = if database.is_none() {
        "No lock can be acquired, and a lease that cannot be renewed ends with its TTL. Reads and \
         writes with a current token still work, and stale writes are still refused."
    } else {
        "No lock can be acquired."
    };
    let server = |role: &str, name: &str, problem: Option<String>, impact: &str| ServerHealth {
        role: role.into(),
        name: name.into(),
        impact: problem.is_some().then(|| impact.into()),
        problem,
        down_since: None,
        needs_migration: false,
    };
    let mut servers = vec![server(
        "database",
        locks.fences().service_name(),
        database,
        without_database,
    )];
    if let Some(service) = locks.service() {
        servers.push(server(
            "lock service",
            service.name(),
            lock_service,
            without_lock_service,
        ));
    }
    servers
}

impl From<JobStatus> for JobInfo {
    fn from(job: JobStatus) -> Self {
        Self {
            fence: job.fence.to_string(),
            state: job.state,
            last_success_at: job.last_success_at.and_then(rfc3339),
            last_run_at: rfc3339(job.last_run_at),
            last_outcome: job.last_ending.as_str().into(),
            exit_code: job.exit_code,
            label: job.label,
            longest_gap_ms: job.longest_gap.map(milliseconds),
            times: job.times.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<TroubledFence> for TroubledLeaseInfo {
    fn from(troubled: TroubledFence) -> Self {
        Self {
            fence: troubled.fence.to_string(),
            at: rfc3339(troubled.at),
            trouble: troubled.trouble,
            label: troubled.label,
            exit_code: troubled.exit_code,
            taken_over_at: troubled.taken_over_at.and_then(rfc3339),
            forced_by: troubled.forced_by,
            force_reason: troubled.force_reason,
        }
    }
}

impl From<TableRefusal> for TableRefusalInfo {
    fn from(refusal: TableRefusal) -> Self {
        Self {
            at: rfc3339(refusal.at),
            table: refusal.table,
            fence: refusal.fence,
            reason: refusal.reason,
            lost_fences: refusal.lost_fences,
        }
    }
}
