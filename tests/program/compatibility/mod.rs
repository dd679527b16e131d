//! The data of every release is opened, and its documented functions, flags, settings and routes work.
//!
//! Each folder in `tests/compatibility` is the baseline of a release, and is never changed. `releases.txt` has
//! their commits.
//!
//! | file | contents |
//! | --- | --- |
//! | `postgres.sql.gz` | a dump with data: records, leases, an external lock, protected tables and a protected schema. It needs the role `app` |
//! | `sqlite.db` | a gateway's file with two records and a lease |
//! | `tokens.txt` | the tokens of these leases |
//! | `functions.txt` | the SQL functions, and what calls them |
//! | `statements.sql` | the statements that the program sends |
//! | `command_lines.txt` | command lines of the program, without its name. `VALUE` stands for any value |
//! | `fencegate.toml` | a settings file |
//! | `flags.txt` | the flags that this release added to the help of each command. Since the second baseline, in place of the last three |
//! | `http.txt` | the routes and fields of the gateway that this release added or changed |

mod command_lines;
mod functions;
mod openapi;
mod restores;
mod scheduled_times;
mod sqlite_files;
mod steady_load;
mod stored_data;
mod upgrades;

use crate::support::baseline::{
    BASELINES, Baseline, V0_1_0, V0_1_1, V0_1_2, V0_1_3, V0_1_4, V0_1_5, V0_1_6, V0_1_7, V0_1_8, V0_1_9,
    V0_1_10, V0_1_11, V0_1_12, V0_1_13, V0_1_14,
};
