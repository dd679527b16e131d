//! One run: several workloads at once, under the same fault. Half of them use no fencing, as a control.

use std::{path::Path, time::Duration};

use fencegate::{AcquireOptions, Error};
use futures::future::join_all;
use sqlx::{AssertSqlSafe, Row as _};
use testkit::eventually::CONDITION_TIMEOUT;
use tokio::time::Instant;

use crate::{
    checker::{self, CommittedWrite, Guarantee, History, TokenChange, Violation},
    client::{
        OPTIONAL_TABLE, Workload,
        processes::{ClientProcesses, ProcessConfig},
    },
    defects::Defect,
    environment::{Deployment, Environment, LockService},
    fault_injector::FaultInjector,
    fault_schedule::{Fault, FaultSchedule},
    history::{self, Event, EventKind, Output, RecordId},
    report::Statistics,
    timeline, value_name,
};

const WORKLOAD_COUNT: usize = 10;

/// How long the stalled clients may take to write once the faults are over.
const STALLED_WRITES_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
pub struct Run {
    pub seed: u64,
    pub service: LockService,
    pub fault: Fault,
    /// With a defect, violations are expected: they are not printed, and every workload uses fencing.
    pub defect: Option<Defect>,
}

impl Run {
    pub async fn execute(self, environment: &mut Environment) -> (Statistics, Vec<Violation>) {
        let (deployment, postgres, postgres_proxy) = environment.deployment(self.service).await;
        let schedule = FaultSchedule::generate(self.seed, self.service, self.fault);
        let (service, fault) = (value_name(&self.service), value_name(&self.fault));
        if self.defect.is_none() {
            println!(
                "SEED={} LOCK_SERVICE={service} FAULT={fault}: {schedule}",
                self.seed
            );
        }
        let folder = testkit::folder("run");
        let mut clients = ClientProcesses::start(ProcessConfig {
            name: String::new(),
            seed: self.seed,
            folder: folder.path().to_owned(),
            store_url: deployment.store_url.clone(),
            locks_url: deployment.locks_url.clone(),
            gateway_urls: deployment
                .http_proxies
                .iter()
                .map(|proxy| proxy.url.clone())
                .collect(),
            ttl: self.service.ttl(),
            workloads: (0..WORKLOAD_COUNT).map(|number| self.workload(number)).collect(),
        });
        clients.wait_for_leases().await;
        let start = history::now_micros();
        let mut injector = FaultInjector {
            deployment: &mut *deployment,
            postgres,
            postgres_proxy,
            clients: &mut clients,
            seed: self.seed,
            faulty_lock_server: 0,
        };
        injector.run(&schedule).await;
        injector.heal().await;
        clients.wait_for_stalled_writes(STALLED_WRITES_TIMEOUT).await;
        clients.stop().await;

        let events = clients.events();
        let (workloads, deployment) = (clients.workloads(), &*deployment);
        let histories = workloads
            .iter()
            .map(|workload| self.read_history(deployment, workload, &events));
        let mut statistics = Statistics {
            runs: 1,
            ..Statistics::default()
        };
        let mut all_violations = Vec::new();
        for (workload, (history, not_available)) in workloads.iter().zip(join_all(histories).await) {
            if !workload.is_fenced {
                assert_no_write_needed_a_token(&history);
                statistics.lost_without_fencing += checker::count_lost_updates(&history);
                continue;
            }
            checker::count_operations(&history.events, &mut statistics);
            let mut violations = checker::check(&history);
            if workload.has_two_services {
                // Without an answer from Postgres a lock is renewed, although its fence may have been taken.
                violations.retain(|violation| violation.guarantee != Guarantee::NoStaleRenewal);
            }
            violations.extend(not_available);
            if self.defect.is_none() && !violations.is_empty() {
                let folder = Path::new(env!("CARGO_WORKSPACE_DIR")).join("target/chaos");
                let file = folder.join(format!("{}-{service}-{fault}-{}.txt", self.seed, workload.number));
                std::fs::create_dir_all(folder).unwrap();
                std::fs::write(&file, timeline::render(&history, &violations, &schedule, start)).unwrap();
                println!("  VIOLATION, see {}:", file.display());
                for violation in violations.iter().take(5) {
                    println!("    {violation}");
                }
            }
            all_violations.extend(violations);
        }
        statistics.violations = all_violations.len();
        if self.defect.is_none() {
            println!(
                "  {} operations, {} violations; {} updates lost without fencing",
                statistics.operations, statistics.violations, statistics.lost_without_fencing
            );
        }
        (statistics, all_violations)
    }

