//! The files that `tests/compatibility` has of each release.

use std::path::PathBuf;

use super::{Postgres, Session, postgres};

/// The name of a release's folder.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Baseline(&'static str);

pub const FIRST: Baseline = Baseline("20261224");
pub const SECOND: Baseline = Baseline("20261225");
pub const THIRD: Baseline = Baseline("20261226");
pub const FOURTH: Baseline = Baseline("20261227");
pub const FIFTH: Baseline = Baseline("20261227-2");
pub const SIXTH: Baseline = Baseline("20261228");
/// The releases 0.1.0 to 0.1.5.
pub const BASELINES: [Baseline; 6] = [FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH];

impl Baseline {
    pub fn path(self, file: &str) -> PathBuf {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility");
        PathBuf::from(folder).join(self.0).join(file)
    }

    pub fn read(self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).unwrap()
    }

    /// Starts a server with the dump, whose functions are those of then.
    pub async fn restore(self) -> (Postgres, Session) {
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
