//! Filtered lists of fences and jobs in Postgres.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use sqlx::{AssertSqlSafe, Row, postgres::PgRow};

use super::{read_fence, read_name, read_time, schedule::read_scheduled_time, select_fences, unexpected};
use crate::{
    database::postgres::{self as database, PgQuery, PrimaryPool, Timestamp},
    error::Error,
    fence::{
        Ending, Fence, JobStatus, Listing, NameFilter, ScheduledTime, TableRefusal, TroubledFence,
        recent_times::TimeOutcome,
        rejections::{StoredRejection, read_rejection},
    },
    types::name::FenceName,
};

/// Returns the condition of a [`NameFilter`], which searches these columns.
fn matches(columns: &[&str]) -> String {
    let contains = |column| format!(r#"strpos(lower({column} collate "C"), lower($3 collate "C")) > 0"#);
    let search = Vec::from_iter(columns.iter().map(contains)).join(" or ");
    format!("(name ^@ any ($1) or name = any ($2)) and ({search})")
}

/// Binds the filter to `$1`, `$2` and `$3`, and the limit to `$4`.
fn filtered<'q>(query: &str, filter: &'q NameFilter, limit: u32) -> PgQuery<'q> {
    sqlx::query(AssertSqlSafe(query.to_owned()))
        .bind(&filter.prefixes)
        .bind(&filter.names)
        .bind(&filter.search)
        .bind(i64::from(limit))
}

pub(super) async fn search(
    pool: &PrimaryPool,
    filter: &NameFilter,
    is_held: Option<bool>,
    after: &str,
    limit: u32,
) -> Result<Vec<Fence>, Error> {
    let state = match is_held {
        Some(true) => "held",
        Some(false) => "not held",
        None => "true",
    };
    let matches = matches(&["name"]);
    let query = select_fences(&format!(
        "{state} and {matches} and name > $5 order by name limit $4"
    ));
    let rows = database::rows(pool, || filtered(&query, filter, limit).bind(after));
    rows.await?.iter().map(read_fence).collect()
}

pub(super) async fn longest_held(
    pool: &PrimaryPool,
    filter: &NameFilter,
    awaited: &[String],
    limit: u32,
) -> Result<Listing<Fence>, Error> {
    let matches = matches(&["name", "label"]);
    let in_use = select_fences(&format!(
        "(held or reserved_until > fencegate.clock()) and {matches}"
    ));
    let query = format!(
        "select *, count(*) filter (where held) over () as total from ({in_use}) in_use
          order by held desc,
                   name in (select unnest($5::text[]) union select fencegate.awaited_fences()) desc,
                   granted_at, name
          limit $4"
    );
    let rows = database::rows(pool, || filtered(&query, filter, limit).bind(awaited)).await?;
    read_listing(&rows, read_fence)
}

pub(super) async fn jobs_without_token(
    pool: &PrimaryPool,
    filter: &NameFilter,
    limit: u32,
) -> Result<Vec<FenceName>, Error> {
    let matches = matches(&["name"]);
    let query =
        format!("select name from fencegate.jobs_without_token() where {matches} order by name limit $4");
    let rows = database::rows(pool, || filtered(&query, filter, limit)).await?;
    rows.iter().map(|row| read_name(row, "name")).collect()
}

pub(super) async fn count_waiters(pool: &PrimaryPool, fences: &[&str]) -> Result<Vec<Option<u64>>, Error> {
    let query = "select fencegate.count_waiters(name)
                   from unnest($1::text[]) with ordinality as f (name, n) order by n";
    let rows = database::rows(pool, || sqlx::query(query).bind(fences)).await?;
    let count = |row: &PgRow| {
        let count: Option<i32> = row.try_get(0)?;
        Ok(count.map(|count| count.unsigned_abs().into()))
    };
    rows.iter().map(count).collect()
}

pub(super) async fn troubled(
    pool: &PrimaryPool,
    filter: &NameFilter,
    limit: u32,
) -> Result<Vec<TroubledFence>, Error> {
    let matches = matches(&["name", "label"]);
    // The inner sort lets Postgres stop its lookups in the history at the limit.
    let query = format!(
        r#"select *
             from (select name collate "C", at, trouble from fencegate.troubled_leases() order by at desc) lease
             left join lateral (
                 select label, exit_code, taken_over_at, forced_by, force_reason from fencegate.history h
                  where h.fence = lease.name and h.outcome = lease.trouble
                  order by h.ended_at desc limit 1) h on true
            where {matches} order by at desc limit $4"#
    );
    let rows = database::rows(pool, || filtered(&query, filter, limit)).await?;
    let read = |row: &PgRow| {
        Ok(TroubledFence {
            fence: read_name(row, "name")?,
            at: row.try_get::<Timestamp, _>("at")?.0,
            trouble: row.try_get("trouble")?,
            label: row.try_get::<Option<_>, _>("label")?.unwrap_or_default(),
            exit_code: row.try_get("exit_code")?,
            taken_over_at: read_time(row, "taken_over_at")?,
            forced_by: row.try_get("forced_by")?,
            force_reason: row.try_get("force_reason")?,
        })
    };
    rows.iter().map(read).collect()
}

