//! The faults of a run and their times, drawn from a seed.

use std::{collections::BTreeSet, fmt, time::Duration};

use clap::ValueEnum;
use testkit::random::Random;

use crate::{environment::LockService, http_fault_proxy::HttpFaults};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// No fault, except the stalled clients that every run has.
    None,
    /// SIGSTOP of a client process until its leases have expired.
    PauseClients,
    /// SIGKILL of a client process, and the start of another one.
    KillClients,
    PauseGateway,
    KillGateway,
    /// SIGSTOP of a server of the lock service, in etcd the leader, until leases have expired.
    PauseLockServer,
    KillLockServer,
    /// Connections to the lock service are reset, or blocked in one direction or both.
    PartitionLockService,
    /// SIGKILL of Postgres with all its sessions.
    KillPostgres,
    /// Immediate shutdown of Postgres.
    ShutDownPostgres,
    PausePostgres,
    PartitionPostgres,
    /// HTTP requests are delayed, repeated, reordered and dropped, and responses dropped.
    HttpFaults,
    /// Three faults at once.
    Mixed,
}

/// Two faults of the same target cannot be combined.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum FaultTarget {
    Clients,
    Gateways,
    LockServers,
    LockServiceNetwork,
    Postgres,
    PostgresNetwork,
    HttpNetwork,
}

impl Fault {
    pub fn applies_to(self, service: LockService) -> bool {
        let needs_lock_servers = matches!(
            self.target(),
            Some(FaultTarget::LockServers | FaultTarget::LockServiceNetwork)
        );
        !needs_lock_servers || service != LockService::Postgres
    }

    fn target(self) -> Option<FaultTarget> {
        Some(match self {
            Self::None | Self::Mixed => return None,
            Self::PauseClients | Self::KillClients => FaultTarget::Clients,
            Self::PauseGateway | Self::KillGateway => FaultTarget::Gateways,
            Self::PauseLockServer | Self::KillLockServer => FaultTarget::LockServers,
            Self::PartitionLockService => FaultTarget::LockServiceNetwork,
            Self::KillPostgres | Self::ShutDownPostgres | Self::PausePostgres => FaultTarget::Postgres,
            Self::PartitionPostgres => FaultTarget::PostgresNetwork,
            Self::HttpFaults => FaultTarget::HttpNetwork,
        })
    }
}

/// One step of a schedule. Clients and gateways are given by their index.
#[derive(Debug, Clone, Copy)]
pub enum FaultAction {
    PauseClients(usize),
    ResumeClients(usize),
    KillClients(usize),
    PauseGateway(usize),
    ResumeGateway(usize),
    KillGateway(usize),
    RestartGateway(usize),
    /// The number chooses the server, except in etcd. The next resume or restart is for the same server.
    PauseLockServer(usize),
    ResumeLockServer,
    KillLockServer(usize),
    RestartLockServer,
    ResetConnections(Link),
    BlockTraffic(Link),
    /// Requests arrive, and responses do not.
    BlockResponses(Link),
    UnblockTraffic(Link),
    KillPostgres,
    ShutDownPostgres,
    RestartPostgres,
    PausePostgres,
    ResumePostgres,
    SetHttpFaults(HttpFaults),
}

/// The network between the clients and gateways on one side, and these servers on the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    LockService,
    Postgres,
}

/// Actions with their times from the start of the run.
#[derive(Debug, Clone)]
pub struct FaultSchedule {
    pub actions: Vec<(Duration, FaultAction)>,
    pub duration: Duration,
}

impl FaultSchedule {
    pub fn generate(seed: u64, service: LockService, fault: Fault) -> Self {
        let mut random = Random::stream(seed, 1);
        let mut faults = vec![fault];
        if fault == Fault::Mixed {
            let all = Fault::value_variants().iter().copied();
            faults = all
                .filter(|fault| fault.target().is_some() && fault.applies_to(service))
                .collect();
            random.shuffle(&mut faults);
            let mut targets = BTreeSet::new();
            faults.retain(|fault| targets.insert(fault.target()));
            faults.truncate(3);
        }
        let mut actions = Vec::new();
        for fault in faults {
            add_fault(&mut actions, &mut random, service, fault);
        }
        actions.sort_by_key(|(time, _)| *time);
        let last = actions.last().map_or(Duration::ZERO, |(time, _)| *time);
        // After the last action, stale clients need time to write, and the others to go on.
        let duration = (last + Duration::from_millis(900)).max(Duration::from_millis(1800));
        Self { actions, duration }
    }
}

