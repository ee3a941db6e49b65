//! Adds the connections of the stream proxy to a traffic sample. Each counts like a request.
//!
//! Their only source is the stream proxy's log: nginx's request counter leaves them out.

use kctl_kong::logs::access_log::Buffering;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::TrafficSample;
use kctl_reconcile::traffic::responses::upstream_failures::ResponseSource;

use super::{Inputs, Sources};
use crate::traffic::stream_proxy::Connections;

impl Sources {
    /// Estimates when buffered connections ended, and marks the 5xx that upstreams have caused.
    pub(super) fn take_connections(&mut self, inputs: &mut Inputs, now: Timestamp) -> Connections {
        let mut connections = std::mem::take(&mut inputs.connections);
        let batches = &mut connections.lines.batches;
        if connections.buffering != Buffering::None {
            let estimate = self
                .reloads
                .estimate_period(connections.buffering.max_delay_ms());
            for batch in batches.iter_mut() {
                batch.period = batch.period.or(estimate);
            }
        }
        // The error log names no route for a connection, so these failures fit any stream route.
        let failures = &mut self.failures_for_connections;
        failures.explain(batches, ResponseSource::Log, inputs.failures.as_ref());
        failures.expire(connections.buffering.max_delay_ms(), now);
        connections
    }

    pub(super) fn add_connections(&self, connections: Connections, sample: &mut TrafficSample) {
        let lines = connections.lines;
        sample.is_counted |= lines.responses > 0;
        sample.counts.requests += lines.responses;
        sample.counts += self.sum_statuses(&lines.batches);
        self.add_batches(lines.batches, sample);
    }
}
