//! Processes of clients, which the fault injector pauses and kills. Each is this test program, started again.

use std::{fs::File, io::Write, path::PathBuf, process::Command, time::Duration};

use serde::{Deserialize, Serialize};
use testkit::{Process, eventually, eventually::CONDITION_TIMEOUT};
use tokio::time::Instant;

use super::{Interface, Workload};
use crate::history::{Event, EventKind, Output, read_events};

const PROCESS_COUNT: usize = 2;
const CONFIG_VARIABLE: &str = "CHAOS_CLIENT_PROCESS";
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProcessConfig {
    /// Unique in the run: A, B, and further letters for processes that replace killed ones.
    pub name: String,
    pub seed: u64,
    /// The folder of the run.
    pub folder: PathBuf,
    pub store_url: String,
    pub locks_url: String,
    pub gateway_urls: Vec<String>,
    pub ttl: Duration,
    pub workloads: Vec<Workload>,
}

impl ProcessConfig {
    pub fn event_log(&self) -> PathBuf {
        self.folder.join(format!("{}.events", self.name))
    }

    /// Clients stop when this file exists.
    pub fn stop_file(&self) -> PathBuf {
        self.folder.join("stop")
    }

    /// Each client that has finished its stalled write adds a line to this file.
    fn stalled_writes_file(&self) -> PathBuf {
        self.folder.join(format!("{}.stalled-writes", self.name))
    }

    pub fn add_stalled_write(&self, client: &str) {
        let file = self.stalled_writes_file();
        let mut file = File::options().create(true).append(true).open(file).unwrap();
        writeln!(file, "{client}").unwrap();
    }

    fn has_finished_stalled_writes(&self) -> bool {
        let finished = std::fs::read_to_string(self.stalled_writes_file()).unwrap_or_default();
        let expected = self
            .workloads
            .iter()
            .filter(|workload| !workload.has_single_client);
        finished.lines().count() >= expected.count()
    }
}

pub struct ClientProcesses {
    config: ProcessConfig,
    processes: Vec<(ProcessConfig, Process)>,
    started: u8,
}

impl ClientProcesses {
    pub fn start(config: ProcessConfig) -> Self {
        let mut clients = Self {
            config,
            processes: Vec::new(),
            started: 0,
        };
        for index in 0..PROCESS_COUNT {
            let process = clients.spawn(index);
            clients.processes.push(process);
        }
        clients
    }

    fn spawn(&mut self, index: usize) -> (ProcessConfig, Process) {
        let mut config = self.config.clone();
        config.name = char::from(b'A' + self.started).to_string();
        self.started += 1;
        for workload in &mut config.workloads {
            let interfaces = [Interface::Http, Interface::Rust, Interface::Sql];
            workload.clients = match (workload.has_single_client, index) {
                (false, _) => (0..2)
                    .map(|client| interfaces[(index * 2 + client + workload.number) % 3])
                    .collect(),
                (true, 0) => vec![Interface::Http],
                (true, _) => Vec::new(),
            };
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([
            "client::processes::run_clients",
            "--exact",
            "--ignored",
            "--nocapture",
        ]);
        command.env(CONFIG_VARIABLE, serde_json::to_string(&config).unwrap());
        let log = config.folder.join(format!("{}.log", config.name));
        let process = Process::spawn("clients", command, &log);
        (config, process)
    }

    pub fn workloads(&self) -> &[Workload] {
        &self.config.workloads
    }

    pub fn pause(&mut self, index: usize) {
        let process = &mut self.processes[index].1;
        if process.ended().is_none() {
            process.stop();
        }
    }

    pub fn resume(&mut self, index: usize) {
        let process = &mut self.processes[index].1;
        if process.ended().is_none() {
            process.cont();
        }
    }

    pub fn resume_all(&mut self) {
        (0..PROCESS_COUNT).for_each(|index| self.resume(index));
    }

    /// Kills the process, and starts another one in its place.
    pub fn replace(&mut self, index: usize) {
        self.processes[index].1.kill9();
        self.processes[index] = self.spawn(index);
    }

    /// Waits until each process has acquired as many leases as it has workloads.
    pub async fn wait_for_leases(&self) {
        let is_acquired = |event: &Event| matches!(event.kind, EventKind::Return(Output::Acquired(_)));
        eventually(4 * CONDITION_TIMEOUT, async || {
            self.processes.iter().all(|(config, _)| {
                let events = read_events(&config.event_log());
                let workloads = config.workloads.iter();
                let active = workloads.filter(|workload| !workload.clients.is_empty());
                events.into_iter().filter(is_acquired).count() >= active.count()
            })
        })
        .await;
    }

    /// Waits until every stalled client has written, or the time is over.
    pub async fn wait_for_stalled_writes(&self, timeout: Duration) {
        let end = Instant::now() + timeout;
        let is_finished = |(config, _): &(ProcessConfig, Process)| config.has_finished_stalled_writes();
        while !self.processes.iter().all(is_finished) && Instant::now() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets clients finish their operations, and kills those that do not.
    pub async fn stop(&mut self) {
        std::fs::write(self.config.stop_file(), "").unwrap();
        let end = Instant::now() + STOP_TIMEOUT;
        for (_, process) in &mut self.processes {
            while process.ended().is_none() && Instant::now() < end {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            match process.ended() {
                Some(status) => assert!(status.success(), "clients failed: {}", process.log()),
                None => process.kill9(),
            }
        }
    }

    /// Returns the events of all processes, killed ones included, in the order of their times.
    pub fn events(&self) -> Vec<Event> {
        let names = (0..self.started).map(|index| char::from(b'A' + index));
        let mut events: Vec<Event> = names
            .flat_map(|name| read_events(&self.config.folder.join(format!("{name}.events"))))
            .collect();
        events.sort_by_key(|event| event.time);
        events
    }
}

#[test]
#[ignore = "the entry point of client processes"]
fn run_clients() {
    let config = std::env::var(CONFIG_VARIABLE).expect("only `ClientProcesses` starts this");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let config = serde_json::from_str(&config).unwrap();
    runtime.unwrap().block_on(super::run_workloads(config));
    std::process::exit(0);
}
