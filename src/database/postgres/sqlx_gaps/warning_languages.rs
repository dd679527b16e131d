//! Recognizes the warning about a synchronous standby in the server's language.
//!
//! sqlx 0.9.1 reports only the level and the message of a warning, and drops the name of the routine that
//! raised it. The message follows `lc_messages`, which only a superuser may set.

use std::sync::Once;

/// For each language, what Postgres calls an access method, and a part of the warning.
const LANGUAGES: &[(&str, &str)] = &[
    ("access method", "canceling wait for synchronous replication"),
    ("访问方法", "同步复制"),                       // Chinese
    ("méthode d'accès", "réplication synchrone"),   // French
    ("წვდომის მეთოდი", "სინქრონული რეპლიკაციის"),   // Georgian
    ("Zugriffsmethode", "synchrone Replikation"),   // German
    ("metodo di accesso", "replica sincrona"),      // Italian
    ("アクセスメソッド", "同期レプリケーション"),   // Japanese
    ("접근 방법", "동기식 복제"),                   // Korean
    ("метод доступа", "синхронной репликации"),     // Russian
    ("método de acceso", "replicación sincrónica"), // Spanish
    ("accessmetod", "synkron replikering"),         // Swedish
    ("метод доступу", "синхронної реплікації"),     // Ukrainian
];

/// Returns a sample of the server's language: in English, `access method btree`.
pub(crate) const SAMPLE_QUERY: &str =
    "select pg_catalog.pg_describe_object(tableoid, oid, 0) from pg_catalog.pg_am where amname = 'btree'";

/// Completed once this process has connected to a server with a synchronous standby and an unknown language.
static HAS_UNKNOWN_LANGUAGE: Once = Once::new();

/// Notes the result of [`SAMPLE_QUERY`] on a server that has a synchronous standby.
pub(crate) fn note_sample(sample: &str) {
    if LANGUAGES.iter().any(|(term, _)| sample.contains(term)) {
        return;
    }
    HAS_UNKNOWN_LANGUAGE.call_once(|| {
        tracing::warn!(
            "Postgres has a synchronous standby and reports in an unknown language, so any write that \
             raises a warning has an unknown outcome: set lc_messages to 'C' for this role, and restart"
        );
    });
}

/// Returns whether a warning may say that Postgres has stopped waiting for a synchronous standby.
pub(super) fn may_be_about_standby(warning: &str) -> bool {
    HAS_UNKNOWN_LANGUAGE.is_completed() || LANGUAGES.iter().any(|(_, part)| warning.contains(part))
}
