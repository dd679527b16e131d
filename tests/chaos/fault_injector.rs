//! Carries out a fault schedule, and repairs everything afterwards.

use rustix::process::{Signal, kill_process};
use testkit::{
    Postgres, Proxy,
    process::{descendants, pid},
};
use tokio::time::{Instant, sleep_until};

use crate::{
    client::processes::ClientProcesses,
    environment::{Deployment, LockServers},
    fault_schedule::{FaultAction, FaultSchedule, Link},
    http_fault_proxy::HttpFaults,
};

pub struct FaultInjector<'a> {
    pub deployment: &'a mut Deployment,
    pub postgres: &'a mut Postgres,
    pub postgres_proxy: &'a Proxy,
    pub clients: &'a mut ClientProcesses,
    pub seed: u64,
    /// The lock server that was paused or killed last.
    pub faulty_lock_server: usize,
}

impl FaultInjector<'_> {
    pub async fn run(&mut self, schedule: &FaultSchedule) {
        let start = Instant::now();
        for (time, action) in &schedule.actions {
            sleep_until(start + *time).await;
            self.apply(*action).await;
        }
        sleep_until(start + schedule.duration).await;
    }

    async fn apply(&mut self, action: FaultAction) {
        let Deployment {
            gateways,
            lock_servers,
            ..
        } = &mut *self.deployment;
        match action {
            FaultAction::PauseClients(index) => self.clients.pause(index),
            FaultAction::ResumeClients(index) => self.clients.resume(index),
            FaultAction::KillClients(index) => self.clients.replace(index),
            FaultAction::PauseGateway(index) => gateways[index].process.stop(),
            FaultAction::ResumeGateway(index) => gateways[index].process.cont(),
            FaultAction::KillGateway(index) => gateways[index].process.kill9(),
            FaultAction::RestartGateway(index) => gateways[index].restart().await,
            FaultAction::PauseLockServer(number) => {
                self.faulty_lock_server = lock_servers.leader_or(number).await;
                lock_servers.process(self.faulty_lock_server).stop();
            }
            FaultAction::ResumeLockServer => lock_servers.process(self.faulty_lock_server).cont(),
            FaultAction::KillLockServer(number) => {
                self.faulty_lock_server = lock_servers.leader_or(number).await;
                lock_servers.process(self.faulty_lock_server).kill9();
            }
            FaultAction::RestartLockServer => lock_servers.restart(self.faulty_lock_server).await,
            FaultAction::ResetConnections(link) => self.proxies(link).iter().for_each(Proxy::cut),
            FaultAction::BlockTraffic(link) => self.proxies(link).iter().for_each(Proxy::pause),
            FaultAction::BlockResponses(link) => self.proxies(link).iter().for_each(Proxy::pause_replies),
            FaultAction::UnblockTraffic(link) => self.proxies(link).iter().for_each(Proxy::resume),
            FaultAction::KillPostgres => self.postgres.kill9(),
            FaultAction::ShutDownPostgres => {
                self.postgres.process().end_by(Signal::QUIT).await;
            }
            FaultAction::RestartPostgres => self.postgres.restart().await,
            FaultAction::PausePostgres => self.signal_postgres(Signal::STOP),
            FaultAction::ResumePostgres => self.signal_postgres(Signal::CONT),
            FaultAction::SetHttpFaults(faults) => {
                for (proxy, seed) in self.deployment.http_proxies.iter().zip(self.seed..) {
                    proxy.set_faults(faults, seed);
                }
            }
        }
    }

    fn proxies(&self, link: Link) -> &[Proxy] {
        match link {
            Link::LockService => &self.deployment.lock_server_proxies,
            Link::Postgres => std::slice::from_ref(self.postgres_proxy),
        }
    }

    /// Signals Postgres and all its sessions.
    fn signal_postgres(&mut self, signal: Signal) {
        if self.postgres.process().ended().is_some() {
            return;
        }
        let postmaster = self.postgres.process().id();
        let _ = kill_process(pid(postmaster), signal);
        for session in descendants(postmaster) {
            let _ = kill_process(pid(session), signal);
        }
    }

    /// Resumes or restarts every server, and unblocks the network.
    pub async fn heal(&mut self) {
        self.signal_postgres(Signal::CONT);
        if self.postgres.process().ended().is_some() {
            self.postgres.restart().await;
        }
        for action in [
            FaultAction::UnblockTraffic(Link::Postgres),
            FaultAction::UnblockTraffic(Link::LockService),
            FaultAction::SetHttpFaults(HttpFaults::default()),
        ] {
            self.apply(action).await;
        }
        for gateway in &mut self.deployment.gateways {
            match gateway.process.ended() {
                Some(_) => gateway.restart().await,
                None => gateway.process.cont(),
            }
        }
        let servers = &mut self.deployment.lock_servers;
        for index in 0..servers.endpoints().len() {
            match servers.process(index).ended() {
                Some(_) => servers.restart(index).await,
                None => servers.process(index).cont(),
            }
        }
        if let LockServers::Etcd(cluster) = servers {
            for member in &mut cluster.members {
                member.ready().await.unwrap();
            }
        }
        self.clients.resume_all();
    }
}
