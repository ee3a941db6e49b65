//! The agent's main loop, which makes the node match its spec (its desired state).
//!
//! Each turn of the loop does the following:
//!
//! 1. Store the newest spec in the ledger, the agent's state file.
//! 2. Observe Kong and the plugin files.
//! 3. Publish the node's status.
//! 4. Ask [`reconcile`] for the next [`Action`] and execute it. If there is none, sleep.
//!
//! The ledger's `proven` is the last list of plugins that the running Kong was seen to have loaded.
//! Kong loads each list through a link directory, which has links to the plugins' files.

mod drain;
mod enact;
mod execute;
mod files;
mod kong_change;
mod preflight;
mod proof_cache;
mod publisher;
mod rehearsal;
mod rollback;

use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, NodeSpec, StepWord};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::action::Action;
use kctl_reconcile::gateway::{Gateway, KongObservation};
use kctl_reconcile::reconcile::{AgentPolicy, NodeObservation, reconcile};
use kctl_reconcile::repairs::RepairBudget;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::artifact_source::ArtifactSource;
use crate::boot_gate::fallback;
use crate::entities::lease::Lease;
use crate::ledger::Ledger;
use crate::packages::Packages;
use crate::traffic::Monitor;
pub use drain::Balancer;
use proof_cache::ProofCache;
pub use publisher::NodeStatusPublisher;

/// How often to observe Kong while nothing changes, to notice what others do to it.
const IDLE_INTERVAL: Duration = Duration::from_millis(IDLE_INTERVAL_MS);
const IDLE_INTERVAL_MS: u64 = 1000;
/// The first pause after an action, while Kong is not ready or another action is due soon. Later
/// pauses grow with the time since the action.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// The shortest and the longest pause between two checks for old workers.
const OLD_WORKER_POLL: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_millis(50);
/// The pause between two checks for old workers is the time since the last action divided by this.
/// So the checks are frequent right after a reload, when most old workers end.
const OLD_WORKER_POLL_DIVISOR: u32 = 50;

/// An observation of Kong, which the next turn may reuse if no action has touched Kong meanwhile.
struct TimedObservation {
    taken_at: Instant,
    kong: KongObservation,
}

/// What one turn of the loop leaves for the next.
struct LoopState {
    /// Remembers the last full check (proof) that Kong runs the proven plugins.
    proof_cache: ProofCache,
    /// Counts and limits the reloads with which the agent repairs Kong on its own.
    repairs: RepairBudget,
    last_action_at: Instant,
    /// Set after an action that has left Kong untouched, because a new observation costs Kong time.
    cached_observation: Option<TimedObservation>,
}

impl LoopState {
    fn take_recent_observation(&mut self) -> Option<TimedObservation> {
        self.cached_observation
            .take()
            .filter(|cached| cached.taken_at.elapsed() < IDLE_INTERVAL)
    }
}

/// The main loop, with its connections to Kong, the disk and the agent's other tasks.
/// [`crate::entry`] builds it; tests pass simulated connections.
#[expect(
    missing_debug_implementations,
    reason = "the trait objects lack `Debug`"
)]
pub struct Agent {
    pub gateway: Arc<dyn Gateway>,
    pub artifacts: Arc<dyn ArtifactSource>,
    pub packages: Packages,
    pub ledger: Ledger,
    /// Specs from the control plane, newest last.
    pub specs: mpsc::Receiver<NodeSpec>,
    pub publisher: NodeStatusPublisher,
    pub policy: AgentPolicy,
    /// Public keys from the node's configuration. If there are any, a release needs a signature by
    /// one.
    pub signers: BTreeSet<String>,
    /// Takes the node out of its load balancer, and puts it back.
    pub balancer: Balancer,
    /// Measures Kong's traffic while the loop runs, and adds the figures to the status.
    pub monitor: Arc<Monitor>,
    /// The time until which the leader's last answer counts. After it, the node has no leader.
    pub lease: Lease,
    /// Passes the spec in the ledger on to the agent's other tasks.
    pub accepted: watch::Sender<Option<NodeSpec>>,
}

