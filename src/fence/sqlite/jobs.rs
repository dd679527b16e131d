//! Begins, ends and reopens the runs of scheduled jobs in an SQLite file. [`schedule`] has the statements.

use async_trait::async_trait;

use super::{SqliteFences, history, schedule};
use crate::{
    database::{DatabaseError, QueueDeadline},
    error::Error,
    fence::{Jobs, Outcome, Release, RunEnd, RunRequest, RunState, ScheduledTime},
    types::{name::FenceName, token::Token},
};

#[async_trait]
impl Jobs for SqliteFences {
    async fn done_for(&self, fence: &FenceName) -> Result<Option<ScheduledTime>, Error> {
        schedule::done_for(&mut *self.file.pool().acquire().await?, fence).await
    }

    async fn run_state(
        &self,
        fence: &FenceName,
        run: RunRequest,
        _: QueueDeadline,
    ) -> Result<RunState, Error> {
        schedule::run_state(&mut *self.file.pool().acquire().await?, fence, run).await
    }

    async fn begin_run(
        &self,
        fence: &FenceName,
        token: &Token,
        run: RunRequest,
        deadline: QueueDeadline,
    ) -> Result<bool, Error> {
        let mut transaction = self.file.begin_by(deadline).await?;
        let seen = self.read_token_row(&mut transaction, fence).await?;
        if seen.holder.as_deref() != Some(&token.digest().hash)
            || schedule::run_state(&mut transaction, fence, run).await? != RunState::Due
        {
            return Ok(false);
        }
        schedule::begin(&mut transaction, fence, &token.digest(), run).await?;
        transaction.commit().await?;
        Ok(true)
    }

    async fn end_run(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> Result<RunEnd, Error> {
        self.end_lease(fence, token, Release::Job(outcome), QueueDeadline::NONE)
            .await
    }

    async fn reopen(&self, fence: &FenceName, time: ScheduledTime) -> Result<bool, Error> {
        let mut transaction = self.file.begin().await?;
        if schedule::run_state(&mut transaction, fence, time.into()).await? == RunState::Due {
            return Ok(false);
        }
        // The release of that run would store its success again.
        let present = history::present(&mut transaction, self.file.server_run(), fence).await?;
        if present.is_some_and(|lease| lease.ended_at.is_none() && lease.scheduled_for == Some(time)) {
            return Err(DatabaseError::Refused(format!(
                "the run of {fence} for {time} still holds the fence: reopen the time after its release"
            ))
            .into());
        }
        schedule::reopen(&mut transaction, fence, time).await?;
        transaction.commit().await?;
        Ok(true)
    }
}
