//! Processes and their descendants.

use rustix::process::{
    Pid, Resource, Signal, WaitId, WaitIdOptions, getpid, getrlimit, kill_process, setrlimit,
    test_kill_process, waitid,
};
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};

struct Process {
    pid: Pid,
    parent: Option<Pid>,
    /// It has ended, and its parent has not noticed yet.
    is_zombie: bool,
}

fn all_processes() -> Vec<Process> {
    // sysinfo raises the limit of open files, which a command that starts later would inherit.
    let file_limit = getrlimit(Resource::Nofile);
    let (mut system, details) = (System::new(), ProcessRefreshKind::nothing().without_tasks());
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, details);
    let _ = setrlimit(Resource::Nofile, file_limit);
    let to_pid = |pid: sysinfo::Pid| Pid::from_raw(pid.as_u32().try_into().ok()?);
    let processes = system.processes().values().filter_map(|process| {
        Some(Process {
            pid: to_pid(process.pid())?,
            parent: process.parent().and_then(to_pid),
            is_zombie: process.status() == ProcessStatus::Zombie,
        })
    });
    processes.collect()
}

pub fn send_to_all(processes: &[Pid], signal: Signal) {
    for pid in processes {
        let _ = kill_process(*pid, signal);
    }
}

/// Lets ended processes go that others have left to this one, as PID 1 of a container gets them. `own_children` are waited for elsewhere.
pub fn reap_orphans(own_children: &[Pid]) {
    let this = Some(getpid());
    for Process { pid, parent, .. } in all_processes() {
        if parent == this && !own_children.contains(&pid) {
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
        }
    }
}

/// Returns whether one of these processes runs, or a member of the group. Those that this process may not
/// signal do not count: it could never end them.
pub fn is_any_running(processes: &[Pid], group: Option<Pid>) -> bool {
    let is_meant = |pid| processes.contains(&pid) || group.is_some_and(|group| is_in_group(pid, group));
    let mut running = all_processes().into_iter().filter(|process| !process.is_zombie);
    running.any(|process| is_meant(process.pid) && test_kill_process(process.pid).is_ok())
}

fn is_in_group(pid: Pid, group: Pid) -> bool {
    // The function of rustix panics for processes without a group, such as the kernel's.
    let found = nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid.as_raw_pid())));
    found.is_ok_and(|found| found.as_raw() == group.as_raw_pid())
}

/// Returns a process and its descendants, which may have process groups of their own: those of an inner
/// `fencegate run` do.
pub fn process_tree(root: Pid) -> Vec<Pid> {
    let processes = all_processes();
    let mut tree = vec![root];
    let mut next = 0;
    while let Some(parent) = tree.get(next).copied() {
        let children = processes.iter().filter(|process| process.parent == Some(parent));
        tree.extend(children.map(|process| process.pid));
        next += 1;
    }
    tree
}
