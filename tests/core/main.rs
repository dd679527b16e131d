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

mod database;
mod defects;
mod guard;
mod jobs;
mod leases;
mod library;
mod rule;
mod store;
mod tables;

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
