//! The agent's loop: take the newest spec, observe, reconcile, execute one action, report, again.

mod drain;
mod enact;
mod preflight;
mod proof_cache;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kctl_net::blob::Blob;
use kctl_shared::codes::Code;
use kctl_shared::configs::ConfigReport;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{EntityReport, Failure, Grant, NodeSpec, NodeStatus, Placement, StepWord};
use kctl_shared::time::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::action::Action;
use crate::boot_gate::fallback;
use crate::gateway::{Gateway, KongObservation, WantedPlugins};
use crate::ledger::Ledger;
use crate::packages::{Links, Packages};
use crate::reconcile::{AgentPolicy, NodeObservation, reconcile};
use crate::repairs::Repairs;
use crate::status;
use crate::traffic::Monitor;
pub use drain::Balancer;
use proof_cache::ProofCache;

/// How often to observe Kong while nothing changes, to notice what others do to it.
const IDLE: Duration = Duration::from_millis(IDLE_MS);
const IDLE_MS: u64 = 1000;
/// The first pause after an action, if the node is not at rest. The pauses grow with the time since the action.
const SOON: Duration = Duration::from_millis(10);
/// The pause between two checks for old workers. It grows likewise, because most of them end soon.
const LOOK: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_millis(50);

/// Where artifacts come from.
#[async_trait]
pub trait ArtifactSource: Send + Sync {
    /// A large artifact gets a file in the directory `temporary`.
    ///
    /// # Errors
    /// Any reason why the fetch failed; the agent retries it.
    async fn fetch(&self, digest: &Digest, temporary: &Path) -> Result<Blob, Fault>;
}

