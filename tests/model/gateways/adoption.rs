//! A renewal at a second gateway adopts a lock in ZooKeeper. That request is delayed, and the client goes on
//! renewing at the first gateway. The rules are those of `src/lock/zookeeper/held.rs`.

use stateright::{Checker, Model, Property};

const LASTS_AS_PROMISED: &str = "a lock lasts as long as its last renewal said";

/// In ticks of a clock.
const TTL: u8 = 3;
const LAST_TICK: u8 = 4 * TTL;

struct AdoptionModel {
    /// The defect of release 0.1.5: the new znode expires one TTL after the adoption was sent.
    counts_from_request: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Znode {
    First {
        deadline: u8,
    },
    /// The second gateway does not know yet that the znode exists.
    Unconfirmed,
    Second {
        deadline: u8,
    },
    Deleted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct AdoptionState {
    now: u8,
    znode: Znode,
    /// When the adoption was sent.
    sent: Option<u8>,
    promised: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdoptionAction {
    Tick,
    RenewAtFirst,
    Send,
    Arrive,
    /// The second gateway gets the response, or reads the znode.
    Confirm,
    Expire,
}

impl Model for AdoptionModel {
    type State = AdoptionState;
    type Action = AdoptionAction;

    fn init_states(&self) -> Vec<AdoptionState> {
        vec![AdoptionState {
            now: 0,
            znode: Znode::First { deadline: TTL },
            sent: None,
            promised: TTL,
        }]
    }

    fn actions(&self, _: &AdoptionState, actions: &mut Vec<AdoptionAction>) {
        use AdoptionAction::*;
        actions.extend([Tick, RenewAtFirst, Send, Arrive, Confirm, Expire]);
    }

    fn next_state(&self, state: &AdoptionState, action: AdoptionAction) -> Option<AdoptionState> {
        use AdoptionAction::*;
        let (mut next, now) = (*state, state.now);
        match (action, state.znode, state.sent) {
            (Tick, ..) if now < LAST_TICK => next.now += 1,
            (RenewAtFirst, Znode::First { deadline }, _) if now < deadline => {
                next.promised = now + TTL;
                next.znode = Znode::First { deadline: now + TTL };
            }
            (Send, Znode::First { .. }, None) => next.sent = Some(now),
            (Arrive, Znode::First { .. }, Some(_)) => next.znode = Znode::Unconfirmed,
            (Confirm, Znode::Unconfirmed, Some(sent)) => {
                let start = if self.counts_from_request { sent } else { now };
                next.promised = next.promised.max(sent + TTL);
                next.znode = Znode::Second {
                    deadline: start + TTL,
                };
            }
            (Expire, Znode::First { deadline } | Znode::Second { deadline }, _) if now >= deadline => {
                next.znode = Znode::Deleted;
            }
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(LASTS_AS_PROMISED, |_, state| {
                state.znode != Znode::Deleted || state.now >= state.promised
            }),
            Property::<Self>::sometimes("an adoption arrives after a later renewal", |_, state| {
                state.znode == Znode::Unconfirmed
                    && state.sent.is_some_and(|sent| sent + TTL < state.promised)
            }),
        ]
    }
}

fn check(counts_from_request: bool) -> impl Checker<AdoptionModel> {
    AdoptionModel { counts_from_request }.checker().spawn_bfs().join()
}

#[test]
fn delayed_adoption_keeps_the_promise_of_a_renewal() {
    check(false).assert_properties();
}

#[test]
fn deadline_that_counts_from_the_request_breaks_it() {
    check(true).assert_any_discovery(LASTS_AS_PROMISED);
}
