//! Counters and histograms. They start at 0 with the member; `/metrics` adds the gauges of the
//! newest view.
//!
//! Every member counts all events of the cluster, so a change of the leader neither loses nor
//! repeats one. No label names a node or an operation.

pub mod error_history;
mod nodes;
mod operations;

use std::sync::Arc;

use kctl_protocol::proto::v1::StatusView;
use kctl_raft::Consensus;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::milestones;
use error_history::ErrorHistory;
use nodes::{NodeCounters, Tally};
use operations::OperationCounters;

/// Cheap to clone; all clones share their values.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    operations: OperationCounters,
    nodes: NodeCounters,
    catch_ups: Counter,
    pub webhook: WebhookCounters,
}

impl Counters {
    pub fn new(consensus: &Consensus) -> Self {
        Self {
            catch_ups: consensus.catch_ups(),
            ..Self::default()
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        self.operations.register(registry);
        self.nodes.register(registry);
        let help = "Times that this member asked the leader because of tokens that it did not know";
        registry.register("kctl_raft_catch_ups", help, self.catch_ups.clone());
        let help = "Events that this member posted to the webhook, or gave up on";
        registry.register("kctl_webhook_events", help, self.webhook.0.clone());
    }

    pub fn error_history(&self) -> &ErrorHistory {
        &self.nodes.history
    }

    /// Counts until the member shuts down. Cancel-safe.
    pub async fn run(self, consensus: Consensus, mut views: watch::Receiver<Arc<StatusView>>) {
        let operations = milestones::follow(&consensus, |operation, milestone| {
            self.operations.count(operation, milestone)
        });
        let nodes = async {
            let mut tally = Tally::new(self.nodes.clone());
            while views.changed().await.is_ok() {
                let view = views.borrow_and_update().clone();
                tally.count(&view);
            }
        };
        tokio::join!(operations, nodes);
    }
}

/// Events for the webhook by outcome.
#[derive(Clone, Debug)]
pub struct WebhookCounters(Family<[(&'static str, &'static str); 1], Counter>);

impl WebhookCounters {
    pub fn delivered(&self) -> Counter {
        self.0.get_or_create_owned(&[("outcome", "delivered")])
    }

    pub fn dropped(&self) -> Counter {
        self.0.get_or_create_owned(&[("outcome", "dropped")])
    }
}

impl Default for WebhookCounters {
    fn default() -> Self {
        let counters = Self(Family::default());
        // Create both series, so that they are exported from the start.
        counters.delivered();
        counters.dropped();
        counters
    }
}
