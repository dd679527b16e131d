//! Fences in Postgres: calls of the functions in `sql/`.

pub(crate) mod enter_session;
pub(crate) mod fenced_transaction;
mod listing;
mod protections;
pub(crate) mod schedule;

use std::{fmt, time::Duration};

use async_trait::async_trait;
use futures::stream::BoxStream;
use sqlx::{
    AssertSqlSafe, FromRow, PgConnection, Row,
    postgres::{PgRow, types::PgInterval},
    types::Uuid,
};
use time::OffsetDateTime;
use tokio::sync::OnceCell;

pub use self::fenced_transaction::enter;
use super::{
    AcquireRequest, Acquisition, Ending, Fence, FenceAdmin, FenceState, Fences, ForceOptions, Holding,
    JobStatus, Jobs, Listing, LostProtection, NameFilter, Outcome, ProtectedTable, Refusal, RefusalReason,
    Release, RunEnd, RunRequest, RunState, ScheduledTime, ShareAdvice, ShareRequest, TableRefusal,
    TakeCondition, TakeRequest, TroubledFence,
    lease_batches::{LeaseBatches, Replacement},
    notifications::Notifications,
    recent_times::TimeOutcome,
    rejections::{Rejection, StoredRejection},
};
use crate::{
    database::{
        DatabaseError, DatabaseId, QueueDeadline,
        postgres::{self as database, Timestamp},
    },
    error::Error,
    text,
    types::{
        name::FenceName,
        token::{Nonce, Secret, Token, TokenDigest},
    },
};

/// Terminates a lease's writers with the caller's rights. `fencegate.force_release` has only those of the
/// schema's owner, who may not signal a login that has assumed its role.
const END_OWN_WRITERS: &str = "
    select fencegate.end_own_sessions(fencegate.token_lock(t.holder)::text) from fencegate.current_token t
     where t.name = $1 collate \"C\" and t.number = coalesce($2, t.number)";

/// The fences in a Postgres database.
#[derive(Clone)]
pub struct PostgresFences {
    pool: database::PrimaryPool,
    /// The part of the pool that acquisitions may use, so that a crowd of them leaves connections to holders.
    acquisitions: database::PrimaryPool,
    batches: LeaseBatches,
    notifications: Notifications,
    id: OnceCell<DatabaseId>,
}

impl PostgresFences {
    /// Uses this pool. Does not connect yet.
    pub fn new(pool: impl Into<database::PrimaryPool>) -> Self {
        let pool = pool.into().for_current_schema();
        Self {
            acquisitions: pool.for_acquisitions(),
            batches: LeaseBatches::new(pool.clone()),
            notifications: Notifications::new(pool.clone()),
            id: OnceCell::new(),
            pool,
        }
    }

    /// Requests any slot of a fence, in one queue with the other waiters for its slots.
    async fn acquire_slot(
        &self,
        request: &AcquireRequest,
        slots: u32,
        deadline: QueueDeadline,
    ) -> Result<Acquisition, Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            sqlx::query(
                "select token, fence, extract(epoch from pause)::float8 as pause
                   from fencegate.acquire_slot($1, $2, $3, $4, $5, $6)",
            )
            .bind(request.fence.as_str())
            .bind(i32::try_from(slots).unwrap_or(i32::MAX))
            .bind(database::whole_microseconds(request.ttl))
            .bind(&request.label)
            .bind(Uuid::from_bytes(request.nonce.0))
            .bind(request.waits.unwrap_or(false))
        });
        let row = row.await?;
        Ok(match read_token(&row)? {
            Some(token) => Acquisition::Granted(read_name(&row, "fence")?, token),
            None => Acquisition::NotGranted {
                number: request.over,
                pause: read_pause(&row)?,
            },
        })
    }

    /// Returns a page of the fences that fulfil `condition`, which must be empty or end with `and`.
    async fn list(
        &self,
        condition: &'static str,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<Vec<Fence>, Error> {
        let query = select_fences(&format!(
            "{condition} name >= $1 and starts_with(name, $1) and name > $2 order by name limit $3"
        ));
        let rows = database::rows(&self.pool, || {
            sqlx::query(AssertSqlSafe(query.clone()))
                .bind(prefix)
                .bind(after)
                .bind(i64::from(limit))
        });
        rows.await?.iter().map(read_fence).collect()
    }
}

