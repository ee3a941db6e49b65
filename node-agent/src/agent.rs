//! The agent's main loop, which makes the node match its spec (its desired state).
//!
//! Each turn of the loop does the following:
//!
//! 1. Store the newest spec in the ledger, the agent's state file.
//! 2. Observe Kong and the plugin files.
//! 3. Publish the node's status.
//! 4. Ask [`reconcile`] for the next [`Action`] and execute it. If there is none, sleep.
//!
//! A list of plugins is *proven* once the agent has checked that the running Kong has loaded it. A
//! *grant* is the leader's permission to change a plugin. A *link directory* has links to the files
//! of one list of plugins. *Old workers* are those from before a reload that still finish requests.
//!
//! To *enact* a list of plugins is to reload the running Kong with it. To *arrange* it is to write
//! it for the next start of a Kong that is down, and `Confirm` records that this start has
//! happened. A *preflight* tests a list in a temporary Kong.

mod drain;
mod enact;
mod preflight;
mod proof_cache;
mod rehearsal;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kctl_agent_core::action::Action;
use kctl_agent_core::gateway::{Gateway, KongObservation};
use kctl_agent_core::reconcile::{AgentPolicy, NodeObservation, reconcile};
use kctl_agent_core::repairs::Repairs;
use kctl_agent_core::status;
use kctl_agent_core::wanted::WantedPlugins;
use kctl_net::disk;
use kctl_shared::codes::Code;
use kctl_shared::configs::ConfigReport;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{
    EntityReport, Failure, Grant, NodeSpec, NodeStatus, Placement, ReleaseRef, StepWord,
};
use kctl_shared::time::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::artifact_source::ArtifactSource;
use crate::boot_gate::fallback;
use crate::ledger::Ledger;
use crate::packages::{LinkTargets, Packages};
use crate::traffic::Monitor;
pub use drain::Balancer;
use proof_cache::ProofCache;

/// How often to observe Kong while nothing changes, to notice what others do to it.
const IDLE_INTERVAL: Duration = Duration::from_millis(IDLE_INTERVAL_MS);
const IDLE_INTERVAL_MS: u64 = 1000;
/// The first pause after an action, if the node is not at rest. Later pauses grow with the time
/// since the action.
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

/// The main loop, with its connections to Kong, the disk and the agent's other tasks.
/// [`crate::entry`] builds it; tests pass simulated connections.
#[expect(missing_debug_implementations, reason = "ports have none")]
pub struct Agent {
    pub gateway: Arc<dyn Gateway>,
    pub artifacts: Arc<dyn ArtifactSource>,
    pub packages: Packages,
    pub ledger: Ledger,
    /// Specs from the control plane, newest last.
    pub specs: mpsc::Receiver<NodeSpec>,
    pub status: watch::Sender<NodeStatus>,
    /// Progress of deleting or re-creating Kong's plugin entities; see [`crate::entities`].
    pub entities: watch::Receiver<Option<EntityReport>>,
    /// The last comparison of Kong's plugin configurations with those that kctl manages.
    pub comparisons: watch::Receiver<Option<ConfigReport>>,
    pub policy: AgentPolicy,
    /// The node's own keys; see [`crate::config::Config::signed_by`].
    pub signers: BTreeSet<String>,
    pub balancer: Balancer,
    pub monitor: Arc<Monitor>,
    /// The status has the free space of these.
    pub directories: Vec<PathBuf>,
    /// The accepted spec, for the entity worker.
    pub accepted: watch::Sender<Option<NodeSpec>>,
}

impl Agent {
    /// Runs until `shutdown`. May be dropped at any await: every durable step can be repeated.
    pub async fn run(self, shutdown: CancellationToken) {
        let monitor = self.monitor.clone();
        let gateway = self.gateway.clone();
        let status = self.status.clone();
        tokio::select! {
            biased;
            () = self.follow_specs(shutdown) => {}
            () = monitor.run(&*gateway, &status) => {}
        }
    }

