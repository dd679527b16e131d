//! Mistakes in the protocol, one at a time. The model finds a counterexample for each.

use super::{
    explore::find_counterexample,
    model::{Defect, FenceModel, LockKind},
    properties::{
        EXPIRED_IS_NOT_REISSUED, FAILOVER_ENDS_LEASES, FORCE_RELEASED_IS_DEAD, LEASE_LASTS, NEVER_CUT,
        NO_LOST_UPDATE, OLDER_HOLDERS_LOCKED_OUT, ONE_HOLDER_PER_TOKEN, ONE_WORKS, ONLY_CURRENT_TOKEN_WRITES,
        RELEASED_IS_DEAD, RUNS_ONCE,
    },
    state::Event::{self, EnterSession, Failover, ForceRelease, PutBack, Repeat, Resume},
};

/// Asserts that two clients break the promise with the defect, and keep it without.
fn assert_breaks(defect: Defect, promise: &'static str, lock_kind: LockKind, events: &'static [Event]) {
    let model = |defect| FenceModel {
        lock_kind,
        clients: 2,
        events,
        wrong_clocks: false,
        once: promise == RUNS_ONCE,
        defect,
    };
    assert_eq!(find_counterexample(model(None), promise), None);
    let found = find_counterexample(model(Some(defect)), promise);
    let (states, steps) = found.unwrap_or_else(|| panic!("{defect:?} is not found"));
    println!("{defect:?}, after {states} states: \"{promise}\" is broken by {steps:?}");
}

#[test]
fn write_checks_the_server_run() {
    let defect = Defect::WriteInAnyServerRun;
    assert_breaks(defect, FAILOVER_ENDS_LEASES, LockKind::Numbered, &[Failover]);
}

#[test]
fn renewal_checks_the_timeline() {
    let defect = Defect::RenewInAnyTimeline;
    assert_breaks(defect, FAILOVER_ENDS_LEASES, LockKind::Numbered, &[Failover]);
}

#[test]
fn replacement_compares_and_swaps() {
    let defect = Defect::NoCompareAndSwap;
    assert_breaks(defect, ONLY_CURRENT_TOKEN_WRITES, LockKind::Numbered, &[]);
}

#[test]
fn replacement_takes_the_advisory_lock() {
    let defect = Defect::NoAdvisoryLock;
    assert_breaks(defect, OLDER_HOLDERS_LOCKED_OUT, LockKind::Numbered, &[]);
}

#[test]
fn writer_checks_the_row_after_it_has_the_advisory_lock() {
    let defect = Defect::CheckBeforeLock;
    assert_breaks(defect, NO_LOST_UPDATE, LockKind::Numbered, &[]);
}

#[test]
fn replacement_reads_the_registered_sessions_after_it_has_the_advisory_lock() {
    for defect in [Defect::SessionIsNotRegistered, Defect::SessionsAreReadBeforeLock] {
        assert_breaks(
            defect,
            OLDER_HOLDERS_LOCKED_OUT,
            LockKind::Postgres,
            &[EnterSession],
        );
    }
}

#[test]
fn release_replaces_the_token() {
    let defect = Defect::ReleaseLeavesToken;
    assert_breaks(defect, RELEASED_IS_DEAD, LockKind::Numbered, &[]);
}

#[test]
fn force_release_changes_the_generation() {
    let defect = Defect::NoGeneration;
    assert_breaks(
        defect,
        FORCE_RELEASED_IS_DEAD,
        LockKind::Unnumbered,
        &[ForceRelease],
    );
}

#[test]
fn secret_depends_on_the_server_run() {
    let defect = Defect::SecretWithoutServerRun;
    assert_breaks(
        defect,
        FAILOVER_ENDS_LEASES,
        LockKind::Unnumbered,
        &[Failover, Repeat],
    );
}

#[test]
fn secret_depends_on_the_caller() {
    let defect = Defect::SecretWithoutNonce;
    assert_breaks(defect, ONE_HOLDER_PER_TOKEN, LockKind::Unnumbered, &[]);
}

#[test]
fn take_names_the_server_run() {
    let defect = Defect::TakeInAnyServerRun;
    assert_breaks(defect, FAILOVER_ENDS_LEASES, LockKind::Numbered, &[Failover]);
}

