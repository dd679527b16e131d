//! A client's first request pauses in one gateway, and the client retries with its nonce in another one. Both
//! requests have the same lock and token. The steps are those of `src/lease/acquisition.rs`.
//!
//! While the fence has a lease of another service, the first request does not overtake the retry. If it did,
//! and that lease ended between their two calls of `take`, the first request would release the retry's lock.

use stateright::{Checker, Model, Property};

const LEASE_LASTS: &str = "the client keeps its lock and its token";

const FIRST: usize = 0;
const RETRY: usize = 1;

/// The model stops at this number of locks.
const MAX_LOCKS: u8 = 3;

/// A mistake in the rules. Release 0.1.5 had the first two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryDefect {
    /// A request releases its token because of its own deadline.
    TrustsDeadline,
    /// A request releases the lock although a later request has got it.
    ReleasesByOwner,
    /// A request releases the lock of a token that came after the deadline.
    AbandonsLockWithToken,
    /// A request releases a token although a new lock without a number would get it, too.
    ReleasesUnnumberedToken,
}

struct RetryModel {
    has_numbers: bool,
    defect: Option<RetryDefect>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum RequestStep {
    #[default]
    Idle,
    /// It has the lock with this number.
    Locked(u8),
    /// It has the token with this number.
    Granted(u8),
    Releasing(u8),
    Abandoning,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct RetryState {
    steps: [RequestStep; 2],
    before_deadline: [bool; 2],
    /// The last request that got the lock, while that exists.
    lock: Option<usize>,
    lock_number: u8,
    token_number: u8,
    has_token: bool,
    is_held_elsewhere: bool,
    /// The token that the client has got from its retry. From then on the client renews the lock.
    lease: Option<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryAction {
    Step(usize),
    PassDeadline(usize),
    ExpireLock,
    EndOtherLease,
}

impl RetryModel {
    fn has(&self, defect: RetryDefect) -> bool {
        self.defect == Some(defect)
    }

    /// Takes the next step of a request, and returns the one after it.
    fn step(&self, state: &mut RetryState, i: usize) -> Option<RequestStep> {
        Some(match state.steps[i] {
            RequestStep::Idle => {
                let overtakes = i == FIRST && state.steps[RETRY] != RequestStep::Idle;
                state.lock_number += u8::from(state.lock.is_none());
                if state.lock_number > MAX_LOCKS || overtakes && state.is_held_elsewhere {
                    return None;
                }
                state.lock = Some(i);
                state.before_deadline[i] = true;
                RequestStep::Locked(state.lock_number)
            }
            RequestStep::Locked(_) if state.is_held_elsewhere => RequestStep::Abandoning,
            RequestStep::Locked(number) => {
                let is_higher = self.has_numbers && number > state.token_number;
                if is_higher || !state.has_token && state.before_deadline[i] {
                    state.token_number = number.max(state.token_number + 1);
                    state.has_token = true;
                }
                if state.has_token {
                    RequestStep::Granted(state.token_number)
                } else {
                    RequestStep::Abandoning
                }
            }
            // The client does not wait for its first request any more.
            RequestStep::Granted(_) if state.before_deadline[i] && i == FIRST => return None,
            RequestStep::Granted(token) if state.before_deadline[i] => {
                state.lease = Some(token);
                RequestStep::Granted(token)
            }
            RequestStep::Granted(token) => {
                let is_shared = !self.has_numbers && !self.has(RetryDefect::ReleasesUnnumberedToken);
                if self.has(RetryDefect::TrustsDeadline) || !is_shared && state.lock.is_none() {
                    RequestStep::Releasing(token)
                } else if self.has(RetryDefect::AbandonsLockWithToken) {
                    RequestStep::Abandoning
                } else {
                    RequestStep::Idle
                }
            }
            RequestStep::Releasing(token) => {
                state.has_token &= state.token_number != token;
                RequestStep::Idle
            }
            RequestStep::Abandoning => {
                state
                    .lock
                    .take_if(|last| *last == i || self.has(RetryDefect::ReleasesByOwner));
                RequestStep::Idle
            }
        })
    }
}

impl Model for RetryModel {
    type State = RetryState;
    type Action = RetryAction;

    fn init_states(&self) -> Vec<RetryState> {
        let state = |is_held_elsewhere| RetryState {
            is_held_elsewhere,
            ..RetryState::default()
        };
        vec![state(false), state(true)]
    }

    fn actions(&self, state: &RetryState, actions: &mut Vec<RetryAction>) {
        use RetryAction::*;
        actions.extend([Step(FIRST), PassDeadline(FIRST), EndOtherLease]);
        if state.lease.is_none() {
            actions.extend([Step(RETRY), PassDeadline(RETRY), ExpireLock]);
        }
    }

    fn next_state(&self, state: &RetryState, action: RetryAction) -> Option<RetryState> {
        let mut next = *state;
        match action {
            RetryAction::Step(i) => next.steps[i] = self.step(&mut next, i)?,
            // The request that got the lock last has the later deadline, unless the client renews.
            RetryAction::PassDeadline(i) if state.lock == Some(i) && state.lease.is_none() => {
                next.before_deadline = [false; 2];
            }
            RetryAction::PassDeadline(i) => next.before_deadline[i] = false,
            RetryAction::ExpireLock if state.before_deadline.contains(&true) => return None,
            RetryAction::ExpireLock => next.lock = None,
            RetryAction::EndOtherLease => next.is_held_elsewhere = false,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(LEASE_LASTS, |_, state| {
                let is_current = |token| state.has_token && state.token_number == token;
                state
                    .lease
                    .is_none_or(|token| state.lock.is_some() && is_current(token))
            }),
            Property::<Self>::sometimes("the first request wakes during the lease", |_, state| {
                let is_late =
                    matches!(state.steps[FIRST], RequestStep::Granted(_)) && !state.before_deadline[FIRST];
                is_late && state.lease.is_some()
            }),
        ]
    }
}

fn check(has_numbers: bool, defect: Option<RetryDefect>) -> impl Checker<RetryModel> {
    RetryModel { has_numbers, defect }.checker().spawn_bfs().join()
}

#[test]
fn first_request_does_not_end_the_lease_of_its_retry() {
    for has_numbers in [true, false] {
        check(has_numbers, None).assert_properties();
    }
}

#[test]
fn each_rule_is_needed() {
    use RetryDefect::*;
    for defect in [TrustsDeadline, ReleasesByOwner, AbandonsLockWithToken] {
        for has_numbers in [true, false] {
            check(has_numbers, Some(defect)).assert_any_discovery(LEASE_LASTS);
        }
    }
    check(false, Some(ReleasesUnnumberedToken)).assert_any_discovery(LEASE_LASTS);
}
