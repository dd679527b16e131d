//! Clients: each acquires one or two fences, reads and writes records, then releases the fences or disappears.

mod http;
pub mod processes;
mod rows;
mod rust;
mod sql;
mod stalled_write;

use std::{sync::Arc, time::Duration};

use fencegate::{FenceName, Locks, Token, client::Client as GatewayClient, internal::runtime::clock::Moment};
use serde::{Deserialize, Serialize};
use testkit::random::Random;

use crate::history::{
    self, BALANCE_KEY, BLIND_WRITE_KEY, COUNTER_KEY, Event, EventKind, EventLog, Input, LIST_KEY, Output,
    RecordId, RecordValue, RecordWrite, TokenNumber,
};
use processes::ProcessConfig;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
const TIMEOUT_ERROR: &str = "no response in time";

/// The table of workloads with rows.
pub const ROWS_TABLE: &str = "chaos.fenced_row";

/// A table like [`ROWS_TABLE`] in optional mode, which workloads with and without fencing share.
pub const OPTIONAL_TABLE: &str = "chaos.optional_row";

/// Two fences with their records, and the clients that compete for them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Workload {
    pub number: usize,
    pub fences: Vec<String>,
    /// Without fencing, clients write without a token.
    pub is_fenced: bool,
    /// A single client pauses between leases, so that a fence stays released for a while.
    pub has_single_client: bool,
    /// Clients in Rust have their leases from Postgres, and the others from the lock service of the run.
    pub has_two_services: bool,
    /// With fencing, the records are rows of an ordinary table, which the gateways serve.
    pub has_rows: bool,
    /// The rows are in [`OPTIONAL_TABLE`], and clients in SQL leave the check of their tokens to that table.
    pub is_optional: bool,
    /// The clients of one process.
    pub clients: Vec<Interface>,
}