pub(super) async fn recent_rejections(
    pool: &PrimaryPool,
    filter: &NameFilter,
    limit: u32,
) -> Result<Vec<StoredRejection>, Error> {
    let matches = matches(&["name", "client"]);
    let query = format!(
        "select *, (extract(epoch from late) * 1000)::bigint as late_ms
           from (select distinct on (name) *
                   from (select *, fence as name from fencegate.rejections order by id desc limit 5000) newest
                  where at > fencegate.clock() - interval '24 hours' and name <> '' and {matches}
                  order by name, source = 'report', id desc) of_each_fence
          order by source = 'report', at desc limit $4"
    );
    let rows = database::rows(pool, || filtered(&query, filter, limit)).await?;
    rows.iter().map(read_rejection).collect()
}

pub(super) async fn table_refusals(pool: &PrimaryPool, limit: u32) -> Result<Vec<TableRefusal>, Error> {
    let limit = i32::try_from(limit).unwrap_or(i32::MAX);
    let query = || sqlx::query("select * from fencegate.table_refusals($1)").bind(limit);
    let rows = database::rows(pool, query).await?;
    let read = |row: &PgRow| {
        Ok(TableRefusal {
            at: row.try_get::<Timestamp, _>("at")?.0,
            table: row.try_get("protected_table")?,
            fence: row.try_get("fence")?,
            reason: row.try_get("reason")?,
            lost_fences: row.try_get("lost_fences")?,
        })
    };
    rows.iter().map(read).collect()
}

pub(super) async fn jobs(
    pool: &PrimaryPool,
    filter: &NameFilter,
    limit: u32,
) -> Result<Listing<JobStatus>, Error> {
    let query = "
        with job as (select * from fencegate.jobs($1, $2, $3) with ordinality)
        select *, extract(epoch from longest_gap)::float8 as gap_seconds, count(*) over () as total
          from job, (select array_agg(state) as states, array_agg(count) as counts
                       from (select state, count(*) from job group by state) counted) by_state
         order by ordinality limit $4";
    let rows = database::rows(pool, || filtered(query, filter, limit)).await?;
    let mut jobs = read_listing(&rows, read_job)?;
    if let Some(row) = rows.first() {
        let states: Vec<String> = row.try_get("states")?;
        let counts: Vec<i64> = row.try_get("counts")?;
        let counts = counts.into_iter().map(i64::unsigned_abs);
        jobs.by_state = states.into_iter().zip(counts).collect();
    }
    let names: Vec<_> = jobs.first.iter().map(|job| job.fence.to_string()).collect();
    let mut times = recent_times(pool, &names).await?;
    for job in &mut jobs.first {
        job.times = times.remove(job.fence.as_str()).unwrap_or_default();
    }
    Ok(jobs)
}

/// Returns the latest scheduled times of these jobs, oldest first.
pub(super) async fn recent_times(
    pool: &PrimaryPool,
    fences: &[String],
) -> Result<HashMap<String, Vec<(ScheduledTime, TimeOutcome)>>, Error> {
    let rows = database::rows(pool, || {
        sqlx::query(
            "select fence, scheduled_for, outcome from unnest($1::text[]) fence, fencegate.recent_times(fence)
              order by scheduled_for",
        )
        .bind(fences)
    });
    let mut times = HashMap::<String, Vec<_>>::new();
    for row in rows.await? {
        let outcome = TimeOutcome::from_name(row.try_get("outcome")?);
        let time = read_scheduled_time(&row, "scheduled_for")?.zip(outcome);
        let time = time.ok_or_else(|| unexpected("a scheduled time"))?;
        times.entry(row.try_get("fence")?).or_default().push(time);
    }
    Ok(times)
}

fn read_listing<T>(rows: &[PgRow], read: impl Fn(&PgRow) -> Result<T, Error>) -> Result<Listing<T>, Error> {
    let total: i64 = rows.first().map_or(Ok(0), |row| row.try_get("total"))?;
    Ok(Listing {
        first: rows.iter().map(read).collect::<Result<_, _>>()?,
        total: total.unsigned_abs(),
        by_state: BTreeMap::new(),
    })
}

fn read_job(row: &PgRow) -> Result<JobStatus, Error> {
    let gap_seconds: Option<f64> = row.try_get("gap_seconds")?;
    Ok(JobStatus {
        fence: read_name(row, "fence")?,
        state: row.try_get("state")?,
        last_success_at: read_time(row, "last_success_at")?,
        last_run_at: row.try_get::<Timestamp, _>("last_run_at")?.0,
        last_ending: Ending::from_name(row.try_get("last_outcome")?)?,
        exit_code: row.try_get("exit_code")?,
        label: row.try_get::<Option<_>, _>("label")?.unwrap_or_default(),
        longest_gap: gap_seconds.map(Duration::from_secs_f64),
        times: Vec::new(),
    })
}
