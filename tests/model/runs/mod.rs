//! Model of the runs of a job for one scheduled time. The job writes one bill.
//!
//! A worker may retry, return, fail or crash whatever has become of its transactions. That covers every lost
//! response and every error that it swallows. `steps.rs` has these steps, and the rules of `sql/jobs/`.

mod steps;

use stateright::{Checker, Model, Property};
use steps::{RunAction, RunState, WORKERS};

const AT_MOST_ONE_BILL: &str = "the time is billed at most once";
const DONE_IS_BILLED: &str = "a time that is done has its bill";
const SUCCESS_IS_TRUE: &str = "a reported success is stored, unless a failover has lost it since";
const FAILURE_IS_TRUE: &str = "a run that was reported as failed never succeeds";

/// A mistake in the rules. Release 0.1.4 had the first three.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunDefect {
    /// A second transaction may call `complete`.
    CompleteTwice,
    /// The database does not know that the job relies on `complete`.
    NotDeclared,
    /// A client that gets no verdict reports the result of the work.
    GuessVerdict,
    /// The verdict is given while transactions of the run can still commit.
    VerdictBeforeWritersEnd,
    /// A lease that a failover has broken stores a success.
    BrokenLeaseSucceeds,
}

#[derive(Debug, Clone, Copy)]
struct RunModel {
    /// Whether the job is declared `exactly_once`, and calls `complete`.
    exactly_once: bool,
    defects: &'static [RunDefect],
}

impl RunModel {
    fn has(&self, defect: RunDefect) -> bool {
        self.defects.contains(&defect)
    }
}

impl Model for RunModel {
    type State = RunState;
    type Action = RunAction;

    fn init_states(&self) -> Vec<RunState> {
        vec![RunState::default()]
    }

    fn actions(&self, _: &RunState, actions: &mut Vec<RunAction>) {
        actions.extend(RunAction::all());
    }

    fn next_state(&self, state: &RunState, action: RunAction) -> Option<RunState> {
        state.after(action, self)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(AT_MOST_ONE_BILL, |model, state| {
                !model.exactly_once || state.primary.bills <= 1
            }),
            Property::<Self>::always(DONE_IS_BILLED, |_, state| {
                state.primary.success.is_none() || state.primary.bills > 0
            }),
            Property::<Self>::always(SUCCESS_IS_TRUE, |_, state| {
                let successes = [state.primary.success, state.lost_success];
                (0..WORKERS).all(|run| !state.has_reported(run, true) || successes.contains(&Some(run)))
            }),
            Property::<Self>::always(FAILURE_IS_TRUE, |_, state| {
                state
                    .primary
                    .success
                    .is_none_or(|run| !state.has_reported(run, false))
            }),
            Property::<Self>::sometimes("a retry succeeds after a failure", |_, state| {
                state.has_reported(0, false) && state.has_reported(1, true)
            }),
            Property::<Self>::sometimes(
                "a retry succeeds after a failover has lost a success",
                |_, state| state.lost_success == Some(0) && state.has_reported(1, true),
            ),
        ]
    }
}

#[test]
fn runs_keep_their_promises() {
    for exactly_once in [true, false] {
        let model = RunModel {
            exactly_once,
            defects: &[],
        };
        let checker = model.checker().spawn_bfs().join();
        println!("{model:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

fn assert_breaks(exactly_once: bool, defects: &'static [RunDefect], promise: &'static str) {
    let checker = RunModel {
        exactly_once,
        defects,
    }
    .checker()
    .spawn_bfs()
    .join();
    let actions = checker.assert_any_discovery(promise).into_actions();
    println!("{defects:?} breaks \"{promise}\": {actions:?}");
}

#[test]
fn rules_of_0_1_4_bill_twice() {
    use RunDefect::*;
    assert_breaks(
        true,
        &[CompleteTwice, NotDeclared, GuessVerdict],
        AT_MOST_ONE_BILL,
    );
}

#[test]
fn each_rule_is_needed() {
    assert_breaks(true, &[RunDefect::CompleteTwice], AT_MOST_ONE_BILL);
    assert_breaks(true, &[RunDefect::NotDeclared], DONE_IS_BILLED);
    assert_breaks(false, &[RunDefect::GuessVerdict], SUCCESS_IS_TRUE);
    assert_breaks(true, &[RunDefect::VerdictBeforeWritersEnd], FAILURE_IS_TRUE);
    assert_breaks(false, &[RunDefect::BrokenLeaseSucceeds], DONE_IS_BILLED);
}