/// The loop with its ports; built by [`crate::entry`], or by tests with simulated ports.
#[expect(missing_debug_implementations, reason = "ports have none")]
pub struct Agent {
    pub gateway: Arc<dyn Gateway>,
    pub artifacts: Arc<dyn ArtifactSource>,
    pub packages: Packages,
    pub ledger: Ledger,
    /// Specs from the control plane, newest last.
    pub specs: mpsc::Receiver<NodeSpec>,
    pub status: watch::Sender<NodeStatus>,
    pub entities: watch::Receiver<Option<EntityReport>>,
    pub comparisons: watch::Receiver<Option<ConfigReport>>,
    pub policy: AgentPolicy,
    /// The node's own keys; see [`crate::config::Config::signed_by`].
    pub signers: BTreeSet<String>,
    pub balancer: Balancer,
    pub monitor: Arc<Monitor>,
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
            () = self.follow(shutdown) => {}
            () = monitor.run(&*gateway, &status) => {}
        }
    }

    async fn follow(mut self, shutdown: CancellationToken) {
        self.accepted
            .send_replace(self.ledger.record().spec.clone());
        let mut verified = ProofCache::default();
        let mut repairs = Repairs::default();
        let mut acted = Instant::now();
        // The last observation of Kong, kept across actions that do not touch Kong.
        let mut untouched: Option<(Instant, KongObservation)> = None;

        loop {
            // Accept all queued specs first, so that the agent acts only on the newest.
            while let Ok(spec) = self.specs.try_recv() {
                self.accept(spec);
            }

            let known = untouched.take().filter(|(seen, _)| seen.elapsed() < IDLE);
            let reused = known.is_some();
            let (seen, kong) = match known {
                Some(known) => known,
                None => {
                    self.gateway.tend_servers().await;
                    (Instant::now(), self.gateway.observe().await)
                }
            };
            let observed = self.observed(&mut verified, &mut repairs, kong).await;

            // Report before acting, because an action can take long.
            let spec = self.ledger.record().spec.clone();
            self.monitor
                .turn(&*self.gateway, spec.as_ref(), &observed)
                .await;
            self.publish(spec.as_ref(), &observed, None);

            // Take only the first action. It may change the node, so the next turn decides again.
            let record = self.ledger.record();
            let action_at = |time| {
                reconcile(spec.as_ref()?, &observed, &record.attempts, time)
                    .into_iter()
                    .next()
            };
            let action = action_at(Timestamp::now());
            let prepares = matches!(
                action,
                Some(Action::Fetch { .. } | Action::Preflight { .. })
            );
            // An enactment observes Kong again before it changes anything. All other actions need a fresh observation.
            if reused && !prepares && !matches!(action, Some(Action::Enact { .. })) {
                continue;
            }

            if let Some(action) = action {
                if action != Action::RollBack || observed.repairs_stopped.is_none() {
                    tracing::info!("{action}");
                }
                repairs.begin(&action, &observed);
                let enacts = matches!(action, Action::Enact { .. });
                self.execute(action, spec.as_ref(), &observed).await;
                if enacts && self.ledger.record().proven != observed.proven {
                    verified.just_proven(&observed.kong, self.ledger.record().proven.clone());
                }
                untouched = prepares.then_some((seen, observed.kong));
                acted = Instant::now();
                continue;
            }

            // An observation costs Kong some milliseconds, so the agent hurries only if time alone may change something.
            let is_at_rest =
                observed.kong.facts.ready && action_at(Timestamp::now().plus_ms(IDLE_MS)).is_none();
            let pause = if is_at_rest {
                IDLE
            } else {
                acted.elapsed().clamp(SOON, IDLE)
            };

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
                () = old_worker_ends(&*self.gateway, observed.kong.facts.old_workers, acted) => {}
            }
        }
    }

    fn accept(&mut self, spec: NodeSpec) {
        match self.ledger.accept(spec) {
            Ok(true) => drop(
                self.accepted
                    .send_replace(self.ledger.record().spec.clone()),
            ),
            Ok(false) => {}
            Err(fault) => tracing::warn!(%fault, "rejected the spec"),
        }
    }

    async fn observed(
        &self,
        verified: &mut ProofCache,
        repairs: &mut Repairs,
        kong: KongObservation,
    ) -> NodeObservation {
        let record = self.ledger.record();
        let unproven = verified
            .check(&*self.gateway, &record.proven, &kong)
            .await
            .err();
        let stored = self.packages.stored();
        let mut observed = NodeObservation {
            conflicts: self.packages.conflicts(&stored, &record.proven),
            stored,
            proven: record.proven.clone(),
            next_start: record.next_start.clone(),
            proof_holds: unproven.is_none(),
            rollback_due: record.rollback_due || kong.stopped_by_us,
            managed: record.managed.clone(),
            takeovers: record.takeovers.clone(),
            idle_link_dirs: false,
            notices: self
                .packages
                .notices()
                .into_iter()
                .chain(fallback::notice(record))
                .collect(),
            found: self.packages.found(&kong, record),
            held: record.held.clone(),
            kong,
            damaged: self.packages.damaged(),
            tainted: record.tainted.clone(),
            last_reload: record.last_reload,
            policy: self.policy,
            traffic: record.traffic,
            hook_failure: self.balancer.failure(),
            repairs_stopped: None,
        };
        observed.repairs_stopped =
            repairs.observe(record.spec.as_ref(), &observed, unproven, Timestamp::now());
        observed.idle_link_dirs = !self.packages.idle_link_dirs(&used(&observed)).is_empty();
        observed
    }

    fn publish(
        &self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        doing: Option<(&[PluginName], StepWord)>,
    ) {
        let record = self.ledger.record();
        let mut status = status::compose(spec, observed, &record.attempts, doing);
        status.task = self.entities.borrow().clone();
        status.configures = true;
        status.configs = self.comparisons.borrow().clone();
        if let (Some(report), Some(task)) = (&status.configs, spec.and_then(|s| s.configs.as_ref()))
        {
            status.conditions.extend(report.conditions(task));
        }
        self.monitor.add_to(&mut status);
        send(&self.status, status);
    }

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
                if let Err(fault) = self.check_signature(spec, &plugin, &release.digest) {
                    return self.fail(&plugin, grant, fault.into());
                }

                let placed = match self
                    .artifacts
                    .fetch(&release.digest, &self.packages.staging_dir())
                    .await
                {
                    Ok(bytes) => {
                        let lua_path = observed.kong.lua_path.as_deref();
                        self.packages
                            .stage(&plugin, &release, bytes, lua_path)
                            .await
                    }
                    Err(fault) => Err(Failure::new(Code::FETCH_FAILED, fault.to_string())),
                };

                let damaged = observed
                    .damaged
                    .get(&plugin)
                    .is_some_and(|d| d.contains(&release.placement()));
                match placed {
                    Ok(()) => self.ledger.update("ledger.worked", |r| {
                        r.attempts.succeed(&plugin, grant);
                        if damaged {
                            r.tainted.insert(plugin.clone());
                        }
                    }),
                    // Network and disk problems may pass, so retry them. Wrong bytes are final.
                    Err(f) if may_pass(&f) => self.wait(&plugin, grant, f),
                    Err(f) => self.fail(&plugin, grant, f),
                }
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
                .update("ledger.confirmed", |r| r.next_start.confirm()),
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
                let wanted = spec.and_then(|s| s.plugins.get(&plugin));
                let (grant, stays) = wanted
                    .map(|p| (p.grant, p.enabled.is_some()))
                    .unwrap_or_default();
                if let Err(failure) = self.delete(&plugin, &placement, stays, observed).await {
                    self.wait(&plugin, grant, failure);
                }
            }
            Action::DeleteIdleLinkDirs => {
                if let Err(failure) = self.collect(observed).await {
                    tracing::warn!(%failure, "could not delete old generations");
                    tokio::time::sleep(IDLE).await;
                }
            }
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

    fn link(&mut self, wanted: &WantedPlugins, links: Links) -> Result<Option<PathBuf>, Failure> {
        self.packages
            .link(self.ledger.reserve_link_dir_number(), wanted, links)
    }

    /// Deletes the link directories that nothing uses, and ends the plugin servers that only they needed.
    async fn collect(&self, observed: &NodeObservation) -> Result<(), Failure> {
        self.gateway.tend_servers().await;
        self.packages.collect(&used(observed))
    }

    /// Undoes a placement. `stays` means that another release of the plugin remains.
    async fn delete(
        &mut self,
        plugin: &PluginName,
        placement: &Placement,
        stays: bool,
        observed: &NodeObservation,
    ) -> Result<(), Failure> {
        // Delete the link directories that link to the files first, so that no dangling link remains.
        self.collect(observed).await?;
        if !stays && self.packages.is_reachable(plugin, placement) {
            self.nobody_requires(plugin, placement, observed).await?;
        }
        self.packages.remove(plugin, placement).await
    }

    fn fail(&mut self, plugin: &PluginName, grant: Grant, failure: Failure) {
        tracing::warn!(%plugin, %grant, %failure, "failed");
        self.ledger
            .update("ledger.failed", |r| r.attempts.fail(plugin, grant, failure));
    }

    fn wait(&mut self, plugin: &PluginName, grant: Grant, why: Failure) {
        tracing::info!(%plugin, %grant, %why, "waiting");
        self.ledger.update("ledger.waits", |r| {
            r.attempts.wait(plugin, grant, why, Timestamp::now())
        });
    }
}

