//! Speed of leases, fenced transactions and fenced HTTP writes, beside peers that refuse no stale writer.
//!
//! `make bench`, or `ROUNDS=1 SECONDS=1 make bench` for a trial, or `ROWS=etcd make bench` for the rows with
//! that word. docs/reference/benchmarks.md explains the rows.

mod delay;
mod etcd;
mod http;
#[macro_use]
mod pgbench;
mod readings;
mod rows;

use etcd::{EtcdLeases, GoMutexes};
use http::GatewayWrites;
use pgbench::Pgbench;
use readings::{Patch, Readings};
use rows::{Call, Payments};
use testkit::{Etcd, postgres};
use tokio::sync::OnceCell;

/// Work that is repeated for a while, by several clients at once.
#[derive(Clone, Copy)]
enum Load {
    /// A script of pgbench, and the number of clients.
    Sql(&'static str, usize),
    /// A database: reads the first page of its fences.
    Fences(&'static str),
    /// Numbers of workers and of fences.
    EtcdLeases(usize, usize),
    /// Numbers of workers and of locks.
    GoMutexes(usize, usize),
    /// Number of connections.
    HttpWrites(usize),
    /// Number of connections, which all write the same record.
    HotWrites(usize),
    /// A call of a client, and the number of connections.
    HttpRows(Call, usize),
    /// The same work in SQL.
    SqlRows(Call, usize),
    /// A `patch` by one client.
    HttpPatch(Patch),
    /// The same work in SQL.
    SqlPatch(Patch),
    /// Many records in each request, on one connection.
    BulkWrites,
}

/// A row of the table.
struct Comparison {
    subject: &'static str,
    load: Load,
    peer: &'static str,
    /// The fastest one counts.
    peer_loads: &'static [Load],
}

const fn row(
    subject: &'static str,
    load: Load,
    peer: &'static str,
    peer_loads: &'static [Load],
) -> Comparison {
    Comparison {
        subject,
        load,
        peer,
        peer_loads,
    }
}

const COMPARISONS: &[Comparison] = &[
    row(
        "lease in Postgres, by SQL, 1 client",
        Load::Sql(pgbench::LEASE_SCRIPT, 1),
        "a plain table of leases",
        &[Load::Sql(pgbench::PLAIN_LEASE_SCRIPT, 1)],
    ),
    row(
        "lease in Postgres, by SQL, 16 clients",
        Load::Sql(pgbench::LEASE_SCRIPT, 16),
        "a plain table of leases",
        &[Load::Sql(pgbench::PLAIN_LEASE_SCRIPT, 16)],
    ),
    row(
        "lease over etcd, 64 workers, a fence each",
        Load::EtcdLeases(64, 64),
        "Go's `concurrency.Mutex`",
        &[Load::GoMutexes(64, 64)],
    ),
    row(
        "lease over etcd, 16 workers, one fence",
        Load::EtcdLeases(16, 1),
        "Go's `concurrency.Mutex`",
        &[Load::GoMutexes(16, 1)],
    ),
    row(
        "fenced transaction, 1 client",
        Load::Sql(pgbench::FENCED_TRANSACTION_SCRIPT, 1),
        "a check by hand",
        &[Load::Sql(pgbench::CHECKED_TRANSACTION_SCRIPT, 1)],
    ),
    row(
        "fenced transaction, 16 clients",
        Load::Sql(pgbench::FENCED_TRANSACTION_SCRIPT, 16),
        "a check by hand",
        &[Load::Sql(pgbench::CHECKED_TRANSACTION_SCRIPT, 16)],
    ),
    row(
        "fenced transaction with 1 client",
        Load::Sql(pgbench::FENCED_TRANSACTION_SCRIPT, 1),
        "no check",
        &[Load::Sql(pgbench::TRANSACTION_SCRIPT, 1)],
    ),
    row(
        "fenced transaction with 16 clients",
        Load::Sql(pgbench::FENCED_TRANSACTION_SCRIPT, 16),
        "no check",
        &[Load::Sql(pgbench::TRANSACTION_SCRIPT, 16)],
    ),
    row(
        "fenced `update`, 1 client",
        Load::Sql(pgbench::FENCED_UPDATE_SCRIPT, 1),
        "no check",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 1)],
    ),
    row(
        "fenced `update`, 16 clients",
        Load::Sql(pgbench::FENCED_UPDATE_SCRIPT, 16),
        "no check",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 16)],
    ),
    row(
        "`update` of a protected table, 1 client",
        Load::Sql(pgbench::PROTECTED_UPDATE_SCRIPT, 1),
        "a plain table",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 1)],
    ),
    row(
        "`update` of a protected table, 16 clients",
        Load::Sql(pgbench::PROTECTED_UPDATE_SCRIPT, 16),
        "a plain table",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 16)],
    ),
    row(
        "`update` of 10,000 rows, a fence in each row",
        Load::Sql(bulk_update!("protected_rows"), 1),
        "a plain table",
        &[Load::Sql(bulk_update!("plain_rows"), 1)],
    ),
    row(
        "`update` of 10,000 rows, one fence",
        Load::Sql(bulk_update!("protected_by_one_fence"), 1),
        "a plain table",
        &[Load::Sql(bulk_update!("plain_rows"), 1)],
    ),
    row(
        "`update` of 10,000 rows, optional mode with a token",
        Load::Sql(bulk_update!("protected_optionally"), 1),
        "a plain table",
        &[Load::Sql(bulk_update!("plain_rows"), 1)],
    ),
    row(
        "`delete` and `insert` of 10,000 rows, a fence in each row",
        Load::Sql(bulk_replace!("protected_rows"), 1),
        "a plain table",
        &[Load::Sql(bulk_replace!("plain_rows"), 1)],
    ),
    row(
        "`update` of 10,000 rows in partitions",
        Load::Sql(bulk_update!("protected_partitions"), 1),
        "plain partitions",
        &[Load::Sql(bulk_update!("plain_partitions"), 1)],
    ),
    row(
        "first page of 1,000,000 fences",
        Load::Fences("many_fences"),
        "of 1,000 fences",
        &[Load::Fences("few_fences")],
    ),
    row(
        "fenced HTTP write, 1 connection",
        Load::HttpWrites(1),
        "`update` in Postgres, 1 client",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 1)],
    ),
    row(
        "fenced HTTP writes, 64 connections",
        Load::HttpWrites(64),
        "`update` in Postgres, 16 or 64 clients",
        BEST_UPDATES,
    ),
    row(
        "fenced HTTP writes, 256 connections",
        Load::HttpWrites(256),
        "`update` in Postgres, 16 or 64 clients",
        BEST_UPDATES,
    ),
    row(
        "fenced HTTP writes of one record, 64 connections",
        Load::HotWrites(64),
        "`update` in Postgres, 16 or 64 clients",
        BEST_UPDATES,
    ),
    row(
        "fenced HTTP writes, 10,000 in each request",
        Load::BulkWrites,
        "`update` in Postgres, 16 or 64 clients",
        BEST_UPDATES,
    ),
    row(
        "rows over HTTP: `patch`, 1 connection",
        Load::HttpRows(Call::Patch, 1),
        "the same SQL, 1 client",
        &[Load::SqlRows(Call::Patch, 1)],
    ),
    row(
        "rows over HTTP: `patch`, 64 connections",
        Load::HttpRows(Call::Patch, 64),
        "the same SQL, 16 or 64 clients",
        &[Load::SqlRows(Call::Patch, 16), Load::SqlRows(Call::Patch, 64)],
    ),
    row(
        "rows over HTTP: `patch` beside a cascade, 64 connections",
        Load::HttpRows(Call::CascadePatch, 64),
        "the same SQL, 16 or 64 clients",
        &[
            Load::SqlRows(Call::CascadePatch, 16),
            Load::SqlRows(Call::CascadePatch, 64),
        ],
    ),
    row(
        "rows over HTTP: `patch` with an audit trigger, 64 connections",
        Load::HttpRows(Call::AuditedPatch, 64),
        "the same SQL, 16 or 64 clients",
        &[
            Load::SqlRows(Call::AuditedPatch, 16),
            Load::SqlRows(Call::AuditedPatch, 64),
        ],
    ),
    row(
        "rows over HTTP: `patch` with row security, 64 connections",
        Load::HttpRows(Call::SecuredPatch, 64),
        "the same SQL, 16 or 64 clients",
        &[
            Load::SqlRows(Call::SecuredPatch, 16),
            Load::SqlRows(Call::SecuredPatch, 64),
        ],
    ),
    row(
        "rows over HTTP: `patch`, 1 ms from Postgres, 64 connections",
        Load::HttpRows(Call::DistantPatch, 64),
        "the same SQL, 16 or 64 clients",
        &[
            Load::SqlRows(Call::DistantPatch, 16),
            Load::SqlRows(Call::DistantPatch, 64),
        ],
    ),
    row(
        "rows over HTTP: `patch` after a pause of 1.1 s",
        Load::HttpPatch(Patch::AfterPause),
        "the same SQL, after the same pause",
        &[Load::SqlPatch(Patch::AfterPause)],
    ),
    row(
        "rows over HTTP: `patch` of a table with 365 partitions, 1 connection",
        Load::HttpPatch(Patch::Partitioned),
        "the same SQL, 1 client",
        &[Load::SqlPatch(Patch::Partitioned)],
    ),
    row(
        "rows over HTTP: `put`, 64 connections",
        Load::HttpRows(Call::Put, 64),
        "the same SQL, 16 or 64 clients",
        &[Load::SqlRows(Call::Put, 16), Load::SqlRows(Call::Put, 64)],
    ),
    row(
        "rows over HTTP: `insert`, 64 connections",
        Load::HttpRows(Call::Insert, 64),
        "the same SQL, 16 or 64 clients",
        &[Load::SqlRows(Call::Insert, 16), Load::SqlRows(Call::Insert, 64)],
    ),
    row(
        "rows over HTTP: `insert_many` of 1,000, 4 connections",
        Load::HttpRows(Call::InsertMany, 4),
        "the same SQL, 4 clients",
        &[Load::SqlRows(Call::InsertMany, 4)],
    ),
    row(
        "rows over HTTP: `get`, 64 connections",
        Load::HttpRows(Call::Get, 64),
        "the same SQL, 16 or 64 clients",
        &[Load::SqlRows(Call::Get, 16), Load::SqlRows(Call::Get, 64)],
    ),
    row(
        "rows over HTTP: `get` with row security, 64 connections",
        Load::HttpRows(Call::SecuredGet, 64),
        "the same SQL, 16 or 64 clients",
        &[
            Load::SqlRows(Call::SecuredGet, 16),
            Load::SqlRows(Call::SecuredGet, 64),
        ],
    ),
    row(
        "rows over HTTP: `list` of 100, 16 connections",
        Load::HttpRows(Call::List, 16),
        "the same SQL, 16 clients",
        &[Load::SqlRows(Call::List, 16)],
    ),
    row(
        "rows over HTTP: `list` of 100 with a filter, 16 connections",
        Load::HttpRows(Call::FilteredList, 16),
        "the same SQL, 16 clients",
        &[Load::SqlRows(Call::FilteredList, 16)],
    ),
    row(
        "rows over HTTP: bare `PATCH` of a plain table, 64 connections",
        Load::HttpRows(Call::BarePatch, 64),
        "the same SQL, 16 or 64 clients",
        &[
            Load::SqlRows(Call::BarePatch, 16),
            Load::SqlRows(Call::BarePatch, 64),
        ],
    ),
];

