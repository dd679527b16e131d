//! The warning that the command's token may never reach Postgres.
//!
//! A table in enforce mode then refuses the first write. A table in optional mode accepts all writes, even
//! after a takeover, so nothing else would tell the user.

use std::time::Duration;

use fencegate::Locks;

use crate::{backend::Backend, output::note, settings::read_text_variable};

/// The longest time for which the check delays the command.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// Warns if the database has tables in optional mode, and something is known to drop PGOPTIONS. `store` is
/// the URL of the backend's database. A failed or slow check is ignored, because it must not stop the job.
pub async fn warn(backend: &Backend, store: Option<String>, timeout: Duration) {
    // A gateway does not tell how the command connects.
    let Backend::Servers { locks, .. } = backend else {
        return;
    };
    let found = tokio::time::timeout(timeout.min(MAX_DELAY), find_cause(locks, store)).await;
    let (cause, remedy) = match found {
        Ok(Some(Cause::Pooler)) => (
            "leads to a connection pooler, which may drop PGOPTIONS",
            "Let the command connect to Postgres itself",
        ),
        Ok(Some(Cause::Options)) => (
            "has `options`, which replace PGOPTIONS",
            "Move the options from the URL to PGOPTIONS",
        ),
        Ok(None) | Err(_) => return,
    };
    note(&format!(
        "the database's URL {cause}. If the command uses that URL, its token does not arrive, and tables in \
         optional mode accept its stale writes. {remedy}: see docs/unchanged-job.md"
    ));
}

enum Cause {
    Pooler,
    Options,
}

/// Sends no query in the usual case, a direct connection with one plain URL.
async fn find_cause(locks: &Locks, store: Option<String>) -> Option<Cause> {
    // The command probably uses this variable, even if the locks have a URL of their own.
    let other_url = read_text_variable("DATABASE_URL").filter(|url| Some(url) != store.as_ref());
    let seen = if locks.fences().is_behind_pooler() {
        Some(Cause::Pooler)
    } else {
        let mut urls = store.iter().chain(&other_url);
        urls.any(|url| has_options(url)).then_some(Cause::Options)
    };
    let may_drop_token = seen.is_some() || other_url.is_some();
    if !may_drop_token || !locks.fences().has_optional_tables().await.ok()? {
        return None;
    }
    #[cfg(feature = "postgres")]
    if seen.is_none() && leads_to_pooler(&other_url?).await {
        return Some(Cause::Pooler);
    }
    seen
}

#[cfg(feature = "postgres")]
async fn leads_to_pooler(url: &str) -> bool {
    use fencegate::internal::database::postgres;

    let Ok(pool) = postgres::connect(url, &postgres::PoolSize::default()) else {
        return false;
    };
    let is_pooled = postgres::acquire(&pool).await.is_ok() && pool.is_pooled();
    pool.close().await;
    is_pooled
}

/// Returns whether a URL or a keyword string has the parameter `options`.
fn has_options(url: &str) -> bool {
    let mut parameters = url.split(['?', '&', ' ']);
    parameters.any(|parameter| parameter.split('=').next() == Some("options"))
}

#[cfg(test)]
mod tests {
    use super::has_options;

    #[test]
    fn options_are_found_only_as_a_parameter() {
        assert!(has_options("postgres://db/app?options=-c%20geqo%3Doff"));
        assert!(has_options(
            "postgres://db/app?sslmode=require&options=-cgeqo%3Doff"
        ));
        assert!(has_options("host=db options = '-c geqo=off'"));
        assert!(!has_options(
            "postgres://options@db/options?application_name=options"
        ));
        assert!(!has_options("host=db dbname=options"));
    }
}
