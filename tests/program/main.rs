//! Tests of the program `fencegate`, as a user runs it, of the examples, of the commands on the pages, and
//! of what earlier releases stored and offered.

mod changed_passwords;
mod clock_jumps;
mod completions_and_pipes;
mod connection_strings;
mod curl_example;
mod demo;
mod doctor;
mod documentation;
mod error_messages;
#[cfg(feature = "redis")]
mod examples;
mod file_limits;
mod history;
mod http_worker;
mod incidents;
// It needs Linux's `script`.
#[cfg(target_os = "linux")]
mod job_control;
mod job_queue;
mod languages;
mod leaders;
mod leases;
mod lock_location;
mod many_jobs;
mod pasted_text;
mod paused_migrations;
mod postgres_tls;
mod protected_tables;
mod prove;
mod records;
mod run;
mod scheduled_jobs;
mod settings;
mod shell;
mod slots;
mod sqlite_backups;
mod status;
mod terminal;
mod test_http_client;
mod tls_and_logins;
mod unchanged_programs;
mod uninstall;

#[path = "../compatibility/mod.rs"]
mod compatibility;
#[path = "../support/mod.rs"]
mod support;
