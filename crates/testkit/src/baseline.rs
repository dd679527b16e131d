//! The files that `tests/compatibility` has of each release.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
};

use super::{Postgres, Session, postgres};

/// The name of a release's folder.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Baseline(&'static str);

pub const V0_1_0: Baseline = Baseline("0.1.0");
pub const V0_1_1: Baseline = Baseline("0.1.1");
pub const V0_1_2: Baseline = Baseline("0.1.2");
pub const V0_1_3: Baseline = Baseline("0.1.3");
pub const V0_1_4: Baseline = Baseline("0.1.4");
pub const V0_1_5: Baseline = Baseline("0.1.5");
pub const V0_1_6: Baseline = Baseline("0.1.6");
pub const V0_1_7: Baseline = Baseline("0.1.7");
pub const V0_1_8: Baseline = Baseline("0.1.8");
pub const V0_1_9: Baseline = Baseline("0.1.9");
pub const V0_1_10: Baseline = Baseline("0.1.10");
pub const V0_1_11: Baseline = Baseline("0.1.11");
pub const V0_1_12: Baseline = Baseline("0.1.12");
pub const V0_1_13: Baseline = Baseline("0.1.13");
pub const V0_1_14: Baseline = Baseline("0.1.14");
pub const V0_2_0: Baseline = Baseline("0.2.0");
pub const V0_3_0: Baseline = Baseline("0.3.0");
pub const BASELINES: [Baseline; 17] = [
    V0_1_0, V0_1_1, V0_1_2, V0_1_3, V0_1_4, V0_1_5, V0_1_6, V0_1_7, V0_1_8, V0_1_9, V0_1_10, V0_1_11,
    V0_1_12, V0_1_13, V0_1_14, V0_2_0, V0_3_0,
];

impl Baseline {
    pub fn path(self, file: &str) -> PathBuf {
        let folder = concat!(env!("CARGO_WORKSPACE_DIR"), "/tests/compatibility");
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
        let mut gzip = Command::new("gzip");
        gzip.arg("-dc").arg(self.path("postgres.sql.gz"));
        let mut gzip = gzip.stdout(Stdio::piped()).spawn().unwrap();
        let mut psql = postgres::command("psql");
        psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", &server.url()])
            .stdin(gzip.stdout.take().unwrap());
        postgres::run(&mut psql);
        assert!(gzip.wait().unwrap().success());
        (server, session)
    }
}