impl Agent {
    /// Runs until `shutdown`. May be dropped at any await: every durable step can be repeated.
    pub async fn run(self, shutdown: CancellationToken) {
        let monitor = self.monitor.clone();
        let gateway = self.gateway.clone();
        let status = self.publisher.status.clone();
        tokio::select! {
            biased;
            () = self.follow_specs(shutdown) => {}
            () = monitor.run(&*gateway, &status) => {}
        }
    }

    /// The main loop; the module's documentation lists the steps of a turn.
    async fn follow_specs(mut self, shutdown: CancellationToken) {
        self.publish_accepted_spec();
        let mut state = LoopState {
            proof_cache: ProofCache::default(),
            repairs: RepairBudget::default(),
            last_action_at: Instant::now(),
            cached_observation: None,
        };
        loop {
            // Retry any write of the ledger that has failed on a full disk.
            self.ledger.catch_up();
            // Accept all queued specs first, so that the agent acts only on the newest.
            while let Ok(spec) = self.specs.try_recv() {
                self.accept(spec);
            }

            let recent_observation = state.take_recent_observation();
            let is_observation_cached = recent_observation.is_some();
            let TimedObservation { taken_at, kong } = match recent_observation {
                Some(observation) => observation,
                None => self.maintain_servers_and_observe().await,
            };
            let observed = self.observe_node(&mut state, kong).await;

            let spec = self.ledger.record().spec.clone();
            let spec = spec.as_ref();
            if let Some(spec) = spec {
                // Tell the gateway which fields of plugin configurations it has to mask.
                self.gateway.mark_secret(&spec.secrets);
            }
            self.monitor.on_turn(&*self.gateway, spec, &observed).await;
            // Report before acting, because an action can take long.
            let current_step = None;
            self.publish(spec, &observed, current_step);

            let action = self.choose_action(spec, &observed, Timestamp::steady());
            if is_observation_cached && needs_fresh_observation(action.as_ref()) {
                // The cache is empty now, so the next turn observes Kong and decides again.
                continue;
            }
            if let Some(spec) = spec
                && let Some(action) = action
            {
                self.act(action, spec, observed, taken_at, &mut state).await;
                continue;
            }
            let next = self
                .sleep(spec, &observed, state.last_action_at, &shutdown)
                .await;
            if next.is_break() {
                return;
            }
        }
    }

    /// Executes `action`, and keeps in `state` what the next turn can reuse.
    async fn act(
        &mut self,
        action: Action,
        spec: &NodeSpec,
        observed: NodeObservation,
        observed_at: Instant,
        state: &mut LoopState,
    ) {
        let changes_running_kong = matches!(action, Action::Enact { .. });
        let can_reuse_observation = leaves_kong_untouched(&action);

        log_action(&action, &observed);
        state.repairs.record_action(&action, &observed);
        self.execute(action, spec, &observed).await;

        // A change that has stored a new proven list has just passed its proof. Cache that, so that
        // the next turn need not repeat it. The observation from before the change supplies only
        // the pid of Kong's master, which a reload keeps.
        let proven_now = &self.ledger.record().proven;
        if changes_running_kong && *proven_now != observed.proven {
            state
                .proof_cache
                .record_proof(&observed.kong, proven_now.clone());
        }
        if can_reuse_observation {
            state.cached_observation = Some(TimedObservation {
                taken_at: observed_at,
                kong: observed.kong,
            });
        }
        state.last_action_at = Instant::now();
    }

    /// Sleeps until something may have changed. Returns `Break` if the agent has to stop.
    async fn sleep(
        &mut self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        last_action_at: Instant,
        shutdown: &CancellationToken,
    ) -> ControlFlow<()> {
        let pause = self.choose_pause(spec, observed, last_action_at);
        let old_workers = observed.kong.facts.old_workers;
        // All arms only wait, so dropping them loses nothing.
        tokio::select! {
            () = shutdown.cancelled() => return ControlFlow::Break(()),
            spec = self.specs.recv() => match spec {
                Some(spec) => self.accept(spec),
                None => return ControlFlow::Break(()),
            },
            // A task that writes plugin configurations has progress for the next status.
            Ok(()) = self.publisher.entities.changed() => {}
            Ok(()) = self.publisher.comparisons.changed() => {}
            () = tokio::time::sleep(pause) => {}
            () = wait_for_old_worker_exit(&*self.gateway, old_workers, last_action_at) => {}
        }
        ControlFlow::Continue(())
    }

