//! The model's parameters: how locks are granted, which faults may happen, and which part of the protocol is left out.

use stateright::{Model, Property};

use super::{
    properties,
    state::{Event, State},
    steps::Action,
};

/// The lock service that decides which client gets the lease next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// Postgres grants the lease itself, by `acquire`.
    Postgres,
    /// etcd or ZooKeeper: each lock has a number, and numbers rise.
    Numbered,
    /// Redis, or another lock without a number.
    Unnumbered,
    /// Any lock of an SQL program that calls `take(fence)` without further arguments.
    ///
    /// After `take`, and before its first write, the program asks the lock service whether it still has the lock.
    PlainTake,
    /// Every second client has its lease from Postgres. The others have this kind of lock, and note in the
    /// row until when it lasts. The other kinds leave that note out: no client of theirs reads it.
    PostgresAnd(&'static LockKind),
}

/// A mistake in the protocol. The model has to find each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// A write does not check the server run.
    WriteInAnyServerRun,
    /// A renewal does not check the timeline.
    RenewInAnyTimeline,
    /// After a restart, a lease is renewed however long ago it expired.
    RenewAnyExpiredLease,
    /// A holder goes on after its deadline without asking the database.
    ResumeWithoutAnswer,
    /// A holder that has its lock again leaves the generation as it was.
    ResumeInSameGeneration,
    /// `acquire` returns the same token to a repeated request, though the lease has expired.
    SameTokenAfterExpiry,
    /// `replace` ends the old holder's transactions before it has looked at the row again.
    EndWritersOfRenewedLease,
    /// `replace` does not check that the row is the one that was seen.
    NoCompareAndSwap,
    /// `replace` does not take the old token's advisory lock.
    NoAdvisoryLock,
    /// `enter` checks the row before it has the advisory lock, or in an older snapshot.
    CheckBeforeLock,
    /// Only its advisory lock keeps a session in the fence.
    SessionIsNotRegistered,
    /// `replace` reads the registered sessions before it has the advisory lock, or in an older snapshot.
    SessionsAreReadBeforeLock,
    /// A release gives the lock back, and leaves the token current.
    ReleaseLeavesToken,
    /// `take` and `replace` do not check the generation.
    NoGeneration,
    /// The secret is not made from the server run.
    SecretWithoutServerRun,
    /// The secret is not made from the caller's random bits.
    SecretWithoutNonce,
    /// `take` does not check the server run.
    TakeInAnyServerRun,
    /// A client reads the row on a standby. The standby keeps its server run when it is promoted.
    ReadFromStandby,
    /// `take` returns the client's current token, though the client has a new lock.
    SameTokenForNewLock,
    /// After a failed compare and swap a client goes on to `over`, instead of naming the same number again.
    TakeOverAfterFailedSwap,
    /// After a plain `take`, the program looks at its clock instead of asking the lock service.
    PlainTakeCheckedByClock,
    /// A release ends the time for which the fence is reserved.
    ReleaseEndsReservation,
    /// `acquire` and `take` do not check whether the fence is reserved.
    NoReservation,
    /// `take` replaces a living lease that Postgres granted.
    TakeIgnoresLivingLease,
    /// `take` does not note until when the lock lasts, and `acquire` takes that for a free fence.
    TakeWithoutExpiry,
    /// A repeated `take` returns the same token, and leaves the noted time as it was.
    RepeatedTakeLeavesExpiry,
}

#[derive(Debug, Clone, Copy)]
pub struct FenceModel {
    pub lock_kind: LockKind,
    pub clients: usize,
    /// Each may happen as often as it is listed, at any time.
    pub events: &'static [Event],
    /// Locks expire before their holders' deadlines. So does a noted time that its holder fails to extend.
    pub wrong_clocks: bool,
    /// Clients acquire the fence with `once`.
    pub once: bool,
    pub defect: Option<Defect>,
}

impl FenceModel {
    pub fn has(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    /// The kind of lock of a client. Never [`LockKind::PostgresAnd`].
    pub fn lock_kind_of(&self, client: usize) -> LockKind {
        match self.lock_kind {
            LockKind::PostgresAnd(_) if client % 2 == 1 => LockKind::Postgres,
            LockKind::PostgresAnd(other) => *other,
            kind => kind,
        }
    }

    pub fn uses_postgres(&self, client: impl Into<usize>) -> bool {
        self.lock_kind_of(client.into()) == LockKind::Postgres
    }

    pub fn is_mixed(&self) -> bool {
        matches!(self.lock_kind, LockKind::PostgresAnd(_))
    }

    pub fn limit(&self, event: Event) -> u8 {
        self.events.iter().map(|listed| u8::from(*listed == event)).sum()
    }

    pub fn may_happen(&self, event: Event, state: &State) -> bool {
        state.events.of(event) < self.limit(event)
    }
}

impl Model for FenceModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.possible_actions(state, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.step(&mut next, action);
        self.end_outdated_leases(&mut next);
        self.forget(&mut next);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::promises()
            .into_iter()
            .chain(properties::reached(self))
            .collect()
    }
}