    fn workload(self, number: usize) -> Workload {
        let id = format!("{}-{}-{number}", self.seed, history::now_micros());
        Workload {
            number,
            fences: vec![format!("{id}-x"), format!("{id}-y")],
            is_fenced: self.defect.is_some() || number < WORKLOAD_COUNT / 2,
            has_single_client: number % 4 == 3 || self.defect == Some(Defect::ReleasedTokenStaysCurrent),
            has_two_services: self.service != LockService::Postgres && matches!(number % 5, 0 | 2),
            has_rows: (number as u64).wrapping_add(self.seed).is_multiple_of(2),
            is_optional: (number as u64).wrapping_add(self.seed).is_multiple_of(4),
            clients: Vec::new(),
        }
    }

    /// Returns the history of the workload, and a violation for each fence that cannot be acquired again.
    async fn read_history(
        self,
        deployment: &Deployment,
        workload: &Workload,
        events: &[Event],
    ) -> (History, Vec<Violation>) {
        let mut violations = Vec::new();
        if workload.is_fenced {
            // Acquire each fence before reading its records, so that no delayed write is committed later.
            for fence in &workload.fences {
                if let Err(error) = acquire_and_release(deployment, fence, self.service.ttl()).await {
                    let text = format!("{fence} cannot be acquired: {error}");
                    violations.push(Guarantee::Recovery.violated(text));
                }
            }
        }
        let events = events.iter().filter(|event| event.workload == workload.number);
        let mut history = History {
            events: events.cloned().collect(),
            end: history::now_micros(),
            ..History::default()
        };
        read_database(&mut history, deployment, workload).await.unwrap();
        (history, violations)
    }
}

/// A table in optional mode must refuse no client without a token. The history has only the errors' texts.
fn assert_no_write_needed_a_token(history: &History) {
    for event in &history.events {
        if let EventKind::Return(Output::Refused(error)) = &event.kind {
            assert!(
                !error.contains(&format!("write to {OPTIONAL_TABLE} refused")),
                "{error}"
            );
        }
    }
}

/// Acquires the fence as soon as every earlier lock on it has expired.
async fn acquire_and_release(deployment: &Deployment, fence: &str, ttl: Duration) -> Result<(), Error> {
    let name = fence.parse().unwrap();
    let end = Instant::now() + CONDITION_TIMEOUT;
    loop {
        let options = AcquireOptions {
            wait: CONDITION_TIMEOUT / 2,
            ttl,
            ..AcquireOptions::default()
        };
        match deployment.direct_locks.acquire_grant(&name, options).await {
            Ok(grant) => {
                let _ = deployment.direct_locks.release(&name, &grant.token).await;
                return Ok(());
            }
            // After a restart of Postgres, each connection in the pool fails once.
            Err(error) if error.is_retryable() && Instant::now() < end => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads the log of the triggers, and the final values of the records.
async fn read_database(
    history: &mut History,
    deployment: &Deployment,
    workload: &Workload,
) -> sqlx::Result<()> {
    let pool = &deployment.direct_pool;
    let writes = sqlx::query(
        "select sequence, fence, key, operation, based_on, token, xid,
                (extract(epoch from pg_xact_commit_timestamp((xid::xid8)::xid)) * 1000000)::int8 as committed_at
           from chaos.record_write where fence = any($1) order by sequence",
    );
    for row in writes.bind(&workload.fences).fetch_all(pool).await? {
        history.writes.push(CommittedWrite {
            sequence: row.try_get("sequence")?,
            record: RecordId::new(row.try_get("fence")?, row.try_get("key")?),
            operation: row.try_get("operation")?,
            based_on: row.try_get("based_on")?,
            token: row.try_get("token")?,
            transaction: row.try_get("xid")?,
            committed_at: row.try_get("committed_at")?,
        });
    }
    let token_changes = sqlx::query(
        "select sequence, fence, number from chaos.token_change where fence = any($1) order by sequence",
    );
    for row in token_changes.bind(&workload.fences).fetch_all(pool).await? {
        history.token_changes.push(TokenChange {
            sequence: row.try_get("sequence")?,
            fence: row.try_get("fence")?,
            number: row.try_get("number")?,
        });
    }
    let table = workload.table();
    let records = format!("select fence, key, value from {table} where fence = any($1)");
    let records = sqlx::query(AssertSqlSafe(records)).bind(&workload.fences);
    for row in records.fetch_all(pool).await? {
        let record = RecordId::new(row.try_get("fence")?, row.try_get("key")?);
        let value = serde_json::from_slice(row.try_get("value")?).unwrap();
        history.final_values.insert(record, value);
    }
    Ok(())
}
