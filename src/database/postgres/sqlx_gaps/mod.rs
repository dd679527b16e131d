//! Workarounds for sqlx. Each module begins with what sqlx lacks, and can be deleted once sqlx has it.

pub(super) mod dropped_begin;
pub(super) mod encryption_fallback;
pub(super) mod replication_warning;
pub(super) mod settings;
pub(super) mod time_types;
pub(super) mod warning_languages;