const BEST_UPDATES: &[Load] = &[
    Load::Sql(pgbench::UPDATE_SCRIPT, 16),
    Load::Sql(pgbench::UPDATE_SCRIPT, 64),
];

/// Operations a second of both sides in one round.
struct Round {
    rate: f64,
    peer_rate: f64,
}

impl Round {
    fn ratio(&self) -> f64 {
        self.rate / self.peer_rate
    }
}

/// The running servers and clients. All but Postgres start when a row first needs them.
struct Bench {
    pgbench: Pgbench,
    fences: OnceCell<()>,
    etcd: OnceCell<(EtcdLeases, GoMutexes, Etcd)>,
    records: OnceCell<GatewayWrites>,
    payments: OnceCell<Payments>,
    readings: OnceCell<Readings>,
}

impl Bench {
    async fn start() -> Self {
        Self {
            pgbench: Pgbench::start().await,
            fences: OnceCell::new(),
            etcd: OnceCell::new(),
            records: OnceCell::new(),
            payments: OnceCell::new(),
            readings: OnceCell::new(),
        }
    }

    async fn start_etcd(&self) -> (EtcdLeases, GoMutexes, Etcd) {
        let etcd = Etcd::builder()
            .flag("--auto-compaction-mode=revision")
            .flag("--auto-compaction-retention=10000")
            .start()
            .await;
        let leases = EtcdLeases::connect(&self.pgbench.server.url(), &etcd).await;
        (leases, GoMutexes::compile(&etcd).await, etcd)
    }

