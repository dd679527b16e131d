//! Fault injection into running clients and servers, with a check of their history, in the manner of Jepsen.
//!
//! Clients lease fences, and read and write records or rows, over HTTP, from Rust and in SQL. Some workloads
//! use two lock services at once, and some share a table in optional mode with clients that have no token.
//! Meanwhile clients, gateways, lock servers and Postgres are paused, killed,
//! restarted and partitioned. The checker compares what clients saw and what Postgres committed with what
//! fencegate guarantees. Two controls show that this finds errors: clients without fencing have to lose
//! updates, and each defect in `defects.rs` has to be found. `answers.rs` checks every answer of the gateway
//! against the tables, `batches.rs` takes fences over from batches of rows, and `restarts.rs` checks that no
//! lease is lost while the gateways restart. `sqlite/` sends signals to commands and a gateway that share an SQLite file.
//!
//! `make chaos` runs it. [`Options`] are environment variables, for example `make chaos MINUTES=30 FAULT=pause-clients`.
//! A seed repeats the faults and the choices of clients, and not the scheduling of the machine.

mod answers;
mod batches;
mod checker;
mod client;
mod defects;
mod environment;
mod fault_injector;
mod fault_schedule;
mod history;
mod http_fault_proxy;
mod report;
mod restarts;
mod run;
mod sqlite;
mod timeline;

use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};

use defects::Defect;
use environment::{Environment, LockService};
use fault_schedule::Fault;
use report::Report;
use run::Run;
use testkit::random::Random;

/// With fewer runs, it may be chance that clients without fencing lose no update.
const MIN_RUNS_FOR_LOST_UPDATES: usize = 8;

#[derive(Parser)]
struct Options {
    /// How long to start new runs.
    #[arg(long, env, default_value_t = 2.0)]
    minutes: f64,
    /// Only this lock service.
    #[arg(long, env)]
    lock_service: Option<LockService>,
    /// Only this fault.
    #[arg(long, env)]
    fault: Option<Fault>,
    /// The seed of the first run. With a lock service and a fault, only this run.
    #[arg(long, env)]
    seed: Option<u64>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guarantees_hold_under_faults() {
    let options = Options::parse_from(["chaos"]);
    let mut combinations = Vec::new();
    for service in LockService::value_variants() {
        for fault in Fault::value_variants() {
            if fault.applies_to(*service)
                && options.lock_service.is_none_or(|only| only == *service)
                && options.fault.is_none_or(|only| only == *fault)
            {
                combinations.push((*service, *fault));
            }
        }
    }
    let mut seed = options
        .seed
        .unwrap_or_else(|| history::now_micros() as u64 / 1000 % 100_000_000);
    if options.seed.is_none() && options.lock_service.is_none() && options.fault.is_none() {
        for defect in Defect::ALL {
            defect.assert_found(seed).await;
        }
    }
    let is_single_run = options.seed.is_some() && combinations.len() == 1;
    let end = Instant::now() + Duration::from_secs_f64(60.0 * options.minutes);
    let mut environment = Environment::start(None).await;
    let mut report = Report::default();
    'runs: loop {
        Random::new(seed).shuffle(&mut combinations);
        for (service, fault) in &combinations {
            let run = Run {
                seed,
                service: *service,
                fault: *fault,
                defect: None,
            };
            let (statistics, _) = run.execute(&mut environment).await;
            report.add(*service, *fault, &statistics);
            seed += 1;
            if is_single_run || Instant::now() >= end {
                break 'runs;
            }
        }
    }
    println!("\n{report}");
    assert_eq!(report.total().violations, 0, "see the timelines in target/chaos");
    let without_lost_updates = report.without_lost_updates(MIN_RUNS_FOR_LOST_UPDATES);
    assert!(
        without_lost_updates.is_empty(),
        "the faults have no effect, as no update was lost without fencing: {without_lost_updates:?}"
    );
}

/// Returns the name of the value in options and reports.
fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().unwrap().get_name().to_owned()
}
