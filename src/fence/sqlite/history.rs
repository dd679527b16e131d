//! The history of fences in an SQLite file: the rules of `sql/history/`, in Rust.
//!
//! A lease is recorded in the transaction that releases it or replaces its token. Until then, `present` reads
//! it from the fence's row, even if it has expired.

use std::time::Duration;

use sqlx::{Row, SqliteConnection, sqlite::SqliteRow};

use super::{
    fence_row::{read_fence, select_fences},
    schedule,
    timestamps::{boot_clock, milliseconds, milliseconds_since_1970, now, read_time},
    unexpected,
};
use crate::{
    error::Error,
    fence::{Ending, ForceOptions, Holding, Outcome, Release, RunState},
    types::{
        name::FenceName,
        token::{Token, TokenDigest},
    },
};

/// A shorter lease that ended cleanly is left out, unless it is a job, or has replaced an expired one.
const MIN_KEPT_LEASE: Duration = Duration::from_secs(1);

/// The most entries of one fence with the same outcome: many successes do not push out a failure. The newest
/// job stays, too.
const MAX_ENTRIES_OF_A_FENCE: i64 = 100;

/// The most entries of all jobs, and of all other leases.
const MAX_ENTRIES: i64 = 50_000;

/// [`MAX_ENTRIES`] is enforced with one in this many entries, because counting them takes milliseconds.
const PRUNE_INTERVAL: i64 = 256;

/// How long after the next holder got its token a release still counts as clean.
const MAX_RELEASE_DELAY: Duration = Duration::from_secs(5);

/// Returns the lease whose token the fence's row has: held, or expired and not yet taken over. `run` is the
/// server run (`SqliteFile::server_run`), not the run of a job.
pub(super) async fn present(
    connection: &mut SqliteConnection,
    run: &str,
    fence: &FenceName,
) -> Result<Option<Holding>, Error> {
    let row = sqlx::query(select_fences!("where name = $1 and holder is not null"));
    let Some(row) = row.bind(fence.as_str()).fetch_optional(&mut *connection).await? else {
        return Ok(None);
    };
    let (found, granted_at) = (read_fence(&row, run)?, row.try_get::<i64, _>("granted_at")?);
    // A lease of another boot or copy ended at an unknown time, before this boot if it is that old.
    let expires_at: Option<i64> = row.try_get("expires_at")?;
    let expires_at = expires_at.filter(|_| row.try_get::<&str, _>("server_run").is_ok_and(|of| of == run));
    let expired_at = (now() - boot_clock() + expires_at.unwrap_or(0)).max(granted_at);
    let mut lease = Holding {
        fence: found.name,
        number: found.number,
        service: found.service,
        label: found.label,
        granted_at: read_time(granted_at)?,
        ended_at: (!found.is_held).then(|| read_time(expired_at)).transpose()?,
        ending: if found.is_held {
            Ending::Held
        } else {
            Ending::Expired
        },
        exit_code: None,
        is_job: row.try_get::<Option<i64>, _>("reserved_until")?.is_some() || found.scheduled_for.is_some(),
        taken_over_at: None,
        scheduled_for: found.scheduled_for,
        forced_by: None,
        force_reason: None,
    };
    if !found.is_held && is_completed(connection, &lease).await? {
        lease.ending = Ending::Released;
    }
    Ok(Some(lease))
}

/// Returns whether the last lease of a fence is a scheduled run whose success is stored. Such a run has
/// succeeded, however its lease ends. The time was due when the run began, so no other run has stored it.
async fn is_completed(connection: &mut SqliteConnection, lease: &Holding) -> Result<bool, Error> {
    let Some(time) = lease.scheduled_for else {
        return Ok(false);
    };
    Ok(schedule::run_state(connection, &lease.fence, time.into()).await? == RunState::Done)
}

/// Records a lease whose token is about to be replaced by that of another client.
pub(super) async fn record_takeover(connection: &mut SqliteConnection, lease: Holding) -> Result<(), Error> {
    let taken_over_at = Some(read_time(now())?);
    let lease = Holding {
        ending: Ending::Expired,
        taken_over_at,
        ..lease
    };
    insert(connection, &lease).await
}

/// Records a lease that is about to be released by force. One that has expired before keeps that ending.
pub(super) async fn record_force_release(
    connection: &mut SqliteConnection,
    mut lease: Holding,
) -> Result<(), Error> {
    if lease.ending == Ending::Held {
        lease.ending = Ending::Forced;
    }
    insert(connection, &lease).await
}

/// Adds to a recorded lease who has released it by force, and why.
pub(super) async fn add_force_note(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    number: i64,
    options: &ForceOptions,
) -> Result<(), Error> {
    sqlx::query("insert or replace into history_force select id, $3, $4 from history where fence = $1 and number = $2")
        .bind(fence.as_str()).bind(number).bind(&options.by).bind(&options.reason).execute(connection).await?;
    Ok(())
}

