//! The data of every release is opened, and programs that follow the manual of the last release still work.
//!
//! Each release has a folder in `tests/compatibility`, and `releases.txt` has their commits. The stored data
//! is never changed:
//!
//! | file | contents |
//! | --- | --- |
//! | `postgres.sql.gz` | a dump with records, leases, an external lock and protections, for the role `app` |
//! | `sqlite.db` | a gateway's file with two records and a lease |
//! | `tokens.txt` | the tokens of these leases |
//!
//! The folder of the last release also has the baseline of its manual. It lists only what the manual shows,
//! because all other names may change. **To break one of these on purpose, edit the baseline in the commit
//! that adds the step under "Upgrade" in `CHANGELOG.md`.** The next release's baseline replaces this one.
//!
//! | file | contents |
//! | --- | --- |
//! | `functions.txt` | the SQL functions and views. A parameter with `?` has a default |
//! | `sqlstates.txt` | the SQLSTATEs, each with statements that raise it |
//! | `commands.txt` | the commands, and their flags |
//! | `fencegate.toml`, `variables.txt` | the settings of `serve`, and the other variables |
//! | `http.txt`, `problems.txt` | the gateway's routes and fields, and its problem types |
//! | `manual/` | the pages' code blocks, unchanged. `rust_manual.rs` and the clients' suites run them |
//!
//! `manual/` leaves out the blocks that call no client, or need a package that its suite lacks.

mod command_lines;
mod functions;
mod openapi;
mod restores;
mod rust_manual;
mod scheduled_times;
mod sqlite_files;
mod steady_load;
mod stored_data;
mod upgrades;

use testkit::baseline::{
    BASELINES, Baseline, V0_1_0, V0_1_1, V0_1_2, V0_1_3, V0_1_4, V0_1_5, V0_1_6, V0_1_7, V0_1_8, V0_1_9,
    V0_1_10, V0_1_11, V0_1_12, V0_1_13, V0_1_14, V0_2_0, V0_3_0,
};

/// The release whose manual is the baseline.
const LAST_RELEASE: Baseline = V0_3_0;