impl fmt::Debug for PostgresFences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresFences").finish_non_exhaustive()
    }
}

#[async_trait]
impl Fences for PostgresFences {
    fn service_name(&self) -> &'static str {
        "postgres"
    }

    fn postgres_pool(&self) -> Option<&database::PrimaryPool> {
        Some(&self.pool)
    }

    fn is_short_of_connections(&self) -> bool {
        self.pool.is_short_of_connections()
    }

    fn acquisition_connections(&self) -> usize {
        self.pool.limits().acquisitions
    }

    fn has_queue(&self) -> bool {
        true
    }

    async fn suspend_waiter(
        &self,
        fence: &FenceName,
        nonce: &Nonce,
        deadline: QueueDeadline,
    ) -> Option<Duration> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            sqlx::query("select extract(epoch from fencegate.suspend_waiter($1, $2))::float8")
                .bind(fence.as_str())
                .bind(Uuid::from_bytes(nonce.0))
        });
        let seconds = row.await.ok()?.try_get(0).ok()?;
        Duration::try_from_secs_f64(seconds).ok()
    }

    async fn note_waiting_run(
        &self,
        fence: &FenceName,
        waiter: Uuid,
        waits: bool,
        deadline: QueueDeadline,
    ) -> Result<(), Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let noted = database::run_alone(&pool, || {
            sqlx::query("select fencegate.note_waiting_run($1, $2, $3)")
                .bind(fence.as_str())
                .bind(waiter)
                .bind(waits)
        });
        noted.await?;
        Ok(())
    }

    fn notifications(&self, nonce: &Nonce) -> BoxStream<'static, ()> {
        self.notifications.subscribe(nonce)
    }

    async fn fence(&self, fence: &FenceName) -> Result<Option<Fence>, Error> {
        let row = database::optional(&self.pool, || {
            sqlx::query(AssertSqlSafe(select_fences("name = $1"))).bind(fence.as_str())
        });
        row.await?.map(|row| read_fence(&row)).transpose()
    }

    async fn database_id(&self) -> Result<DatabaseId, Error> {
        let id = self.id.get_or_try_init(|| DatabaseId::read(&self.pool));
        Ok(id.await?.clone())
    }

    async fn state(&self, fence: &FenceName, deadline: QueueDeadline) -> Result<FenceState, Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            sqlx::query("select number, server_run, generation from fencegate.fence_state($1)")
                .bind(fence.as_str())
        })
        .await?;
        Ok(read_state(&row)?)
    }

    /// The secret is random. The server run is not, and it changes at a restart, which a lock outlasts.
    async fn state_with_secret(&self, fence: &FenceName) -> Result<(FenceState, String), Error> {
        // The join does not see a row that `fence_state` has just inserted.
        let statement = "
            select s.number, s.server_run, s.generation,
                   coalesce(t.external_secret, t.generation, s.generation)::text as secret
              from fencegate.fence_state($1) s left join fencegate.current_token t on t.name = $1";
        let row = database::run_alone(&self.acquisitions, || sqlx::query(statement).bind(fence.as_str()));
        let row = row.await?;
        Ok((read_state(&row)?, row.try_get("secret")?))
    }

    async fn acquire(&self, request: &AcquireRequest, deadline: QueueDeadline) -> Result<Acquisition, Error> {
        if let Some(slots) = request.slots {
            return self.acquire_slot(request, slots, deadline).await;
        }
        // A reservation has no queue, because clients do not wait for a job that another machine has run.
        let waits = request.waits.filter(|_| request.once.is_none());
        let statement = match waits {
            None => {
                "select token, null::float8 as pause, case when token is null then (select number from fencegate.fence_state($1)) end as number
                   from fencegate.acquire($1, $2, $3, $4, $5, $6) token"
            }
            Some(_) => {
                "select tokens[1] as token, extract(epoch from pause)::float8 as pause,
                        case when tokens is null then (select number from fencegate.fence_state($1)) end as number
                   from fencegate.acquire_many(array[$1], $2, $3, $4, over => $5, waits => $6)"
            }
        };
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            let query = sqlx::query(statement)
                .bind(request.fence.as_str())
                .bind(database::whole_microseconds(request.ttl))
                .bind(&request.label)
                .bind(Uuid::from_bytes(request.nonce.0))
                .bind(request.over);
            match waits {
                None => query.bind(request.once.map(database::whole_microseconds)),
                Some(waits) => query.bind(waits),
            }
        });
        let row = row.await?;
        Ok(match read_token(&row)? {
            Some(token) => Acquisition::Granted(request.fence.clone(), token),
            None => Acquisition::NotGranted {
                number: row.try_get("number")?,
                pause: self.notifications.stretch(read_pause(&row)?),
            },
        })
    }

    /// Renews the expiry time with the TTL in the row, even without `lock_ttl`.
    async fn repeat_grant(
        &self,
        fence: &FenceName,
        nonce: &Nonce,
        _lock_ttl: Option<Duration>,
        deadline: QueueDeadline,
    ) -> Result<Option<Token>, Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            sqlx::query("select fencegate.repeat_grant($1, $2)")
                .bind(fence.as_str())
                .bind(Uuid::from_bytes(nonce.0))
        });
        read_token(&row.await?)
    }

    async fn repeat_slot_grant(
        &self,
        name: &FenceName,
        nonce: &Nonce,
        deadline: QueueDeadline,
    ) -> Result<Option<FenceName>, Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            sqlx::query("select fencegate.repeat_slot_grant($1, $2)")
                .bind(name.as_str())
                .bind(Uuid::from_bytes(nonce.0))
        });
        let slot: Option<String> = row.await?.try_get(0)?;
        slot.as_deref().map(parse_name).transpose()
    }

    async fn require_fence_count(&self, count: usize) -> Result<(), Error> {
        let query = || sqlx::query("select fencegate.require_fence_count($1)").bind(to_int(count));
        database::one(&self.pool, query).await?;
        Ok(())
    }

    async fn share(&self, request: &ShareRequest) -> Result<ShareAdvice, Error> {
        let row = database::one(&self.acquisitions, || {
            sqlx::query("select quota, free from fencegate.share($1, $2, $3, $4, $5)")
                .bind(request.slot.as_str())
                .bind(to_int(request.total))
                .bind(to_int(request.held))
                .bind(database::column(&request.candidates, FenceName::as_str))
                .bind(request.sits_out)
        });
        let (quota, free): (Option<i32>, Vec<String>) = FromRow::from_row(&row.await?)?;
        Ok(ShareAdvice {
            quota: quota.and_then(|quota| quota.try_into().ok()),
            free: free
                .iter()
                .map(|name| parse_name(name))
                .collect::<Result<_, _>>()?,
        })
    }

    async fn record_delivery(&self, fence: &FenceName, nonce: &Nonce, attempt: Uuid) -> Result<bool, Error> {
        let row = database::run_alone(&self.acquisitions, || {
            sqlx::query("select fencegate.record_delivery($1, $2, $3)")
                .bind(fence.as_str())
                .bind(Uuid::from_bytes(nonce.0))
                .bind(attempt)
        });
        Ok(row.await?.try_get(0)?)
    }

    async fn cancel_delivery(
        &self,
        fence: &FenceName,
        nonce: &Nonce,
        attempt: Uuid,
    ) -> Result<Option<Token>, Error> {
        let row = database::run_alone(&self.acquisitions, || {
            sqlx::query("select fencegate.cancel_delivery($1, $2, $3)")
                .bind(fence.as_str())
                .bind(Uuid::from_bytes(nonce.0))
                .bind(attempt)
        });
        read_token(&row.await?)
    }

    async fn take(&self, request: &TakeRequest<'_>, deadline: QueueDeadline) -> Result<Option<Token>, Error> {
        let (number, over) = match request.condition {
            TakeCondition::Above(number) => (Some(number), None),
            TakeCondition::Over(number) => (None, Some(number)),
        };
        let generation: Uuid = request
            .before
            .generation
            .parse()
            .map_err(|_| unexpected("a generation"))?;
        let nonce = Uuid::from_bytes(request.nonce.0);
        let next = Token {
            number: number.or(over.map(|over| over + 1)).unwrap_or_default(),
            secret: Secret::new(request.nonce, &request.before.server_run),
        };
        let replacement = Replacement {
            fence: request.fence.to_string(),
            number: Some(next.number),
            server_run: Some(request.before.server_run.clone()),
            generation: Some(generation),
            service: Some(request.service),
            label: Some(request.label.to_owned()),
            nonce: Some(nonce),
            ttl: request.ttl,
            ..Replacement::default()
        };
        if request.once.is_none() && self.batches.replace(replacement).await {
            return Ok(Some(next));
        }
        let pool = self.acquisitions.with_queue_deadline(deadline);
        let row = database::run_alone(&pool, || {
            sqlx::query("select fencegate.take($1, $2, $3, $4, $5, $6, $7, $8, $9, ttl => $10)")
                .bind(request.fence.as_str())
                .bind(number)
                .bind(over)
                .bind(&request.before.server_run)
                .bind(generation)
                .bind(request.service)
                .bind(request.label)
                .bind(nonce)
                .bind(request.once.map(database::whole_microseconds))
                .bind(request.ttl.map(database::whole_microseconds))
        });
        match row.await {
            // Another client has reserved the fence, or the lock has had a token before.
            Err(DatabaseError::LockedElsewhere(_)) => Ok(None),
            row => read_token(&row?),
        }
    }

    async fn renew(
        &self,
        fence: &FenceName,
        token: &Token,
        _: QueueDeadline,
    ) -> Result<Option<Duration>, Error> {
        let row = database::run_alone(&self.pool, || {
            sqlx::query(
                "select fencegate.renew($1, $2) as renewed,
                        (extract(epoch from fencegate.lease_ttl($1)) * 1000)::bigint as ttl_ms",
            )
            .bind(fence.as_str())
            .bind(token.expose())
        });
        let (renewed, ttl): (bool, Option<i64>) = FromRow::from_row(&row.await?)?;
        if !renewed {
            return Err(Error::LeaseLost);
        }
        Ok(ttl.map(|ms| Duration::from_millis(ms.unsigned_abs())))
    }

    /// The row has the TTL from [`Fences::take`].
    async fn extend(
        &self,
        fence: &FenceName,
        token: &Token,
        _: Duration,
        deadline: QueueDeadline,
    ) -> Result<(), Error> {
        if self.batches.renew(fence, token).await {
            Ok(())
        } else {
            self.renew(fence, token, deadline).await.map(drop)
        }
    }

    async fn regain(&self, fence: &FenceName, token: &Token, ttl: Duration) -> Result<(), Error> {
        let row = database::run_alone(&self.pool, || {
            sqlx::query("select fencegate.renew($1, $2, $3, regained => true)")
                .bind(fence.as_str())
                .bind(token.expose())
                .bind(database::whole_microseconds(ttl))
        });
        if row.await?.try_get(0)? {
            Ok(())
        } else {
            Err(Error::LeaseLost)
        }
    }

    async fn release(
        &self,
        fence: &FenceName,
        token: &Token,
        release: Release,
        _: QueueDeadline,
    ) -> Result<bool, Error> {
        if let Release::Job(outcome) = release {
            let row = database::run_alone(&self.pool, || {
                sqlx::query("select fencegate.release($1, $2, failed => $3, exit_code => $4)")
                    .bind(fence.as_str())
                    .bind(token.expose())
                    .bind(outcome != Outcome::Succeeded)
                    .bind(outcome.exit_code())
            });
            return Ok(row.await?.try_get(0)?);
        }
        let replacement = Replacement {
            fence: fence.to_string(),
            released: Some(token.expose()),
            ..Replacement::default()
        };
        if release == Release::Plain && self.batches.replace(replacement).await {
            return Ok(true);
        }
        let row = database::run_alone(&self.pool, || {
            sqlx::query("select fencegate.release($1, $2, unused => $3)")
                .bind(fence.as_str())
                .bind(token.expose())
                .bind(release == Release::Unused)
        });
        Ok(row.await?.try_get(0)?)
    }

    async fn force_release(
        &self,
        fence: &FenceName,
        number: Option<i64>,
        options: &ForceOptions,
    ) -> Result<bool, Error> {
        let release = |statement: &'static str| sqlx::query(statement).bind(fence.as_str()).bind(number);
        let with_note = |spell: fn(&str) -> String| {
            database::run_alone(&self.pool, move || {
                release("select fencegate.force_release($1, $2, $3, $4, $5)")
                    .bind(options.reason.as_deref().map(spell))
                    .bind(spell(&options.by))
                    .bind(options.lease_only)
            })
        };
        // The lock may be deleted already, so a character of the note must not stop the release half way.
        let with_any_note = || async {
            match with_note(str::to_owned).await {
                Err(DatabaseError::Untranslatable(_)) => with_note(text::to_ascii).await,
                row => row,
            }
        };
        let row = match with_any_note().await {
            Err(blocked @ DatabaseError::Conflict(_)) => {
                let ended = database::one(&self.pool, || release(END_OWN_WRITERS)).await;
                if !ended.is_ok_and(|row| row.try_get(0).unwrap_or(false)) {
                    return Err(blocked.into());
                }
                with_any_note().await?
            }
            row => row?,
        };
        Ok(row.try_get(0)?)
    }

    async fn record_lost_lock(&self, fence: &FenceName, token: &Token, service: &str) -> Result<(), Error> {
        let row = database::run_alone(&self.pool, || {
            sqlx::query("select fencegate.record_lost_lock($1, $2, $3)")
                .bind(fence.as_str())
                .bind(token.expose())
                .bind(service)
        });
        row.await?;
        Ok(())
    }

    async fn check(&self, fence: &FenceName, token: &TokenDigest) -> Result<(), Error> {
        let row = database::one(&self.pool, || refusal_query(fence, token)).await?;
        match refusal(fence, token, &row)? {
            Some(refusal) => Err(refusal),
            None => Ok(()),
        }
    }
}

