//! Why a run of a job was skipped.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    database::QueueDeadline,
    error::{Error, LockHolder},
    fence::{Ending, Fence, RunRequest, RunState, ScheduledTime},
    lease::Locks,
    types::name::{FenceName, NameError},
};

/// Describes why a run of a job was skipped. It displays as a sentence for your log.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{detail}")]
pub struct Skip {
    pub(crate) reason: SkipReason,
    pub(crate) detail: String,
    #[doc(hidden)]
    pub holder: Option<Box<LockHolder>>,
    pub(crate) is_blocked: bool,
}

/// The reason why a run of a job was skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SkipReason {
    /// With `once_for`, a run for the same scheduled time has succeeded. With `once`, a run in the current
    /// period has succeeded.
    Done,
    /// Another client holds the fence, and its run may still fail. `once_for` also gives this reason while
    /// `once` reserves the fence. [`Skip::is_blocked`] tells whether the holder runs the requested time.
    Running,
    /// The run that has reserved the current period did not succeed. Only `once` gives this reason.
    Failed,
    /// A run for a later time has succeeded. The requested time has not succeeded, or is too old for the
    /// database to know. Only `once_for` gives this reason.
    Superseded,
}

/// Displays the name that SQL and the gateway's responses use, such as `done`.
impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Skip {
    /// Returns why the run was skipped.
    pub fn reason(&self) -> SkipReason {
        self.reason
    }

    /// Returns `true` if the scheduled time is still due, and no client is known to run it. For example,
    /// yesterday's run or an operator holds the fence. The reason is then [`SkipReason::Running`].
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    fn done(fence: &FenceName, time: ScheduledTime) -> Self {
        Self {
            reason: SkipReason::Done,
            detail: format!("{fence} is done already: the run for {time} has succeeded"),
            holder: None,
            is_blocked: false,
        }
    }

    /// Builds the same messages as `sql/jobs/skip_reason.sql`.
    fn superseded(fence: &FenceName, time: ScheduledTime, state: RunState, latest: ScheduledTime) -> Self {
        let cause = match state {
            RunState::Unknown => "whether an earlier run for that time succeeded is not known, because the \
                                  records of the job begin later"
                .to_owned(),
            _ => format!("the run for the later time {latest} has succeeded"),
        };
        let advice = match state {
            _ if latest.is_far_ahead() && !time.is_far_ahead() => {
                "If a time in the future was a mistake, force a release"
            }
            _ if time.is_few_seconds() => "Digits are seconds since 1970: write a date as 2026-12-26",
            RunState::Unknown => "To run it, reopen that time",
            _ => "To catch up, use backfill",
        };
        Self {
            reason: SkipReason::Superseded,
            detail: format!("{fence} was not run for {time}: {cause}. {advice}"),
            holder: None,
            is_blocked: false,
        }
    }

    /// Describes a fence that was not free, and is not reserved. `found` is its present state.
    fn running(fence: &FenceName, time: Option<ScheduledTime>, found: Option<&Fence>) -> Self {
        let held = found.filter(|found| found.is_held);
        let held_for = held.and_then(|held| held.scheduled_for);
        let blocked_time = time.filter(|time| held_for != Some(*time));
        let mut detail = match blocked_time {
            None => format!("{fence} is running elsewhere"),
            Some(time) => {
                let cause = match (held, held_for) {
                    (None, _) => "Its fence was not free".to_owned(),
                    (Some(_), None) => "Another client holds its fence".to_owned(),
                    (Some(_), Some(other)) => format!("The run for {other} holds its fence"),
                };
                format!("{fence} was not run for {time}, which is still due. {cause}")
            }
        };
        if let Some(held) = held.filter(|held| !held.label.is_empty()) {
            detail += &format!(": {}", held.label);
        }
        Self {
            reason: SkipReason::Running,
            detail,
            holder: held.and_then(Fence::holder).map(Box::new),
            is_blocked: blocked_time.is_some(),
        }
    }

    /// Logs the skip. It is a warning if no client has done the work or is doing it.
    pub(super) fn log(&self, fence: &FenceName) {
        if self.is_blocked || matches!(self.reason, SkipReason::Failed | SkipReason::Superseded) {
            tracing::warn!(%fence, "skipped: {self}");
        } else {
            tracing::info!(%fence, "skipped: {self}");
        }
    }
}

impl Locks {
    /// Returns why [`Locks::once`] or an acquisition with [`once`](crate::AcquireOptions::once) has just
    /// skipped a run. It reads the fence's present state, so call it right after the skip. If the fence is
    /// free by then, the reason is [`SkipReason::Running`].
    ///
    /// # Errors
    /// Returns [`Error::Name`] if `fence` is invalid, and [`Error::Database`] if the database fails.
    ///
    /// # Cancel safety
    /// This method only reads, so dropping the future leaves nothing behind.
    pub async fn skip_reason<N>(&self, fence: N) -> Result<Skip, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let fence = fence.try_into().map_err(Into::into)?;
        self.call(move |locks| async move { locks.read_skip_reason(&fence).await })
            .await
    }

    /// Returns why a scheduled time is not due, if it is not.
    pub(super) async fn skip_unless_due(
        &self,
        fence: &FenceName,
        run: RunRequest,
        deadline: QueueDeadline,
    ) -> Result<Option<Skip>, Error> {
        Ok(match self.fences.run_state(fence, run, deadline).await? {
            RunState::Due => None,
            RunState::Done => Some(Skip::done(fence, run.time)),
            state => {
                let latest = self.fences.done_for(fence).await?.unwrap_or(run.time);
                Some(Skip::superseded(fence, run.time, state, latest))
            }
        })
    }

    /// Returns why the fence is not free, for a run with `once`.
    pub(in crate::lease) async fn read_skip_reason(&self, fence: &FenceName) -> Result<Skip, Error> {
        let found = self.fences.fence(fence).await?;
        self.explain_skip(fence, None, found).await
    }

    /// Returns why a fence in this state is not free, for a run with this scheduled time or with `once`.
    pub(super) async fn explain_skip(
        &self,
        fence: &FenceName,
        time: Option<ScheduledTime>,
        found: Option<Fence>,
    ) -> Result<Skip, Error> {
        let Some(found) = found else {
            return Ok(Skip::running(fence, time, None));
        };
        let Some(reserved_for) = found.reserved_for.filter(|_| !found.is_held) else {
            // The reason is `Running` even if the holder has released the fence since our attempt.
            return Ok(Skip::running(fence, time, Some(&found)));
        };
        let history = self.fences.history(fence, None, 1).await?;
        let has_failed = history
            .iter()
            .any(|last| last.number == found.number && last.ending != Ending::Released);
        let left = humantime::format_duration(Duration::from_secs(reserved_for.as_secs().max(1)));
        let (reason, detail) = if time.is_some() {
            // The outcome of a `once` run says nothing about this scheduled time.
            (
                SkipReason::Running,
                format!("{fence} is reserved by `once` for another {left}"),
            )
        } else if has_failed {
            (
                SkipReason::Failed,
                format!("the last run of {fence} failed, and `once` does not repeat it for another {left}"),
            )
        } else {
            (
                SkipReason::Done,
                format!("{fence} is done already: its period lasts for another {left}"),
            )
        };
        let holder = found.reservation().map(Box::new);
        Ok(Skip {
            reason,
            detail,
            holder,
            is_blocked: time.is_some(),
        })
    }
}
