//! Watches how a reload replaces the nginx workers of a Kong.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use procfs::process::Process;

use crate::wait::{record_observation, until};

/// The worker processes of a Kong master.
#[derive(Debug, Default)]
pub struct Workers {
    /// The pids of the workers that accept requests.
    pub serving: BTreeSet<i32>,
    /// How many old workers are finishing their last requests.
    pub draining: usize,
    /// How many workers were just forked, and still have the master's process title.
    starting: usize,
}

impl Workers {
    pub fn of(prefix: &Path) -> Self {
        let mut workers = Self::default();
        let Some(master) = master_pid(prefix).and_then(|pid| Process::new(pid).ok()) else {
            return workers;
        };
        for child in children(&master) {
            let title = child.cmdline().unwrap_or_default().join(" ");
            if title.starts_with("nginx: worker process is shutting down") {
                workers.draining += 1;
            } else if title.starts_with("nginx: worker process") {
                workers.serving.insert(child.pid());
            } else if title.starts_with("nginx: master") {
                workers.starting += 1;
            }
        }
        workers
    }

    /// Whether `count` workers serve, and none of them is among `old_workers`.
    pub fn have_replaced(&self, old_workers: &BTreeSet<i32>, count: usize) -> bool {
        self.serving.is_disjoint(old_workers) && self.serving.len() == count && self.starting == 0
    }
}

pub fn master_pid(prefix: &Path) -> Option<i32> {
    fs::read_to_string(prefix.join("pids/nginx.pid"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Calls `reload`, which Kong must accept, and waits until no earlier worker takes requests.
///
/// For a moment after a reload, old and new workers both answer. So one answer of a new worker
/// says nothing about the next.
#[track_caller]
pub fn replace_workers(prefix: &Path, reload: impl FnOnce()) {
    let old_workers = wait_for_workers_other_than(prefix, &BTreeSet::new());
    reload();
    wait_for_workers_other_than(prefix, &old_workers);
}

#[track_caller]
fn wait_for_workers_other_than(prefix: &Path, old_workers: &BTreeSet<i32>) -> BTreeSet<i32> {
    until(&format!("workers other than {old_workers:?}"), || {
        let workers = record_observation(Workers::of(prefix));
        let have_started = workers.starting == 0 && !workers.serving.is_empty();
        (have_started && workers.serving.is_disjoint(old_workers)).then_some(workers.serving)
    })
}

fn children(master: &Process) -> Vec<Process> {
    let listed = master.task_main_thread().and_then(|task| task.children());
    if let Ok(pids) = listed {
        return pids
            .into_iter()
            .filter_map(|pid| Process::new(i32::try_from(pid).ok()?).ok())
            .collect();
    }

    // Not every kernel lists the children of a task.
    let processes = procfs::process::all_processes()
        .into_iter()
        .flatten()
        .flatten();
    processes
        .filter(|p| p.stat().is_ok_and(|stat| stat.ppid == master.pid()))
        .collect()
}
