//! Processes and their descendants.

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};

pub fn send_to_all(processes: &[Pid], signal: Signal) {
    for pid in processes {
        let _ = kill_process(*pid, signal);
    }
}

/// Lets ended processes go that others have left to this one, as PID 1 of a container gets them. `own_children` are waited for elsewhere.
pub fn reap_orphans(own_children: &[Pid]) {
    let this = getpid();
    let orphans = parents().into_iter().filter(|(_, parent)| *parent == this);
    for (pid, _) in orphans.filter(|(pid, _)| !own_children.contains(pid)) {
        let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }
}

/// Returns all processes with their parents. Without `/proc`, as on macOS, there are none.
fn parents() -> Vec<(Pid, Pid)> {
    let folders = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let parents = folders.filter_map(|folder| {
        let pid = Pid::from_raw(folder.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read_to_string(folder.path().join("stat")).ok()?;
        // The name in parentheses may contain spaces.
        let (_, fields) = stat.rsplit_once(") ")?;
        Some((pid, Pid::from_raw(fields.split(' ').nth(1)?.parse().ok()?)?))
    });
    parents.collect()
}

/// Returns a process and its descendants, which may have process groups of their own: those of an inner
/// `fencegate run` do.
pub fn process_tree(root: Pid) -> Vec<Pid> {
    let parents = parents();
    let mut tree = vec![root];
    let mut next = 0;
    while let Some(parent) = tree.get(next).copied() {
        tree.extend(
            parents
                .iter()
                .filter(|process| process.1 == parent)
                .map(|process| process.0),
        );
        next += 1;
    }
    tree
}
