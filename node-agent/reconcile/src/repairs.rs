//! Limits the reloads with which the agent repairs a node by itself (invariant I21 in
//! invariants.md).
//!
//! A repair reloads Kong with the plugins that it has run before. Every reload can cost requests,
//! so after three of them the agent stops and leaves the cause to a person. The count is reset
//! after five minutes without a fault, and by a new grant: the leader's permission for a change.
//!
//! The agent's loop calls [`RepairBudget::update`] after each observation of the node, and
//! [`RepairBudget::record_action`] before each action.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Grant, KongState, NodeSpec};
use kctl_protocol::time::Timestamp;

use crate::action::Action;
use crate::reconcile::{NodeObservation, PluginOnNode};

const MAX_RELOADS: u64 = 3;
/// A node is cured when it has needed no repair for this long. One good observation is not enough,
/// because a reload may hide a fault for a while.
const CURED_AFTER_MS: u64 = 5 * 60_000;

#[derive(Debug, Default)]
pub struct RepairBudget {
    /// Reloads by repairs since the node was last cured, or got a new grant.
    used_reloads: u64,
    /// Kong's total of reloads when the last repair began, until the next observation.
    reloads_before_repair: Option<u64>,
    last_fault_at: Timestamp,
    /// Whether Kong lacked its database at the last observation.
    lacked_database: bool,
    /// The newest grant in the node's desired state (its spec). An operation and
    /// `kctl node reconcile` bring a newer one.
    grant: Option<Grant>,
}

impl RepairBudget {
    /// If `action` is a repair, remembers how many reloads Kong has had before it.
    pub fn record_action(&mut self, action: &Action, observed: &NodeObservation) {
        let is_repair = match action {
            Action::RollBack => true,
            // A reload with the same plugins that the agent last verified in Kong.
            Action::Enact { wanted, .. } => wanted.listed == observed.proven.listed,
            _ => false,
        };
        self.reloads_before_repair = is_repair.then_some(observed.kong.facts.reloads);
    }

    /// Updates the count of reloads. Returns `REPAIR_STOPPED` if the node needs a repair but has
    /// used up its reloads. `proof_failure` says why Kong does not run the expected plugins.
    pub fn update(
        &mut self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        proof_failure: Option<Failure>,
        now: Timestamp,
    ) -> Option<Failure> {
        self.count_reloads_of_last_repair(observed);

        let fault = spec.and_then(|spec| describe_fault(spec, observed, proof_failure));
        if fault.is_some() {
            self.last_fault_at = now;
        }
        self.reset_if_cured_or_newly_granted(spec, now);

        // A node without a fault needs no repair.
        let fault = fault?;
        let has_reloads_left = self.used_reloads < MAX_RELOADS;
        let is_kong_running = observed.kong.facts.state == KongState::Running;
        // The limit protects requests, and a Kong that does not run serves none.
        if has_reloads_left || !is_kong_running {
            return None;
        }
        let message = format!(
            "the agent stopped reloading Kong, because {MAX_RELOADS} reloads did not cure \
             this: {fault}"
        );
        Some(Failure::new(Code::REPAIR_STOPPED, message))
    }

    fn reset_if_cured_or_newly_granted(&mut self, spec: Option<&NodeSpec>, now: Timestamp) {
        let grant = spec.and_then(|spec| spec.plugins.values().map(|plugin| plugin.grant).max());
        let has_new_grant = self.grant != grant;
        self.grant = grant;
        if has_new_grant || now.since(self.last_fault_at) > CURED_AFTER_MS {
            self.used_reloads = 0;
        }
    }

    /// Adds the reloads of the repair that has just ended, if there was one. A repair during which
    /// Kong lost its database could not succeed, so it does not count. One that began during the
    /// outage does count, so that the limit also holds in a long outage.
    fn count_reloads_of_last_repair(&mut self, observed: &NodeObservation) {
        let kong = &observed.kong;
        let lacks_database = kong
            .trouble
            .as_ref()
            .is_some_and(|why| why.code == Code::DATABASE_UNREACHABLE);
        let has_just_lost_database = lacks_database && !self.lacked_database;
        self.lacked_database = lacks_database;

        let Some(reloads_before) = self.reloads_before_repair.take() else {
            return;
        };
        if !has_just_lost_database {
            self.used_reloads += kong.facts.reloads.saturating_sub(reloads_before);
        }
    }
}

