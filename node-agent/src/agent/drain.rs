//! Takes the node out of its load balancer before Kong is briefly unavailable, and brings it back afterwards.
//!
//! Draining is an action of the reconciler. `DrainState` in the ledger is durable, so an agent that is killed between
//! drain and undrain still brings its node back. A drained node is not verified.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{Failure, Grant};

use super::Agent;
use crate::hooks::{Hook, Hooks};
use crate::reconcile::DrainState;

/// Pause before a failed hook runs again.
const REST: Duration = Duration::from_secs(5);

/// The configured hooks for the load balancer, and their last failure.
#[derive(Debug, Default)]
pub struct Balancer {
    hooks: Option<Hooks>,
    failed: Option<(Instant, Failure)>,
}

impl Balancer {
    pub fn new(hooks: Option<Hooks>) -> Self {
        Self {
            hooks,
            failed: None,
        }
    }

    /// The last failure, while the hook pauses.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.failed
            .as_ref()
            .filter(|(at, _)| at.elapsed() < REST)
            .map(|(_, failure)| failure.clone())
    }

    async fn run(&mut self, hook: Hook, node: Option<&NodeId>) -> Result<(), Failure> {
        let Some(hooks) = &self.hooks else {
            return Ok(());
        };
        let ran = hooks.run(hook, node).await;
        self.failed = ran.clone().err().map(|failure| {
            tracing::warn!(%failure, "hook failed");
            (Instant::now(), failure)
        });
        ran
    }
}

impl Agent {
    /// Drains the node. If that fails, nothing is changed and the plugins keep waiting for their reload.
    pub(super) async fn drain(&mut self, plugins: &BTreeMap<PluginName, Grant>) {
        self.ledger
            .update("ledger.draining", |r| r.traffic = DrainState::Unsure);
        match self
            .balancer
            .run(Hook::Drain, self.ledger.record().node.as_ref())
            .await
        {
            Ok(()) => self
                .ledger
                .update("ledger.drained", |r| r.traffic = DrainState::Out),
            Err(failure) => self.hold(plugins, &failure),
        }
    }

    pub(super) async fn undrain(&mut self) {
        self.ledger
            .update("ledger.undraining", |r| r.traffic = DrainState::Unsure);
        if self
            .balancer
            .run(Hook::Undrain, self.ledger.record().node.as_ref())
            .await
            .is_ok()
        {
            self.ledger
                .update("ledger.undrained", |r| r.traffic = DrainState::In);
        }
    }
}
