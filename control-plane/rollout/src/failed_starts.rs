//! Remembers, in the leader's memory, the containers whose Kong did not start because of a plugin.
//!
//! Such a container never registers as a node, so the leader does not learn when it is deleted. But
//! as long as it exists, its supervisor restarts it, and each failed start sends a report. So a
//! report expires when the next one is overdue. For the same reason, reports are not replicated: a
//! new leader soon gets its own.

use std::collections::BTreeMap;

use kctl_protocol::digest::Digest;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;

/// How long the first report counts.
const MIN_VALIDITY_MS: u64 = 120_000;
/// How long a report counts at most. Kubernetes pauses for at most five minutes between two starts.
const MAX_VALIDITY_MS: u64 = 360_000;
/// Beyond this many containers, the oldest report makes room for a new one.
const MAX_CONTAINERS: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedStart {
    pub group: GroupName,
    /// Empty if unknown.
    pub kong_version: String,
    pub plugin: String,
    /// `None` if the plugin is not kctl's.
    pub release: Option<Digest>,
    pub failure: Failure,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct FailedStarts {
    by_node: BTreeMap<NodeId, Series>,
}

/// The failed starts of one container.
#[derive(Clone, Debug, PartialEq)]
struct Series {
    latest: FailedStart,
    first_at: Timestamp,
    latest_at: Timestamp,
}

impl Series {
    /// Whether the container should have started again by now. Supervisors double the pause after
    /// each failure, so the next pause is about as long as the whole series so far.
    fn is_next_start_overdue(&self, now: Timestamp) -> bool {
        let pause_ms = MIN_VALIDITY_MS + self.latest_at.since(self.first_at);
        now.since(self.latest_at) >= pause_ms.min(MAX_VALIDITY_MS)
    }
}

impl FailedStarts {
    /// Notes a failed start, and forgets the containers that have stopped reporting.
    pub fn record(&mut self, node: NodeId, latest: FailedStart, now: Timestamp) {
        self.by_node
            .retain(|_, series| now.since(series.latest_at) < MAX_VALIDITY_MS);
        let first_at = self
            .by_node
            .get(&node)
            .map_or(now, |series| series.first_at);
        let series = Series {
            latest,
            first_at,
            latest_at: now,
        };
        self.by_node.insert(node, series);

        if self.by_node.len() <= MAX_CONTAINERS {
            return;
        }
        let oldest = self
            .by_node
            .iter()
            .min_by_key(|(_, series)| series.latest_at);
        if let Some(node) = oldest.map(|(node, _)| node.clone()) {
            self.clear(&node);
        }
    }

    pub fn clear(&mut self, node: &NodeId) {
        self.by_node.remove(node);
    }

    /// The latest failed start of each container that probably still tries to start.
    pub fn current(&self, now: Timestamp) -> impl Iterator<Item = (&NodeId, &FailedStart)> {
        self.by_node
            .iter()
            .filter(move |(_, series)| !series.is_next_start_overdue(now))
            .map(|(node, series)| (node, &series.latest))
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::codes::Code;

    use super::*;

    fn record(starts: &mut FailedStarts, node: &str, second: u64) {
        let start = FailedStart {
            group: GroupName::parse("default").unwrap(),
            kong_version: "3.9.1".into(),
            plugin: "tracer".into(),
            release: None,
            failure: Failure::new(Code::MISSING_DEPENDENCY, "not found"),
        };
        starts.record(
            NodeId::parse(node).unwrap(),
            start,
            Timestamp(second * 1000),
        );
    }

    #[test]
    fn a_crash_loop_is_shown_without_a_gap_and_not_for_long_after_its_end() {
        let mut starts = FailedStarts::default();
        let mut second = 0;
        // The pauses of Kubernetes, in seconds. Each start takes 20 seconds more until it fails.
        for pause in [10, 20, 40, 80, 160, 300, 300] {
            record(&mut starts, "pod", second);
            second += pause + 20;
            assert_eq!(
                starts.current(Timestamp(second * 1000)).count(),
                1,
                "after a pause of {pause} s"
            );
        }

        // Six minutes after the last report.
        assert_eq!(starts.current(Timestamp((second + 40) * 1000)).count(), 0);
    }

    #[test]
    fn the_newest_reports_displace_the_oldest() {
        let mut starts = FailedStarts::default();
        record(&mut starts, "pod-0", 0);
        for n in 1..=MAX_CONTAINERS {
            record(&mut starts, &format!("pod-{n}"), 1);
        }

        let nodes: Vec<_> = starts
            .current(Timestamp(1000))
            .map(|(node, _)| node.as_str())
            .collect();
        assert_eq!(nodes.len(), MAX_CONTAINERS);
        assert!(!nodes.contains(&"pod-0"));
    }
}
