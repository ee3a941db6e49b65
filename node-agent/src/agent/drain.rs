//! Takes the node out of its load balancer before Kong is briefly unavailable, and brings it back
//! afterwards.
//!
//! The user configures a command for each direction, in `[hooks]`. The [`DrainState`] is kept in
//! the field `traffic` of the *ledger*, the agent's state file. So an agent that is killed between
//! drain and undrain still brings its node back. A label such as `"ledger.drained"` names a write
//! for the tests that inject faults.

use std::time::{Duration, Instant};

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_reconcile::action::Grants;
use kctl_reconcile::reconcile::DrainState;

use super::Agent;
use crate::hooks::{Hook, Hooks};

/// Pause before a failed hook runs again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The configured hooks for the load balancer, and their last failure.
#[derive(Debug, Default)]
pub struct Balancer {
    hooks: Option<Hooks>,
    /// The failure of the last hook that ran, with its time.
    last_failure: Option<(Instant, Failure)>,
}

impl Balancer {
    pub fn new(hooks: Option<Hooks>) -> Self {
        Self {
            hooks,
            last_failure: None,
        }
    }

    /// The last failure, for [`RETRY_PAUSE`] after it. Meanwhile the main loop runs no hook.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.last_failure
            .as_ref()
            .filter(|(at, _)| at.elapsed() < RETRY_PAUSE)
            .map(|(_, failure)| failure.clone())
    }

    async fn run(&mut self, hook: Hook, node: Option<&NodeId>) -> Result<(), Failure> {
        let Some(hooks) = &self.hooks else {
            return Ok(());
        };
        let outcome = hooks.run(hook, node).await;
        self.last_failure = None;
        if let Err(failure) = &outcome {
            tracing::warn!(%failure, "hook failed");
            self.last_failure = Some((Instant::now(), failure.clone()));
        }
        outcome
    }
}

impl Agent {
    /// Drains the node before the reload that changes `plugins`. If that fails, their change is
    /// retried later.
    pub(super) async fn drain(&mut self, plugins: &Grants) {
        // Write this first: after a crash during the hook, the node may be in either state.
        let recorded = self.ledger.try_update("ledger.draining", |record| {
            record.traffic = DrainState::Unsure
        });
        if let Err(failure) = recorded {
            return self.retry_all_later(plugins, &failure);
        }
        let node = self.ledger.record().node.as_ref();
        match self.balancer.run(Hook::Drain, node).await {
            Ok(()) => self
                .ledger
                .update("ledger.drained", |record| record.traffic = DrainState::Out),
            Err(failure) => self.retry_all_later(plugins, &failure),
        }
    }

    /// Brings the node back. After a failure the state stays `Unsure`, so the main loop retries.
    pub(super) async fn undrain(&mut self) {
        // Unlike a drain, this goes on even if the disk is full, because it restores service.
        self.ledger.update("ledger.undraining", |record| {
            record.traffic = DrainState::Unsure
        });
        let node = self.ledger.record().node.as_ref();
        if self.balancer.run(Hook::Undrain, node).await.is_ok() {
            self.ledger
                .update("ledger.undrained", |record| record.traffic = DrainState::In);
        }
    }
}
