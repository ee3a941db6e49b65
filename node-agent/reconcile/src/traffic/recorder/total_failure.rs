//! Finds a watched release or revision that fails all its requests, so that an agent without a
//! leader can take it back.
//!
//! This is the only harm that an agent judges itself. It has no other nodes to compare with, so it
//! acts only if nearly all requests have failed since it began to watch the release, and most did
//! not fail before the reload.

use kctl_protocol::codes::Code;
use kctl_protocol::plural::count;
use kctl_protocol::routes::SpanSeries;
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, JUST_BEFORE_MS};
use kctl_protocol::traffic::WATCH_MS;

use super::TrafficRecorder;

/// Fewer errors may be chance.
const MIN_ERRORS: u64 = 5;
/// Old workers still finish some requests, so one success in this many errors refutes nothing.
const ERRORS_PER_LATE_SUCCESS: u64 = 20;
/// Workers get a revision with a delay, so only the newest answers tell of it.
const RECENT_MS: u64 = 8_000;

impl TrafficRecorder {
    /// Finds the failure of a release that `spec` lets the agent roll back. `loaded_at` is when the
    /// agent last reloaded Kong.
    pub fn find_total_failure(
        &self,
        spec: &NodeSpec,
        loaded_at: Timestamp,
        now: Timestamp,
    ) -> Option<Failure> {
        spec.may_roll_back.iter().find_map(|plugin| {
            let started_at = self.watches.get(plugin)?.started_at;
            // An agent that has just started needs this time to find the leader.
            if now.since(started_at) < WATCH_MS {
                return None;
            }
            let plugin_spec = spec.plugins.get(plugin)?;
            let errors = self
                .list_counts(plugin_spec.operation.as_str(), loaded_at, started_at)
                .into_iter()
                .find_map(|(before, since)| count_errors_if_total(before, since))?;
            let message = format!(
                "with {plugin} {}, clients got {} with 5xx and no leader answered, \
                 so the agent rolled back",
                plugin_spec.enabled.as_ref()?.version,
                count(errors, "answer"),
            );
            Some(Failure::new(Code::ERRORS_ROSE, message))
        })
    }

    /// Counts the 5xx of the last seconds, if all requests have failed on a route of the revision
    /// that `key` names, and did not before its write. Errors of upstreams do not count.
    pub fn count_total_failure(
        &self,
        key: &str,
        written_at: Timestamp,
        now: Timestamp,
    ) -> Option<u64> {
        let routes = self.routes.report().watches.get(key)?;
        let mut series = vec![&routes.total];
        series.extend(routes.listed.values().map(|route| &route.series));
        if routes.unknown.is_some() {
            series = vec![&self.routes.report().all];
        }
        series.into_iter().find_map(|series| {
            let before = |ms| series.between(written_at.minus_ms(ms)..written_at).into();
            let recent = series.since(now.minus_ms(RECENT_MS).max(written_at));
            let since = Counts {
                server_errors: recent.own_errors().into(),
                ..recent.into()
            };
            // An earlier change may have broken the route a moment before.
            count_errors_if_total(before(JUST_BEFORE_MS), since)?;
            count_errors_if_total(before(WATCH_MS), since)
        })
    }

    /// Lists the counts before the reload and those since the watch began: for the whole node, for
    /// all routes that `operation` affects, and for each of these routes.
    fn list_counts(
        &self,
        operation: &str,
        loaded_at: Timestamp,
        started_at: Timestamp,
    ) -> Vec<(Counts, Counts)> {
        let timeline = &self.next_report.timeline;
        let history = timeline.ending_at(timeline.until);
        let node_before = history.up_to(loaded_at).last(WATCH_MS);
        let mut counts = vec![(node_before, history.since(started_at))];
        let split = |series: &SpanSeries| {
            let before = series.between(loaded_at.minus_ms(WATCH_MS)..loaded_at);
            (before.into(), series.since(started_at).into())
        };
        if let Some(routes) = self.routes.report().watches.get(operation) {
            counts.push(split(&routes.total));
            counts.extend(routes.listed.values().map(|route| split(&route.series)));
        }
        counts
    }
}

/// The number of 5xx `since` the watch began, if they are a new and total failure.
fn count_errors_if_total(before: Counts, since: Counts) -> Option<u64> {
    let has_failed_before = before.server_errors > before.successes;
    let fails_all =
        since.server_errors >= MIN_ERRORS.max(since.successes * ERRORS_PER_LATE_SUCCESS);
    (fails_all && !has_failed_before).then_some(since.server_errors)
}