/// Corrects the entry of a lease whose lock was deleted by force, if the next holder's token arrived first.
pub(super) async fn correct_overtaken_force(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    number: i64,
    options: &ForceOptions,
) -> Result<(), Error> {
    let corrected = sqlx::query(
        "update history set outcome = 'forced', holder = null
          where fence = $1 and number = $2 and holder is not null and ended_at > $3",
    )
    .bind(fence.as_str())
    .bind(number)
    .bind(now() - milliseconds(MAX_RELEASE_DELAY))
    .execute(&mut *connection)
    .await?;
    if corrected.rows_affected() > 0 {
        add_force_note(connection, fence, number, options).await?;
    }
    Ok(())
}

/// Records a lease that its holder is about to release, unless the history leaves it out. The clean release
/// of a scheduled run also stores its success.
///
/// An expired lease of another lock service stays expired, unless the release gives a job its verdict. A
/// lease of this file can be renewed after its expiry, so it lasts until its release.
pub(super) async fn record_release(
    connection: &mut SqliteConnection,
    mut lease: Holding,
    token: &TokenDigest,
    release: Release,
) -> Result<(), Error> {
    if lease.ending == Ending::Expired
        && lease.service != "sqlite"
        && !lease.is_job
        && matches!(release, Release::Plain | Release::Job(Outcome::FAILED))
    {
        return insert(connection, &lease).await;
    }
    (lease.ending, lease.ended_at) = (Ending::Released, None);
    match release {
        Release::Unused => return Ok(()),
        Release::Plain if is_left_out(connection, &lease).await? => return Ok(()),
        Release::Plain => {}
        Release::Job(outcome) => {
            lease.exit_code = outcome.exit_code();
            lease.is_job |= lease.exit_code.is_some();
            if outcome != Outcome::Succeeded {
                lease.ending = Ending::Failed;
            }
        }
    }
    if lease.ending == Ending::Released && lease.scheduled_for.is_some() {
        schedule::succeed(connection, &lease.fence, token).await?;
    }
    insert(connection, &lease).await
}

/// Returns whether the history leaves out a lease that ends cleanly now.
async fn is_left_out(connection: &mut SqliteConnection, lease: &Holding) -> Result<bool, Error> {
    if lease.is_job || now() - milliseconds_since_1970(lease.granted_at) >= milliseconds(MIN_KEPT_LEASE) {
        return Ok(false);
    }
    // The successor of an expired lease is always kept. So if no entry follows the last expired lease, this
    // lease is its successor.
    let took_over = sqlx::query_scalar::<_, bool>(
        "select expired is not null and not exists (
                    select 1 from history
                     where fence = $1 and outcome in ('released', 'failed', 'forced') and number > expired)
           from (select max(number) as expired from history
                  where fence = $1 and outcome = 'expired' and number < $2)",
    );
    let took_over = took_over.bind(lease.fence.as_str()).bind(lease.number);
    Ok(!took_over.fetch_one(connection).await?)
}

/// Removes and returns the takeover of a lease whose release was only overtaken. A holder releases its lock
/// and its token at the same time, so the next holder's token may arrive first.
pub(super) async fn remove_overtaken(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    token: &Token,
) -> Result<Option<Holding>, Error> {
    let row = sqlx::query(
        "delete from history where fence = $1 and holder = $2 and ended_at > $3
             returning *, null as scheduled_for, null as forced_by, null as force_reason",
    )
    .bind(fence.as_str())
    .bind(&token.digest().hash[..])
    .bind(now() - milliseconds(MAX_RELEASE_DELAY))
    .fetch_optional(connection)
    .await?;
    let lease = row.as_ref().map(read_holding).transpose()?;
    Ok(lease.map(|lease| Holding {
        ending: Ending::Held,
        ended_at: None,
        taken_over_at: None,
        ..lease
    }))
}

/// Keeps [`remove_overtaken`] from removing the takeover of a lease whose lock was lost.
pub(super) async fn confirm_takeover(
    connection: &mut SqliteConnection,
    fence: &FenceName,
    token: &Token,
) -> Result<(), Error> {
    sqlx::query("update history set holder = null where fence = $1 and holder = $2")
        .bind(fence.as_str())
        .bind(&token.digest().hash[..])
        .execute(connection)
        .await?;
    Ok(())
}

