//! The promises, checked in every state; and states that have to be reached.

use stateright::Property;

use super::{
    model::FenceModel,
    state::{Client, Event, LeaseEnd, State, Step},
};

pub const ONLY_CURRENT_TOKEN_WRITES: &str = "only the current token writes";
pub const ONE_HOLDER_PER_TOKEN: &str = "a token has one holder";
pub const OLDER_HOLDERS_LOCKED_OUT: &str = "older holders are locked out before the next one begins";
pub const NO_LOST_UPDATE: &str = "no holder overwrites a write that it has not seen";
pub const RELEASED_IS_DEAD: &str = "released is dead";
pub const FORCE_RELEASED_IS_DEAD: &str = "force released is dead";
pub const RUNS_ONCE: &str = "one job runs while the fence is reserved";
pub const EXPIRED_IS_NOT_REISSUED: &str = "an expired token is not granted once more";
pub const NEVER_CUT: &str = "no transaction is ended while its token stays current";
pub const ONE_WORKS: &str = "one client works at a time";
pub const FAILOVER_ENDS_LEASES: &str = "a failover ends every lease";
/// Broken, it costs a holder its lease. It never lets two write.
pub const LEASE_LASTS: &str = "a lease lasts while its lock is held";

type FenceProperty = Property<FenceModel>;

pub fn promises() -> Vec<FenceProperty> {
    vec![
        FenceProperty::always(ONLY_CURRENT_TOKEN_WRITES, |_, state| {
            let current = state.database.row.current_token();
            state.entered().all(|token| current == Some(token))
        }),
        FenceProperty::always(ONE_HOLDER_PER_TOKEN, |_, state| {
            state.leases.iter().all(|lease| {
                let mut same_token = state.leases.iter().filter(|other| other.token == lease.token);
                same_token.all(|other| other.client == lease.client)
            })
        }),
        FenceProperty::always(OLDER_HOLDERS_LOCKED_OUT, |model, state| {
            cannot_commit_after(model, state, LeaseEnd::Replaced)
        }),
        FenceProperty::always(NO_LOST_UPDATE, |model, state| {
            cannot_commit_after(model, state, LeaseEnd::Outdated)
        }),
        FenceProperty::always(RELEASED_IS_DEAD, |model, state| {
            cannot_commit_after(model, state, LeaseEnd::Released)
        }),
        FenceProperty::always(FORCE_RELEASED_IS_DEAD, |model, state| {
            cannot_commit_after(model, state, LeaseEnd::ForceReleased)
        }),
        FenceProperty::always(FAILOVER_ENDS_LEASES, |model, state| {
            cannot_commit_after(model, state, LeaseEnd::Failover)
        }),
        FenceProperty::always(RUNS_ONCE, |_, state| !state.ran_twice),
        FenceProperty::always(EXPIRED_IS_NOT_REISSUED, |_, state| !state.reissued),
        FenceProperty::always(NEVER_CUT, |_, state| !state.cut),
        FenceProperty::always(ONE_WORKS, one_works),
        FenceProperty::always(LEASE_LASTS, leases_last),
    ]
}

fn cannot_commit_after(model: &FenceModel, state: &State, end: LeaseEnd) -> bool {
    let mut ended = state.leases.iter().filter(|lease| lease.end == Some(end));
    ended.all(|lease| !model.can_commit(state, lease.token))
}

/// Clients work until their deadlines, also outside the database. Not promised where locks end before.
fn one_works(model: &FenceModel, state: &State) -> bool {
    let is_working = |client: &&Client| matches!(client.step, Step::Holding(_)) && client.before_deadline;
    let locks_end_early = model.wrong_clocks
        || state.events.of(Event::ForceRelease) > 0
        || state.events.of(Event::LockFailure) > 0
        || state.timeline_start > 0;
    locks_end_early || state.clients.iter().filter(is_working).count() <= 1
}

fn leases_last(model: &FenceModel, state: &State) -> bool {
    state.clients.iter().enumerate().all(|(i, client)| {
        let Step::Holding(token) = client.step else {
            return true;
        };
        let has_lock = client.before_deadline && (model.uses_postgres(i) || state.has_external_lock(i));
        let ended_on_purpose =
            state.events.of(Event::ForceRelease) > 0 || token.secret.server_run < state.timeline_start;
        !has_lock || ended_on_purpose || state.database.row.current_token() == Some(token)
    })
}

/// States that have to be reached: the promises would hold, too, if every write was refused.
pub fn reached(model: &FenceModel) -> Vec<FenceProperty> {
    let mut reached = vec![
        FenceProperty::sometimes("a second client writes", |_, state| {
            let mut others = state
                .leases
                .iter()
                .skip_while(|lease| lease.client == state.leases[0].client);
            others.any(|lease| state.entered().any(|token| token == lease.token))
        }),
        FenceProperty::sometimes("a client writes after all events", |model, state| {
            let all_happened = !model.events.iter().any(|event| model.may_happen(*event, state));
            all_happened && !state.force_releasing && state.entered().next().is_some()
        }),
    ];
    if model.events.contains(&Event::Restart) {
        reached.push(FenceProperty::sometimes(
            "a lease survives a restart",
            |_, state| {
                let server_run = state.server_run;
                state.entered().any(|token| token.secret.server_run < server_run)
            },
        ));
    }
    if model.is_mixed() {
        reached.extend([
            FenceProperty::sometimes(
                "Postgres replaces an unreleased lease of another service",
                |model, state| replaces_other_service(model, state, true),
            ),
            FenceProperty::sometimes(
                "another service replaces an unreleased lease of Postgres",
                |model, state| replaces_other_service(model, state, false),
            ),
        ]);
    }
    reached
}

/// Whether a holder of one kind has got the fence from a holder of the other kind, which never released it.
fn replaces_other_service(model: &FenceModel, state: &State, by_postgres: bool) -> bool {
    let [first, second] = state.leases[..] else {
        return false;
    };
    matches!(first.end, Some(LeaseEnd::Replaced | LeaseEnd::Outdated))
        && model.uses_postgres(first.client) != by_postgres
        && model.uses_postgres(second.client) == by_postgres
}
