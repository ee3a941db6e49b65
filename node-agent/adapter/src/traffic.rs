//! Samples Kong's traffic. A sample holds what happened since the previous one.
//!
//! | Source | Gives | Module |
//! |---|---|---|
//! | The access log | Responses by route and status | `responses` |
//! | The stream proxy's log | Connections by route and status | `stream_proxy` |
//! | The error logs | Lua errors, crashes and failures of upstreams | `sampler` |
//! | `/status` | Requests in flight, and their total | `gauges` |
//! | `/metrics` | The responses that the access log lacks | `metrics` |
//!
//! `sampler` builds the sample, and `sources` decides which source counts the responses in it.

mod gauges;
mod listeners;
pub(crate) mod log_files;
mod metrics;
mod probe;
mod proxy_clients;
mod responses;
mod routes;
mod sampler;
mod sent_probes;
mod sources;
mod stream_proxy;

use async_trait::async_trait;
use kctl_kong::process::ProcessTree;
use kctl_protocol::probe::Probe;
use kctl_protocol::routes::RouteWatches;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{Pace, ProbeOutcome, RouteSets, Traffic, TrafficSample};
use parking_lot::Mutex;

use self::gauges::Gauges;
use self::routes::Routes;
pub(crate) use self::sampler::list_modules;
use self::sampler::{RawErrors, Sampler};
use crate::Kong;
use crate::health::database::look_for_outage;
use crate::node::KongNode;

/// The state of three tasks: one takes samples, one polls `/status`, and one reads Kong's routes.
/// The sampler also reads the other two fields. Code that holds several locks takes them in the
/// order of the fields.
#[derive(Debug, Default)]
pub(crate) struct TrafficState {
    sampler: Mutex<Sampler>,
    gauges: Mutex<Gauges>,
    routes: Mutex<Routes>,
}

impl TrafficState {
    /// Returns the sample, and apart from it the errors whose secrets are not masked yet. `None`
    /// while Kong does not run.
    fn take_sample(&self, node: &KongNode) -> Option<(TrafficSample, RawErrors)> {
        let prepared = node.read_prepared_cached().ok()?;
        let tree = ProcessTree::of(node.prefix()).filter(|tree| !tree.stopped)?;
        let mut sampler = self.sampler.lock();
        sampler.follow_workers(node, &prepared, &tree, &self.gauges);
        Some(sampler.sample(node, &prepared, tree, &self.gauges, &self.routes))
    }
}

#[async_trait]
impl Traffic for Kong {
    async fn read_gauges(&self, pace: Pace) {
        gauges::poll(&self.node, &self.traffic.gauges, pace).await;
    }

    async fn sample_traffic(&self) -> Option<TrafficSample> {
        let (mut sample, mut raw) = self.traffic.take_sample(&self.node)?;
        let secrets = &self.secrets;
        // Errors from before the agent's start, and the exits of plugin servers, may quote secrets.
        // Masking them uses only the secrets that the agent knows, so read Kong's first.
        if !raw.past.is_empty() || !raw.exited.is_empty() {
            secrets.read().await;
        }
        sample.errors = secrets.mask_errors(std::mem::take(&mut raw.uncaught)).await;
        sample.logged = secrets.mask_errors(std::mem::take(&mut raw.logged)).await;
        // The leader quotes the words that logged lines share, so these need a readable pattern.
        sample
            .logged
            .iter_mut()
            .for_each(|line| line.pattern = None);
        raw.add_exits_and_past(&mut sample);
        Some(sample)
    }

    async fn read_routes_for_history(&self) {
        routes::read_if_log_is_recent(&self.node, &self.traffic.routes).await;
    }

    async fn refresh_routes(&self, watches: &RouteWatches) {
        routes::read_if_due(&self.node, &self.traffic.routes, watches).await;
    }

    fn select_routes(&self, watches: &RouteWatches) -> RouteSets {
        self.traffic.routes.lock().select(watches)
    }

    fn database_outage(&self) -> Option<Failure> {
        self.node.database_outage.affecting_clients()
    }

    async fn check_database(&self) {
        look_for_outage(&self.node).await;
    }

    async fn probe(&self, probe: &Probe) -> ProbeOutcome {
        probe::send(&self.node, &self.posted, &self.traffic.sampler, probe).await
    }
}

impl Kong {
    /// Whether Kong's logs show the traffic from before the agent's start. Assumes so until the
    /// first sample has read them.
    pub fn has_traffic_history(&self) -> bool {
        !self.traffic.sampler.lock().lacks_history
    }
}
