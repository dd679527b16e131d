//! The tokens that a transaction writes under, and what it needs of their leases.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    database::DatabaseError,
    error::{Error, Refusal, RefusalReason},
    runtime::clock::Moment,
    types::{name::FenceName, token::Token},
};

/// What this process knows about a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held,
    Lost,
    Released,
}

/// A fence and the token under which a transaction writes. The default methods suit a token that another
/// process renews.
#[async_trait]
pub(crate) trait Claim: fmt::Debug + Send + Sync {
    fn fence(&self) -> &FenceName;

    fn token(&self) -> &Token;

    fn state(&self) -> LeaseState {
        LeaseState::Held
    }

    /// Fails if the lease has ended. Renews it first if its deadline has passed.
    async fn confirm(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Renews the lease, which lets its token write again after a restart of the server. Returns `false` if
    /// this process cannot.
    async fn renew(&self) -> Result<bool, Error> {
        Ok(false)
    }

    /// Stores a refusal for operators.
    fn report(&self, _: &Refusal) {}

    /// Notes that the database has refused the token as stale.
    fn note_loss(&self) {}

    /// Notes that a connection of the program to the database has failed.
    fn note_outage(&self) {}

    /// Notes that a transaction or a session has entered the fence. The argument is the time at which the
    /// application began it.
    fn note_admission(&self, _begun: Moment) {}

    /// Notes that a transaction of a guarded pool has changed rows, and has ended without a commit. This
    /// fails a job only if its work has already returned.
    fn note_rollback(&self) {}

    /// Makes the release of the lease wait, for a limited time, until the result is dropped.
    fn delay_release(&self) -> Option<TaskTrackerToken> {
        None
    }

    /// Counts a write as uncommitted until the result is dropped.
    fn track_write(&self) -> Option<TaskTrackerToken> {
        None
    }
}

impl Claim for (FenceName, Token) {
    fn fence(&self) -> &FenceName {
        &self.0
    }

    fn token(&self) -> &Token {
        &self.1
    }
}

/// All claims of a transaction.
#[derive(Debug, Clone, Default)]
pub(crate) struct Claims(Arc<[Arc<dyn Claim>]>);

impl FromIterator<Arc<dyn Claim>> for Claims {
    fn from_iter<I: IntoIterator<Item = Arc<dyn Claim>>>(claims: I) -> Self {
        Self(claims.into_iter().collect())
    }
}

impl Claims {
    /// The claim of a token that another process renews.
    pub(crate) fn of_token(fence: &FenceName, token: &Token) -> Self {
        Self::from_iter([Arc::new((fence.clone(), token.clone())) as Arc<dyn Claim>])
    }

    pub(crate) fn tokens(&self) -> Vec<(&FenceName, &Token)> {
        self.0
            .iter()
            .map(|claim| (claim.fence(), claim.token()))
            .collect()
    }

    pub(crate) fn any_is(&self, state: LeaseState) -> bool {
        self.0.iter().any(|claim| claim.state() == state)
    }

    /// Returns whether one of the leases is lost or released.
    pub(crate) fn have_ended(&self) -> bool {
        self.0.iter().any(|claim| claim.state() != LeaseState::Held)
    }

    /// Calls `enter` unless a lease has ended. After a restart of the server, renews and calls it again.
    pub(crate) async fn admit<T, F>(&self, enter: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        for claim in self.0.iter() {
            claim.confirm().await?;
        }
        let begun = Moment::now();
        let entered = match enter().await {
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::NotRenewed => {
                for claim in self.0.iter() {
                    if !claim.renew().await? {
                        return Err(Error::Refused(refusal));
                    }
                }
                enter().await?
            }
            entered => entered?,
        };
        self.0.iter().for_each(|claim| claim.note_admission(begun));
        Ok(entered)
    }

    /// Tells the leases why a write has failed, and stores a refusal for operators.
    pub(crate) fn report(&self, error: &Error) {
        match error {
            Error::Refused(refusal) => {
                self.refused_by(refusal).for_each(|claim| claim.report(refusal));
                self.note_loss(error);
            }
            Error::Database(DatabaseError::Unavailable(_)) => self.note_outage(),
            #[cfg(feature = "postgres-base")]
            Error::Sql(error) if matches!(DatabaseError::classify(error), DatabaseError::Unavailable(_)) => {
                self.note_outage();
            }
            _ => {}
        }
    }

    /// Marks a lease as lost if the error says that its token is stale.
    pub(crate) fn note_loss(&self, error: &Error) {
        if let Error::Refused(refusal) = error
            && refusal.reason == RefusalReason::Stale
        {
            self.refused_by(refusal).for_each(|claim| claim.note_loss());
        }
    }

    fn refused_by(&self, refusal: &Refusal) -> impl Iterator<Item = &Arc<dyn Claim>> {
        self.0.iter().filter(|claim| *claim.fence() == refusal.fence)
    }

    /// See [`Claim::note_outage`].
    pub(crate) fn note_outage(&self) {
        self.0.iter().for_each(|claim| claim.note_outage());
    }

    /// See [`Claim::delay_release`].
    pub(crate) fn delay_releases(&self) -> Vec<TaskTrackerToken> {
        self.0.iter().filter_map(|claim| claim.delay_release()).collect()
    }

    pub(crate) fn pending_commit(&self) -> PendingCommit {
        PendingCommit {
            claims: self.clone(),
            writes: None,
            _delays: self.delay_releases(),
        }
    }
}

/// Delays the release of a transaction's leases, and reports an uncommitted write to them.
///
/// At the end of a job, Postgres looks for open writes itself. But it cannot see one that an error, a timeout
/// or a restart has already rolled back.
pub(crate) struct PendingCommit {
    claims: Claims,
    /// `None` unless the transaction was seen to change rows.
    writes: Option<Vec<TaskTrackerToken>>,
    _delays: Vec<TaskTrackerToken>,
}

impl PendingCommit {
    pub(crate) fn note_write(&mut self) {
        let claims = self.claims.0.iter();
        self.writes
            .get_or_insert_with(|| claims.filter_map(|claim| claim.track_write()).collect());
    }

    /// Stops counting the writes as open, so that a slow commit is not mistaken for a forgotten one.
    pub(crate) fn begin_commit(&mut self) {
        if let Some(writes) = &mut self.writes {
            writes.clear();
        }
    }

    /// Stops tracking the writes, because they are committed, or because the application's SQL has a
    /// `rollback`, perhaps to a savepoint, that may undo them on purpose.
    pub(crate) fn forget_writes(&mut self) {
        self.writes = None;
    }
}

impl Drop for PendingCommit {
    fn drop(&mut self) {
        if self.writes.is_some() {
            self.claims.0.iter().for_each(|claim| claim.note_rollback());
        }
    }
}
