//! Refused tokens: what the client is told, and what operators see.
//!
//! The database calls every token stale that is not the fence's current one. Only after that refusal does the
//! gateway ask whether the token belongs to another fence, so a successful request pays nothing for it.

use std::time::Duration;

use fencegate::{
    Ending, Error, FenceName, Refusal, RefusalReason, Token,
    internal::{
        fence::{MisplacedToken, rejections::rejection_reason},
        handler::problem::ApiError,
        lock::Term,
        types::token::TokenDigest,
    },
};
use tokio::time::timeout;

use super::{
    Gateway,
    auth::{Principal, Right},
};
use crate::store::Operation;

/// How long a refusal waits for the lookups of others. In a crowd, most refusals go without the hint.
const MAX_LOOKUP_WAIT: Duration = Duration::from_millis(50);

/// What a client has sent its token for.
#[derive(Clone, Copy)]
pub(super) enum TokenUse<'a> {
    /// A check or a fenced read. Its refusal is not stored, because operators would take it for a write.
    Read,
    /// These writes. The list is empty if the token is checked before the body is read.
    Write(&'a [Operation]),
}

impl Gateway {
    /// Reports the token of a read or a write that has failed, if it was refused, and returns the error
    /// for the client. `token` is `None` if the number of an external lock could not be exchanged for one.
    pub(super) async fn token_error(
        &self,
        client: &Principal,
        error: Error,
        token: Option<&TokenDigest>,
        token_use: TokenUse<'_>,
    ) -> ApiError {
        let refusal = match &error {
            Error::Refused(refusal) => Refusal::clone(refusal),
            Error::ExternalLockNotHeld { fence, number } => Refusal {
                reason: RefusalReason::Stale,
                fence: fence.clone(),
                presented: *number,
                current: None,
            },
            _ => return ApiError::of_lease(error),
        };
        let misplaced = match token.filter(|_| error.is_stale()) {
            Some(token) => Box::pin(self.find_misplaced(client, &refusal.fence, token)).await,
            None => None,
        };
        let reason = rejection_reason(&refusal, misplaced.as_ref());
        self.telemetry.token_refused(client, &refusal, reason, token_use);
        ApiError::of_lease(error).misplaced(misplaced)
    }

    /// Reports a renewal, and returns its result for the client.
    pub(super) async fn renewal_ended(
        &self,
        client: &Principal,
        fence: &FenceName,
        token: &Token,
        renewal: Result<Term, Error>,
    ) -> Result<Term, ApiError> {
        let misplaced = match &renewal {
            Err(error) if error.is_lost() => {
                Box::pin(self.find_misplaced(client, fence, &token.digest())).await
            }
            _ => None,
        };
        // With the token of another fence, no lease was lost.
        match &renewal {
            Ok(term) => self.telemetry.lease_renewed(fence, token, *term),
            Err(error) if error.is_lost() && misplaced.is_none() => {
                let was_forced = Box::pin(self.was_forced(fence, token)).await == Some(true);
                self.telemetry.lease_lost(client, fence, token, was_forced);
            }
            Err(_) => {}
        }
        renewal.map_err(|error| ApiError::of_lease(error).misplaced(misplaced))
    }

    /// Returns whether the lease was released by force, at any gateway or without one, if that is known.
    async fn was_forced(&self, fence: &FenceName, token: &Token) -> Option<bool> {
        let lookup = self
            .locks
            .fences()
            .history(fence, token.number().checked_add(1), 1);
        let lease = timeout(self.config.probe_timeout, lookup)
            .await
            .ok()?
            .ok()?
            .pop()?;
        Some(lease.number == token.number() && lease.ending == Ending::Forced)
    }

    /// Names the other fence only if the client may read it.
    async fn find_misplaced(
        &self,
        client: &Principal,
        fence: &FenceName,
        token: &TokenDigest,
    ) -> Option<MisplacedToken> {
        let _permit = timeout(MAX_LOOKUP_WAIT, self.token_lookups.acquire())
            .await
            .ok()?;
        let lookup = MisplacedToken::find(&**self.locks.fences(), fence, token);
        let mut misplaced = timeout(self.config.probe_timeout, lookup).await.ok()??;
        misplaced.owner.take_if(|owner| !client.has(Right::Read, owner));
        Some(misplaced)
    }
}
