//! The timers with which a worker notices changed entities, and rebuilds its router and its plugins
//! iterator.

use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::kong::node::WorkerState;

/// How often a worker checks whether another one has received a declarative configuration. Kong
/// announces that by an event; here each check costs one atomic load.
const SIBLING_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Limits for the intervals in `kong.conf`.
const MIN_INTERVAL_SECS: f64 = 0.05;
const MAX_INTERVAL_SECS: f64 = 86_400.0;

/// Starts the timers. They run until the worker ends.
pub fn start(node: &Rc<WorkerState>) {
    if node.store().is_database() {
        start_polling_database(node);
        let interval = configured_interval(node, "worker_state_update_frequency");
        repeat(node, interval, WorkerState::rebuild_if_due);
    } else {
        repeat(
            node,
            SIBLING_CHECK_INTERVAL,
            WorkerState::load_declarative_if_due,
        );
    }
}

/// Polls for the writes of other nodes, which Kong calls cluster events.
fn start_polling_database(node: &Rc<WorkerState>) {
    let interval = configured_interval(node, "db_update_frequency");
    let propagation_secs = node.engine.host().conf.number("db_update_propagation");
    let propagation = Duration::from_secs_f64(propagation_secs.max(0.0));
    let node = Rc::clone(node);
    spawn_local(async move {
        loop {
            sleep(interval).await;
            node.poll_cluster_events(propagation).await;
        }
    });
}

fn repeat(node: &Rc<WorkerState>, interval: Duration, action: fn(&WorkerState)) {
    let node = Rc::clone(node);
    spawn_local(async move {
        loop {
            sleep(interval).await;
            action(&node);
        }
    });
}

fn configured_interval(node: &WorkerState, setting: &str) -> Duration {
    let seconds = node.engine.host().conf.number(setting);
    Duration::from_secs_f64(seconds.clamp(MIN_INTERVAL_SECS, MAX_INTERVAL_SECS))
}