    /// The main loop; the module's documentation lists the steps of a turn.
    async fn follow_specs(mut self, shutdown: CancellationToken) {
        self.publish_accepted_spec();
        let mut proof_cache = ProofCache::default();
        let mut repairs = Repairs::default();
        let mut last_action_at = Instant::now();
        let mut cached_observation: Option<TimedObservation> = None;

        loop {
            // Accept all queued specs first, so that the agent acts only on the newest.
            while let Ok(spec) = self.specs.try_recv() {
                self.accept(spec);
            }

            // An observation costs Kong time, so reuse the last one after a quick fetch or
            // preflight.
            let recent_observation = cached_observation
                .take()
                .filter(|cached| cached.taken_at.elapsed() < IDLE_INTERVAL);
            let is_observation_cached = recent_observation.is_some();
            let TimedObservation { taken_at, kong } = match recent_observation {
                Some(observation) => observation,
                None => self.maintain_servers_and_observe().await,
            };
            let observed = self
                .observe_node(&mut proof_cache, &mut repairs, kong)
                .await;

            // Report before acting, because an action can take long.
            let spec = self.ledger.record().spec.clone();
            let spec = spec.as_ref();
            self.monitor.on_turn(&*self.gateway, spec, &observed).await;
            self.publish(spec, &observed, None);

            let action = self.choose_action(spec, &observed, Timestamp::now());
            let leaves_kong_untouched = matches!(
                action,
                Some(Action::Fetch { .. } | Action::Preflight { .. })
            );
            let is_enact = matches!(action, Some(Action::Enact { .. }));
            // A cached observation is good enough for an action that leaves Kong untouched, and for
            // `Enact`, which observes Kong again itself. Otherwise, observe and decide again.
            let tolerates_cached_observation = leaves_kong_untouched || is_enact;
            if is_observation_cached && !tolerates_cached_observation {
                continue;
            }

            if let Some(action) = action {
                log_action(&action, &observed);
                repairs.record_action(&action, &observed);
                self.execute(action, spec, &observed).await;

                // A successful change ends with a proof, which the next turn need not repeat.
                if is_enact && self.ledger.record().proven != observed.proven {
                    proof_cache.record_proof(&observed.kong, self.ledger.record().proven.clone());
                }
                if leaves_kong_untouched {
                    cached_observation = Some(TimedObservation {
                        taken_at,
                        kong: observed.kong,
                    });
                }
                last_action_at = Instant::now();
                continue;
            }

            // Nothing is due, so sleep until something may have changed.
            let pause = self.choose_pause(spec, &observed, last_action_at);
            let old_workers = observed.kong.facts.old_workers;
            // All arms only wait, so dropping them loses nothing.
            tokio::select! {
                () = shutdown.cancelled() => return,
                spec = self.specs.recv() => match spec {
                    Some(spec) => self.accept(spec),
                    None => return,
                },
                _ = self.entities.changed() => {}
                Ok(()) = self.comparisons.changed() => {}
                () = tokio::time::sleep(pause) => {}
                () = wait_for_old_worker_exit(&*self.gateway, old_workers, last_action_at) => {}
            }
        }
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
    /// this one may change the node.
    fn choose_action(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        time: Timestamp,
    ) -> Option<Action> {
        let attempts = &self.ledger.record().attempts;
        reconcile(spec?, observed, attempts, time)
            .into_iter()
            .next()
    }

    /// Returns how long to sleep when no action is due. An observation costs Kong some
    /// milliseconds, so the pause is short only if Kong is not ready or an action is due soon.
    fn choose_pause(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        last_action_at: Instant,
    ) -> Duration {
        let after_idle_pause = Timestamp::now().plus_ms(IDLE_INTERVAL_MS);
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
            .send_replace(self.ledger.record().spec.clone());
    }

    /// Stores `spec` in the ledger, unless the ledger has a newer one or rejects it.
    fn accept(&mut self, spec: NodeSpec) {
        match self.ledger.accept(spec) {
            Ok(true) => self.publish_accepted_spec(),
            // The agent follows this spec already.
            Ok(false) => {}
            Err(fault) => tracing::warn!(%fault, "rejected the spec"),
        }
    }

    /// Combines the observation of Kong with the ledger and the plugin files. Also updates
    /// `proof_cache`, and the count of repairs that limits the agent's own reloads.
    async fn observe_node(
        &self,
        proof_cache: &mut ProofCache,
        repairs: &mut Repairs,
        kong: KongObservation,
    ) -> NodeObservation {
        let record = self.ledger.record();
        let proof_failure = proof_cache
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
        };
        // These two fields are computed from the others, and have only placeholders above.
        observed.repairs_stopped = repairs.update(
            record.spec.as_ref(),
            &observed,
            proof_failure,
            Timestamp::now(),
        );
        observed.has_idle_link_dirs = !self
            .packages
            .idle_link_dirs(&link_dirs_in_use(&observed))
            .is_empty();
        observed
    }

