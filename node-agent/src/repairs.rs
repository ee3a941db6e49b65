//! Limits the reloads with which the agent repairs a node by itself (I21).
//!
//! A *repair* loads the proven plugins again. Every reload can cost requests, and a cause that three of them did not cure needs a
//! person.
#![deny(clippy::disallowed_methods)]

use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, Grant, KongState, NodeSpec};
use kctl_shared::time::Timestamp;

use crate::action::Action;
use crate::reconcile::{self, NodeObservation};

const MOST_RELOADS: u64 = 3;
/// A node is cured when it has needed no repair for this long. A fault may pause after each reload.
const CURED_AFTER_MS: u64 = 5 * 60_000;

#[derive(Debug, Default)]
pub struct Repairs {
    /// Reloads since the node was last cured.
    reloads: u64,
    /// The gateway's count of reloads when the last repair began, until the next observation.
    begun_at: Option<u64>,
    faulty_at: Timestamp,
    /// At the last observation.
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
        self.begun_at = is_repair.then_some(observed.kong.facts.reloads);
    }

    /// Notes an observation. `unproven` says why its proof does not hold. Returns the reason if the node needs a repair, but may
    /// not be reloaded for it any more.
    pub fn observe(
        &mut self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        unproven: Option<Failure>,
        now: Timestamp,
    ) -> Option<Failure> {
        let facts = &observed.kong.facts;
        let reloads = self
            .begun_at
            .take()
            .map_or(0, |before| facts.reloads.saturating_sub(before));
        // A reload during which the database went away has not had its chance.
        let lacks_database = observed
            .kong
            .trouble
            .as_ref()
            .is_some_and(|why| why.code == Code::DATABASE_UNREACHABLE);
        if !lacks_database || self.lacked_database {
            self.reloads += reloads;
        }
        self.lacked_database = lacks_database;

        let grant = spec.and_then(|spec| spec.plugins.values().map(|plugin| plugin.grant).max());
        let fault = spec.and_then(|spec| fault(spec, observed, unproven));
        if fault.is_some() {
            self.faulty_at = now;
        }
        if std::mem::replace(&mut self.grant, grant) != grant
            || now.since(self.faulty_at) > CURED_AFTER_MS
        {
            self.reloads = 0;
        }

        let fault =
            fault.filter(|_| self.reloads >= MOST_RELOADS && facts.state == KongState::Running)?;
        let message = format!(
            "the agent stopped reloading Kong, because {MOST_RELOADS} reloads did not cure this: {fault}"
        );
        Some(Failure::new(Code::REPAIR_STOPPED, message))
    }
}

/// What a repair would have to cure.
fn fault(spec: &NodeSpec, observed: &NodeObservation, unproven: Option<Failure>) -> Option<String> {
    let plugin = spec
        .plugins
        .iter()
        .find(|(plugin, spec)| reconcile::needs_repair(plugin, spec, observed));
    let plugin = plugin.map(|(plugin, _)| plugin);
    if plugin.is_none() && !observed.rollback_due {
        return None;
    }
    Some(match (unproven, plugin) {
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
            let (plugin, release): (PluginName, _) = (
                "hello".parse().unwrap(),
                ReleaseRef::new("1.0.0", Digest::of(b"")),
            );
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

        fn see(&mut self, proof_holds: bool) {
            self.observed.proof_holds = proof_holds;
            let unproven = (!proof_holds).then(|| Failure::new(Code::ADMIN_API_BROKEN, "500"));
            self.observed.repairs_stopped =
                self.repairs
                    .observe(Some(&self.spec), &self.observed, unproven, self.now);
        }

        /// Loses its proof `times` times, `pause_ms` apart. Each repair takes `reloads`. Returns all reloads so far.
        fn relapse(&mut self, times: usize, pause_ms: u64, reloads: u64) -> u64 {
            for _ in 0..times {
                self.now = self.now.plus_ms(pause_ms);
                self.see(true);
                self.see(false);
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
        assert_eq!(node.relapse(100, 60_000, 1), 3);
        assert!(
            node.observed
                .repairs_stopped
                .as_ref()
                .unwrap()
                .message
                .ends_with("cure this: 500")
        );

        node.spec
            .plugins
            .values_mut()
            .for_each(|plugin| plugin.grant.index += 1);
        assert_eq!(node.relapse(100, 60_000, 1), 6);
    }

    #[test]
    fn rare_faults_are_always_repaired() {
        assert_eq!(Node::new().relapse(10, CURED_AFTER_MS + 1, 1), 10);
    }

    #[test]
    fn tries_without_a_reload_do_not_count() {
        let mut node = Node::new();
        node.relapse(10, 1, 0);
        assert_eq!(node.relapse(10, 1, 1), 3);
    }
}