    /// Returns the operations a second.
    async fn measure(&self, load: Load, seconds: u64) -> f64 {
        let pgbench = &self.pgbench;
        let store = pgbench.server.url();
        let etcd = self.etcd.get_or_init(|| self.start_etcd());
        let records = self.records.get_or_init(|| GatewayWrites::start(&store));
        let payments = self.payments.get_or_init(|| Payments::start(&pgbench.server));
        let readings = self.readings.get_or_init(|| Readings::start(&pgbench.server));
        match load {
            Load::Sql(script, clients) => pgbench.rate("postgres", script, clients, seconds),
            Load::Fences(database) => {
                self.fences.get_or_init(|| pgbench.create_fences()).await;
                pgbench.rate(database, pgbench::FENCES_SCRIPT, 1, seconds)
            }
            Load::EtcdLeases(workers, fences) => etcd.await.0.rate(workers, fences, seconds).await,
            Load::GoMutexes(workers, locks) => etcd.await.1.rate(workers, locks, seconds),
            Load::HttpWrites(connections) => records.await.rate(connections, seconds),
            Load::HotWrites(connections) => records.await.hot_rate(connections, seconds),
            Load::BulkWrites => records.await.bulk_rate(seconds),
            Load::HttpRows(call, connections) => payments.await.http_rate(call, connections, seconds).await,
            Load::HttpPatch(patch) => readings.await.http_rate(patch, seconds).await,
            Load::SqlPatch(patch) => readings.await.sql_rate(patch, seconds).await,
            Load::SqlRows(call, clients) => payments.await.sql_rate(pgbench, call, clients, seconds).await,
        }
    }