    /// Publishes the node's status. `current_step` tells which plugins the agent works on, and how.
    fn publish(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        current_step: Option<(&[PluginName], StepWord)>,
    ) {
        let record = self.ledger.record();
        let mut status = status::compose(spec, observed, &record.attempts, current_step);
        status.disks = disk::measure_all(&self.directories);
        status.task = self.entities.borrow().clone();
        // This tells the leader that the agent is new enough to write plugin configurations.
        status.configures = true;
        status.configs = self.comparisons.borrow().clone();
        if let Some(report) = &status.configs
            && let Some(task) = spec.and_then(|spec| spec.configs.as_ref())
        {
            status.conditions.extend(report.conditions(task));
        }
        self.monitor.add_to(&mut status);
        send_if_changed(&self.status, status);
    }

    /// Publishes the step that `action` begins, and executes it. The outcome goes into the ledger.
    async fn execute(
        &mut self,
        action: Action,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        match action {
            Action::Fetch {
                plugin,
                grant,
                release,
            } => {
                self.publish(
                    spec,
                    observed,
                    Some((std::slice::from_ref(&plugin), StepWord::Fetching)),
                );
                self.fetch(&plugin, grant, &release, spec, observed).await;
            }
            Action::Preflight {
                plugins,
                wanted,
                how,
            } => {
                let names: Vec<PluginName> = plugins.keys().cloned().collect();
                self.publish(spec, observed, Some((&names, StepWord::Preflight)));
                self.preflight(&plugins, wanted, how, spec, observed).await;
            }
            Action::Enact { plugins, wanted } => {
                let names: Vec<PluginName> = plugins.keys().cloned().collect();
                self.publish(spec, observed, Some((&names, StepWord::Linking)));
                self.enact(&plugins, wanted, spec, observed).await;
            }
            Action::Arrange {
                plugin,
                grant,
                wanted,
            } => {
                self.publish(
                    spec,
                    observed,
                    Some((std::slice::from_ref(&plugin), StepWord::Configuring)),
                );
                self.arrange(&plugin, grant, wanted, spec, observed).await;
            }
            Action::Confirm => self
                .ledger
                .update("ledger.confirmed", |record| record.next_start.confirm()),
            Action::Drain { plugins } => {
                let names: Vec<PluginName> = plugins.keys().cloned().collect();
                self.publish(spec, observed, Some((&names, StepWord::Draining)));
                self.drain(&plugins).await;
            }
            Action::Undrain => self.undrain().await,
            Action::RollBack => self.roll_back(spec, observed).await,
            Action::Delete { plugin, placement } => {
                self.publish(
                    spec,
                    observed,
                    Some((std::slice::from_ref(&plugin), StepWord::Purging)),
                );
                let plugin_spec = spec.and_then(|spec| spec.plugins.get(&plugin));
                // A plugin that the spec does not name has no grant; its retries use the default.
                let grant = plugin_spec.map(|spec| spec.grant).unwrap_or_default();
                let enabled = plugin_spec.and_then(|spec| spec.enabled.as_ref());
                if let Err(failure) = self.delete(&plugin, &placement, enabled, observed).await {
                    self.retry_later(&plugin, grant, failure);
                }
            }
            Action::DeleteIdleLinkDirs => {
                if let Err(failure) = self.delete_idle_link_dirs(observed).await {
                    tracing::warn!(%failure, "could not delete old generations");
                    // The action stays due, so without a pause the loop would spin.
                    tokio::time::sleep(IDLE_INTERVAL).await;
                }
            }
        }
    }