#[async_trait]
impl Jobs for PostgresFences {
    async fn done_for(&self, fence: &FenceName) -> Result<Option<ScheduledTime>, Error> {
        schedule::done_for(&self.pool, fence).await
    }

    async fn run_state(
        &self,
        fence: &FenceName,
        run: RunRequest,
        deadline: QueueDeadline,
    ) -> Result<RunState, Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        schedule::run_state(&pool, fence, run).await
    }

    async fn begin_run(
        &self,
        fence: &FenceName,
        token: &Token,
        run: RunRequest,
        deadline: QueueDeadline,
    ) -> Result<bool, Error> {
        let pool = self.acquisitions.with_queue_deadline(deadline);
        schedule::begin_run(&pool, fence, token, run).await
    }

    async fn end_run(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> Result<RunEnd, Error> {
        schedule::end_run(&self.pool, fence, token, outcome).await
    }

    async fn reopen(&self, fence: &FenceName, time: ScheduledTime) -> Result<bool, Error> {
        schedule::reopen(&self.pool, fence, time).await
    }
}

#[async_trait]
impl FenceAdmin for PostgresFences {
    async fn fences(&self, prefix: &str, after: &str, limit: u32) -> Result<Vec<Fence>, Error> {
        self.list("", prefix, after, limit).await
    }

