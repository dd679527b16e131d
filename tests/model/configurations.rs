//! The configurations in which all promises are checked, in all states.

use std::time::Instant;

use super::{
    explore::{Exploration, explore},
    model::{FenceModel, LockKind},
    properties::{FORCE_RELEASED_IS_DEAD, LEASE_LASTS},
    state::Event::{self, Failover, ForceRelease, LockFailure, PutBack, Repeat, Restart, Restore, Resume},
};

/// The number of clients, and the events. Pauses, late requests and expiring locks are not limited.
const CONFIGURATIONS: [(usize, &[Event]); 14] = [
    (3, &[Repeat]),
    (3, &[Restart]),
    (3, &[Failover]),
    (3, &[LockFailure]),
    (3, &[ForceRelease]),
    (2, &[Restart, Failover, Repeat]),
    (2, &[Failover, Failover, Repeat]),
    (2, &[Failover, Failover, Restart]),
    (2, &[Failover, Restore, Restart]),
    (2, &[LockFailure, Repeat]),
    (2, &[LockFailure, Failover]),
    (2, &[ForceRelease, Repeat]),
    (2, &[ForceRelease, Failover]),
    (2, &[ForceRelease, LockFailure]),
];

#[test]
fn promises_hold_for_leases_of_postgres() {
    check(LockKind::Postgres);
}

#[test]
fn promises_hold_for_locks_with_numbers() {
    check(LockKind::Numbered);
}

#[test]
fn promises_hold_for_locks_without_numbers() {
    check(LockKind::Unnumbered);
}

#[test]
fn promises_hold_for_a_plain_take() {
    check(LockKind::PlainTake);
}

/// A fence is one lock, whichever service its clients use.
#[test]
fn promises_hold_for_clients_of_two_services() {
    const MIXED: [(usize, &[Event]); 6] = [
        (3, &[]),
        (2, &[Repeat, Restart]),
        (2, &[Failover, Repeat]),
        (2, &[ForceRelease, Repeat]),
        (2, &[LockFailure]),
        (2, &[Resume, Resume]),
    ];
    for other in [&LockKind::Numbered, &LockKind::Unnumbered] {
        let plain = FenceModel {
            lock_kind: LockKind::PostgresAnd(other),
            clients: 2,
            events: &[],
            wrong_clocks: false,
            once: false,
            defect: None,
        };
        println!("\n   states   depth  seconds  {:?}", plain.lock_kind);
        for (clients, events) in MIXED {
            check_configuration(FenceModel {
                clients,
                events,
                ..plain
            });
        }
        check_configuration(FenceModel { once: true, ..plain });
        check_configuration(FenceModel {
            wrong_clocks: true,
            ..plain
        });
    }
}

fn check(lock_kind: LockKind) {
    println!("\n   states   depth  seconds  {lock_kind:?}");
    for (clients, events) in CONFIGURATIONS {
        if lock_kind != LockKind::Postgres || !events.contains(&LockFailure) {
            check_configuration(FenceModel {
                lock_kind,
                clients,
                events,
                wrong_clocks: false,
                once: false,
                defect: None,
            });
        }
    }
    // A holder whose lock has expired goes on, unless another client has taken the fence. In a plain SQL program nothing does that.
    for events in [
        &[Resume, Resume][..],
        &[Resume, Repeat],
        &[Resume, Restart],
        &[Resume, Failover],
    ] {
        if lock_kind != LockKind::PlainTake {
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
    for events in [&[PutBack][..], &[PutBack, Resume]] {
        // The database does not learn when a lock of another service expires.
        if lock_kind == LockKind::Postgres {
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
    for events in [&[Repeat][..], &[Restart], &[ForceRelease], &[LockFailure]] {
        if lock_kind != LockKind::Postgres || !events.contains(&LockFailure) {
            check_configuration(FenceModel {
                lock_kind,
                clients: 2,
                events,
                wrong_clocks: false,
                once: true,
                defect: None,
            });
        }
    }
    check_configuration(FenceModel {
        lock_kind,
        clients: 2,
        events: &[Failover],
        wrong_clocks: true,
        once: false,
        defect: None,
    });
}

pub fn check_configuration(model: FenceModel) {
    let start = Instant::now();
    let Exploration {
        states,
        depth,
        broken_promises,
    } = explore(model);
    let seconds = start.elapsed().as_secs_f64();
    let clocks = if model.wrong_clocks { ", wrong clocks" } else { "" };
    let once = if model.once { ", once" } else { "" };
    println!(
        "{states:>9} {depth:>7} {seconds:>8.1}  {} clients, {:?}{clocks}{once}",
        model.clients, model.events
    );
    assert_eq!(broken_promises, accepted_limits(&model));
}

/// The promises that are known not to hold in this configuration.
fn accepted_limits(model: &FenceModel) -> Vec<&'static str> {
    let happens = |event| model.events.contains(&event);
    let mut accepted = Vec::new();
    // The lock service gets back the lock that was deleted, and a plain `take` does not name the generation.
    if model.lock_kind == LockKind::PlainTake && happens(ForceRelease) && happens(LockFailure) {
        accepted.push(FORCE_RELEASED_IS_DEAD);
    }
    if lease_may_end_early(model) {
        accepted.push(LEASE_LASTS);
    }
    accepted
}

/// Whether a late request can end a lease while its lock is held. The holder has to begin again then, but two clients
/// never write.
fn lease_may_end_early(model: &FenceModel) -> bool {
    let happens = |event| model.events.contains(&event);
    model.wrong_clocks
        || match model.lock_kind {
            LockKind::Postgres => false,
            // A request that was refused while the fence was reserved can arrive late, and replace the client's own token.
            LockKind::Numbered => happens(LockFailure) || model.once && happens(Repeat),
            // Without a number, a repeated request can get the token of the lock that it had before.
            LockKind::Unnumbered => happens(LockFailure) || happens(Repeat),
            LockKind::PlainTake => true,
            // As with a reservation: a request that was refused during a lease of Postgres arrives late.
            LockKind::PostgresAnd(other) => *other == LockKind::Numbered && happens(Repeat),
        }
}
