//! Leases in an SQLite file: acquisition, takeover, renewal and release.

use std::time::Duration;

use async_trait::async_trait;
use uuid::Uuid;

use super::{
    SqliteFences,
    current_token::{NewToken, end_reservation, set_expiry},
    fence_row::{read_fence, select_fences},
    fenced_transaction::enter,
    history, schedule,
};
use crate::{
    database::{DatabaseError, QueueDeadline},
    error::Error,
    fence::{
        AcquireRequest, Acquisition, Ending, Fence, FenceState, Fences, ForceOptions, Outcome, Release,
        RunEnd, TakeCondition, TakeRequest, Verdict,
    },
    types::{
        name::FenceName,
        token::{Token, TokenDigest},
    },
};

#[async_trait]
impl Fences for SqliteFences {
    fn service_name(&self) -> &'static str {
        "sqlite"
    }

    async fn fence(&self, fence: &FenceName) -> Result<Option<Fence>, Error> {
        let row = sqlx::query(select_fences!("where name = $1 and granted_at is not null"))
            .bind(fence.as_str())
            .fetch_optional(self.file.pool())
            .await?;
        row.map(|row| read_fence(&row, self.file.server_run()))
            .transpose()
    }

    async fn state(&self, fence: &FenceName, _: QueueDeadline) -> Result<FenceState, Error> {
        let mut connection = self.file.pool().acquire().await?;
        let row = self.read_token_row(&mut connection, fence).await?;
        Ok(FenceState {
            number: row.number,
            server_run: self.file.server_run().to_owned(),
            generation: row.generation,
        })
    }

    /// The server run has the boot id. The generation begins as a small number.
    async fn state_with_secret(&self, fence: &FenceName) -> Result<(FenceState, String), Error> {
        Ok((
            self.state(fence, QueueDeadline::NONE).await?,
            self.file.server_run().to_owned(),
        ))
    }

    /// Also begins a write transaction, because a read alone would not wait for the file's write lock.
    async fn probe(&self, fence: &FenceName) -> bool {
        self.state(fence, QueueDeadline::NONE).await.is_ok() && self.file.begin().await.is_ok()
    }

    async fn acquire(&self, request: &AcquireRequest, deadline: QueueDeadline) -> Result<Acquisition, Error> {
        let fence = &request.fence;
        let mut transaction = self.file.begin_by(deadline).await?;
        let seen = self.read_token_row(&mut transaction, fence).await?;
        if seen.holder.is_some() && seen.expires_at.is_none() {
            return Err(DatabaseError::LockedElsewhere(format!(
                "{fence} is held by a lock in {}: acquire it there, or release it by force",
                seen.service
            ))
            .into());
        }
        let is_unexpired = seen.is_unexpired();
        let repeated = self.make_token(seen.number, &request.nonce);
        let is_repeated = seen.holder.as_deref() == Some(&repeated.digest().hash);
        let token = if is_repeated && is_unexpired {
            repeated
        } else if is_unexpired || request.over != seen.number || seen.reserved_for.is_some() && !is_repeated {
            return Ok(Acquisition::NotGranted {
                number: seen.number,
                pause: Duration::ZERO,
            });
        } else {
            self.make_token(seen.number + 1, &request.nonce)
        };
        let next = NewToken {
            number: token.number,
            hash: Some(token.digest().hash),
            generation: &seen.generation,
            ttl: Some(request.ttl),
            lock_ttl: None,
            once: request.once,
            service: self.service_name(),
            label: &request.label,
        };
        self.replace_token(&mut transaction, fence, next).await?;
        transaction.commit().await?;
        Ok(Acquisition::Granted(fence.clone(), token))
    }

    async fn take(&self, request: &TakeRequest<'_>, deadline: QueueDeadline) -> Result<Option<Token>, Error> {
        let mut transaction = self.file.begin_by(deadline).await?;
        let seen = self.read_token_row(&mut transaction, request.fence).await?;
        let (number, is_met) = match request.condition {
            TakeCondition::Above(number) => (number, number > seen.number),
            TakeCondition::Over(number) => (number + 1, number == seen.number),
        };
        let token = self.make_token(number, request.nonce);
        let hash = token.digest().hash;
        // This is a retry of a request whose response was lost.
        if seen.number == number && seen.holder.as_deref() == Some(&hash) {
            if let Some(ttl) = request.ttl {
                set_expiry(&mut transaction, request.fence, ttl).await?;
                transaction.commit().await?;
            }
            return Ok(Some(token));
        }
        let holder = self.make_token(seen.number, request.nonce).digest().hash;
        let is_reserved = seen.reserved_for.is_some() && seen.holder.as_deref() != Some(&holder);
        let is_held_outside = request.ttl.is_some() && seen.is_unexpired() && seen.service != request.service;
        if !is_met || is_reserved || is_held_outside {
            return Ok(None);
        }
        if request.before.server_run != self.file.server_run() || request.before.generation != seen.generation
        {
            return Ok(None);
        }
        let next = NewToken {
            number,
            hash: Some(hash),
            generation: &seen.generation,
            ttl: None,
            lock_ttl: request.ttl,
            once: request.once,
            service: request.service,
            label: request.label,
        };
        self.replace_token(&mut transaction, request.fence, next).await?;
        transaction.commit().await?;
        Ok(Some(token))
    }

    async fn renew(
        &self,
        fence: &FenceName,
        token: &Token,
        deadline: QueueDeadline,
    ) -> Result<Option<Duration>, Error> {
        let mut transaction = self.file.begin_by(deadline).await?;
        let seen = self.read_row_of_holder(&mut transaction, fence, token).await?;
        let Some(ttl) = seen.ttl else { return Ok(None) };
        set_expiry(&mut transaction, fence, ttl).await?;
        transaction.commit().await?;
        Ok(Some(ttl))
    }

    async fn extend(
        &self,
        fence: &FenceName,
        token: &Token,
        ttl: Duration,
        deadline: QueueDeadline,
    ) -> Result<(), Error> {
        let mut transaction = self.file.begin_by(deadline).await?;
        self.read_row_of_holder(&mut transaction, fence, token).await?;
        set_expiry(&mut transaction, fence, ttl).await?;
        Ok(transaction.commit().await?)
    }

    async fn regain(&self, fence: &FenceName, token: &Token, ttl: Duration) -> Result<(), Error> {
        let mut transaction = self.file.begin().await?;
        self.read_row_of_holder(&mut transaction, fence, token).await?;
        set_expiry(&mut transaction, fence, ttl).await?;
        sqlx::query("update current_token set generation = $1 where name = $2")
            .bind(Uuid::new_v4().to_string())
            .bind(fence.as_str())
            .execute(&mut *transaction)
            .await?;
        Ok(transaction.commit().await?)
    }

    async fn release(
        &self,
        fence: &FenceName,
        token: &Token,
        release: Release,
        deadline: QueueDeadline,
    ) -> Result<bool, Error> {
        Ok(self.end_lease(fence, token, release, deadline).await?.was_held)
    }

    async fn force_release(
        &self,
        fence: &FenceName,
        number: Option<i64>,
        options: &ForceOptions,
    ) -> Result<bool, Error> {
        let mut transaction = self.file.begin().await?;
        let seen = self.read_token_row(&mut transaction, fence).await?;
        let generation = Uuid::new_v4().to_string();
        let present = history::present(&mut transaction, self.file.server_run(), fence).await?;
        let is_held = present.as_ref().is_some_and(|lease| lease.ending == Ending::Held);
        let number = number.unwrap_or(seen.number);
        if number != seen.number || options.lease_only && seen.reserved_for.is_some() && !is_held {
            sqlx::query("update current_token set generation = $1 where name = $2")
                .bind(&generation)
                .bind(fence.as_str())
                .execute(&mut *transaction)
                .await?;
            history::correct_overtaken_force(&mut transaction, fence, number, options).await?;
            transaction.commit().await?;
            return Ok(false);
        }
        let next = NewToken {
            number: seen.number,
            hash: None,
            generation: &generation,
            ttl: None,
            lock_ttl: None,
            once: None,
            service: "",
            label: "",
        };
        self.replace_token(&mut transaction, fence, next).await?;
        if seen.holder.is_some() || seen.reserved_for.is_some() {
            history::add_force_note(&mut transaction, fence, seen.number, options).await?;
        } else if present.is_none() && !options.lease_only {
            schedule::forget_future(&mut transaction, fence).await?;
        }
        transaction.commit().await?;
        Ok(seen.holder.is_some())
    }

    async fn record_lost_lock(&self, fence: &FenceName, token: &Token, service: &str) -> Result<(), Error> {
        let mut transaction = self.file.begin().await?;
        let seen = self.read_token_row(&mut transaction, fence).await?;
        if seen.holder.as_deref() != Some(&token.digest().hash) {
            history::confirm_takeover(&mut transaction, fence, token).await?;
        } else if seen.service == service && seen.is_unexpired() {
            set_expiry(&mut transaction, fence, Duration::ZERO).await?;
        }
        Ok(transaction.commit().await?)
    }

    async fn check(&self, fence: &FenceName, token: &TokenDigest) -> Result<(), Error> {
        let mut connection = self.file.pool().acquire().await?;
        enter(&mut connection, self.file.server_run(), fence, token).await
    }
}