    async fn fences_in_use(&self, prefix: &str, after: &str, limit: u32) -> Result<Vec<Fence>, Error> {
        self.list(
            "(held or reserved_until > fencegate.clock()) and",
            prefix,
            after,
            limit,
        )
        .await
    }

    async fn search(
        &self,
        filter: &NameFilter,
        is_held: Option<bool>,
        after: &str,
        limit: u32,
    ) -> Result<Vec<Fence>, Error> {
        listing::search(&self.pool, filter, is_held, after, limit).await
    }

    async fn longest_held(
        &self,
        filter: &NameFilter,
        awaited: &[String],
        limit: u32,
    ) -> Result<Listing<Fence>, Error> {
        listing::longest_held(&self.pool, filter, awaited, limit).await
    }

    async fn count_waiters(&self, fences: &[&str]) -> Result<Vec<Option<u64>>, Error> {
        listing::count_waiters(&self.pool, fences).await
    }

    async fn delete_idle(&self, idle: Duration) -> Result<u64, Error> {
        let row = database::run_alone(&self.pool, || {
            sqlx::query("select fencegate.delete_idle_fences($1)").bind(idle)
        });
        let deleted: i64 = row.await?.try_get(0)?;
        Ok(deleted.unsigned_abs())
    }

    async fn fence_of_token(&self, token: &TokenDigest) -> Result<Option<FenceName>, Error> {
        let query = "select name from fencegate.fence_of_token($1) name where name is not null";
        let row = database::optional(&self.pool, || sqlx::query(query).bind(&token.hash[..]));
        row.await?.map(|row| read_name(&row, "name")).transpose()
    }

