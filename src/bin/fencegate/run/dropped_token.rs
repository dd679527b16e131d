//! The warning that the command's token may never reach Postgres.
//!
//! A table in enforce mode then refuses the first write. A table in optional mode accepts all writes, even
//! after a takeover, so nothing else would tell the user.

use std::time::Duration;

use crate::{backend::Backend, output::note, settings::read_text_variable};

/// Warns if the database has tables in optional mode, and something is known to drop PGOPTIONS. `store` is
/// the URL of the backend's database. A failed or slow query is ignored, because it must not stop the job.
pub async fn warn(backend: &Backend, store: Option<String>, timeout: Duration) {
    // A gateway does not tell how the command connects.
    let Backend::Servers { locks, .. } = backend else {
        return;
    };
    let mut urls = store.into_iter().chain(read_text_variable("DATABASE_URL"));
    let (cause, remedy) = if locks.fences().is_behind_pooler() {
        (
            "leads to a connection pooler, which may drop PGOPTIONS",
            "Let the command connect to Postgres itself",
        )
    } else if urls.any(|url| has_options(&url)) {
        (
            "has `options`, which replace PGOPTIONS",
            "Move the options from the URL to PGOPTIONS",
        )
    } else {
        return;
    };
    if let Ok(Ok(true)) = tokio::time::timeout(timeout, locks.fences().has_optional_tables()).await {
        note(&format!(
            "the database's URL {cause}. If the command uses that URL, its token does not arrive, and \
             tables in optional mode accept its stale writes. {remedy}: see docs/unchanged-job.md"
        ));
    }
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
