//! The leases that the caller is running under: those of [`Lease::run`](super::Lease::run),
//! `LeaseGroup::run`, a job or a leader around it.

use crate::types::{name::FenceName, token::Token};

tokio::task_local! {
    static HELD: Vec<(FenceName, Token)>;
}

/// Runs a future as work under these leases.
pub(super) async fn holding<F: Future>(leases: Vec<(FenceName, Token)>, work: F) -> F::Output {
    let mut held = HELD.try_with(Vec::clone).unwrap_or_default();
    held.extend(leases);
    HELD.scope(held, work).await
}

/// Returns the tokens of this fence that the caller's work runs under. They may be of another database.
pub(crate) fn held_tokens(fence: &FenceName) -> Vec<Token> {
    let held = HELD.try_with(Vec::clone).unwrap_or_default().into_iter();
    held.filter(|(name, _)| name == fence)
        .map(|(_, token)| token)
        .collect()
}

/// Returns whether the caller is part of the work under a lease of this fence, and not a task of its own.
pub(super) fn is_work_of(fence: &FenceName) -> bool {
    HELD.try_with(|held| held.iter().any(|(name, _)| name == fence))
        .unwrap_or(false)
}