    async fn store_rejections(&self, rejections: &[Rejection]) -> Result<(), Error> {
        super::rejections::store_in_postgres(&self.pool, rejections).await
    }

    async fn rejections(
        &self,
        fence: Option<&FenceName>,
        before: Option<i64>,
        limit: u32,
    ) -> Result<Vec<StoredRejection>, Error> {
        super::rejections::read_from_postgres(&self.pool, fence, before, limit).await
    }

    async fn history(
        &self,
        fence: &FenceName,
        before: Option<i64>,
        limit: u32,
    ) -> Result<Vec<Holding>, Error> {
        let rows = database::rows(&self.pool, || {
            sqlx::query(
                "select fence, number, service, label, granted_at, ended_at, outcome, exit_code, job,
                        taken_over_at, scheduled_for, forced_by, force_reason
                   from fencegate.history where fence = $1 and number < $2 order by number desc limit $3",
            )
            .bind(fence.as_str())
            .bind(before.unwrap_or(i64::MAX))
            .bind(i64::from(limit))
        });
        rows.await?.iter().map(read_holding).collect()
    }

    async fn last_success(&self, fence: &FenceName) -> Result<Option<Duration>, Error> {
        let query = "select extract(epoch from clock_timestamp() - fencegate.last_success($1))::float8";
        let row = database::one(&self.pool, || sqlx::query(query).bind(fence.as_str()));
        let seconds: Option<f64> = row.await?.try_get(0)?;
        Ok(seconds.map(|seconds| Duration::from_secs_f64(seconds.max(0.0))))
    }

