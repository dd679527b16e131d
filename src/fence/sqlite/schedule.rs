//! The scheduled times of jobs in an SQLite file: the rules of `sql/jobs/`, in Rust.

use std::time::Duration;

use sqlx::SqliteConnection;

use super::{
    timestamps::{milliseconds, now},
    unexpected,
};
use crate::{
    database::{DatabaseError, sqlite::SqliteTransaction},
    error::{Error, Refusal, RefusalReason},
    fence::{FencedTransaction, JobTransaction, Outcome, RunRequest, RunState, ScheduledTime, Verdict},
    types::{
        name::FenceName,
        token::{Token, TokenDigest},
    },
};

/// How long a success is kept after it was stored, within [`MAX_RECORDS`].
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// How many of a job's latest successes are kept, whatever their age.
const MIN_RECORDS: i64 = 1000;
const MAX_RECORDS: i64 = 100_000;

/// Pruning reads all successes of a job, so only one in this many runs does it.
const PRUNE_INTERVAL: i64 = 1000;

pub(super) fn read_time(microseconds: Option<i64>) -> Result<Option<ScheduledTime>, Error> {
    let time = microseconds.map(|microseconds| ScheduledTime::from_microseconds(microseconds.into()));
    time.transpose().map_err(|_| unexpected("a scheduled time"))
}

pub(super) async fn done_for(
    connection: &mut SqliteConnection,
    fence: &FenceName,
) -> Result<Option<ScheduledTime>, Error> {
    let query =
        sqlx::query_scalar("select max(scheduled_for) from scheduled_run where fence = $1 and is_done");
    read_time(query.bind(fence.as_str()).fetch_one(connection).await?)
}

pub(super) async fn run_state(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    run: RunRequest,
) -> Result<RunState, Error> {
    let query = sqlx::query_scalar::<_, String>(
        "with record as not materialized (select * from scheduled_run where fence = $1)
         select case
             when exists (select 1 from record where scheduled_for = $2)
             then (select iif(is_done, 'done', 'due') from record where scheduled_for = $2)
             when exists (select 1 from scheduled_run indexed by scheduled_run_first
                           where fence = $1 and scheduled_for > $2 and is_first)
             then 'unknown'
             when not $3 and exists (select 1 from record where scheduled_for > $2 and is_done)
             then 'superseded'
             else 'due' end",
    );
    let query = query.bind(fence.as_str()).bind(run.time.microseconds());
    let state = query.bind(run.backfill).fetch_one(connection).await?;
    Ok(RunState::from_name(&state)?)
}

/// Notes that the lease with this token is the run for a time.
pub(super) async fn begin(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    token: &TokenDigest,
    run: RunRequest,
) -> Result<(), Error> {
    let query = sqlx::query(
        "insert into schedule (fence, number, begun_for) values ($1, $2, $3)
         on conflict (fence) do update set number = excluded.number, begun_for = excluded.begun_for",
    );
    let query = query
        .bind(fence.as_str())
        .bind(token.number)
        .bind(run.time.microseconds());
    query.execute(&mut *connection).await?;
    let query = sqlx::query_scalar::<_, i64>(
        "insert into latest_run (fence, holder, exactly_once) values ($1, $2, $3)
         on conflict do update set holder = $2, exactly_once = $3, reason = null, run_count = run_count + 1
         returning run_count",
    );
    let query = query
        .bind(fence.as_str())
        .bind(&token.hash[..])
        .bind(run.exactly_once);
    if query.fetch_one(&mut *connection).await? % PRUNE_INTERVAL == 0 {
        prune(connection, fence).await?;
    }
    Ok(())
}

/// Stores the success of the lease with this token. Returns `false` if that is no scheduled run.
pub(super) async fn succeed(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    token: &TokenDigest,
) -> Result<bool, Error> {
    let stored = sqlx::query(
        "insert into scheduled_run (fence, scheduled_for, is_done, is_first, holder)
         select fence, begun_for, true, false, $3 from schedule where fence = $1 and number = $2
         on conflict do update set is_done = true, holder = excluded.holder",
    );
    let stored = stored
        .bind(fence.as_str())
        .bind(token.number)
        .bind(&token.hash[..]);
    if stored.execute(&mut *connection).await?.rows_affected() == 0 {
        return Ok(false);
    }
    let query = sqlx::query(
        "insert or replace into success_time select fence, begun_for, $2 from schedule where fence = $1",
    );
    query
        .bind(fence.as_str())
        .bind(now())
        .execute(&mut *connection)
        .await?;
    Ok(true)
}

/// Stores the success of a run in a transaction that has entered its fence. Returns `false` if the lease is
/// no scheduled run. After [`Error::AlreadyCompleted`], the transaction cannot commit.
pub async fn complete(
    transaction: &mut SqliteTransaction,
    fence: &FenceName,
    token: &TokenDigest,
) -> Result<bool, Error> {
    if !transaction.completed_runs.contains(&token.hash) && has_succeeded(transaction, fence, token).await? {
        let error = Error::AlreadyCompleted(fence.clone());
        transaction.abort_cause = Some(error.to_string());
        return Err(error);
    }
    transaction.completed_runs.push(token.hash);
    succeed(transaction, fence, token).await
}

