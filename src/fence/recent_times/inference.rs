//! Infers a job's latest scheduled times from its history.
//!
//! fencegate is no scheduler, and sees only the times for which a run began. It infers the missing ones from
//! the usual interval between those. This code serves SQLite. Postgres has
//! `sql/history/recent_times.sql` instead.

use std::collections::BTreeMap;

use time::OffsetDateTime;

use super::TimeOutcome;
use crate::{
    database::QueueDeadline,
    error::Error,
    fence::{Ending, Fences, RunState, ScheduledTime},
    types::name::FenceName,
};

const MAX_TIMES: usize = 30;

/// How many entries of the history are read. It keeps up to this many of a fence for each outcome.
const MAX_LEASES: u32 = 100;

/// Returns the latest scheduled times of a job, oldest first.
pub(in crate::fence) async fn read(
    fences: &dyn Fences,
    fence: &FenceName,
) -> Result<Vec<(ScheduledTime, TimeOutcome)>, Error> {
    let history = fences.history(fence, None, MAX_LEASES).await?;
    let mut outcomes = BTreeMap::new();
    for lease in &history {
        let Some(time) = lease.scheduled_for else { continue };
        let outcome = match lease.ending {
            Ending::Released => TimeOutcome::Succeeded,
            Ending::Held => TimeOutcome::Running,
            Ending::Failed | Ending::Expired | Ending::Forced => TimeOutcome::Failed,
        };
        let best = outcomes.entry(time).or_insert(outcome);
        *best = outcome.max(*best);
    }
    // Counted from when the latest time began to run, because a job may always run for the day before.
    let latest = history.iter().max_by_key(|lease| lease.scheduled_for);
    let idle = latest.map_or(0, |run| {
        (OffsetDateTime::now_utc() - run.granted_at).whole_microseconds()
    });
    let known: Vec<_> = outcomes
        .keys()
        .map(|time| i128::from(time.microseconds()))
        .collect();
    let missing = missing_times(&known, idle)
        .into_iter()
        .flat_map(ScheduledTime::from_microseconds);
    outcomes.extend(missing.map(|time| (time, TimeOutcome::Missing)));

    let older = outcomes.len().saturating_sub(MAX_TIMES);
    let mut times = Vec::new();
    for (time, outcome) in outcomes.into_iter().skip(older) {
        if outcome != TimeOutcome::Missing {
            times.push((time, outcome));
            continue;
        }
        // The records of successes reach further back than the history.
        match fences.run_state(fence, time.into(), QueueDeadline::NONE).await? {
            RunState::Done => times.push((time, TimeOutcome::Succeeded)),
            RunState::Unknown => {}
            _ => times.push((time, outcome)),
        }
    }
    Ok(times)
}

/// Returns the times that are missing between these sorted ones, and in the `idle` time after the last.
fn missing_times(known: &[i128], idle: i128) -> Vec<i128> {
    let mut gaps: Vec<_> = known.windows(2).map(|pair| pair[1] - pair[0]).collect();
    if gaps.len() < 2 {
        return Vec::new();
    }
    gaps.sort_unstable();
    let interval = gaps[(gaps.len() - 1) / 2];
    let steps_after = |time: i128, count: i128| {
        (1..=count)
            .rev()
            .take(MAX_TIMES)
            .map(move |step| time + step * interval)
    };
    // Rounded, because days and months differ in length.
    let between = known
        .windows(2)
        .flat_map(|pair| steps_after(pair[0], (pair[1] - pair[0] - interval / 2) / interval));
    // A run may begin a little later than the previous one did.
    let overdue = (idle - interval / 8) / interval;
    between
        .chain(steps_after(known[known.len() - 1], overdue))
        .collect()
}