    async fn recent_times(&self, fence: &FenceName) -> Result<Vec<(ScheduledTime, TimeOutcome)>, Error> {
        let mut times = listing::recent_times(&self.pool, &[fence.to_string()]).await?;
        Ok(times.remove(fence.as_str()).unwrap_or_default())
    }

    async fn jobs(&self, filter: &NameFilter, limit: u32) -> Result<Option<Listing<JobStatus>>, Error> {
        listing::jobs(&self.pool, filter, limit).await.map(Some)
    }

    async fn troubled(&self, filter: &NameFilter, limit: u32) -> Result<Vec<TroubledFence>, Error> {
        listing::troubled(&self.pool, filter, limit).await
    }

    async fn recent_rejections(
        &self,
        filter: &NameFilter,
        limit: u32,
    ) -> Result<Vec<StoredRejection>, Error> {
        listing::recent_rejections(&self.pool, filter, limit).await
    }

    async fn table_refusals(&self, limit: u32) -> Result<Vec<TableRefusal>, Error> {
        listing::table_refusals(&self.pool, limit).await
    }

    async fn copy_table_refusal(&self) -> Result<(), Error> {
        database::run_alone(&self.pool, || {
            sqlx::query("select fencegate.copy_table_refusal()")
        })
        .await?;
        Ok(())
    }

    async fn protected_tables(&self) -> Result<Vec<ProtectedTable>, Error> {
        protections::all(&self.pool).await
    }

    async fn jobs_without_token(&self, filter: &NameFilter, limit: u32) -> Result<Vec<FenceName>, Error> {
        listing::jobs_without_token(&self.pool, filter, limit).await
    }

    async fn lost_protections(&self) -> Result<Vec<LostProtection>, Error> {
        protections::lost(&self.pool).await
    }
}

/// Returns the query for the rows of [`read_fence`] that fulfil a condition.
fn select_fences(condition: &str) -> String {
    format!(
        "select name, number, held, service, label, granted_at, scheduled_for,
                expires_at - clock_timestamp() as expires_in, reserved_until - clock_timestamp() as reserved_for
           from fencegate.fences where {condition}"
    )
}

pub fn refusal_query<'q>(fence: &'q FenceName, token: &'q TokenDigest) -> database::PgQuery<'q> {
    let query = sqlx::query("select reason, current from fencegate.refusal($1, $2)").persistent(false);
    query.bind(fence.as_str()).bind(&token.hash[..])
}

/// Returns the refusal of a token, or `None` if it may write.
pub fn refusal(fence: &FenceName, token: &TokenDigest, row: &PgRow) -> Result<Option<Error>, Error> {
    let (Some(reason), current) = FromRow::from_row(row)? else {
        return Ok(None);
    };
    let reason = RefusalReason::from_name(reason)?;
    Ok(Some(refused(fence, token.number, reason, current)))
}

