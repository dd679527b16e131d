//! Fenced writes through the gateway, which wrk sends.

use std::{
    fmt::Write,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use futures::future::join_all;
use sqlx::{Connection, PgConnection};

use crate::support::{
    Process,
    gateway::{HttpClient, Program},
    installed_programs, postgres,
};

/// Creates as many records as `pgbench_accounts` has rows, so that every write replaces one.
const CREATE_RECORDS: &str = "
insert into fencegate.record (fence, key, value, content_type, version, token)
select 'http-' || n % 100, n, convert_to(repeat('x', 100), 'UTF8'), 'text/plain', 1, 1 from generate_series(0, 99999) n";

const ACQUIRE_FENCES: &str = "select fencegate.acquire('http-' || n, '1 day') from generate_series(0, 99) n";

const RECORD_VALUE: &str = concat!(
    r#"{"invoice":17,"customer":"c-000017","amount":"123.45","#,
    r#""currency":"EUR","state":"paid","by":"worker-7"}"#
);

/// Copies of the table that pgbench updates: one with the usual trigger, and a protected one. Imports go
/// to a third table. Half of the invoices are unpaid, and each of ten tenants has a tenth of them.
const CREATE_TABLES: &str = "
create table touched_accounts (like pgbench_accounts including all, updated_at timestamptz) with (fillfactor = 90);
create table served_accounts (like pgbench_accounts including all) with (fillfactor = 90);
insert into touched_accounts table pgbench_accounts;
insert into served_accounts table pgbench_accounts;
create function touch() returns trigger language plpgsql as 'begin new.updated_at := now(); return new; end';
create trigger touch before update on touched_accounts for each row execute function touch();
create table imported (id serial primary key, amount numeric, note text default 'none', updated_at timestamptz);
create trigger touch before insert or update on imported for each row execute function touch();
create table invoices (id int primary key, tenant int, paid bool, amount numeric, note text, due timestamptz);
insert into invoices select n, n % 10, n % 2 = 0, n / 100.0, 'a short note', now()
                       from generate_series(1, 100000) n;
create table tenant_invoices (like invoices, primary key (tenant, id));
insert into tenant_invoices table invoices;
select fencegate.protect('served_accounts', fence => 'http-0')";

/// The tables that the gateway serves, all under the first of the fences.
pub const PLAIN_TABLE: &str = "pgbench_accounts";
pub const TABLE_WITH_TRIGGER: &str = "touched_accounts";
pub const PROTECTED_TABLE: &str = "served_accounts";
const TABLES: [&str; 4] = [PLAIN_TABLE, TABLE_WITH_TRIGGER, PROTECTED_TABLE, "imported"];

/// The tables that are only listed, as values of `--table`.
const LISTED_TABLES: &str = "invoices:fence=http-0,tenant_invoices:fence-column=tenant";

/// Pages of 100 rows, each of which begins after a random key.
#[derive(Clone, Copy)]
pub enum List {
    All,
    Filtered,
    OfTenant,
}

impl List {
    fn path(self, after: u32) -> String {
        match self {
            Self::All => format!("/v1/fences/http-0/tables/{TABLE_WITH_TRIGGER}?after={after}"),
            Self::Filtered => format!("/v1/fences/http-0/tables/invoices?paid=eq.false&after={after}"),
            Self::OfTenant => format!("/v1/fences/7/tables/tenant_invoices?after=7/{after}"),
        }
    }
}

/// Connections that import rows.
const IMPORT_CONNECTIONS: usize = 4;

/// 1,000 new rows in each request or statement.
#[derive(Clone, Copy)]
pub enum Import {
    SameMembers,
    /// Every other row omits a member.
    WithGaps,
}

impl Import {
    fn body(self) -> String {
        let rows = (0..1000).map(|n| match self {
            Self::WithGaps if n % 2 == 1 => serde_json::json!({"amount": n}),
            _ => serde_json::json!({"amount": n, "note": "a short note"}),
        });
        serde_json::Value::from_iter(rows).to_string()
    }
}

/// Lines of a bulk write.
const BULK_LINES: usize = 10_000;

/// A gateway with its log in a file, as in production.
pub struct GatewayWrites {
    url: String,
    store: String,
    /// A path and a token on each line.
    targets: PathBuf,
    /// The body of a bulk write to the fence `http-0`, and its token.
    bulk_body: PathBuf,
    token: String,
    _process: Process,
    program: Program,
}

impl GatewayWrites {
    pub async fn start(store: &str) -> Self {
        let mut connection = PgConnection::connect(store).await.unwrap();
        for statement in [CREATE_RECORDS, CREATE_TABLES, "vacuum analyze"] {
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
        for table in TABLES {
            let line = |id| format!("/v1/fences/http-0/tables/{table}/{id} {}\n", tokens[0]);
            let lines: String = (1..=100_000).map(line).collect();
            std::fs::write(program.folder.path().join(table), lines).unwrap();
        }
        let bulk_body = program.folder.path().join("lines");
        let value = "x".repeat(100);
        let line = |n| format!("{{\"key\":\"{}\",\"value\":\"{value}\"}}\n", n % 1000 * 100);
        std::fs::write(&bulk_body, (0..BULK_LINES).map(line).collect::<String>()).unwrap();
        let tables = TABLES.map(|table| format!("{table}:fence=http-0")).join(",");
        let command = program.command(&[
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--store",
            store,
            "--table",
            &format!("{tables},{LISTED_TABLES}"),
        ]);
        let (process, url) = program.serve_at(command).await;
        Self {
            url,
            store: store.to_owned(),
            targets,
            bulk_body,
            token: tokens[0].clone(),
            _process: process,
            program,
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

    /// Returns the writes of records a second.
    pub fn rate(&self, connections: usize, seconds: u64) -> f64 {
        self.wrk(&self.targets, ["PUT", RECORD_VALUE], connections, seconds)
    }

    /// Returns the updates of rows a second.
    pub fn row_rate(&self, table: &str, connections: usize, seconds: u64) -> f64 {
        let targets = self.program.folder.path().join(table);
        self.wrk(&targets, ["PATCH", r#"{"abalance":17}"#], connections, seconds)
    }

    /// Returns the lists of 100 rows a second.
    pub fn list_rate(&self, list: List, connections: usize, seconds: u64) -> f64 {
        let targets = self.program.folder.path().join("pages");
        let lines: String = (1..=99_000).map(|after| list.path(after) + " -\n").collect();
        std::fs::write(&targets, lines).unwrap();
        self.wrk(&targets, ["GET", ""], connections, seconds)
    }

    /// Returns the imports a second through the gateway.
    pub async fn import_rate(&self, import: Import, seconds: u64) -> f64 {
        let client = HttpClient::new(self.url.rsplit_once(':').unwrap().1.parse().unwrap());
        let body = import.body();
        self.repeat_import(seconds, async |_| {
            let request = client.request("POST", "/v1/fences/http-0/tables/imported");
            request.token(&self.token).body(body.clone()).await.expect(201);
        })
        .await
    }

    /// Returns the imports a second in plain SQL.
    pub async fn sql_import_rate(&self, import: Import, seconds: u64) -> f64 {
        let insert = "insert into imported (amount, note)
                      select amount, coalesce(note, 'none') from json_populate_recordset(null::imported, $1::json)";
        let body = import.body();
        self.repeat_import(seconds, async |connection| {
            sqlx::query(insert).bind(&body).execute(connection).await.unwrap();
        })
        .await
    }

    async fn repeat_import(&self, seconds: u64, import: impl AsyncFn(&mut PgConnection)) -> f64 {
        let connect = async |_| PgConnection::connect(&self.store).await.unwrap();
        let mut connections = join_all((0..IMPORT_CONNECTIONS).map(connect)).await;
        let started = Instant::now();
        let repeat = async |connection: &mut PgConnection| {
            let mut count = 0;
            while started.elapsed() < Duration::from_secs(seconds) {
                import(connection).await;
                count += 1;
            }
            count
        };
        let count: u32 = join_all(connections.iter_mut().map(repeat))
            .await
            .into_iter()
            .sum();
        let rate = f64::from(count) / started.elapsed().as_secs_f64();
        sqlx::raw_sql("truncate imported")
            .execute(&mut connections[0])
            .await
            .unwrap();
        rate
    }

    fn wrk(&self, targets: &Path, method_and_body: [&str; 2], connections: usize, seconds: u64) -> f64 {
        let mut command = Command::new(installed_programs::find("wrk", "wrk", &[]));
        command.args([
            // wrk would count the requests of a first thread while it still prepares a second, but not that time.
            "--threads=1".into(),
            format!("--connections={connections}"),
            format!("--duration={seconds}s"),
            "--timeout=30s".into(),
            format!("--script={}/benches/write.lua", env!("CARGO_MANIFEST_DIR")),
            self.url.clone(),
        ]);
        let report = postgres::run(command.arg("--").arg(targets).args(method_and_body));
        let rate = report
            .lines()
            .find_map(|line| line.strip_prefix("writes a second: ")?.parse().ok());
        rate.unwrap_or_else(|| panic!("wrk printed no rate, or writes failed: {report}"))
    }
}