    /// Starts or stops the server processes of Go plugins as needed, then observes Kong.
    async fn maintain_servers_and_observe(&self) -> TimedObservation {
        self.gateway.maintain_servers().await;
        TimedObservation {
            taken_at: Instant::now(),
            kong: self.gateway.observe().await,
        }
    }

    /// Returns the most urgent action that is due at `time`. The other actions are dropped, because
    /// this one may change the node. Without a spec, no action is due. While the ledger cannot be
    /// written, the agent begins nothing that it would have to remember after a crash.
    fn choose_action(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        time: Timestamp,
    ) -> Option<Action> {
        let attempts = &self.ledger.record().attempts;
        reconcile(spec?, observed, attempts, time)
            .into_iter()
            .find(|action| self.ledger.disk_full().is_none() || restores_service(action))
    }

    /// Returns how long to sleep when no action is due. An observation costs Kong some
    /// milliseconds, so the pause is short only if Kong is not ready or an action is due soon.
    fn choose_pause(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        last_action_at: Instant,
    ) -> Duration {
        let after_idle_pause = Timestamp::steady().plus_ms(IDLE_INTERVAL_MS);
        let is_at_rest = observed.kong.facts.ready
            && self
                .choose_action(spec, observed, after_idle_pause)
                .is_none();
        if is_at_rest {
            IDLE_INTERVAL
        } else {
            last_action_at.elapsed().clamp(MIN_PAUSE, IDLE_INTERVAL)
        }
    }

    fn publish_accepted_spec(&self) {
        self.accepted
            .send_replace(self.ledger.newest_spec().cloned());
    }

    /// Stores `spec` in the ledger, unless the ledger has a newer one or rejects it.
    fn accept(&mut self, spec: NodeSpec) {
        match self.ledger.accept(spec) {
            Ok(true) => self.publish_accepted_spec(),
            // The agent follows this spec already.
            Ok(false) => {}
            // The spec is valid, but only in memory until the disk has room. Pass it on anyway: the
            // other tasks need no ledger, and must not go on with outdated work.
            Err(fault) if fault.code == Code::DISK_FULL => self.publish_accepted_spec(),
            Err(fault) => tracing::warn!(%fault, "rejected the spec"),
        }
    }

    /// Combines the observation of Kong with the ledger and the plugin files. Also updates
    /// the cached proof and the count of repairs in `state`.
    async fn observe_node(&self, state: &mut LoopState, kong: KongObservation) -> NodeObservation {
        let record = self.ledger.record();
        let proof_failure = state
            .proof_cache
            .check(&*self.gateway, &record.proven, &kong)
            .await
            .err();
        let stored = self.packages.stored();
        let mut observed = NodeObservation {
            conflicts: self.packages.find_conflicts(&stored, &record.proven),
            stored,
            proven: record.proven.clone(),
            next_start: record.next_start.clone(),
            proof_holds: proof_failure.is_none(),
            // A restart by the agent that left Kong down needs a rollback too.
            rollback_due: record.rollback_due || kong.stopped_by_us,
            managed: record.managed.clone(),
            takeovers: record.takeovers.clone(),
            has_idle_link_dirs: false,
            notices: self
                .packages
                .notices()
                .into_iter()
                .chain(fallback::notice(record))
                .collect(),
            // Plugins on the node that the cluster does not know.
            found: self.packages.discover(&kong, record),
            held: record.held.clone(),
            kong,
            damaged: self.packages.find_damaged(),
            tainted: record.tainted.clone(),
            last_reload: record.last_reload,
            policy: self.policy,
            drain_state: record.traffic,
            hook_failure: self.balancer.failure(),
            repairs_stopped: None,
            unattended_harm: self.find_unattended_harm(),
        };
        // These two fields are computed from the others, and have only placeholders above.
        observed.repairs_stopped = state.repairs.update(
            record.spec.as_ref(),
            &observed,
            proof_failure,
            Timestamp::steady(),
        );
        observed.has_idle_link_dirs = !self
            .packages
            .idle_link_dirs(&link_dirs_in_use(&observed))
            .is_empty();
        observed
    }