/// Describes why the node needs a repair; `None` if it needs none.
fn describe_fault(
    spec: &NodeSpec,
    observed: &NodeObservation,
    proof_failure: Option<Failure>,
) -> Option<String> {
    let broken_plugin = spec
        .plugins
        .iter()
        .find(|(plugin, desired)| PluginOnNode::new(plugin, desired, observed).needs_repair());
    if broken_plugin.is_none() && !observed.rollback_due {
        return None;
    }
    if let Some(failure) = proof_failure {
        return Some(failure.message);
    }
    let Some((plugin, _)) = broken_plugin else {
        // No plugin is broken, so the failed reload is the only fault.
        return Some("the previous configuration is not restored".into());
    };
    Some(if observed.tainted.contains(plugin) {
        format!("something keeps changing the files of {plugin}")
    } else {
        format!("Kong's configuration does not stay as it should be for {plugin}")
    })
}

#[cfg(test)]
mod tests {
    use kctl_protocol::digest::Digest;
    use kctl_protocol::name::PluginName;
    use kctl_protocol::spec::ReleaseRef;

    use super::*;
    use crate::attempts::Attempts;
    use crate::gateway::Preflight;

    /// A fault that comes back after each repair.
    #[derive(Clone, Copy)]
    struct RecurringFault {
        times: usize,
        pause_ms: u64,
        reloads_per_repair: u64,
    }

    struct Node {
        repairs: RepairBudget,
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
                repairs: RepairBudget::default(),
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
                    .update(Some(&self.spec), &self.observed, proof_failure, self.now);
        }

        /// Lets the fault occur and the agent repair it. Returns all reloads so far.
        fn fail_repeatedly(&mut self, fault: RecurringFault) -> u64 {
            for _ in 0..fault.times {
                self.now = self.now.plus_ms(fault.pause_ms);
                self.observe(None);
                self.observe(Some(Failure::new(Code::ADMIN_API_BROKEN, "500")));
                for action in crate::reconcile::reconcile(
                    &self.spec,
                    &self.observed,
                    &self.attempts,
                    self.now,
                ) {
                    self.repairs.record_action(&action, &self.observed);
                    self.observed.kong.facts.reloads += fault.reloads_per_repair;
                }
            }
            self.observed.kong.facts.reloads
        }
    }

    #[test]
    fn a_fault_that_returns_gets_three_reloads_for_each_grant() {
        let mut node = Node::new();
        let every_minute = RecurringFault {
            times: 100,
            pause_ms: 60_000,
            reloads_per_repair: 1,
        };
        assert_eq!(node.fail_repeatedly(every_minute), 3);
        let reason = node.observed.repairs_stopped.as_ref().unwrap();
        assert!(reason.message.ends_with("cure this: 500"));

        // A new grant allows three more.
        node.spec
            .plugins
            .values_mut()
            .for_each(|plugin| plugin.grant.index += 1);
        assert_eq!(node.fail_repeatedly(every_minute), 6);
    }

    #[test]
    fn rare_faults_are_always_repaired() {
        let rare = RecurringFault {
            times: 10,
            pause_ms: CURED_AFTER_MS + 1,
            reloads_per_repair: 1,
        };
        assert_eq!(Node::new().fail_repeatedly(rare), 10);
    }

    #[test]
    fn tries_without_a_reload_do_not_count() {
        let mut node = Node::new();
        let mut fault = RecurringFault {
            times: 10,
            pause_ms: 1,
            reloads_per_repair: 0,
        };
        node.fail_repeatedly(fault);

        // All three reloads are still available.
        fault.reloads_per_repair = 1;
        assert_eq!(node.fail_repeatedly(fault), 3);
    }
}