    /// Downloads a release, stages its files, and records the outcome.
    async fn fetch(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        release: &ReleaseRef,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
    ) {
        if let Err(fault) = self.check_signature(spec, plugin, &release.digest) {
            return self.fail(plugin, grant, fault.into());
        }

        let staging_dir = self.packages.staging_dir();
        let outcome = match self.artifacts.fetch(&release.digest, &staging_dir).await {
            Ok(artifact) => {
                let lua_path = observed.kong.lua_path.as_deref();
                self.packages
                    .stage(plugin, release, artifact, lua_path)
                    .await
            }
            Err(fault) if fault.code == Code::DISK_FULL => Err(fault.into()),
            Err(fault) => Err(Failure::new(Code::FETCH_FAILED, fault.to_string())),
        };

        let was_damaged = observed
            .damaged
            .get(plugin)
            .is_some_and(|placements| placements.contains(&release.placement()));
        match outcome {
            Ok(()) => self.ledger.update("ledger.worked", |record| {
                record.attempts.succeed(plugin, grant);
                // Kong may have loaded the damaged files, so the plugin still needs a reload.
                if was_damaged {
                    record.tainted.insert(plugin.clone());
                }
            }),
            // Network and disk problems may pass, so retry them. Wrong bytes are final.
            Err(failure) if is_transient(&failure) => self.retry_later(plugin, grant, failure),
            Err(failure) => self.fail(plugin, grant, failure),
        }
    }

    fn check_signature(
        &self,
        spec: Option<&NodeSpec>,
        plugin: &PluginName,
        digest: &Digest,
    ) -> Result<(), Fault> {
        spec.map_or(Ok(()), |spec| {
            spec.signed.check(&self.signers, plugin, digest)
        })
    }

    /// Creates a new link directory for `wanted`.
    fn link(
        &mut self,
        wanted: &WantedPlugins,
        links: LinkTargets,
    ) -> Result<Option<PathBuf>, Failure> {
        self.packages
            .create_link_dir(self.ledger.reserve_link_dir_number(), wanted, links)
    }

    /// Deletes the link directories that nothing uses, and ends the plugin servers that only they
    /// needed.
    async fn delete_idle_link_dirs(&self, observed: &NodeObservation) -> Result<(), Failure> {
        self.gateway.maintain_servers().await;
        self.packages
            .delete_idle_link_dirs(&link_dirs_in_use(observed))
    }

    /// Deletes the files of one release. `enabled` is the release of the plugin that stays, if any.
    async fn delete(
        &mut self,
        plugin: &PluginName,
        placement: &Placement,
        enabled: Option<&ReleaseRef>,
        observed: &NodeObservation,
    ) -> Result<(), Failure> {
        // Delete the link directories that link to the files first, so that no dangling link
        // remains.
        self.delete_idle_link_dirs(observed).await?;
        // Other plugins may `require` these modules, and no other release will provide them.
        if enabled.is_none() && self.packages.removal_affects_shared_tree(plugin, placement) {
            self.ensure_files_not_required(plugin, placement, observed)
                .await?;
        }
        self.packages.remove(plugin, placement).await
    }

    /// Records a final failure. Only a new grant lets the agent try again.
    fn fail(&mut self, plugin: &PluginName, grant: Grant, failure: Failure) {
        tracing::warn!(%plugin, %grant, %failure, "failed");
        self.ledger.update("ledger.failed", |record| {
            record.attempts.fail(plugin, grant, failure)
        });
    }

    /// Records why the plugin has to wait, and schedules its next try.
    fn retry_later(&mut self, plugin: &PluginName, grant: Grant, why: Failure) {
        tracing::info!(%plugin, %grant, %why, "waiting");
        self.ledger.update("ledger.waits", |record| {
            record
                .attempts
                .retry_later(plugin, grant, why, Timestamp::now())
        });
    }
}

/// Logs the action that is about to run. Once the agent has stopped its repairs, `RollBack` only
/// polls Kong, and would flood the log.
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
    let current_link_dirs = [
        &kong.conf_link_dir,
        &kong.prepared_link_dir,
        &observed.proven.link_dir,
    ];
    current_link_dirs
        .into_iter()
        .flatten()
        .chain(&kong.old_link_dirs)
        .cloned()
        .collect()
}

fn send_if_changed(status: &watch::Sender<NodeStatus>, new: NodeStatus) {
    status.send_if_modified(|old| {
        let changed = *old != new;
        if changed {
            *old = new;
        }
        changed
    });
}
