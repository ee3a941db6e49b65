//! Compares the plugin configurations that kctl manages with Kong's, under a lease, and writes the differences.
//!
//! Each round starts from what Kong has now, so that a crash of the agent, of Kong or of the control plane needs no
//! repair: the next round finds what is left to do.
//!
//! A round writes what the revision changed, after the leader has confirmed the node's grant. Any other difference is
//! *drift*: a condition of the node that compares, which is written only if the group heals it. On nodes without a
//! database, every agent writes its own declarative file.

pub mod exchange;
mod question;
mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask, is_about_file};
use kctl_shared::mutant::Mutant;
use kctl_shared::spec::{Failure, NodeSpec};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::entities::lease::Lease;
use crate::gateway::Configurations;
use exchange::Exchange;
pub use question::Questions;
use round::ConfigWorker;

/// Pause while Kong has everything. Every comparison reads all plugin entities.
const WATCH_EVERY: Duration = Duration::from_secs(30);
/// Pause after a round that wrote.
const AGAIN: Duration = Duration::from_millis(200);
/// Pause after a round that could not, and while data planes still have to load the revision.
const RETRY: Duration = Duration::from_secs(2);
/// Pause while a person has to see to the declarative file. Each try can make Kong export all its entities.
const RETRY_FILE: Duration = Duration::from_secs(10);

/// A task whose revision this agent found in Kong, except for the configurations that Kong rejected.
#[derive(Clone, Debug)]
pub struct FinishedTask {
    pub task: ConfigTask,
    pub refused: BTreeMap<String, Failure>,
}

/// What is left to do of `task`. Once it is finished, the agent acts as it will after the leader has concluded the revision: it
/// no longer writes the revision, and keeps reporting what Kong rejected. The leader may conclude from any later report.
pub fn remaining(task: &ConfigTask, finished: Option<&FinishedTask>) -> ConfigTask {
    match finished.filter(|finished| task.write && finished.task == *task) {
        Some(FinishedTask { refused, .. }) => ConfigTask {
            write: false,
            refused: refused.clone(),
            ..task.clone()
        },
        None => task.clone(),
    }
}

/// Whether the agent makes Kong's entity as the task wants it. `changed`: what the revision changes.
pub fn is_due(task: &ConfigTask, changed: &BTreeSet<String>, id: &str) -> bool {
    task.heal || (task.write && (changed.contains(id) || Mutant::DriftOverwritten.is_planted()))
}

/// Whether the agent asks the leader first if it still has the task. Another node can have it, although the lease lasts.
pub fn asks_first(writes: bool) -> bool {
    writes && !Mutant::ConfigTaskUnconfirmed.is_planted()
}

/// Runs until `shutdown`.
pub async fn run(
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn Exchange>,
    mut accepted: watch::Receiver<Option<NodeSpec>>,
    lease: Lease,
    report: watch::Sender<Option<ConfigReport>>,
    shutdown: CancellationToken,
) {
    let mut worker = ConfigWorker::new(gateway, exchange, lease);
    loop {
        let spec = accepted.borrow_and_update().clone();
        let task = spec.as_ref().and_then(|s| s.configs.as_ref());
        let mut pause = WATCH_EVERY;

        match spec.as_ref().and_then(|s| Some((s.configs.as_ref()?, s))) {
            None => {
                worker.forget();
                report.send_if_modified(|r| r.take().is_some());
            }
            Some((task, spec)) => {
                let known = report.borrow().clone().filter(|r| r.grant == task.grant);
                let mut next = known.unwrap_or_else(|| ConfigReport::of(task));
                let wrote = worker.round(task, spec, &mut next).await;
                pause = match &wrote {
                    Ok(true) => AGAIN,
                    Ok(false) if !next.late.is_empty() => RETRY,
                    Ok(false) => WATCH_EVERY,
                    Err(why) if is_about_file(&why.code) => RETRY_FILE,
                    // This check costs no request, and a new agent gets its lease in a moment.
                    Err(why) if why.code == Code::LEASE_LOST => AGAIN,
                    Err(_) => RETRY,
                };
                next.waiting = wrote.err();
                report.send_if_modified(|old| {
                    let changed = old.as_ref() != Some(&next);
                    *old = Some(next);
                    changed
                });
            }
        }

        // Both waits can be dropped and started again.
        tokio::select! {
            () = shutdown.cancelled() => return,
            other = accepted.wait_for(|now| now.as_ref().and_then(|s| s.configs.as_ref()) != task) => {
                if other.is_err() { return }
            }
            () = tokio::time::sleep(pause), if task.is_some() => {}
        }
    }
}
