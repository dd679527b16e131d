//! The examples and recipes, and programs in other languages.

mod curl_example;
mod examples;
mod http_worker;
mod job_queue;
mod languages;
mod paused_migrations;
mod shared_sqlite_file;
mod sqlite_backups;
#[cfg(target_os = "linux")]
mod sqlite_containers;
mod test_http_client;