    async fn compare(&self, comparison: &Comparison, seconds: u64, is_peer_first: bool) -> Round {
        let mut round = Round {
            rate: 0.0,
            peer_rate: 0.0,
        };
        if !is_peer_first {
            round.rate = self.measure(comparison.load, seconds).await;
        }
        for load in comparison.peer_loads {
            round.peer_rate = round.peer_rate.max(self.measure(*load, seconds).await);
        }
        if is_peer_first {
            round.rate = self.measure(comparison.load, seconds).await;
        }
        round
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    testkit::reaper::use_disk();
    // Several short rounds, because the time that a disk takes to flush a commit changes from minute to minute.
    let (rounds, seconds) = (setting("ROUNDS", 5), setting("SECONDS", 3));
    let version = postgres::run(postgres::command("postgres").arg("--version"));
    let load_average = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let bench = Bench::start().await;
    let part = std::env::var("ROWS").unwrap_or_default();
    let comparisons: Vec<_> = COMPARISONS
        .iter()
        .filter(|row| row.subject.contains(&part))
        .collect();
    eprintln!("warming up");
    for comparison in &comparisons {
        bench.compare(comparison, 1, false).await;
    }
    let mut results: Vec<_> = comparisons
        .iter()
        .map(|comparison| (comparison, Vec::new()))
        .collect();
    for round in 1..=rounds {
        eprintln!("round {round} of {rounds}");
        for (comparison, measured) in &mut results {
            // Alternate, because the first measurement may find a faster machine.
            measured.push(bench.compare(comparison, seconds, round % 2 == 0).await);
        }
    }
    println!(
        "fencegate {}, {}; {} cores, load average {} before; {rounds} rounds of {seconds} s\n",
        env!("CARGO_PKG_VERSION"),
        version.trim(),
        std::thread::available_parallelism().map_or(0, usize::from),
        load_average.split(' ').next().unwrap_or_default(),
    );
    println!("| | compared with | speed: median (lowest to highest round) | fencegate | the other |");
    println!("| --- | --- | --- | --- | --- |");
    for (comparison, rounds) in &results {
        println!("{}", table_row(comparison, rounds));
    }
}

/// Reads a number from the environment.
fn setting(name: &str, default: u64) -> u64 {
    let number = std::env::var(name).map_or(Ok(default), |text| text.parse());
    number
        .ok()
        .filter(|number| *number > 0)
        .unwrap_or_else(|| panic!("{name} is a number from 1"))
}

/// Shows the rates of the median round, so that the ratio is theirs.
fn table_row(comparison: &Comparison, rounds: &[Round]) -> String {
    let mut rounds: Vec<_> = rounds.iter().collect();
    rounds.sort_by(|one, other| one.ratio().total_cmp(&other.ratio()));
    let median = rounds[(rounds.len() - 1) / 2];
    format!(
        "| {} | {} | **{:.2} x** ({:.2} to {:.2}) | {} | {} |",
        comparison.subject,
        comparison.peer,
        median.ratio(),
        rounds[0].ratio(),
        rounds[rounds.len() - 1].ratio(),
        per_second(median.rate),
        per_second(median.peer_rate),
    )
}

/// With three digits at least.
fn per_second(rate: f64) -> String {
    let decimals = usize::from(rate < 100.0) + usize::from(rate < 10.0);
    format!("{rate:.decimals$}/s")
}
