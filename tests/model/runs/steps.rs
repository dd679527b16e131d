//! The states of runs, and the steps between them.

use super::{RunDefect, RunModel};

/// Each worker makes one run, and its index stands for its token.
pub const WORKERS: usize = 3;

/// A worker's first transaction, and its retry.
const ATTEMPTS: usize = 2;

/// What a server has committed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Tables {
    holder: Option<usize>,
    /// Whether the holder's lease is from before the failover.
    is_broken: bool,
    /// The run whose success is stored.
    pub success: Option<usize>,
    pub bills: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum WorkerPhase {
    #[default]
    Idle,
    Working {
        has_committed: bool,
    },
    /// The work is over, and the worker requests the verdict.
    Ending {
        has_returned: bool,
    },
    Reported {
        has_succeeded: bool,
    },
    /// The worker has crashed, or has reported that the outcome is unknown.
    Silent,
}

/// A transaction of the holder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Attempt {
    #[default]
    NotBegun,
    Billed,
    /// It has also called `complete`.
    Completed,
    Over,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RunState {
    pub primary: Tables,
    standby: Tables,
    has_failed_over: bool,
    /// The run whose success the failover has lost.
    pub lost_success: Option<usize>,
    workers: [WorkerPhase; WORKERS],
    attempts: [Attempt; ATTEMPTS],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerStep {
    /// Acquires the fence. The last lease may have expired at any time.
    Begin,
    Return,
    Fail,
    Crash,
    EndRun,
    EndRunAndLoseResponse,
    GiveUp,
}

/// These steps may also arrive late, after the work is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptStep {
    Bill,
    Complete,
    Commit,
    RollBack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunAction {
    Worker(usize, WorkerStep),
    Attempt(usize, AttemptStep),
    Replicate,
    FailOver,
}

impl RunAction {
    pub fn all() -> Vec<Self> {
        use {AttemptStep::*, WorkerStep::*};
        let mut all = vec![Self::Replicate, Self::FailOver];
        for step in [Begin, Return, Fail, Crash, EndRun, EndRunAndLoseResponse, GiveUp] {
            all.extend((0..WORKERS).map(|run| Self::Worker(run, step)));
        }
        for step in [Bill, Complete, Commit, RollBack] {
            all.extend((0..ATTEMPTS).map(|attempt| Self::Attempt(attempt, step)));
        }
        all
    }
}

impl RunState {
    pub fn has_reported(&self, run: usize, has_succeeded: bool) -> bool {
        self.workers[run] == WorkerPhase::Reported { has_succeeded }
    }

    /// Returns `None` if the action is not possible now.
    pub fn after(mut self, action: RunAction, model: &RunModel) -> Option<Self> {
        match action {
            RunAction::Worker(run, step) => self.workers[run] = self.step_worker(run, step, model)?,
            RunAction::Attempt(index, step) => {
                self.attempts[index] = self.step_attempt(index, step, model)?
            }
            _ if self.has_failed_over => return None,
            RunAction::Replicate => self.standby = self.primary,
            RunAction::FailOver => {
                self.has_failed_over = true;
                self.lost_success = self.primary.success.filter(|_| self.standby.success.is_none());
                self.primary = std::mem::take(&mut self.standby);
                self.primary.is_broken = true;
                self.attempts = Default::default();
            }
        }
        Some(self)
    }

    fn step_worker(&mut self, run: usize, step: WorkerStep, model: &RunModel) -> Option<WorkerPhase> {
        use {WorkerPhase::*, WorkerStep::*};
        Some(match (self.workers[run], step) {
            // Workers are alike, so they begin in the order of their indexes.
            (Idle, Begin) if self.primary.success.is_none() && !self.workers[..run].contains(&Idle) => {
                self.replace_token(Some(run));
                Working { has_committed: false }
            }
            // A job without `complete` has to let its errors propagate.
            (Working { has_committed }, Return) if has_committed || model.exactly_once => {
                Ending { has_returned: true }
            }
            (Working { .. }, Fail) => Ending { has_returned: false },
            (Ending { has_returned }, EndRun) => Reported {
                has_succeeded: self.end_run(run, has_returned, model),
            },
            (Ending { has_returned }, EndRunAndLoseResponse) => {
                self.end_run(run, has_returned, model);
                Ending { has_returned }
            }
            (Ending { has_returned }, GiveUp) if model.has(RunDefect::GuessVerdict) => Reported {
                has_succeeded: has_returned,
            },
            (Working { .. } | Ending { .. }, Crash) | (Ending { .. }, GiveUp) => Silent,
            _ => return None,
        })
    }

    fn step_attempt(&mut self, index: usize, step: AttemptStep, model: &RunModel) -> Option<Attempt> {
        use {Attempt::*, AttemptStep::*};
        let run = self.primary.holder.filter(|_| !self.primary.is_broken)?;
        Some(match (self.attempts[index], step) {
            (NotBegun, Bill) => Billed,
            // `complete` waits for another transaction that has called it.
            (Billed, Complete) if model.exactly_once && !self.attempts.contains(&Completed) => {
                let is_rejected = self.primary.success.is_some() && !model.has(RunDefect::CompleteTwice);
                if is_rejected { Over } else { Completed }
            }
            (Completed, Commit) => {
                self.primary.bills += 1;
                self.primary.success = Some(run);
                Over
            }
            (Billed, Commit) if !model.exactly_once => {
                self.primary.bills += 1;
                if let WorkerPhase::Working { has_committed } = &mut self.workers[run] {
                    *has_committed = true;
                }
                Over
            }
            (Billed | Completed, RollBack) => Over,
            _ => return None,
        })
    }

    /// Returns whether the run has succeeded, as `sql/jobs/end_run.sql` does.
    fn end_run(&mut self, run: usize, has_returned: bool, model: &RunModel) -> bool {
        if self.primary.holder == Some(run) {
            let is_broken = self.primary.is_broken && !model.has(RunDefect::BrokenLeaseSucceeds);
            let needs_completion = model.exactly_once && !model.has(RunDefect::NotDeclared);
            let has_open_write =
                self.attempts.contains(&Attempt::Billed) || self.attempts.contains(&Attempt::Completed);
            if has_returned && !is_broken && !needs_completion && !has_open_write {
                self.primary.success = Some(run);
            }
            if !(has_open_write && model.has(RunDefect::VerdictBeforeWritersEnd)) {
                self.replace_token(None);
            }
        }
        self.primary.success == Some(run)
    }

    /// Also terminates the transactions of the last holder.
    fn replace_token(&mut self, holder: Option<usize>) {
        self.primary.holder = holder;
        self.primary.is_broken = false;
        self.attempts = Default::default();
    }
}
