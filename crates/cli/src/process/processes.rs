//! The processes of this machine, and the orphans that this process adopts.

use nix::unistd::{getpgid, getsid};
use rustix::process::{Pid, WaitId, WaitIdOptions, getpid, waitid};
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};

use crate::output::abbreviate;

#[derive(Clone, Copy)]
pub struct Process {
    pub pid: Pid,
    /// Tells the process from a later one with the same id.
    start_time: u64,
    pub parent: Option<Pid>,
    pub group: Option<Pid>,
    pub session: Option<Pid>,
    /// It is named `fencegate`, or has the same name as this process.
    pub is_fencegate: bool,
    /// It has ended, and its parent has not noticed yet.
    pub is_zombie: bool,
}

impl PartialEq for Process {
    fn eq(&self, other: &Self) -> bool {
        self.pid == other.pid && self.start_time == other.start_time
    }
}

fn read_processes(wanted: ProcessesToUpdate) -> System {
    let mut system = System::new().expect("sysinfo supports Linux and macOS");
    system.refresh_processes_specifics(wanted, true, ProcessRefreshKind::nothing().without_tasks());
    system
}

pub fn all_processes() -> Vec<Process> {
    let system = read_processes(ProcessesToUpdate::All);
    let this = system.process(sysinfo::Pid::from_u32(std::process::id()));
    let own_name = this.map(sysinfo::Process::name);
    let to_pid = |pid: sysinfo::Pid| Pid::from_raw(pid.as_u32().try_into().ok()?);
    let processes = system.processes().values().filter_map(|process| {
        let pid = to_pid(process.pid())?;
        Some(Process {
            pid,
            start_time: process.start_time(),
            parent: process.parent().and_then(to_pid),
            group: group_of(pid),
            session: session_of(pid),
            is_fencegate: process.name() == "fencegate" || Some(process.name()) == own_name,
            is_zombie: process.status() == ProcessStatus::Zombie,
        })
    });
    processes.collect()
}

/// Returns the names and ids of these processes.
pub fn describe_processes(pids: &[Pid]) -> String {
    let to_pid = |pid: &Pid| sysinfo::Pid::from_u32(pid.as_raw_pid().unsigned_abs());
    let pids: Vec<_> = pids.iter().map(to_pid).collect();
    let system = read_processes(ProcessesToUpdate::Some(&pids));
    let describe = |pid: &sysinfo::Pid| match system.process(*pid) {
        Some(process) => format!("{} ({pid})", process.name().display()),
        None => pid.to_string(),
    };
    abbreviate(&pids.iter().map(describe).collect::<Vec<_>>())
}

/// Returns the group of a process. rustix's own function panics for processes without a group, such as the
/// kernel's.
pub fn group_of(pid: Pid) -> Option<Pid> {
    let group = getpgid(Some(nix::unistd::Pid::from_raw(pid.as_raw_pid())));
    Pid::from_raw(group.ok()?.as_raw())
}

fn session_of(pid: Pid) -> Option<Pid> {
    let session = getsid(Some(nix::unistd::Pid::from_raw(pid.as_raw_pid())));
    Pid::from_raw(session.ok()?.as_raw())
}

/// Returns the children of this process.
pub fn children() -> Vec<Process> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    // This fails if there are none, and is much cheaper than the list of all processes.
    if waitid(WaitId::All, options).is_err() {
        return Vec::new();
    }
    let mut processes = all_processes();
    processes.retain(|process| process.parent == Some(getpid()));
    processes
}

/// Makes this process the parent of each descendant whose own parent exits. Only Linux can do that.
pub fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

#[cfg(target_os = "linux")]
pub fn adopts_orphans() -> bool {
    matches!(rustix::process::child_subreaper(), Ok(Some(_)))
}

#[cfg(not(target_os = "linux"))]
pub fn adopts_orphans() -> bool {
    false
}

/// Reaps the adopted processes that have ended. `own_children` are waited for elsewhere.
pub fn reap_orphans(own_children: &[Pid]) {
    let reap = |pid: Pid| {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        !own_children.contains(&pid) && matches!(waitid(WaitId::Pid(pid), options), Ok(Some(_)))
    };
    // A script can leave hundreds of orphans a second, so ask the kernel. It only names the first ended
    // child, which may be one of our own.
    #[cfg(target_os = "linux")]
    {
        use nix::sys::wait::{self, Id, WaitPidFlag};

        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        while let Ok(status) = wait::waitid(Id::All, flags) {
            let Some(pid) = status.pid().and_then(|pid| Pid::from_raw(pid.as_raw())) else {
                return;
            };
            if !reap(pid) {
                break;
            }
        }
    }
    for child in children() {
        reap(child.pid);
    }
}
