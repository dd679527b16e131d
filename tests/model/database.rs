//! The core: one table, one rule, as the functions in the database have it.

use super::{
    model::{Defect, FenceModel},
    state::{ExpiresAt, Request, Row, Secret, State, TakeNumber, Token},
};

/// The answer of `acquire` and `take`, before the row is replaced.
pub enum Answer {
    /// The request arrives once more, and its token is still current.
    Same(Token),
    /// The row is to be replaced by this one.
    Replace(Row),
    Refused,
}

impl FenceModel {
    /// The rule: a token may write if it is the row's current token, and the row's server run is the present one.
    pub fn may_write(&self, state: &State, token: Token) -> bool {
        let row = state.database.row;
        row.current_token() == Some(token)
            && (row.server_run == state.server_run || self.has(Defect::WriteInAnyServerRun))
    }

    /// `acquire(fence, ttl)` and `take(fence, ...)`, up to the replacement of the row that they see.
    pub fn answer(&self, state: &State, row: Row, request: Request) -> Answer {
        let lasts = row.expires_at == ExpiresAt::Future && row.timeline == state.database.timeline;
        let (passes, number) = match request {
            Request::Acquire { .. } => {
                let is_same = lasts
                    || self.has(Defect::SameTokenAfterExpiry)
                        && row.holder == Some(self.secret(state, request));
                (!lasts, row.number + u8::from(!is_same))
            }
            Request::Take(take) => {
                if take.server_run != state.server_run && !self.has(Defect::TakeInAnyServerRun)
                    || take.generation != row.generation && !self.has(Defect::NoGeneration)
                {
                    return Answer::Refused;
                }
                // A living lease of another service stays. Among its own clients the lock service decides.
                let is_of_postgres = row.holder.is_some_and(|holder| self.uses_postgres(holder.nonce));
                if lasts && is_of_postgres && !self.has(Defect::TakeIgnoresLivingLease) {
                    return Answer::Refused;
                }
                match take.number {
                    TakeNumber::Lock(number) => (number > row.number, number),
                    TakeNumber::Over(seen) => (seen == row.number, seen + 1),
                }
            }
            Request::PlainTake { .. } => (true, row.number + 1),
        };
        let secret = self.secret(state, request);
        // The secret alone is not enough: a late request could still replace a token from before the present lock.
        if row.holder == Some(secret) && (row.number == number || self.has(Defect::SameTokenForNewLock)) {
            return Answer::Same(Token {
                number: row.number,
                secret,
            });
        }
        // The client that has reserved the fence may repeat its request, also when its lease has expired meanwhile.
        let server_run = row.server_run;
        let is_own = row
            .holder
            .is_some_and(|holder| holder == Secret { server_run, ..secret });
        if !passes || row.reserved && !is_own && !self.has(Defect::NoReservation) {
            return Answer::Refused;
        }
        Answer::Replace(Row {
            number,
            holder: Some(secret),
            expires_at: match request {
                Request::Acquire { .. } => ExpiresAt::Future,
                Request::Take(_) if self.is_mixed() && !self.has(Defect::TakeWithoutExpiry) => {
                    ExpiresAt::Future
                }
                _ => ExpiresAt::Null,
            },
            reserved: self.once,
            ..row
        })
    }

    fn secret(&self, state: &State, request: Request) -> Secret {
        let (nonce, server_run) = match request {
            Request::Acquire { nonce } | Request::PlainTake { nonce } => (nonce, state.server_run),
            // The client has made the secret, from the server run that it knew before it had the lock.
            Request::Take(take) => (take.nonce, take.server_run),
        };
        let mut secret = Secret { nonce, server_run };
        if self.has(Defect::SecretWithoutNonce) {
            secret.nonce = 0;
        }
        if self.has(Defect::SecretWithoutServerRun) {
            secret.server_run = 0;
        }
        secret
    }

    /// `replace(seen row, next token)`. Returns `false` if the row has changed since it was seen.
    ///
    /// It is one step here: from the exclusive lock to the commit, no transaction can enter with the old token.
    pub fn replace(&self, state: &mut State, seen: Row, next: Row) -> bool {
        let row = state.database.row;
        let unchanged = (row.number, row.holder) == (seen.number, seen.holder)
            && (row.generation == seen.generation || self.has(Defect::NoGeneration))
            // A lease that was renewed since is not taken from its holder.
            && (next.holder.is_none() || row.expires_at == seen.expires_at);
        let goes_on = !unchanged && !self.has(Defect::NoCompareAndSwap);
        // 1. Take the old token's advisory lock exclusively. The transactions that share it have ended then, or are
        // disconnected, and so are its registered sessions.
        // Not if the row has changed: then the holder may have renewed its lease.
        if !self.has(Defect::NoAdvisoryLock) && (!goes_on || self.has(Defect::EndWritersOfRenewedLease)) {
            for client in &mut state.clients {
                let ended = client.transaction.take_if(|transaction| {
                    Some(transaction.token) == seen.current_token() && self.finds_writer(transaction.stage)
                });
                state.cut |= ended.is_some_and(|ended| goes_on && row.current_token() == Some(ended.token));
            }
        }
        // 2. Compare and swap.
        if goes_on {
            return false;
        }
        state.database.row = Row {
            server_run: state.server_run,
            timeline: state.database.timeline,
            ..next
        };
        true
    }

    /// `renew(fence, token)`: if the token is current and of the present timeline, it may write in the present server
    /// run, and its lease lasts again. Returns whether it does.
    ///
    /// After a restart, not if the lease had long expired: a copy of the data folder keeps its timeline.
    pub fn renew(&self, state: &mut State, token: Token) -> bool {
        let (server_run, timeline) = (state.server_run, state.database.timeline);
        let row = &mut state.database.row;
        let is_renewed = row.current_token() == Some(token)
            && (row.timeline == timeline || self.has(Defect::RenewInAnyTimeline))
            && (row.expires_at != ExpiresAt::LongPast || self.has(Defect::RenewAnyExpiredLease));
        if is_renewed {
            row.server_run = server_run;
            if row.expires_at != ExpiresAt::Null {
                row.expires_at = ExpiresAt::Future;
            }
            for lease in state.leases.iter_mut().filter(|lease| lease.token == token) {
                lease.expired = false;
            }
        }
        is_renewed
    }

    /// `release(fence, token, unused)`: replaces the token by none, and keeps the number. The fence stays reserved if the job has begun.
    pub fn release(&self, state: &mut State, token: Token, unused: bool) {
        let seen = state.database.row;
        if seen.current_token() == Some(token) && !self.has(Defect::ReleaseLeavesToken) {
            let next = Row {
                reserved: seen.reserved && !unused && !self.has(Defect::ReleaseEndsReservation),
                ..without_token(seen)
            };
            self.replace(state, seen, next);
        }
    }

    /// The second step of a force release: replaces any token by none, with a new generation.
    pub fn force_release(&self, state: &mut State) {
        let seen = state.database.row;
        state.generations += 1;
        let next = Row {
            generation: state.generations,
            reserved: false,
            ..without_token(seen)
        };
        self.replace(state, seen, next);
    }
}

fn without_token(row: Row) -> Row {
    Row {
        holder: None,
        expires_at: ExpiresAt::Null,
        ..row
    }
}
