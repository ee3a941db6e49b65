//! Waits until Kong's workers use a declarative configuration that Kong has just accepted.
//!
//! Kong answers `POST /config` first. Then each worker rebuilds its router and its plugins, which
//! takes longer with more routes. No API tells when that is over. But a worker computes without a
//! pause while it rebuilds, so one that sleeps after it got the event has finished.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::gateway::conf::kong_env::REBUILD_MARGIN_MS;
use crate::gateway::process::{self, ProcessId, ProcessTree};

/// Workers may sleep while the event is on its way. It has three stations: the worker that took
/// the request, the one that passes events on, and all workers.
const STATIONS: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// `load_time` is how long Kong took to accept `text`. A rebuild takes less, so that limits the
/// wait for workers which traffic never lets sleep.
pub(super) async fn wait_for_workers(tree: &ProcessTree, text: &str, load_time: Duration) {
    let limit = load_time.max(Duration::from_millis(REBUILD_MARGIN_MS));
    // A worker also sleeps while it waits for a vault.
    if text.contains("{vault://") {
        return sleep(limit).await;
    }
    let all_stations = async {
        for _ in 0..STATIONS {
            wait_until_each_has_slept(tree.serving().collect()).await;
        }
    };
    let _never_slept = timeout(limit, all_stations).await;
}

async fn wait_until_each_has_slept(mut workers: Vec<ProcessId>) {
    while !workers.is_empty() {
        sleep(POLL_INTERVAL).await;
        workers.retain(|worker| process::is_busy(*worker));
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::Signal;
    use tokio::process::Command;

    use super::*;

    #[tokio::test]
    async fn the_wait_lasts_until_the_worker_sleeps() {
        let child = Command::new("sleep")
            .arg("600")
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let pid = i32::try_from(child.id().unwrap()).unwrap();
        let started = procfs::process::Process::new(pid)
            .unwrap()
            .stat()
            .unwrap()
            .starttime;
        let wait = || wait_until_each_has_slept(vec![ProcessId { pid, started }]);

        process::signal(pid, Signal::STOP);
        assert!(timeout(POLL_INTERVAL * 10, wait()).await.is_err());

        process::signal(pid, Signal::CONT);
        assert!(timeout(Duration::from_secs(60), wait()).await.is_ok());
    }
}