/// Adds an entry, and deletes the oldest ones. A lease without an end ends now.
async fn insert(connection: &mut SqliteConnection, lease: &Holding) -> Result<(), Error> {
    let may_be_overtaken = lease.ending == Ending::Expired && lease.ended_at.is_none();
    let ending = if is_completed(connection, lease).await? {
        Ending::Released
    } else {
        lease.ending
    };
    let inserted = sqlx::query(
        "insert into history (fence, number, service, label, granted_at, ended_at, outcome, exit_code, job,
                              taken_over_at, holder)
         values ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10,
                 (select holder from current_token
                   where name = $1 and $11 and $2 not in (select s.number from schedule s where fence = $1)))",
    )
    .bind(lease.fence.as_str())
    .bind(lease.number)
    .bind(&lease.service)
    .bind(&lease.label)
    .bind(milliseconds_since_1970(lease.granted_at))
    .bind(lease.ended_at.map_or_else(now, milliseconds_since_1970))
    .bind(ending.as_str())
    .bind(lease.exit_code)
    .bind(lease.is_job)
    .bind(lease.taken_over_at.map(milliseconds_since_1970))
    .bind(may_be_overtaken)
    .execute(&mut *connection)
    .await?;
    if let Some(time) = lease.scheduled_for {
        sqlx::query("insert or replace into history_time (id, scheduled_for) values ($1, $2)")
            .bind(inserted.last_insert_rowid())
            .bind(time.microseconds())
            .execute(&mut *connection)
            .await?;
    }
    sqlx::query(
        "delete from history where id in (
            select id from history where fence = $1 and outcome = $2 order by number desc limit -1 offset $3)
            and id is not (select max(id) from history indexed by history_fence
                            where fence = $1 and outcome = $2 and job)",
    )
    .bind(lease.fence.as_str())
    .bind(ending.as_str())
    .bind(MAX_ENTRIES_OF_A_FENCE)
    .execute(&mut *connection)
    .await?;
    if inserted.last_insert_rowid() % PRUNE_INTERVAL == 0 {
        for is_job in [false, true] {
            sqlx::query(
                "delete from history where job = $1
                    and id <= (select id from history where job = $1 order by id desc limit 1 offset $2)",
            )
            .bind(is_job)
            .bind(MAX_ENTRIES)
            .execute(&mut *connection)
            .await?;
        }
    }
    Ok(())
}

/// Returns up to `limit` leases with numbers below `before`, newest first, beginning with the present one.
pub(super) async fn read(
    connection: &mut SqliteConnection,
    run: &str,
    fence: &FenceName,
    before: i64,
    limit: u32,
) -> Result<Vec<Holding>, Error> {
    let present = present(connection, run, fence)
        .await?
        .filter(|lease| lease.number < before);
    let rows = sqlx::query(
        "select * from history left join history_time using (id) left join history_force using (id)
              where fence = $1 and number < $2 order by number desc limit $3",
    )
    .bind(fence.as_str())
    .bind(present.as_ref().map_or(before, |lease| lease.number))
    .bind(limit)
    .fetch_all(connection)
    .await?;
    let leases = present.into_iter().map(Ok).chain(rows.iter().map(read_holding));
    leases.take(limit as usize).collect()
}

pub(super) async fn last_success(
    connection: &mut SqliteConnection,
    fence: &FenceName,
) -> Result<Option<Duration>, Error> {
    let ended_at: Option<Option<i64>> = sqlx::query_scalar(
        "select max(ended_at) filter (where outcome = 'released') from history indexed by history_fence
          where fence >= $1 and fence < $1 || '.slot-:'
            and (fence = $1 or fence > $1 || '.slot-0' and rtrim(fence, '0123456789') = $1 || '.slot-')
          group by job order by job desc",
    )
    .bind(fence.as_str())
    .fetch_optional(connection)
    .await?;
    let ended_at = ended_at.flatten();
    Ok(ended_at.map(|ended_at| Duration::from_millis((now() - ended_at).max(0).unsigned_abs())))
}

pub(super) fn read_name(row: &SqliteRow) -> Result<FenceName, Error> {
    row.try_get::<&str, _>("fence")?
        .parse()
        .map_err(|_| unexpected("a fence name"))
}

fn read_holding(row: &SqliteRow) -> Result<Holding, Error> {
    let taken_over_at: Option<i64> = row.try_get("taken_over_at")?;
    Ok(Holding {
        fence: read_name(row)?,
        number: row.try_get("number")?,
        service: row.try_get("service")?,
        label: row.try_get("label")?,
        granted_at: read_time(row.try_get("granted_at")?)?,
        ended_at: Some(read_time(row.try_get("ended_at")?)?),
        ending: Ending::from_name(row.try_get("outcome")?)?,
        exit_code: row.try_get("exit_code")?,
        is_job: row.try_get("job")?,
        forced_by: row.try_get("forced_by")?,
        force_reason: row.try_get("force_reason")?,
        taken_over_at: taken_over_at.map(read_time).transpose()?,
        scheduled_for: schedule::read_time(row.try_get("scheduled_for")?)?,
    })
}