impl SqliteFences {
    /// Releases a lease of any kind, and writes its history.
    pub(super) async fn end_lease(
        &self,
        fence: &FenceName,
        token: &Token,
        release: Release,
        deadline: QueueDeadline,
    ) -> Result<RunEnd, Error> {
        let mut transaction = self.file.begin_by(deadline).await?;
        let present = history::present(&mut transaction, self.file.server_run(), fence).await?;
        // A token from before a reboot or a restore no longer counts as held. Its last writes may be lost.
        let has_no_valid_holder = self
            .read_token_row(&mut transaction, fence)
            .await?
            .holder
            .is_none();
        let released = sqlx::query("update current_token set holder = null, ttl_ms = null, expires_at = null where name = $1 and holder = $2")
            .bind(fence.as_str())
            .bind(&token.digest().hash[..])
            .execute(&mut *transaction)
            .await?;
        let was_current = released.rows_affected() == 1;
        let was_held = was_current && !has_no_valid_holder;
        let outcome = match release {
            Release::Plain => Outcome::Succeeded,
            Release::Unused => Outcome::FAILED,
            Release::Job(outcome) => outcome,
        };
        let is_scheduled_run = present
            .as_ref()
            .is_some_and(|lease| lease.scheduled_for.is_some());
        let verdict = if is_scheduled_run || matches!(release, Release::Job(_)) {
            schedule::decide_verdict(&mut transaction, fence, &token.digest(), outcome, was_held).await?
        } else {
            Verdict::without_reason(was_held, outcome)
        };
        // It may come from a `finally`. Without a commit, the verdict is not stored.
        if is_scheduled_run && release == Release::Plain && was_held && verdict == Verdict::Returned {
            return Err(DatabaseError::OutcomeRequired.into());
        }
        let ended = if was_current {
            present
        } else {
            history::remove_overtaken(&mut transaction, fence, token).await?
        };
        if let Some(lease) = ended {
            let release = match release {
                Release::Plain | Release::Job(Outcome::Succeeded)
                    if was_current && !verdict.has_succeeded() =>
                {
                    Release::Job(Outcome::FAILED)
                }
                release => release,
            };
            history::record_release(&mut transaction, lease, &token.digest(), release).await?;
        }
        if release == Release::Unused && was_current {
            end_reservation(&mut transaction, fence).await?;
        }
        transaction.commit().await?;
        Ok(RunEnd { verdict, was_held })
    }
}
