//! Compares the plugin configurations that kctl manages with Kong's, and writes the differences.
//!
//! The leader gives this task to a node in its spec. The task names a revision, one numbered state
//! of the group's configurations. The node works on it in rounds. Each round starts from what Kong
//! has now, so after any crash the next round finds what is left.
//!
//! [`kctl_kong_config::writes`] decides what a round writes, and what it only reports as drift. The
//! node writes only while the leader renews its lease, and has confirmed that the node still has
//! the task. Without a database, every agent writes its own declarative file. Without a
//! leader, it only takes back a revision that fails every request.

pub mod exchange;
mod question;
mod rehearsal;
mod round;
mod validation;

use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::configs::{ConfigReport, ConfigTask, is_declarative_file_error};
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_reconcile::gateway::Configurations;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::entities::lease::{Lease, has_leader, wait_for_loss};
use crate::traffic::Monitor;
use exchange::LeaderExchange;
pub use question::Questions;
pub use rehearsal::ConfigRehearser;
use round::{ConfigWorker, RoundOutcome};

/// Pause while Kong matches the revision. It is long, because a comparison reads all plugin
/// entities.
const IDLE_PAUSE: Duration = Duration::from_secs(30);
/// Pause after a round that wrote.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// Pause after a failed round, and while data planes still have to load the revision.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Pause while a person has to fix the declarative file. Each try can make Kong export all its
/// entities.
const FILE_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Works on the configuration task of the accepted spec, until `shutdown`. `is_passive` is set if
/// the agent runs for a command that only reads; it then repairs no drift.
pub async fn run(
    gateway: Arc<dyn Configurations>,
    exchange: Arc<dyn LeaderExchange>,
    mut accepted: watch::Receiver<Option<NodeSpec>>,
    (lease, monitor): (Lease, Arc<Monitor>),
    report: watch::Sender<Option<ConfigReport>>,
    is_passive: bool,
    shutdown: CancellationToken,
) {
    let mut worker = ConfigWorker::new(gateway, exchange, lease.clone(), is_passive);
    loop {
        let spec = accepted.borrow_and_update().clone();
        let task = task_of(spec.as_ref());
        let pause = if let Some(spec) = &spec
            && let Some(task) = task
        {
            worker.take_back_unattended(task, spec, &monitor).await;
            run_and_report_round(&mut worker, task, spec, &report).await
        } else {
            worker.clear_caches();
            // The leader must learn of an undo even if another node has got the task meanwhile.
            let taken_back = spec
                .as_ref()
                .map_or_default(|spec| worker.list_taken_back(spec));
            let last_report = (!taken_back.is_empty()).then(|| ConfigReport {
                taken_back,
                ..ConfigReport::default()
            });
            report.send_if_modified(|report| std::mem::replace(report, last_report) != *report);
            IDLE_PAUSE
        };
        // The agent must notice in time that it has lost the leader.
        let may_take_back = spec.iter().any(|spec| !spec.may_take_back.is_empty());

        // Sleep until the task changes or the pause ends. All arms are cancel-safe.
        tokio::select! {
            () = shutdown.cancelled() => return,
            new_spec = accepted.wait_for(|spec| task_of(spec.as_ref()) != task) => {
                if new_spec.is_err() { return }
            }
            () = tokio::time::sleep(pause) => {}
            () = wait_for_loss(&lease), if may_take_back && has_leader(&lease) => {}
        }
    }
}

/// Runs a round and publishes its report. Returns the pause before the next round.
async fn run_and_report_round(
    worker: &mut ConfigWorker,
    task: &ConfigTask,
    spec: &NodeSpec,
    report: &watch::Sender<Option<ConfigReport>>,
) -> Duration {
    // Continue the last report if the task has the same grant, the log position that assigned it.
    let mut next_report = match &*report.borrow() {
        Some(last) if last.grant == task.grant => last.clone(),
        _ => ConfigReport::for_task(task),
    };
    let outcome = worker.run_round(task, spec, &mut next_report).await;
    let pause = choose_pause(&outcome, &next_report);
    // A failed round is retried, so its error is the reason why the task waits.
    next_report.waiting = outcome.err();
    next_report.taken_back = worker.list_taken_back(spec);
    report.send_if_modified(|old| {
        let has_changed = old.as_ref() != Some(&next_report);
        *old = Some(next_report);
        has_changed
    });
    pause
}

fn task_of(spec: Option<&NodeSpec>) -> Option<&ConfigTask> {
    spec?.configs.as_ref()
}

/// Chooses the pause after a round.
fn choose_pause(outcome: &Result<RoundOutcome, Failure>, report: &ConfigReport) -> Duration {
    let has_late_data_planes = !report.late.is_empty();
    // `scans` counts the comparisons for this task, and `pending` the differences to write.
    let is_first_write_unverified = report.scans == 1 && report.pending > 0;
    match outcome {
        // The next round verifies the write, and a person waits for that.
        Ok(RoundOutcome::Wrote) if is_first_write_unverified => Duration::ZERO,
        Ok(RoundOutcome::Wrote) => SHORT_PAUSE,
        Ok(RoundOutcome::WroteNothing) if has_late_data_planes => RETRY_PAUSE,
        Ok(RoundOutcome::WroteNothing) => IDLE_PAUSE,
        Err(why) if is_declarative_file_error(&why.code) => FILE_RETRY_PAUSE,
        // The next try costs no request, and a new agent gets its lease in a moment.
        Err(why) if why.code == Code::LEASE_LOST => SHORT_PAUSE,
        // Another tool has edited an entity since the comparison, so compare again soon.
        Err(why) if why.code == Code::CONFIG_CHANGED => SHORT_PAUSE,
        Err(_) => RETRY_PAUSE,
    }
}