impl JobTransaction for FencedTransaction<SqliteTransaction> {
    async fn complete_run(&mut self, fence: &FenceName, token: &Token) -> Result<(), Error> {
        // The transaction may have entered only other fences.
        let token = token.digest();
        let row = sqlx::query_as("select number, holder is $2 from current_token where name = $1");
        let row = row.bind(fence.as_str()).bind(&token.hash[..]);
        match row.fetch_optional(&mut **self).await? {
            Some((_, true)) if complete(&mut self.transaction, fence, &token).await? => Ok(()),
            Some((_, true)) => Err(DatabaseError::Refused(format!(
                "fence \"{fence}\": this lease has no scheduled time. Only a run of once_for can be completed"
            ))
            .into()),
            row => Err(Error::Refused(Box::new(Refusal {
                reason: RefusalReason::Stale,
                fence: fence.clone(),
                presented: token.number,
                current: row.map(|(number, _): (i64, bool)| number),
            }))),
        }
    }
}

/// Decides and stores the verdict on a job whose lease this transaction ends, as `sql/jobs/end_run.sql` does.
/// A verdict that is already stored wins. No write can be open, because this transaction has the file to
/// itself.
pub(super) async fn decide_verdict(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    token: &TokenDigest,
    outcome: Outcome,
    is_held: bool,
) -> Result<Verdict, Error> {
    let query =
        sqlx::query_as("select exactly_once, reason from latest_run where fence = $1 and holder = $2");
    let query = query.bind(fence.as_str()).bind(&token.hash[..]);
    let (exactly_once, reason): (bool, Option<String>) =
        query.fetch_optional(&mut *connection).await?.unwrap_or_default();
    if let Some(first) = reason.as_deref().and_then(Verdict::from_reason) {
        return Ok(first);
    }
    let verdict = if has_succeeded(connection, fence, token).await? {
        Verdict::Completed
    } else if outcome != Outcome::Succeeded {
        Verdict::WorkFailed
    } else if !is_held {
        Verdict::LeaseLost
    } else if exactly_once {
        Verdict::NotCompleted
    } else {
        Verdict::Returned
    };
    // A run without a scheduled time has no row yet.
    let query = sqlx::query(if is_held {
        "insert into latest_run (fence, holder, exactly_once, reason) values ($1, $2, false, $3)
         on conflict do update set holder = $2, reason = $3"
    } else {
        "update latest_run set reason = $3 where fence = $1 and holder = $2"
    });
    let query = query
        .bind(fence.as_str())
        .bind(&token.hash[..])
        .bind(verdict.reason());
    query.execute(connection).await?;
    Ok(verdict)
}

async fn has_succeeded(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    token: &TokenDigest,
) -> Result<bool, Error> {
    let query = sqlx::query_scalar(
        "select exists (select 1 from scheduled_run indexed by scheduled_run_holder
                         where fence = $1 and holder = $2)",
    );
    let query = query.bind(fence.as_str()).bind(&token.hash[..]);
    Ok(query.fetch_one(connection).await?)
}

/// Makes a time due again.
pub(super) async fn reopen(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    time: ScheduledTime,
) -> Result<(), Error> {
    let query = sqlx::query(
        "insert into scheduled_run (fence, scheduled_for, is_done, is_first) values ($1, $2, false, false)
         on conflict do update set is_done = false, holder = null",
    );
    let query = query.bind(fence.as_str()).bind(time.microseconds());
    query.execute(connection).await?;
    Ok(())
}

/// Forgets the successes for times more than `MAX_LEAD` ahead, which would supersede every run until then.
pub(super) async fn forget_future(connection: &mut SqliteConnection, fence: &FenceName) -> Result<(), Error> {
    let limit = (now() + milliseconds(ScheduledTime::MAX_LEAD)) * 1000;
    let query = sqlx::query("delete from scheduled_run where fence = $1 and scheduled_for > $2");
    let query = query.bind(fence.as_str()).bind(limit);
    query.execute(connection).await?;
    Ok(())
}

/// Deletes the oldest successes. The records of the job then begin at the oldest one that stays.
async fn prune(connection: &mut SqliteConnection, fence: &FenceName) -> Result<(), Error> {
    let first = sqlx::query_scalar::<_, i64>(
        "update scheduled_run set is_first = true
          where fence = $1 and scheduled_for = (
              select max(scheduled_for)
                from (select scheduled_for, row_number() over (order by scheduled_for desc) as rank
                        from scheduled_run where fence = $1 and is_done)
               where rank > $2
                  or rank > $3 and (scheduled_for >= (select min(scheduled_for) from success_time
                                                       where fence = $1 and stored_at > $4)) is not true)
         returning scheduled_for",
    );
    let first = first.bind(fence.as_str()).bind(MAX_RECORDS).bind(MIN_RECORDS);
    let first = first.bind(now() - milliseconds(RETENTION));
    if let Some(first) = first.fetch_optional(&mut *connection).await? {
        let query =
            sqlx::query("delete from scheduled_run where fence = $1 and scheduled_for < $2 and is_done");
        query.bind(fence.as_str()).bind(first).execute(connection).await?;
    }
    Ok(())
}
