//! The gateway's records, without HTTP.

mod merge_patches;
mod record_versions;
mod records;
mod request_fingerprints;
mod unavailable_database;