/// Returns the refusal of a token that was not admitted.
pub(crate) async fn refusal_of(
    connection: &mut PgConnection,
    fence: &FenceName,
    token: &TokenDigest,
) -> Result<Error, Error> {
    let row = refusal_query(fence, token).fetch_one(connection).await;
    let row = row.map_err(DatabaseError::from)?;
    // `None` if the lease was renewed meanwhile.
    let renewed = || refused(fence, token.number, RefusalReason::NotRenewed, Some(token.number));
    Ok(refusal(fence, token, &row)?.unwrap_or_else(renewed))
}

pub(crate) fn refused(
    fence: &FenceName,
    presented: i64,
    reason: RefusalReason,
    current: Option<i64>,
) -> Error {
    Error::Refused(Box::new(Refusal {
        reason,
        fence: fence.clone(),
        presented,
        current,
    }))
}

fn read_token(row: &PgRow) -> Result<Option<Token>, Error> {
    let token: Option<String> = row.try_get(0)?;
    token
        .map(|token| token.parse().map_err(|_| unexpected("a token")))
        .transpose()
}

fn read_name(row: &PgRow, column: &str) -> Result<FenceName, Error> {
    parse_name(row.try_get(column)?)
}

fn parse_name(name: &str) -> Result<FenceName, Error> {
    name.parse().map_err(|_| unexpected("a fence name"))
}

fn to_int(count: usize) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

fn read_time(row: &PgRow, column: &str) -> Result<Option<OffsetDateTime>, Error> {
    Ok(row.try_get::<Option<Timestamp>, _>(column)?.map(|time| time.0))
}

fn read_pause(row: &PgRow) -> Result<Duration, Error> {
    let seconds: Option<f64> = row.try_get("pause")?;
    Ok(Duration::from_secs_f64(seconds.unwrap_or_default().max(0.0)))
}

fn read_holding(row: &PgRow) -> Result<Holding, Error> {
    Ok(Holding {
        fence: read_name(row, "fence")?,
        number: row.try_get("number")?,
        service: row.try_get::<Option<_>, _>("service")?.unwrap_or_default(),
        label: row.try_get::<Option<_>, _>("label")?.unwrap_or_default(),
        granted_at: row.try_get::<Timestamp, _>("granted_at")?.0,
        ended_at: read_time(row, "ended_at")?,
        ending: Ending::from_name(row.try_get("outcome")?)?,
        exit_code: row.try_get("exit_code")?,
        is_job: row.try_get("job")?,
        forced_by: row.try_get("forced_by")?,
        force_reason: row.try_get("force_reason")?,
        taken_over_at: read_time(row, "taken_over_at")?,
        scheduled_for: schedule::read_scheduled_time(row, "scheduled_for")?,
    })
}

fn read_fence(row: &PgRow) -> Result<Fence, Error> {
    let time_left = |column| {
        let interval: Option<PgInterval> = row.try_get(column)?;
        Ok::<_, Error>(interval.map(|interval| {
            let days = interval.days.max(0).unsigned_abs();
            Duration::from_micros(interval.microseconds.max(0).unsigned_abs())
                + Duration::from_secs(86_400) * days
        }))
    };
    Ok(Fence {
        name: read_name(row, "name")?,
        number: row.try_get("number")?,
        is_held: row.try_get("held")?,
        service: row.try_get::<Option<_>, _>("service")?.unwrap_or_default(),
        label: row.try_get::<Option<_>, _>("label")?.unwrap_or_default(),
        granted_at: read_time(row, "granted_at")?,
        waiting: None,
        is_held_for_other_database: false,
        expires_in: time_left("expires_in")?,
        reserved_for: time_left("reserved_for")?.filter(|left| !left.is_zero()),
        scheduled_for: schedule::read_scheduled_time(row, "scheduled_for")?,
    })
}

fn unexpected(what: &str) -> Error {
    DatabaseError::Corrupt(what.into()).into()
}

fn read_state(row: &PgRow) -> Result<FenceState, sqlx::Error> {
    let generation: Uuid = row.try_get("generation")?;
    Ok(FenceState {
        number: row.try_get("number")?,
        server_run: row.try_get("server_run")?,
        generation: generation.to_string(),
    })
}
