//! Leases over etcd, and Go's mutexes on the same server.
//!
//! Go's mutex uses only etcd, whereas a lease also stores its token in Postgres. Leases of different fences
//! share those commits. On one fence, fencegate is faster because only one waiter of each process contacts
//! etcd.

use std::{
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use fencegate::Locks;
use tempfile::TempDir;
use testkit::{Etcd, folder, installed_programs, postgres};
use tokio::task::JoinSet;

const LEASE_TTL: Duration = Duration::from_secs(30);

/// Workers of this process, which acquire and release leases: the lock in etcd, the token in Postgres.
pub struct EtcdLeases(Locks);

impl EtcdLeases {
    pub async fn connect(store: &str, etcd: &Etcd) -> Self {
        let locks = format!("etcd://{}", etcd.endpoint());
        Self(fencegate::connect(store, Some(&locks)).await.unwrap())
    }

    /// Returns the leases a second.
    pub async fn rate(&self, workers: usize, fences: usize, seconds: u64) -> f64 {
        let (start, mut tasks) = (Instant::now(), JoinSet::new());
        for worker in 0..workers {
            let (locks, fence) = (self.0.clone(), format!("etcd-{}", worker % fences));
            tasks.spawn(async move {
                let mut leases = 0_u32;
                while start.elapsed().as_secs() < seconds {
                    let lease = locks.acquire(fence.as_str(), LEASE_TTL).await.unwrap();
                    lease.release().await.unwrap();
                    leases += 1;
                }
                leases
            });
        }
        let leases: u32 = tasks.join_all().await.into_iter().sum();
        f64::from(leases) / start.elapsed().as_secs_f64()
    }
}

/// The program `etcd_mutex.go`.
pub struct GoMutexes {
    endpoint: String,
    program: PathBuf,
    _folder: TempDir,
}

impl GoMutexes {
    pub async fn compile(etcd: &Etcd) -> Self {
        let folder = folder("go");
        let source = concat!(env!("CARGO_WORKSPACE_DIR"), "/benches/etcd_mutex.go");
        Self {
            endpoint: etcd.endpoint(),
            program: installed_programs::compile_go(source.as_ref(), folder.path()).await,
            _folder: folder,
        }
    }

    /// Returns the locks a second.
    pub fn rate(&self, workers: usize, locks: usize, seconds: u64) -> f64 {
        let mut command = Command::new(&self.program);
        command.arg(&self.endpoint);
        let rate = postgres::run(command.args([workers.to_string(), locks.to_string(), seconds.to_string()]));
        rate.trim()
            .parse()
            .unwrap_or_else(|_| panic!("etcd_mutex.go printed no rate: {rate}"))
    }
}
