//! Limits the reloads with which the agent repairs a node by itself (I21).
//!
//! A *repair* reloads Kong with the plugins that it was proven to run before. Every reload can cost
//! requests, so after three of them the agent stops and leaves the cause to a person. A new grant
//! or five minutes without a fault reset the count.
#![deny(clippy::disallowed_methods)]

use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, Grant, KongState, NodeSpec};
use kctl_shared::time::Timestamp;

use crate::action::Action;
use crate::reconcile::{self, NodeObservation};

const MAX_RELOADS: u64 = 3;
/// A node is cured when it has needed no repair for this long. A fault may pause after each reload.
const CURED_AFTER_MS: u64 = 5 * 60_000;

#[derive(Debug, Default)]
pub struct Repairs {
    /// Reloads since the node was last cured.
    reloads: u64,
    /// The gateway's count of reloads when the last repair began, until the next observation.
    reloads_before_repair: Option<u64>,
    last_fault_at: Timestamp,
    /// Whether Kong lacked its database at the last observation.
    lacked_database: bool,
    /// The newest grant of the spec. An operation and `kctl node reconcile` bring a newer one.
    grant: Option<Grant>,
}

impl Repairs {
    /// Notes an action that is about to run.
    pub fn begin(&mut self, action: &Action, observed: &NodeObservation) {
        let is_repair = match action {
            Action::RollBack => true,
            Action::Enact { wanted, .. } => wanted.listed == observed.proven.listed,
            _ => false,
        };
        self.reloads_before_repair = is_repair.then_some(observed.kong.facts.reloads);
    }

    /// Notes an observation. `proof_failure` says why its proof does not hold. Returns the reason
    /// if the node needs a repair, but may not be reloaded for it any more.
    pub fn observe(
        &mut self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        proof_failure: Option<Failure>,
        now: Timestamp,
    ) -> Option<Failure> {
        let facts = &observed.kong.facts;
        let reloads = self
            .reloads_before_repair
            .take()
            .map_or(0, |before| facts.reloads.saturating_sub(before));
        // A reload during which the database went away could not succeed, so it does not count.
        let lacks_database = observed
            .kong
            .trouble
            .as_ref()
            .is_some_and(|why| why.code == Code::DATABASE_UNREACHABLE);
        if !lacks_database || self.lacked_database {
            self.reloads += reloads;
        }
        self.lacked_database = lacks_database;

        // Reset the count after a new grant, or when the node is cured.
        let grant = spec.and_then(|spec| spec.plugins.values().map(|plugin| plugin.grant).max());
        let fault = spec.and_then(|spec| describe_fault(spec, observed, proof_failure));
        if fault.is_some() {
            self.last_fault_at = now;
        }
        let has_new_grant = self.grant != grant;
        self.grant = grant;
        if has_new_grant || now.since(self.last_fault_at) > CURED_AFTER_MS {
            self.reloads = 0;
        }

        let fault = fault?;
        if self.reloads < MAX_RELOADS || facts.state != KongState::Running {
            return None;
        }
        let message = format!(
            "the agent stopped reloading Kong, because {MAX_RELOADS} reloads did not cure \
             this: {fault}"
        );
        Some(Failure::new(Code::REPAIR_STOPPED, message))
    }
}

/// Describes why the node needs a repair; `None` if it needs none.
fn describe_fault(
    spec: &NodeSpec,
    observed: &NodeObservation,
    proof_failure: Option<Failure>,
) -> Option<String> {
    let plugin = spec
        .plugins
        .iter()
        .find(|(plugin, spec)| reconcile::needs_repair(plugin, spec, observed));
    let plugin = plugin.map(|(plugin, _)| plugin);
    if plugin.is_none() && !observed.rollback_due {
        return None;
    }
    Some(match (proof_failure, plugin) {
        (Some(failure), _) => failure.message,
        (None, Some(plugin)) if observed.tainted.contains(plugin) => {
            format!("something keeps changing the files of {plugin}")
        }
        (None, Some(plugin)) => {
            format!("Kong's configuration does not stay as it should be for {plugin}")
        }
        (None, None) => "the previous configuration is not restored".into(),
    })
}

#[cfg(test)]
mod tests {
    use kctl_shared::digest::Digest;
    use kctl_shared::name::PluginName;
    use kctl_shared::spec::ReleaseRef;

    use super::*;
    use crate::attempts::Attempts;
    use crate::gateway::Preflight;

    struct Node {
        repairs: Repairs,
        spec: NodeSpec,
        observed: NodeObservation,
        attempts: Attempts,
        now: Timestamp,
    }

    impl Node {
        /// A node that runs one plugin.
        fn new() -> Self {
            let plugin: PluginName = "hello".parse().unwrap();
            let release = ReleaseRef::new("1.0.0", Digest::of(b""));
            let mut attempts = Attempts::default();
            attempts.pass(
                &plugin,
                Grant::default(),
                Some(release.clone()),
                Preflight::Parse,
            );

            let mut observed = NodeObservation::default();
            observed.kong.facts.state = KongState::Running;
            observed.managed.insert(plugin.clone());
            observed
                .proven
                .listed
                .insert(plugin.clone(), release.clone());
            let spec = crate::test_spec::enabling(&plugin, &release);
            Self {
                repairs: Repairs::default(),
                spec,
                observed,
                attempts,
                now: Timestamp(0),
            }
        }

        fn observe(&mut self, proof_failure: Option<Failure>) {
            self.observed.proof_holds = proof_failure.is_none();
            self.observed.repairs_stopped =
                self.repairs
                    .observe(Some(&self.spec), &self.observed, proof_failure, self.now);
        }

        /// Loses its proof `times` times, `pause_ms` apart. Each repair takes `reloads`. Returns
        /// all reloads so far.
        fn fail_repeatedly(&mut self, times: usize, pause_ms: u64, reloads: u64) -> u64 {
            for _ in 0..times {
                self.now = self.now.plus_ms(pause_ms);
                self.observe(None);
                self.observe(Some(Failure::new(Code::ADMIN_API_BROKEN, "500")));
                for action in
                    reconcile::reconcile(&self.spec, &self.observed, &self.attempts, self.now)
                {
                    self.repairs.begin(&action, &self.observed);
                    self.observed.kong.facts.reloads += reloads;
                }
            }
            self.observed.kong.facts.reloads
        }
    }

    #[test]
    fn a_fault_that_returns_gets_three_reloads_for_each_grant() {
        let mut node = Node::new();
        assert_eq!(node.fail_repeatedly(100, 60_000, 1), 3);
        let reason = node.observed.repairs_stopped.as_ref().unwrap();
        assert!(reason.message.ends_with("cure this: 500"));

        node.spec
            .plugins
            .values_mut()
            .for_each(|plugin| plugin.grant.index += 1);
        assert_eq!(node.fail_repeatedly(100, 60_000, 1), 6);
    }

    #[test]
    fn rare_faults_are_always_repaired() {
        assert_eq!(Node::new().fail_repeatedly(10, CURED_AFTER_MS + 1, 1), 10);
    }

    #[test]
    fn tries_without_a_reload_do_not_count() {
        let mut node = Node::new();
        node.fail_repeatedly(10, 1, 0);
        assert_eq!(node.fail_repeatedly(10, 1, 1), 3);
    }
}