fn add_fault(
    actions: &mut Vec<(Duration, FaultAction)>,
    random: &mut Random,
    service: LockService,
    fault: Fault,
) {
    use FaultAction::*;
    let start = random.millis(50, 500);
    // Until the leases have expired and the next holder has written.
    let past_expiry = |random: &mut Random| service.ttl() + random.millis(500, 1200);
    let index = random.below(2);
    let mut add = |start: Duration, action: FaultAction, duration: Duration, end: FaultAction| {
        actions.extend([(start, action), (start + duration, end)]);
    };
    match fault {
        Fault::None | Fault::Mixed => {}
        Fault::PauseClients => {
            add(
                start,
                PauseClients(index),
                past_expiry(random),
                ResumeClients(index),
            );
            if random.percent(30) {
                let (other, start) = (1 - index, start + random.millis(100, 900));
                add(
                    start,
                    PauseClients(other),
                    past_expiry(random),
                    ResumeClients(other),
                );
            }
        }
        Fault::KillClients => {
            let pause = random.millis(100, 900);
            add(start, KillClients(index), pause, KillClients(random.below(2)));
        }
        Fault::PauseGateway => add(
            start,
            PauseGateway(index),
            past_expiry(random),
            ResumeGateway(index),
        ),
        Fault::KillGateway => {
            let downtime = random.millis(0, 500);
            add(start, KillGateway(index), downtime, RestartGateway(index));
        }
        Fault::PauseLockServer => {
            let server = random.below(3);
            add(
                start,
                PauseLockServer(server),
                past_expiry(random),
                ResumeLockServer,
            );
        }
        Fault::KillLockServer => {
            let server = random.below(3);
            add(
                start,
                KillLockServer(server),
                random.millis(0, 700),
                RestartLockServer,
            );
        }
        Fault::KillPostgres => add(start, KillPostgres, random.millis(0, 400), RestartPostgres),
        Fault::ShutDownPostgres => add(start, ShutDownPostgres, random.millis(0, 400), RestartPostgres),
        Fault::PausePostgres => add(start, PausePostgres, random.millis(200, 1200), ResumePostgres),
        Fault::PartitionLockService => add_partition(actions, random, start, Link::LockService),
        Fault::PartitionPostgres => add_partition(actions, random, start, Link::Postgres),
        Fault::HttpFaults => {
            let faults = HttpFaults {
                max_delay: random.millis(0, 150),
                repeated: random.between(10, 50),
                sent_late: random.between(5, 40),
                max_repeat_delay: random.millis(20, 1200),
                response_dropped: random.between(0, 20),
                request_dropped: random.between(0, 10),
            };
            let (start, duration) = (random.millis(0, 200), random.millis(1000, 1800));
            add(
                start,
                SetHttpFaults(faults),
                duration,
                SetHttpFaults(HttpFaults::default()),
            );
        }
    }
}

fn add_partition(
    actions: &mut Vec<(Duration, FaultAction)>,
    random: &mut Random,
    start: Duration,
    link: Link,
) {
    if random.below(3) == 0 {
        let mut time = start;
        for _ in 0..random.between(2, 6) {
            actions.push((time, FaultAction::ResetConnections(link)));
            time += random.millis(20, 250);
        }
        return;
    }
    let end = start + random.millis(200, 1400);
    let is_one_way = random.percent(50);
    let block = if is_one_way {
        FaultAction::BlockResponses(link)
    } else {
        FaultAction::BlockTraffic(link)
    };
    actions.extend([(start, block), (end, FaultAction::UnblockTraffic(link))]);
    if is_one_way && random.percent(50) {
        actions.push((end, FaultAction::ResetConnections(link)));
    }
}

impl fmt::Display for FaultSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (time, action) in &self.actions {
            write!(f, "{:.3} s {action:?}; ", time.as_secs_f64())?;
        }
        write!(f, "{:.3} s end", self.duration.as_secs_f64())
    }
}
