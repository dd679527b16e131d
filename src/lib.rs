//! Distributed locks that refuse writes of stale holders.
//!
//! A lock with a timeout cannot keep two writers apart. The holder stalls, the lock expires, another client
//! acquires it, and then the first one wakes up and writes. A lock service cannot prevent that, because it
//! does not see the write. The database can: each lease has a *fencing token*, and the database accepts
//! writes under the newest token only.
//!
//! A *fence* is a named lock together with its newest token. A *lease* is the right to hold a fence for a
//! limited time.
//!
#![cfg_attr(feature = "postgres-base", doc = include_str!("front_page.md"))]
//!
//! # Reference
//!
//! - [`Locks`] also acquires leases with options, on several fences at once, or for an external lock.
//! - [`Lease::begin`] begins a single fenced transaction. [`FencedTransaction::begin`] does the same under
//!   the token of a lease that another process renews.
#![cfg_attr(
    any(feature = "postgres-base", feature = "sqlite-base"),
    doc = " - [`connect`] opens a database and a lock service by their URLs. [`LocksOptions`] limits its connections."
)]
#![cfg_attr(
    feature = "sqlite-base",
    doc = " - An [`SqliteFile`] has fencegate's tables from the beginning."
)]
#![cfg_attr(
    feature = "axum",
    doc = " - [`CallerToken`] lets an axum handler write under the token in the header `Fencing-Token`."
)]
#![cfg_attr(
    feature = "client-base",
    doc = " - [`client`] has a typed client of the gateway, for programs that do not connect to the database."
)]
// The `cfg` empties the crate, so that this message is not buried under the errors of SQLite's code. That
// removes all items, so the message is in an attribute.
#![cfg_attr(
    all(windows, feature = "sqlite-base"),
    doc = compile_error!(
        "fencegate's program, gateway and SQLite store need Unix. On Windows, choose from the features \
         postgres, postgres-base, etcd, zookeeper, zookeeper-tls, redis, client, client-base and axum. For \
         everything else, use WSL."
    )
)]
#![cfg(not(all(windows, feature = "sqlite-base")))]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![warn(clippy::match_bool)]
#![cfg_attr(
    not(feature = "internal"),
    warn(missing_docs),
    allow(
        dead_code,
        unused_imports,
        reason = "the gateway and the program use the rest"
    )
)]

#[cfg(any(feature = "axum", feature = "client-base"))]
mod api;
#[cfg(feature = "client-base")]
pub mod client;
#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
mod connect;
mod database;
mod error;
mod fence;
#[cfg(feature = "postgres-base")]
mod fenced_pool;
#[cfg(feature = "postgres-base")]
mod guard;
#[cfg(feature = "axum")]
mod handler;
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod internal;
mod lease;
mod lock;
mod net;
mod runtime;
mod text;
mod types;

#[cfg(feature = "axum")]
pub use crate::handler::caller_token::CallerToken;
pub use crate::runtime::background_release::wait_for_releases;
pub use crate::types::name::{FenceName, NameError, RecordKey};
pub use crate::types::token::{Nonce, Token, TokenError};
#[cfg(feature = "postgres-base")]
pub use connect::connect_with;
#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
pub use connect::{ConnectError, LocksOptions, connect};
pub use database::DatabaseError;
#[cfg(feature = "sqlite-base")]
pub use database::sqlite::{SqliteFile, SqliteTransaction};
#[cfg(feature = "postgres-base")]
pub use database::{postgres::PrimaryPool, schema::migrate};
pub use error::{Error, LockHolder, Refusal, RefusalReason};
#[cfg(feature = "postgres-base")]
pub use fence::postgres::enter;
pub use fence::{
    Database, Ending, FencedTransaction, Holding, Isolation, JobTransaction, Outcome, ScheduledTime,
    ScheduledTimeError,
};
#[cfg(feature = "postgres-base")]
pub use guard::{GuardedConnection, GuardedPool, GuardedTransaction};
pub use lease::{AcquireOptions, DEFAULT_TTL, Lease, LeaseGroup, Locks, Run, RunOptions, Skip, SkipReason};
pub use lock::LockStatus;

/// The target of every span. A filter can select spans by it, independently of the log level.
#[doc(hidden)]
pub const SPAN_TARGET: &str = "fencegate::traces";

/// The pages with code in Rust are compiled with the documentation's examples.
#[cfg(all(doctest, feature = "postgres-base"))]
#[doc = include_str!("../docs/clients/rust.md")]
struct RustPage;

#[cfg(all(doctest, feature = "postgres-base"))]
#[doc = include_str!("../README.md")]
struct Readme;

#[cfg(all(doctest, feature = "postgres-base"))]
#[doc = include_str!("../docs/guide/leader-election.md")]
struct LeaderElectionPage;

#[cfg(all(doctest, feature = "postgres-base"))]
#[doc = include_str!("../docs/guide/external-locks.md")]
struct ExternalLocksPage;

#[cfg(all(doctest, feature = "postgres-base", feature = "axum"))]
#[doc = include_str!("../docs/guide/passing-a-token.md")]
struct PassingATokenPage;

/// The compiler limits the depth of nested futures to 128, and ours count towards that limit in the
/// application's crate. So the deep ones are boxed, and this program compiles with a lower limit.
///
/// ```standalone_crate
/// #![recursion_limit = "112"]
///
/// fn start_leader(locks: fencegate::Locks, pool: sqlx::PgPool) {
///     let work = async move |lease: &fencegate::Lease| lease.begin(&pool).await?.commit().await;
///     tokio::spawn(async move { locks.lead("leader", fencegate::DEFAULT_TTL, work).await });
/// }
///
/// // The compiler lays out only the futures of functions that are used.
/// std::hint::black_box(start_leader as fn(_, _));
/// ```
#[cfg(all(doctest, feature = "postgres-base"))]
struct FutureDepth;
