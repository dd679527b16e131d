//! Postgres and SQLite as people run them: settings, roles, connections, restarts and upgrades.

mod database_load;
mod database_settings;
pub mod durability;
mod moved_databases;
mod poolers;
mod postgres_restarts;
pub mod roles;
mod schema;
mod schema_revision;
mod several_servers;
mod slow_logins;
mod sqlite_commit_count;
mod sqlite_creation;
mod sqlite_full_disk;
mod sqlite_history;
mod sqlite_sharing;
mod urls;
