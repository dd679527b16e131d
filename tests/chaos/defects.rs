//! Defects of the SQL functions. The checker has to find each of them.

use std::collections::BTreeSet;

use crate::{
    checker::Guarantee,
    environment::{Environment, LockService},
    fault_schedule::Fault,
    run::Run,
};

/// The runs in which a defect has to be found.
const MAX_RUNS: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// `enter` accepts every token.
    StaleTokenEnters,
    /// A new holder does not wait for open transactions of the last one.
    OpenTransactionsContinue,
    /// A release leaves the token current.
    ReleasedTokenStaysCurrent,
    /// Idempotency keys are not found again.
    IdempotencyKeysForgotten,
    /// A table in optional mode accepts every token.
    OptionalModeChecksNothing,
}

impl Defect {
    pub const ALL: [Self; 5] = [
        Self::StaleTokenEnters,
        Self::OpenTransactionsContinue,
        Self::ReleasedTokenStaysCurrent,
        Self::IdempotencyKeysForgotten,
        Self::OptionalModeChecksNothing,
    ];

    pub fn statement(self) -> &'static str {
        match self {
            Self::StaleTokenEnters => {
                "create or replace function fencegate.admits(fence text, hash bytea) returns boolean
                 language sql volatile as 'select true'"
            }
            Self::OpenTransactionsContinue => {
                "create or replace function fencegate.end_writers(holder bytea, seen fencegate.current_token default null)
                 returns boolean language sql volatile as 'select true'"
            }
            Self::ReleasedTokenStaysCurrent => {
                "create function chaos.keep_token() returns trigger language plpgsql as 'begin return old; end';
                 create trigger chaos_keep_token before update on fencegate.current_token
                     for each row when (new.holder is null) execute function chaos.keep_token()"
            }
            Self::IdempotencyKeysForgotten => {
                "create function chaos.forget_key() returns trigger language plpgsql as $$
                 begin
                     new.scope := sha256(uuid_send(gen_random_uuid()));
                     return new;
                 end $$;
                 create trigger chaos before insert on fencegate.idempotency_key
                     for each row execute function chaos.forget_key()"
            }
            Self::OptionalModeChecksNothing => {
                "create or replace function fencegate.check_tokens(relation oid) returns void
                 language plpgsql volatile as 'begin end'"
            }
        }
    }

    /// Returns a guarantee that the defect violates, and a fault under which it does.
    fn violates(self) -> (Guarantee, Fault) {
        match self {
            Self::StaleTokenEnters | Self::OpenTransactionsContinue | Self::OptionalModeChecksNothing => {
                (Guarantee::NoStaleWrite, Fault::PauseClients)
            }
            Self::ReleasedTokenStaysCurrent => (Guarantee::NoStaleWrite, Fault::HttpFaults),
            Self::IdempotencyKeysForgotten => (Guarantee::ExactlyOnce, Fault::HttpFaults),
        }
    }

    pub async fn assert_found(self, first_seed: u64) {
        let mut environment = Environment::start(Some(self)).await;
        let (guarantee, fault) = self.violates();
        let mut violated = BTreeSet::new();
        for runs in 1..=MAX_RUNS {
            let run = Run {
                seed: first_seed + runs,
                service: LockService::Postgres,
                fault,
                defect: Some(self),
            };
            let (_, violations) = run.execute(&mut environment).await;
            violated.extend(violations.iter().map(|violation| violation.guarantee));
            if violated.contains(&guarantee) {
                println!("{self:?} found after {runs} runs, as violations of {violated:?}");
                return;
            }
        }
        panic!("{self:?} not found in {MAX_RUNS} runs");
    }
}
