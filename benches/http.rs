//! Fenced writes of records through the gateway, which wrk sends.
//!
//! Single records are sent with `PUT`, under 100 fences, and concurrent ones share a commit. The rates count
//! records. The baseline is a prepared `update` of one row, which pgbench sends.

use std::{
    fmt::Write,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use sqlx::{Connection, PgConnection};
use testkit::{Process, gateway::Program, installed_programs, postgres};

/// Creates as many records as `pgbench_accounts` has rows, so that every write replaces one.
const CREATE_RECORDS: &str = "
insert into fencegate.record (fence, key, value, content_type, version, token)
select 'http-' || n % 100, n, convert_to(repeat('x', 100), 'UTF8'), 'text/plain', 1, 1 from generate_series(0, 99999) n";

const ACQUIRE_FENCES: &str = "select fencegate.acquire('http-' || n, '1 day') from generate_series(0, 99) n";

const RECORD_VALUE: &str = concat!(
    r#"{"invoice":17,"customer":"c-000017","amount":"123.45","#,
    r#""currency":"EUR","state":"paid","by":"worker-7"}"#
);

/// Lines of a bulk write.
const BULK_LINES: usize = 10_000;

/// A gateway with its log in a file, as in production.
pub struct GatewayWrites {
    url: String,
    /// A path and a token on each line.
    targets: PathBuf,
    /// The body of a bulk write to the fence `http-0`, and its token.
    bulk_body: PathBuf,
    token: String,
    _process: Process,
    _program: Program,
}

impl GatewayWrites {
    pub async fn start(store: &str) -> Self {
        let mut connection = PgConnection::connect(store).await.unwrap();
        for statement in [CREATE_RECORDS, "vacuum analyze"] {
            sqlx::raw_sql(statement).execute(&mut connection).await.unwrap();
        }
        let tokens: Vec<String> = sqlx::query_scalar(ACQUIRE_FENCES)
            .fetch_all(&mut connection)
            .await
            .unwrap();
        let mut lines = String::new();
        for record in 0..100_000 {
            let fence = record % tokens.len();
            writeln!(
                lines,
                "/v1/fences/http-{fence}/records/{record} {}",
                tokens[fence]
            )
            .unwrap();
        }
        let program = Program::new();
        let targets = program.folder.path().join("targets");
        std::fs::write(&targets, lines).unwrap();
        let bulk_body = program.folder.path().join("lines");
        let value = "x".repeat(100);
        let line = |n| format!("{{\"key\":\"{}\",\"value\":\"{value}\"}}\n", n % 1000 * 100);
        std::fs::write(&bulk_body, (0..BULK_LINES).map(line).collect::<String>()).unwrap();
        let (process, url) = serve(&program, &["--store", store]).await;
        Self {
            url,
            targets,
            bulk_body,
            token: tokens[0].clone(),
            _process: process,
            _program: program,
        }
    }

    /// Returns the writes a second of one client that sends many in each request.
    pub fn bulk_rate(&self, seconds: u64) -> f64 {
        let (started, mut written) = (Instant::now(), 0);
        while started.elapsed() < Duration::from_secs(seconds) {
            let mut command = Command::new("curl");
            command
                .args(["--silent", "--fail", "--request", "POST", "--upload-file"])
                .arg(&self.bulk_body)
                .args(["--header", &format!("Fencing-Token: {}", self.token)])
                .arg(format!("{}/v1/fences/http-0/records", self.url));
            let answer = postgres::run(&mut command);
            assert!(answer.contains(&format!("\"written\":{BULK_LINES}")), "{answer}");
            written += BULK_LINES;
        }
        written as f64 / started.elapsed().as_secs_f64()
    }

    /// Returns the writes a second if all connections write the same record.
    pub fn hot_rate(&self, connections: usize, seconds: u64) -> f64 {
        let target = self.targets.with_file_name("hot");
        std::fs::write(&target, format!("/v1/fences/http-0/records/0 {}\n", self.token)).unwrap();
        wrk(&self.url, &target, &["PUT", RECORD_VALUE], connections, seconds)
    }

    /// Returns the writes of records a second.
    pub fn rate(&self, connections: usize, seconds: u64) -> f64 {
        wrk(
            &self.url,
            &self.targets,
            &["PUT", RECORD_VALUE],
            connections,
            seconds,
        )
    }
}

/// Starts a gateway, and returns its URL. `FENCEGATE_TEST_PROGRAM` names another binary than this build's.
pub async fn serve(program: &Program, flags: &[&str]) -> (Process, String) {
    let mut command = program.shell(r#"exec "$0" serve --listen 127.0.0.1:0 "$@""#);
    let binary = std::env::var("FENCEGATE_TEST_PROGRAM").unwrap_or("fencegate".into());
    command.arg(binary).args(flags);
    program.serve_at(command).await
}

/// Returns the requests a second. `request` has the last arguments of `write.lua`.
pub fn wrk(url: &str, targets: &Path, request: &[&str], connections: usize, seconds: u64) -> f64 {
    let mut command = Command::new(installed_programs::find("wrk", "wrk", &[]));
    command.args([
        // wrk would count the requests of a first thread while it still prepares a second, but not that time.
        "--threads=1".into(),
        format!("--connections={connections}"),
        format!("--duration={seconds}s"),
        "--timeout=30s".into(),
        format!("--script={}/benches/write.lua", env!("CARGO_WORKSPACE_DIR")),
        url.to_owned(),
    ]);
    let report = postgres::run(command.arg("--").arg(targets).args(request));
    let rate = report
        .lines()
        .find_map(|line| line.strip_prefix("writes a second: ")?.parse().ok());
    rate.unwrap_or_else(|| panic!("wrk printed no rate, or writes failed: {report}"))
}
