//! Workarounds for sqlx. Each module begins with what sqlx lacks, and the latest version that lacks it.
//! It can be deleted once sqlx has that.

pub(super) mod dropped_statement;
pub(super) mod encryption_fallback;
pub(super) mod replication_warning;
pub(super) mod settings;
pub(super) mod time_types;
pub(super) mod warning_languages;
