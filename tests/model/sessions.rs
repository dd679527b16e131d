//! Sessions that stay in the fence between their transactions, as those of a fenced pool do.

use super::{
    configurations::check_configuration,
    model::{Defect, FenceModel, LockKind},
    state::{
        Event::{self, EnterSession, Failover, ForceRelease, Restart},
        State,
        TransactionStage::{self, Checked, Entered, Locked, Session},
    },
};

impl FenceModel {
    /// `enter_session`: the transaction that has entered commits the session's row.
    pub fn enter_session(&self, state: &mut State, i: usize) {
        if let Some(stage @ Entered) = stage_of(state, i) {
            *stage = Session {
                has_lock: true,
                is_seen: false,
            };
            state.events.add(EnterSession);
        }
    }

    /// Whether `replace` finds this writer, by its advisory lock or by its row.
    pub fn finds_writer(&self, stage: TransactionStage) -> bool {
        match stage {
            Checked => false,
            Locked | Entered | Session { has_lock: true, .. } => true,
            Session { .. } if self.has(Defect::SessionIsNotRegistered) => false,
            Session { is_seen, .. } => is_seen || !self.has(Defect::SessionsAreReadBeforeLock),
        }
    }

    /// With the defect, a request reads the sessions together with the fence's row.
    pub fn read_sessions_early(&self, state: &mut State) {
        for i in 0..state.clients.len() {
            if let Some(Session { is_seen, .. }) = stage_of(state, i) {
                *is_seen = self.has(Defect::SessionsAreReadBeforeLock);
            }
        }
    }
}

/// `discard all`: the session drops its advisory lock, and writes on.
pub fn reset_session(state: &mut State, i: usize) {
    if let Some(Session { has_lock, .. }) = stage_of(state, i) {
        *has_lock = false;
    }
}

fn stage_of(state: &mut State, i: usize) -> Option<&mut TransactionStage> {
    Some(&mut state.clients[i].transaction.as_mut()?.stage)
}

#[test]
fn promises_hold_for_sessions() {
    const EVENTS: [&[Event]; 3] = [
        &[EnterSession, EnterSession, Restart],
        &[EnterSession, Failover],
        &[EnterSession, ForceRelease],
    ];
    for lock_kind in [LockKind::Postgres, LockKind::Numbered] {
        println!("\n   states   depth  seconds  {lock_kind:?}");
        for events in EVENTS {
            check_configuration(FenceModel {
                lock_kind,
                clients: 2,
                events,
                wrong_clocks: false,
                once: false,
                defect: None,
            });
        }
    }
}
