//! The leases that the caller is running under: those of [`Lease::run`](super::Lease::run) around it, and
//! those of `fencegate run` around its process.

use std::env;

use crate::{name::FenceName, token::Token};

/// The variable of `fencegate run`: `fence/token/fence/token`, the innermost last.
const LEASES_VARIABLE: &str = "FENCEGATE_LEASES";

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

/// Returns the leases of `fencegate run`, the innermost first. Leaves out what cannot be read.
pub(super) fn outer_leases() -> Vec<(FenceName, Token)> {
    let text = env::var(LEASES_VARIABLE).unwrap_or_default();
    let parts: Vec<_> = text.split('/').collect();
    let read = |lease: &[&str]| Some((lease[0].parse().ok()?, lease[1].parse().ok()?));
    parts.chunks_exact(2).rev().filter_map(read).collect()
}
