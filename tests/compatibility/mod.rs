//! What a release stored and offered stays: its data is opened, and its functions, flags, settings and routes work.
//!
//! Each folder beside this file is a baseline, and is never changed. When a format or the interface grows, a new folder comes beside them.
//!
//! | file | contents |
//! | --- | --- |
//! | `postgres.sql` | a dump with data: records, leases, an external lock, protected tables and a protected schema. It needs the role `app` |
//! | `sqlite.db` | a gateway's file with two records and a lease |
//! | `tokens.txt` | the tokens of these leases |
//! | `functions.txt` | the SQL functions, and what calls them |
//! | `statements.sql` | the statements that the program sends |
//! | `command_lines.txt` | command lines of the program, without its name. `VALUE` stands for any value |
//! | `fencegate.toml` | a settings file |
//! | `help.txt` | the help of every command. Since the second baseline, in place of the last three |
//! | `openapi.json` | routes and fields of the gateway |

mod command_lines;
mod functions;
mod openapi;
mod scheduled_times;
mod steady_load;
mod stored_data;
mod upgrades;

use std::path::PathBuf;

use crate::support::{Postgres, Session, postgres};

/// The name of a release's folder.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Baseline(&'static str);

const FIRST: Baseline = Baseline("20261224");
const SECOND: Baseline = Baseline("20261225");
const THIRD: Baseline = Baseline("20261226");
const FOURTH: Baseline = Baseline("20261227");
const FIFTH: Baseline = Baseline("20261227-2");
const SIXTH: Baseline = Baseline("20261228");
/// The releases 0.1.0 to 0.1.5.
const BASELINES: [Baseline; 6] = [FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH];

impl Baseline {
    fn path(self, file: &str) -> PathBuf {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility");
        PathBuf::from(folder).join(self.0).join(file)
    }

    fn read(self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).unwrap()
    }

    /// Starts a server with the dump, whose functions are those of then.
    async fn restore(self) -> (Postgres, Session) {
        // Otherwise the doctor finds a server unsafe.
        let server = Postgres::builder().durable().start().await;
        let mut session = Session::open(&server.url()).await;
        session.must("create role app login").await;
        let dump = std::fs::File::open(self.path("postgres.sql")).unwrap();
        let mut psql = postgres::command("psql");
        psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", &server.url()])
            .stdin(dump);
        postgres::run(&mut psql);
        (server, session)
    }
}
