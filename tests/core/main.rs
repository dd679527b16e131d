//! Tests of the core: leases, the rule that only the current token writes, and records, on real servers.
//!
//! With the features `postgres` and `sqlite` alone they need no other lock service:
//!
//!     cargo test --no-default-features --features postgres,sqlite --test core
//!
//! | promise | tests |
//! | --- | --- |
//! | locked out before you begin | `handover`, `generated_orders` |
//! | only the current token writes | `guard`, `enter`, `protected_tables`, `rows_of_statements`, `connection_tokens`, `transactions`, `records`, `random_schedules` |
//! | one holder per token | `lock_to_token`, `sql_leases`, `conformance` |
//! | released is dead | `enter`, `records`, `conformance` |
//! | all or nothing | `durability`, `batches`, `cancellation` |
//! | no operator | `recovery`, `postgres_restarts` |

mod batches;
mod cancellation;
mod connection_tokens;
mod database_load;
mod database_settings;
mod defects;
mod durability;
mod embedding;
mod enter;
#[cfg(feature = "etcd")]
mod external_locks;
mod generated_orders;
mod generated_writes;
mod guard;
mod handover;
mod idle_fences;
mod jobs;
mod lease_batches;
mod lease_groups;
mod leases;
mod lifted_protections;
mod local_queue;
mod lock_to_token;
mod merge_patches;
mod module_order;
mod moved_databases;
mod names;
mod notifications;
mod older_schema;
mod poolers;
mod postgres_restarts;
mod protected_tables;
mod random_schedules;
mod record_versions;
mod records;
mod registered_sessions;
mod repeated_requests;
mod report_mode;
mod request_fingerprints;
mod roles;
mod rows_of_statements;
mod scheduled_runs;
mod scheduled_times;
mod schema;
mod several_servers;
mod shared_crates;
mod sql_leases;
mod sqlite_creation;
mod sqlite_full_disk;
mod sqlite_history;
mod tokens;
mod transactions;
mod unavailable_database;
mod urls;
mod waiters;

#[path = "../conformance/mod.rs"]
mod conformance;
#[path = "../fault_injection/mod.rs"]
mod fault_injection;
#[path = "../recovery/mod.rs"]
mod recovery;
#[path = "../support/mod.rs"]
mod support;
#[path = "../support/tests/mod.rs"]
mod support_tests;