/// Waits until fewer than `old_workers` old workers of Kong are left. `since` is the time of the last action.
async fn old_worker_ends(gateway: &dyn Gateway, old_workers: u32, since: Instant) {
    if old_workers == 0 {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep((since.elapsed() / 50).clamp(*LOOK.start(), *LOOK.end())).await;
        if gateway.old_workers() < old_workers {
            return;
        }
    }
}

/// Whether a retry may succeed without any change.
fn may_pass(failure: &Failure) -> bool {
    matches!(
        failure.code,
        Code::FETCH_FAILED | Code::DISK_FULL | Code::TREE_BUSY | Code::DATABASE_UNREACHABLE
    )
}

/// Link directories that may still be in use.
fn used(observed: &NodeObservation) -> BTreeSet<PathBuf> {
    let kong = &observed.kong;
    let named = [
        &kong.conf_link_dir,
        &kong.prepared_link_dir,
        &observed.proven.link_dir,
    ];
    named
        .into_iter()
        .flatten()
        .chain(&kong.old_link_dirs)
        .cloned()
        .collect()
}

fn send(status: &watch::Sender<NodeStatus>, new: NodeStatus) {
    status.send_if_modified(|old| {
        let changed = *old != new;
        if changed {
            *old = new;
        }
        changed
    });
}
