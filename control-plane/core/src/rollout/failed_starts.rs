//! Containers whose Kong did not start because of a plugin.
//!
//! Such a container is no node, so the leader never learns of its deletion. But its supervisor starts it again, and each start reports.
//! So a report counts until the next one is overdue, and a new leader needs no copy.

use std::collections::BTreeMap;

use kctl_shared::digest::Digest;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;

/// How long the first report counts.
const SHORTEST_MS: u64 = 120_000;
/// Kubernetes pauses for at most five minutes between two starts.
const LONGEST_MS: u64 = 360_000;
/// The oldest reports make room for new ones.
const MOST: usize = 256;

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
pub struct FailedStarts(BTreeMap<NodeId, Series>);

/// The failed starts of one container.
#[derive(Clone, Debug, PartialEq)]
struct Series {
    latest: FailedStart,
    first_at: Timestamp,
    latest_at: Timestamp,
}

impl FailedStarts {
    pub fn record(&mut self, node: NodeId, latest: FailedStart, now: Timestamp) {
        self.0
            .retain(|_, series| now.since(series.latest_at) < LONGEST_MS);
        let first_at = self.0.get(&node).map_or(now, |series| series.first_at);
        self.0.insert(
            node,
            Series {
                latest,
                first_at,
                latest_at: now,
            },
        );

        let oldest = self
            .0
            .iter()
            .min_by_key(|(_, series)| series.latest_at)
            .filter(|_| self.0.len() > MOST);
        if let Some(node) = oldest.map(|(node, _)| node.clone()) {
            self.clear(&node);
        }
    }

    pub fn clear(&mut self, node: &NodeId) {
        self.0.remove(node);
    }

    /// Those of containers that probably still try. Supervisors double their pause, so it is about as long as all earlier ones.
    pub fn current(&self, now: Timestamp) -> impl Iterator<Item = (&NodeId, &FailedStart)> {
        let counts = move |series: &Series| {
            let pause = SHORTEST_MS + series.latest_at.since(series.first_at);
            now.since(series.latest_at) < pause.min(LONGEST_MS)
        };
        self.0
            .iter()
            .filter(move |(_, series)| counts(series))
            .map(|(node, series)| (node, &series.latest))
    }
}

#[cfg(test)]
mod tests {
    use kctl_shared::codes::Code;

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
        for pause in [10, 20, 40, 80, 160, 300, 300] {
            record(&mut starts, "pod", second);
            second += pause + 20;
            assert_eq!(
                starts.current(Timestamp(second * 1000)).count(),
                1,
                "after a pause of {pause} s"
            );
        }
        assert_eq!(starts.current(Timestamp((second + 40) * 1000)).count(), 0);
    }

    #[test]
    fn the_newest_reports_displace_the_oldest() {
        let mut starts = FailedStarts::default();
        (0..=MOST).for_each(|n| record(&mut starts, &format!("pod-{n}"), u64::from(n > 0)));

        let nodes: Vec<_> = starts
            .current(Timestamp(1000))
            .map(|(node, _)| node.as_str())
            .collect();
        assert!(nodes.len() == MOST);
        assert!(!nodes.contains(&"pod-0"));
    }
}
