//! Waits until Kong's workers use a declarative configuration that Kong has just accepted.
//!
//! Kong answers `POST /config` first, and announces the configuration to its workers with an event.
//! Then each worker rebuilds its router and its plugins, which takes longer with more routes. No
//! API tells when that is over. But a worker computes without a pause while it rebuilds. So if a
//! worker sleeps after the event, its rebuild is over.

use std::time::Duration;

use kctl_host::guarded;
use kctl_kong::conf::kong_env::REBUILD_MARGIN_MS;
use kctl_kong::installation::resolve::find_handler;
use kctl_kong::process::{self, ProcessId, ProcessTree, event_broker};
use tokio::time::{sleep, timeout};

use super::declared::time_to_load;
use crate::node::KongNode;

/// A worker that has sent many events pauses this long before the next one.
const EVENT_THROTTLE: Duration = Duration::from_millis(50);
/// The event passes the worker that took the request, then Kong's event broker, then all workers.
/// A worker may sleep before the event reaches it, so the agent waits for one sleep per hop.
const EVENT_HOPS: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Under heavy traffic a worker may never sleep, so the wait has a limit: this time, plus an
/// estimate for the rebuild.
const MIN_LIMIT: Duration = Duration::from_secs(1);
/// The estimate: a rebuild takes a tenth of the time that Kong may need to load the configuration.
const REBUILDS_PER_LOAD: u32 = 10;

/// Comes before every write. Just after a reload, the workers could miss its event.
pub(super) async fn wait_for_event_broker(node: &KongNode) {
    if let Some(tree) = ProcessTree::of(node.prefix()) {
        event_broker::wait_until_connected(&tree).await;
    }
}

/// Waits until the workers use `text`, the configuration that this agent has posted last.
pub(super) async fn wait_for_rebuild(node: &KongNode, text: &str) {
    // The timer starts here, so the work below counts towards it.
    let earliest_event = sleep(EVENT_THROTTLE);
    if let Some(tree) = ProcessTree::of(node.prefix()) {
        let limit = MIN_LIMIT + time_to_load(text.len() as u64) / REBUILDS_PER_LOAD;
        let may_use_network = may_rebuild_use_network(node, text);
        earliest_event.await;
        wait_until_idle(&tree, limit).await;
        // A worker also sleeps while it waits for the network, so allow it more time.
        if may_use_network {
            sleep(Duration::from_millis(REBUILD_MARGIN_MS)).await;
            wait_until_idle(&tree, limit).await;
        }
    }
}

fn may_rebuild_use_network(node: &KongNode, text: &str) -> bool {
    let may_ask_vault = text.contains("{vault://");
    // Kong resolves the `targets` of upstreams.
    let may_ask_dns = text.contains("targets");
    may_ask_vault || may_ask_dns || may_have_configure_handler(node)
}

/// Kong calls each plugin's `configure` before it uses the rebuilt plugins. Returns `true` when
/// in doubt.
fn may_have_configure_handler(node: &KongNode) -> bool {
    let Ok(prepared) = node.read_prepared_cached() else {
        return true;
    };
    let lua_path = node.running_lua_path(&prepared);
    let directory = node.working_dir();
    let mut custom_plugins = prepared.plugins().unwrap_or_default();
    custom_plugins.retain(|name| name != "bundled" && !prepared.dialect.bundles(name));
    custom_plugins.iter().any(|name| {
        let Some(handler) = find_handler(&lua_path, &directory, name) else {
            return true;
        };
        match guarded::read_to_string(handler) {
            Ok(source) => source.contains("configure"),
            Err(_) => true,
        }
    })
}

async fn wait_until_idle(tree: &ProcessTree, limit: Duration) {
    let all_hops = async {
        for _ in 0..EVENT_HOPS {
            wait_until_each_has_slept(tree.serving().collect()).await;
        }
    };
    if timeout(limit, all_hops).await.is_err() {
        tracing::warn!(
            ?limit,
            "a worker is still busy, and may not serve the configurations yet"
        );
    }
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
        assert!(timeout(Duration::from_mins(1), wait()).await.is_ok());
    }
}
