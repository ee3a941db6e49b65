//! Measures a simulated node's traffic with the product's recorder, as the agent's monitor does.

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::routes::{RouteSet, RouteWatches};
use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::TrafficReport;
use kctl_reconcile::gateway::TrafficSample;
use kctl_reconcile::reconcile::NodeObservation;
use kctl_reconcile::traffic::recorder::TrafficRecorder;

use crate::machine::Machine;

#[derive(Debug)]
pub struct Monitor {
    pub recorder: TrafficRecorder,
    /// By the keys of the watches.
    routes: BTreeMap<String, Arc<RouteSet>>,
    /// What the leader has asked for.
    route_watches: RouteWatches,
    /// How far the log was read; `None` before the first sample.
    position: Option<usize>,
}

impl Monitor {
    pub fn new(now: Timestamp) -> Self {
        Self {
            recorder: TrafficRecorder::new(now),
            routes: BTreeMap::new(),
            route_watches: RouteWatches::new(),
            position: None,
        }
    }

    pub fn watch_routes(&mut self, watches: RouteWatches, now: Timestamp) {
        if self.route_watches != watches {
            self.route_watches.clone_from(&watches);
            self.recorder.routes.watch(watches, now);
        }
    }

    /// Runs beside the agent's loop, once that has had its first turn.
    pub fn record_sample(&mut self, machine: &Machine, now: Timestamp) {
        if !self.recorder.is_first_turn()
            && let Some(sample) = self.take_sample(machine)
        {
            self.recorder.record(sample, now);
        }
    }

    /// Returns the report for the leader.
    pub fn on_turn(
        &mut self,
        spec: Option<&NodeSpec>,
        observed: &NodeObservation,
        machine: &Machine,
        now: Timestamp,
    ) -> Option<TrafficReport> {
        let needs_sample = self.recorder.needs_sample();
        let sample = needs_sample.then(|| self.take_sample(machine)).flatten();
        self.recorder.on_turn(spec, observed, sample, now);
        let clients = machine.clients.as_ref()?;
        let watches = self.recorder.routes.list_wanted().into_iter();
        let sets = watches.map(|(key, selector)| {
            let select = || Arc::new(clients.select_routes(&selector));
            let routes = self.routes.entry(key.clone()).or_insert_with(select);
            (key, Ok(routes.clone()))
        });
        self.recorder.routes.set_routes(sets.collect());
        self.recorder.update_report(now);

        let mut report = self.recorder.report()?;
        // The clients' requests run the plugin, whichever entities Kong has.
        for watch in report.watches.values_mut() {
            watch.configured = true;
        }
        Some(report)
    }

    fn take_sample(&mut self, machine: &Machine) -> Option<TrafficSample> {
        if !machine.kong.is_up {
            self.recorder.note_missing_sample();
            return None;
        }
        Some(
            machine
                .clients
                .as_ref()?
                .take_sample(&mut self.position, machine.worker),
        )
    }
}
