//! The timers with which a worker notices changed entities, and rebuilds its router and its plugins
//! iterator (Kong's table of the plugins that run for a request).

use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::kong::node::WorkerState;

/// How often a worker checks whether another one has received a declarative configuration. Kong
/// announces that by an event; here each check costs one atomic load.
const SIBLING_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Limits for the intervals in `kong.conf`, so that a timer neither spins nor overflows.
const MIN_INTERVAL_SECS: f64 = 0.05;
const MAX_INTERVAL_SECS: f64 = 86_400.0;

/// Starts the timers. They run until the worker ends.
pub fn start(worker: &Rc<WorkerState>) {
    if worker.store().is_database() {
        start_polling_database(worker);
        let interval = configured_interval(worker, "worker_state_update_frequency");
        repeat(worker, interval, WorkerState::rebuild_if_due);
    } else {
        repeat(
            worker,
            SIBLING_CHECK_INTERVAL,
            WorkerState::load_declarative_if_due,
        );
    }
}

/// Polls for the writes of other nodes, which Kong calls cluster events.
fn start_polling_database(worker: &Rc<WorkerState>) {
    let interval = configured_interval(worker, "db_update_frequency");
    let propagation_secs = worker.conf().number("db_update_propagation");
    let propagation = Duration::from_secs_f64(propagation_secs.max(0.0));
    let worker = Rc::clone(worker);
    spawn_local(async move {
        loop {
            sleep(interval).await;
            worker.poll_cluster_events(propagation).await;
        }
    });
}

fn repeat(worker: &Rc<WorkerState>, interval: Duration, action: fn(&WorkerState)) {
    let worker = Rc::clone(worker);
    spawn_local(async move {
        loop {
            sleep(interval).await;
            action(&worker);
        }
    });
}

fn configured_interval(worker: &WorkerState, setting: &str) -> Duration {
    let seconds = worker.conf().number(setting);
    Duration::from_secs_f64(seconds.clamp(MIN_INTERVAL_SECS, MAX_INTERVAL_SECS))
}