impl Workload {
    pub fn table(&self) -> &'static str {
        match (self.is_fenced, self.has_rows) {
            _ if self.is_optional => OPTIONAL_TABLE,
            (true, false) => "fencegate.record",
            (true, true) => ROWS_TABLE,
            (false, _) => "chaos.unfenced_record",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interface {
    /// Leases, and records or rows, over HTTP.
    Http,
    /// `fencegate::Lease` and its transactions.
    Rust,
    /// A lease over HTTP, and `fencegate.enter` in SQL.
    Sql,
}

/// Runs all clients of a process until the run ends.
async fn run_workloads(config: ProcessConfig) {
    let gateway = |url: &String| {
        GatewayClient::builder(url)
            .retry_timeout(Duration::ZERO)
            .build()
            .unwrap()
    };
    let process = Arc::new(ProcessState {
        event_log: EventLog::open(&config.event_log()),
        gateways: config.gateway_urls.iter().map(gateway).collect(),
        locks: fencegate::connect(&config.store_url, Some(&config.locks_url))
            .await
            .unwrap(),
        postgres_locks: fencegate::connect(&config.store_url, None).await.unwrap(),
        pool: sqlx::postgres::PgPoolOptions::new()
            .max_connections(12)
            .acquire_timeout(REQUEST_TIMEOUT)
            .connect_lazy(&config.store_url)
            .unwrap(),
        config,
    });
    let seed = process.config.seed ^ u64::from(process.config.name.as_bytes()[0]);
    let mut clients = Vec::new();
    for workload in &process.config.workloads {
        // `fencegate::Lease` renews itself, and would not expire while its client is stalled.
        let stalled = workload
            .clients
            .iter()
            .position(|interface| *interface != Interface::Rust);
        for (index, interface) in workload.clients.iter().enumerate() {
            let client = Client {
                name: format!("{}{}.{index}", process.config.name, workload.number),
                last_operation: 0,
                random: Random::stream(seed, (workload.number * 100 + index) as u64),
                process: process.clone(),
                workload: workload.clone(),
                interface: *interface,
                starts_with_stalled_write: !workload.has_single_client && stalled == Some(index),
                lease_gateway: index % process.gateways.len(),
                connection: None,
            };
            clients.push(tokio::spawn(client.run()));
        }
    }
    for client in clients {
        client.await.unwrap();
    }
}

/// State that the clients of a process share.
struct ProcessState {
    config: ProcessConfig,
    event_log: EventLog,
    gateways: Vec<GatewayClient>,
    locks: Locks,
    postgres_locks: Locks,
    pool: sqlx::PgPool,
}

struct Client {
    name: String,
    last_operation: u32,
    random: Random,
    process: Arc<ProcessState>,
    workload: Workload,
    interface: Interface,
    starts_with_stalled_write: bool,
    /// The index of the gateway that grants and renews this client's leases.
    lease_gateway: usize,
    connection: Option<sqlx::PgConnection>,
}

/// The leases that a client holds.
enum HeldLeases {
    Rust(fencegate::Lease),
    RustGroup(fencegate::LeaseGroup),
    Http(Vec<HttpLease>),
}

struct HttpLease {
    fence: FenceName,
    token: Token,
    deadline: Moment,
}

impl HeldLeases {
    fn tokens(&self) -> Vec<(FenceName, Token)> {
        let token = |lease: &fencegate::Lease| (lease.fence().clone(), lease.token().clone());
        match self {
            Self::Rust(lease) => vec![token(lease)],
            Self::RustGroup(leases) => leases.iter().map(token).collect(),
            Self::Http(leases) => leases
                .iter()
                .map(|lease| (lease.fence.clone(), lease.token.clone()))
                .collect(),
        }
    }

    fn token_numbers(&self) -> Vec<(String, TokenNumber)> {
        let tokens = self.tokens().into_iter();
        tokens
            .map(|(fence, token)| (fence.to_string(), token.number()))
            .collect()
    }

    fn token(&self, fence: &str) -> Token {
        let mut tokens = self.tokens().into_iter();
        tokens.find(|(name, _)| name.as_str() == fence).unwrap().1
    }

    /// Whether a lease has expired on the client's own clock.
    fn is_expired(&self) -> bool {
        match self {
            Self::Rust(lease) => lease.is_lost(),
            Self::RustGroup(leases) => leases.is_lost(),
            Self::Http(leases) => leases.iter().any(|lease| lease.deadline.has_passed()),
        }
    }
}

/// An operation failed, so the client gives up its leases and begins again.
struct LeaseAbandoned;

impl Client {
    async fn run(mut self) {
        if self.starts_with_stalled_write {
            self.write_after_stall().await;
        }
        while !self.is_stopped() {
            if self.use_lease().await.is_err() {
                self.pause(10, 60).await;
            }
            let max_pause = if self.workload.has_single_client { 400 } else { 20 };
            self.pause(0, max_pause).await;
        }
    }

    fn is_stopped(&self) -> bool {
        self.process.config.stop_file().exists()
    }

    async fn pause(&mut self, min_millis: u64, max_millis: u64) {
        tokio::time::sleep(self.random.millis(min_millis, max_millis)).await;
    }

    /// Acquires one fence or both, reads and writes their records, and releases them.
    async fn use_lease(&mut self) -> Result<(), LeaseAbandoned> {
        let mut fences = self.workload.fences.clone();
        if !self.random.percent(30) {
            fences = vec![fences.swap_remove(usize::from(self.random.percent(25)))];
        }
        let mut leases = self.acquire(&fences).await?;
        let mut result = Ok(());
        for _ in 0..self.random.between(2, 5) {
            result = self.access_records(&leases, &fences).await;
            if result.is_ok()
                && let HeldLeases::Http(leases) = &mut leases
                && self.random.percent(25)
            {
                result = self.renew_over_http(leases).await;
            }
            if result.is_err() || self.is_stopped() {
                break;
            }
        }
        // Some clients disappear without a release. `fencegate::Lease` would renew itself for ever.
        if matches!(leases, HeldLeases::Http(_)) && self.random.percent(8) {
            return result;
        }
        self.release(leases).await;
        result
    }

    async fn access_records(&mut self, leases: &HeldLeases, fences: &[String]) -> Result<(), LeaseAbandoned> {
        let fence = &fences[self.random.below(fences.len())];
        match self.random.below(100) {
            0..60 if fences.len() > 1 => {
                let accounts = fences.iter().map(|fence| RecordId::new(fence, BALANCE_KEY));
                self.update(leases, accounts.collect()).await
            }
            0..55 => self.update(leases, vec![RecordId::new(fence, LIST_KEY)]).await,
            55..78 => self.update(leases, vec![RecordId::new(fence, COUNTER_KEY)]).await,
            78..88 => {
                let operation = self.next_operation();
                let record = RecordId::new(fence, BLIND_WRITE_KEY);
                let writes = self.compute_writes(vec![record], vec![None], operation);
                self.write(leases, operation, writes).await
            }
            number => {
                let key = [LIST_KEY, COUNTER_KEY, BLIND_WRITE_KEY][number % 3];
                self.read(leases, &RecordId::new(fence, key)).await.map(drop)
            }
        }
    }

    /// Reads the records, computes new values, and writes them. Two records are accounts with a transfer between them.
    async fn update(&mut self, leases: &HeldLeases, records: Vec<RecordId>) -> Result<(), LeaseAbandoned> {
        if self.interface != Interface::Http && self.random.percent(50) {
            return self.update_in_transaction(leases, records).await;
        }
        let mut values = Vec::new();
        for record in &records {
            values.push(self.read(leases, record).await?);
        }
        self.simulate_computation(leases).await?;
        let operation = self.next_operation();
        let writes = self.compute_writes(records, values, operation);
        self.write(leases, operation, writes).await
    }

    /// Checks that the leases have not expired, and then takes some time, which sometimes exceeds the TTL.
    async fn simulate_computation(&mut self, leases: &HeldLeases) -> Result<(), LeaseAbandoned> {
        if leases.is_expired() {
            return Err(LeaseAbandoned);
        }
        match self.random.percent(6) {
            true => tokio::time::sleep(self.process.config.ttl + self.random.millis(200, 700)).await,
            false => self.pause(10, 100).await,
        }
        Ok(())
    }

    /// Adds 1 to the first record, and subtracts 1 from the second.
    fn compute_writes(
        &self,
        records: Vec<RecordId>,
        values: Vec<Option<RecordValue>>,
        operation: u32,
    ) -> Vec<RecordWrite> {
        let operation = format!("{}-{operation}", self.name);
        let write = |((record, old), difference): ((RecordId, Option<RecordValue>), i64)| {
            let based_on = old.as_ref().map(|old| old.operation.clone());
            let mut value = old.unwrap_or_default();
            value.operation = operation.clone();
            value.based_on = based_on;
            value.number += difference;
            value.operations.push(operation.clone());
            RecordWrite { record, value }
        };
        records.into_iter().zip(values).zip([1, -1]).map(write).collect()
    }

    fn next_operation(&mut self) -> u32 {
        self.last_operation += 1;
        self.last_operation
    }

    fn log(&self, operation: u32, kind: EventKind) {
        self.process.event_log.append(&Event {
            time: history::now_micros(),
            workload: self.workload.number,
            client: self.name.clone(),
            operation,
            kind,
        });
    }

    /// Logs the call of an operation, and returns the operation's number.
    fn log_call(&mut self, input: Input) -> u32 {
        let operation = self.next_operation();
        self.log(operation, EventKind::Call(input));
        operation
    }

    /// Logs the return of an operation, and fails unless the operation was successful.
    fn log_return(&self, operation: u32, output: Output) -> Result<(), LeaseAbandoned> {
        let is_failed = matches!(output, Output::Refused(_) | Output::Unknown(_));
        self.log(operation, EventKind::Return(output));
        if is_failed { Err(LeaseAbandoned) } else { Ok(()) }
    }

    async fn acquire(&mut self, fences: &[String]) -> Result<HeldLeases, LeaseAbandoned> {
        if self.interface == Interface::Rust {
            return self.acquire_in_rust(fences).await;
        }
        let mut leases = Vec::new();
        for fence in fences {
            match self.acquire_over_http(fence).await {
                Ok(lease) => leases.push(lease),
                Err(abandoned) => {
                    self.release_over_http(leases).await;
                    return Err(abandoned);
                }
            }
        }
        Ok(HeldLeases::Http(leases))
    }

    async fn release(&mut self, leases: HeldLeases) {
        match leases {
            HeldLeases::Http(leases) => self.release_over_http(leases).await,
            leases => self.release_in_rust(leases).await,
        }
    }

    async fn read(
        &mut self,
        leases: &HeldLeases,
        record: &RecordId,
    ) -> Result<Option<RecordValue>, LeaseAbandoned> {
        let operation = self.log_call(Input::Read(record.clone()));
        let result = match self.interface {
            Interface::Rust if self.workload.is_fenced => self.read_in_rust(leases, record).await,
            Interface::Http if self.workload.is_fenced => self.read_over_http(leases, record).await,
            _ => self.read_in_sql(leases, record).await,
        };
        self.log_read_return(operation, result)
    }

    fn log_read_return(
        &self,
        operation: u32,
        result: Result<Option<RecordValue>, String>,
    ) -> Result<Option<RecordValue>, LeaseAbandoned> {
        let output = match &result {
            Ok(value) => Output::Read(value.as_ref().map(|value| value.operation.clone())),
            Err(error) => Output::Refused(error.clone()),
        };
        self.log_return(operation, output)?;
        Ok(result.unwrap())
    }

    async fn write(
        &mut self,
        leases: &HeldLeases,
        operation: u32,
        writes: Vec<RecordWrite>,
    ) -> Result<(), LeaseAbandoned> {
        self.log_write_call(leases, operation, &writes);
        let output = match self.interface {
            Interface::Rust if self.workload.is_fenced => self.write_in_rust(leases, &writes).await,
            Interface::Http if self.workload.is_fenced => self.write_over_http(leases, &writes).await,
            _ => self.write_in_sql(leases, &writes).await,
        };
        self.log_return(operation, output)
    }

    fn log_write_call(&self, leases: &HeldLeases, operation: u32, writes: &[RecordWrite]) {
        let tokens = match self.workload.is_fenced {
            true => leases.token_numbers(),
            false => Vec::new(),
        };
        let writes = writes.to_vec();
        self.log(operation, EventKind::Call(Input::Write { writes, tokens }));
    }
}

/// Returns the result of the future, or an error after [`REQUEST_TIMEOUT`].
async fn with_timeout<T, E: std::fmt::Display>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    match tokio::time::timeout(REQUEST_TIMEOUT, future).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(TIMEOUT_ERROR.into()),
    }
}
