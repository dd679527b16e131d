//! The scheduled times of jobs in Postgres: calls of the functions in `sql/jobs/`.

use sqlx::{FromRow, PgExecutor, PgTransaction, Row, postgres::PgRow};

use super::{read_time, unexpected};
use crate::{
    database::{
        SqlState,
        postgres::{self as database, PrimaryPool},
    },
    error::Error,
    fence::{
        FencedTransaction, JobTransaction, Outcome, RunEnd, RunRequest, RunState, ScheduledTime, Verdict,
    },
    types::{name::FenceName, token::Token},
};

pub(super) async fn done_for(pool: &PrimaryPool, fence: &FenceName) -> Result<Option<ScheduledTime>, Error> {
    let row = database::one(pool, || {
        sqlx::query("select fencegate.done_for($1)").bind(fence.as_str())
    });
    read_scheduled_time(&row.await?, "done_for")
}

pub(super) async fn run_state(
    pool: &PrimaryPool,
    fence: &FenceName,
    run: RunRequest,
) -> Result<RunState, Error> {
    let row = database::one(pool, || {
        sqlx::query("select fencegate.run_state($1, $2::timestamptz, $3)")
            .bind(fence.as_str())
            .bind(run.time.to_string())
            .bind(run.backfill)
    });
    Ok(RunState::from_name(row.await?.try_get(0)?)?)
}

pub(super) async fn begin_run(
    pool: &PrimaryPool,
    fence: &FenceName,
    token: &Token,
    run: RunRequest,
) -> Result<bool, Error> {
    let statement = "select fencegate.begin_run($1, $2, $3::timestamptz, backfill => $4, exactly_once => $5)";
    let row = database::run_alone(pool, || {
        sqlx::query(statement)
            .bind(fence.as_str())
            .bind(token.expose())
            .bind(run.time.to_string())
            .bind(run.backfill)
            .bind(run.exactly_once)
    });
    Ok(row.await?.try_get(0)?)
}

pub(super) async fn end_run(
    pool: &PrimaryPool,
    fence: &FenceName,
    token: &Token,
    outcome: Outcome,
) -> Result<RunEnd, Error> {
    let row = database::run_alone(pool, || {
        sqlx::query("select verdict, reason, lease from fencegate.end_run($1, $2, $3, $4)")
            .bind(fence.as_str())
            .bind(token.expose())
            .bind(outcome != Outcome::Succeeded)
            .bind(outcome.exit_code())
    });
    let row = row.await?;
    let (verdict, reason, lease): (&str, _, &str) = FromRow::from_row(&row)?;
    let has_succeeded = verdict == "succeeded";
    let was_held = lease == "released";
    let verdict = Verdict::from_reason(reason).unwrap_or(Verdict::without_reason(has_succeeded, outcome));
    Ok(RunEnd { verdict, was_held })
}

pub(super) async fn reopen(
    pool: &PrimaryPool,
    fence: &FenceName,
    time: ScheduledTime,
) -> Result<bool, Error> {
    let row = database::run_alone(pool, || {
        sqlx::query("select fencegate.reopen($1, $2::timestamptz)")
            .bind(fence.as_str())
            .bind(time.to_string())
    });
    Ok(row.await?.try_get(0)?)
}

/// Stores the success of a scheduled run in the open transaction of this connection.
pub(crate) async fn complete(
    connection: impl PgExecutor<'_>,
    fence: &FenceName,
    token: &Token,
) -> Result<(), Error> {
    // Behind a pooler, the next transaction has another session, which lacks the prepared statement.
    let query = sqlx::query("select fencegate.complete($1, $2)").persistent(false);
    let query = query.bind(fence.as_str()).bind(token.expose());
    match query.execute(connection).await {
        Ok(_) => Ok(()),
        Err(error) if SqlState::AlreadyCompleted.matches(&error) => {
            Err(Error::AlreadyCompleted(fence.clone()))
        }
        Err(error) => Err(error.into()),
    }
}

impl JobTransaction for PgTransaction<'_> {
    async fn complete_run(&mut self, fence: &FenceName, token: &Token) -> Result<(), Error> {
        complete(&mut **self, fence, token).await
    }
}

impl JobTransaction for FencedTransaction<PgTransaction<'_>> {
    async fn complete_run(&mut self, fence: &FenceName, token: &Token) -> Result<(), Error> {
        complete(&mut **self, fence, token).await
    }
}

pub(super) fn read_scheduled_time(row: &PgRow, column: &str) -> Result<Option<ScheduledTime>, Error> {
    let time = read_time(row, column)?.map(ScheduledTime::try_from);
    time.transpose().map_err(|_| unexpected("a scheduled time"))
}
