//! Speed of leases, fenced transactions and fenced HTTP writes, beside peers that refuse no stale writer.
//!
//! `make bench`, or `ROUNDS=1 SECONDS=1 make bench` for a trial, or `ROWS=etcd make bench` for the rows with that word. docs/benchmarks.md explains the rows.

mod etcd;
mod http;
#[macro_use]
mod pgbench;
#[path = "../tests/support/mod.rs"]
mod support;

use etcd::{EtcdLeases, GoMutexes};
use http::{GatewayWrites, Import, List, PLAIN_TABLE, PROTECTED_TABLE, TABLE_WITH_TRIGGER};
use pgbench::Pgbench;
use support::{Etcd, postgres};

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
    /// A table, and the number of connections.
    HttpRows(&'static str, usize),
    /// A list, and the number of connections.
    HttpLists(List, usize),
    HttpImports(Import),
    SqlImports(Import),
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
        "`update` in Postgres, the better of 16 and 64 clients",
        BEST_UPDATES,
    ),
    row(
        "fenced HTTP writes, 256 connections",
        Load::HttpWrites(256),
        "`update` in Postgres, the better of 16 and 64 clients",
        BEST_UPDATES,
    ),
    row(
        "fenced HTTP writes, 10,000 in each request",
        Load::BulkWrites,
        "`update` in Postgres, the better of 16 and 64 clients",
        BEST_UPDATES,
    ),
    row(
        "row over HTTP: `PATCH` of a plain table, 1 connection",
        Load::HttpRows(PLAIN_TABLE, 1),
        "`update` in Postgres, 1 client",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 1)],
    ),
    row(
        "row over HTTP: `PATCH` of a plain table, 64 connections",
        Load::HttpRows(PLAIN_TABLE, 64),
        "`update` in Postgres, the better of 16 and 64 clients",
        BEST_UPDATES,
    ),
    row(
        "row over HTTP: `PATCH` of a table with a trigger, 1 connection",
        Load::HttpRows(TABLE_WITH_TRIGGER, 1),
        "`update` of that table, 1 client",
        &[Load::Sql(pgbench::TRIGGER_UPDATE_SCRIPT, 1)],
    ),
    row(
        "row over HTTP: `PATCH` of a table with a trigger, 64 connections",
        Load::HttpRows(TABLE_WITH_TRIGGER, 64),
        "`update` of that table, the better of 16 and 64 clients",
        &[
            Load::Sql(pgbench::TRIGGER_UPDATE_SCRIPT, 16),
            Load::Sql(pgbench::TRIGGER_UPDATE_SCRIPT, 64),
        ],
    ),
    row(
        "row over HTTP: `PATCH` of a protected table, 1 connection",
        Load::HttpRows(PROTECTED_TABLE, 1),
        "`update` in Postgres, 1 client",
        &[Load::Sql(pgbench::UPDATE_SCRIPT, 1)],
    ),
    row(
        "row over HTTP: `PATCH` of a protected table, 64 connections",
        Load::HttpRows(PROTECTED_TABLE, 64),
        "`update` in Postgres, the better of 16 and 64 clients",
        BEST_UPDATES,
    ),
    row(
        "rows over HTTP: list of 100, 16 connections",
        Load::HttpLists(List::All, 16),
        "`json_agg`, 16 clients",
        &[Load::Sql(pgbench::LIST_SCRIPT, 16)],
    ),
    row(
        "rows over HTTP: list of 100 with `paid=eq.false`, 16 connections",
        Load::HttpLists(List::Filtered, 16),
        "`json_agg`, 16 clients",
        &[Load::Sql(pgbench::FILTERED_LIST_SCRIPT, 16)],
    ),
    row(
        "rows over HTTP: list of 100 of one tenant, 16 connections",
        Load::HttpLists(List::OfTenant, 16),
        "`json_agg`, 16 clients",
        &[Load::Sql(pgbench::TENANT_LIST_SCRIPT, 16)],
    ),
    row(
        "rows over HTTP: insert of 1,000",
        Load::HttpImports(Import::SameMembers),
        "one `insert` from `json_populate_recordset`",
        &[Load::SqlImports(Import::SameMembers)],
    ),
    row(
        "rows over HTTP: the same, if every other row omits a member",
        Load::HttpImports(Import::WithGaps),
        "one `insert` from `json_populate_recordset`",
        &[Load::SqlImports(Import::WithGaps)],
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

/// The running servers and clients.
struct Bench {
    pgbench: Pgbench,
    etcd_leases: EtcdLeases,
    go_mutexes: GoMutexes,
    gateway: GatewayWrites,
    _etcd: Etcd,
}

impl Bench {
    async fn start() -> Self {
        let pgbench = Pgbench::start().await;
        let etcd = Etcd::builder()
            .flag("--auto-compaction-mode=revision")
            .flag("--auto-compaction-retention=10000")
            .start()
            .await;
        Self {
            etcd_leases: EtcdLeases::connect(&pgbench.server.url(), &etcd).await,
            go_mutexes: GoMutexes::compile(&etcd).await,
            gateway: GatewayWrites::start(&pgbench.server.url()).await,
            pgbench,
            _etcd: etcd,
        }
    }

    /// Returns the operations a second.
    async fn measure(&self, load: Load, seconds: u64) -> f64 {
        match load {
            Load::Sql(script, clients) => self.pgbench.rate("postgres", script, clients, seconds),
            Load::Fences(database) => self.pgbench.rate(database, pgbench::FENCES_SCRIPT, 1, seconds),
            Load::EtcdLeases(workers, fences) => self.etcd_leases.rate(workers, fences, seconds).await,
            Load::GoMutexes(workers, locks) => self.go_mutexes.rate(workers, locks, seconds),
            Load::HttpWrites(connections) => self.gateway.rate(connections, seconds),
            Load::HttpRows(table, connections) => self.gateway.row_rate(table, connections, seconds),
            Load::HttpLists(list, connections) => self.gateway.list_rate(list, connections, seconds),
            Load::HttpImports(import) => self.gateway.import_rate(import, seconds).await,
            Load::SqlImports(import) => self.gateway.sql_import_rate(import, seconds).await,
            Load::BulkWrites => self.gateway.bulk_rate(seconds),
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