#[test]
fn client_reads_from_the_primary() {
    let defect = Defect::ReadFromStandby;
    assert_breaks(
        defect,
        FORCE_RELEASED_IS_DEAD,
        LockKind::Numbered,
        &[Failover, ForceRelease],
    );
}

#[test]
fn take_replaces_the_token_of_an_older_lock() {
    let defect = Defect::SameTokenForNewLock;
    assert_breaks(defect, LEASE_LASTS, LockKind::Numbered, &[Repeat]);
}

#[test]
fn take_names_the_same_number_after_a_failed_swap() {
    let defect = Defect::TakeOverAfterFailedSwap;
    assert_breaks(defect, LEASE_LASTS, LockKind::Numbered, &[Repeat]);
}

#[test]
fn plain_take_is_followed_by_a_question_to_the_lock_service() {
    let defect = Defect::PlainTakeCheckedByClock;
    assert_breaks(
        defect,
        FORCE_RELEASED_IS_DEAD,
        LockKind::PlainTake,
        &[ForceRelease],
    );
}

#[test]
fn release_leaves_the_fence_reserved() {
    for lock_kind in [LockKind::Postgres, LockKind::Numbered, LockKind::Unnumbered] {
        assert_breaks(Defect::ReleaseEndsReservation, RUNS_ONCE, lock_kind, &[]);
    }
}

#[test]
fn acquisition_checks_whether_the_fence_is_reserved() {
    for lock_kind in [LockKind::Postgres, LockKind::Numbered, LockKind::Unnumbered] {
        assert_breaks(Defect::NoReservation, RUNS_ONCE, lock_kind, &[]);
    }
}

#[test]
fn lease_that_had_expired_before_a_restart_is_renewed_for_ten_minutes() {
    let defect = Defect::RenewAnyExpiredLease;
    assert_breaks(defect, FAILOVER_ENDS_LEASES, LockKind::Postgres, &[PutBack]);
}

#[test]
fn repeated_request_gets_a_new_token_after_expiry() {
    let defect = Defect::SameTokenAfterExpiry;
    assert_breaks(defect, EXPIRED_IS_NOT_REISSUED, LockKind::Postgres, &[Repeat]);
}

#[test]
fn writers_of_a_renewed_lease_are_left_alone() {
    let defect = Defect::EndWritersOfRenewedLease;
    assert_breaks(defect, NEVER_CUT, LockKind::Postgres, &[]);
    assert_breaks(defect, NEVER_CUT, LockKind::Numbered, &[Resume]);
}

#[test]
fn holder_that_has_its_lock_again_changes_the_generation() {
    let defect = Defect::ResumeInSameGeneration;
    assert_breaks(defect, LEASE_LASTS, LockKind::Numbered, &[Resume]);
    assert_breaks(defect, LEASE_LASTS, LockKind::Unnumbered, &[Resume]);
}

#[test]
fn holder_asks_the_database_before_it_goes_on() {
    let defect = Defect::ResumeWithoutAnswer;
    assert_breaks(defect, ONE_WORKS, LockKind::Postgres, &[Resume]);
    // It has its lock again, and another client the fence.
    assert_breaks(defect, LEASE_LASTS, LockKind::Numbered, &[Resume]);
    assert_breaks(defect, LEASE_LASTS, LockKind::Unnumbered, &[Resume]);
}

const MIXED_KINDS: [LockKind; 2] = [
    LockKind::PostgresAnd(&LockKind::Numbered),
    LockKind::PostgresAnd(&LockKind::Unnumbered),
];

#[test]
fn take_waits_for_a_living_lease_of_postgres() {
    for lock_kind in MIXED_KINDS {
        assert_breaks(Defect::TakeIgnoresLivingLease, ONE_WORKS, lock_kind, &[]);
    }
}

#[test]
fn take_notes_until_when_its_lock_lasts() {
    for lock_kind in MIXED_KINDS {
        assert_breaks(Defect::TakeWithoutExpiry, ONE_WORKS, lock_kind, &[]);
    }
}

#[test]
fn repeated_take_extends_the_noted_time() {
    assert_breaks(
        Defect::RepeatedTakeLeavesExpiry,
        ONE_WORKS,
        MIXED_KINDS[0],
        &[Repeat],
    );
}