    /// Finds a new release that fails all its requests while the node has no leader, so that the
    /// agent can roll it back itself. Otherwise the leader decides, because it can compare nodes.
    fn find_unattended_harm(&self) -> Option<Failure> {
        if crate::entities::lease::has_leader(&self.lease) {
            return None;
        }
        let record = self.ledger.record();
        let spec = record.spec.as_ref()?;
        self.monitor
            .find_total_failure(spec, record.last_reload.unwrap_or_default())
    }

    /// Publishes the node's status. `current_step` tells which plugins the agent works on, and how.
    fn publish(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        current_step: Option<(&[PluginName], StepWord)>,
    ) {
        self.publisher
            .publish(&self.ledger, &self.monitor, spec, observed, current_step);
    }
}

/// Whether the action returns the node to a state in which it has served clients: it gives up a
/// harmful release, restores the proven plugins, or rejoins the load balancer.
fn restores_service(action: &Action) -> bool {
    matches!(
        action,
        Action::Abandon { .. } | Action::RollBack | Action::Undrain
    )
}

/// Whether the action only downloads files, or tests them in a temporary Kong.
fn leaves_kong_untouched(action: &Action) -> bool {
    matches!(action, Action::Fetch { .. } | Action::Preflight { .. })
}

/// Whether a decision that rests on a cached observation has to be made again with a new one.
fn needs_fresh_observation(decision: Option<&Action>) -> bool {
    match decision {
        // `Enact` reloads Kong with new plugins, and makes its own observation first.
        Some(Action::Enact { .. }) => false,
        Some(action) => !leaves_kong_untouched(action),
        // The agent would sleep, although an action may have become due.
        None => true,
    }
}

/// Logs the action that is about to run, with one exception. After too many repairs the agent stops
/// reloading Kong. `RollBack` then only polls Kong in every turn, which would flood the log.
fn log_action(action: &Action, observed: &NodeObservation) {
    let only_polls = *action == Action::RollBack && observed.repairs_stopped.is_some();
    if !only_polls {
        tracing::info!("{action}");
    }
}

/// Waits until fewer than `old_workers` old workers of Kong are left. `since` is the time of the
/// last action.
async fn wait_for_old_worker_exit(gateway: &dyn Gateway, old_workers: u32, since: Instant) {
    if old_workers == 0 {
        return std::future::pending().await;
    }
    loop {
        let pause = since.elapsed() / OLD_WORKER_POLL_DIVISOR;
        tokio::time::sleep(pause.clamp(*OLD_WORKER_POLL.start(), *OLD_WORKER_POLL.end())).await;
        if gateway.old_workers() < old_workers {
            return;
        }
    }
}

/// Whether a retry may succeed without any change.
fn is_transient(failure: &Failure) -> bool {
    matches!(
        failure.code,
        Code::FETCH_FAILED | Code::DISK_FULL | Code::TREE_BUSY | Code::DATABASE_UNREACHABLE
    )
}

/// Link directories that may still be in use.
fn link_dirs_in_use(observed: &NodeObservation) -> BTreeSet<PathBuf> {
    let kong = &observed.kong;
    // The one in kong.conf, the one that `kong prepare` last wrote, and the target of a rollback.
    let current_link_dirs = [
        &kong.conf_link_dir,
        &kong.prepared_link_dir,
        &observed.proven.link_dir,
    ];
    current_link_dirs
        .into_iter()
        .flatten()
        // Old workers may still load from these.
        .chain(&kong.old_link_dirs)
        .cloned()
        .collect()
}
