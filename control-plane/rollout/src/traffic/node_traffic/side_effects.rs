//! Finds uncaught errors that other plugins began to throw on a node with a change.
//!
//! The agent reports a series of occurrences of one error by its first and its latest time. `peers`
//! are nodes with traffic that did not get the change. A node's `history` has its counts of
//! requests and errors in slices of time, up to its latest report (`until`).

use std::ops::Range;

use kctl_protocol::name::GroupName;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::JUST_BEFORE_MS;
use kctl_protocol::traffic::LuaError;
use kctl_state::state::model::ClusterState;

use super::{NodeTraffic, QUIET_MS};
use crate::traffic::verdict;
use crate::traffic::verdict::finding::{Certainty, Harm, Patience, TrafficFinding};
use crate::traffic::verdict::routes::TestedRequests;
use crate::traffic::{lua_errors, reverts};

/// How long peers get to show the same error.
const PEER_ERROR_DELAY_MS: u64 = 1_000;
/// How long the errors of a change may go on after it was reverted.
const AFTERMATH_MS: u64 = 15_000;

/// The occurrences of an error that has not ended, on the leader's clock.
#[derive(Clone, Copy)]
struct ErrorSeries {
    first: Timestamp,
    latest: Timestamp,
    /// When the node last served requests without this error, in the middle of the series.
    paused_at: Option<Timestamp>,
}

impl NodeTraffic<'_> {
    /// Finds the most frequent error that began with the change, and that no peer has. It must have
    /// gone on after `uncounted`, which begins with the change.
    pub(in crate::traffic) fn find_new_lua_error(
        &self,
        state: &ClusterState,
        group: &GroupName,
        uncounted: Range<Timestamp>,
        peers: &[Self],
    ) -> Option<TrafficFinding> {
        let changed_at = uncounted.start;
        let error = self
            .report
            .errors
            .iter()
            .filter(|error| lua_errors::has_plugin(error))
            // An operation on the faulty release itself deals with that release's errors.
            .filter(|error| !lua_errors::has_own_operation(state, group, error))
            .filter(|error| self.is_new_error(state, error, changed_at))
            .filter(|error| self.has_logged_since(error, uncounted.end))
            .filter(|error| {
                !peers
                    .iter()
                    .any(|peer| peer.has_same_error(error, changed_at))
            })
            .max_by_key(|error| error.count)?;

        // After a fix, requests that used to fail early reach other plugins and their errors.
        if verdict::has_success_rate_risen(self.history, changed_at) {
            return None;
        }

        // The finding is clear only once every peer has had time to report the same error.
        let began_at = self.series(error)?.first.max(changed_at);
        let due_on_peers = began_at.plus_ms(PEER_ERROR_DELAY_MS);
        let certainty = if peers.iter().all(|peer| peer.history.until >= due_on_peers) {
            Certainty::Clear
        } else {
            Certainty::Suspected
        };
        let figures = format!(
            "{} began to throw errors: {}",
            error.plugin,
            error.message()
        );
        Some(TrafficFinding {
            harm: Harm::Throws,
            certainty,
            // A mere suspicion extends the watch only briefly, up to `WATCH_MS`.
            patience: Patience::OfNode,
            // This field is only for a rise of 4xx.
            tested: TestedRequests::Node,
            figures,
        })
    }

    /// Whether the error began with the change.
    ///
    /// Occurrences during an earlier change that was reverted do not make it an old error.
    /// Otherwise the second try of a harmful change would pass.
    fn is_new_error(&self, state: &ClusterState, error: &LuaError, changed_at: Timestamp) -> bool {
        let Some(series) = self.series(error) else {
            return false;
        };
        let began_before_change = series.first < changed_at;
        if began_before_change && !self.has_resumed_after_revert(state, series, changed_at) {
            return false;
        }

        // The present series belongs to the change. But the error may have had an earlier series.
        let Some(earlier_at) = error.earlier.map(|at| self.leader_time(at)) else {
            return true;
        };
        let was_long_ago = changed_at.since(earlier_at) > QUIET_MS;
        was_long_ago
            || self
                .list_reverted_periods(state, changed_at)
                .any(|period| period.contains(&earlier_at))
    }

    /// Whether a series that began before the change is really two: one that a reverted change
    /// caused, and one that this change causes. The agent reports them as one if the second try
    /// follows within seconds.
    ///
    /// ```text
    /// changes   [ first try ]revert      [ second try, from `changed_at`
    /// errors      x x x x x x    pause     x x x x
    ///             ^ series.first                 ^ series.latest
    /// ```
    fn has_resumed_after_revert(
        &self,
        state: &ClusterState,
        series: ErrorSeries,
        changed_at: Timestamp,
    ) -> bool {
        let occurs_since_change = series.latest >= changed_at;
        if !occurs_since_change || !self.has_paused(series, changed_at) {
            return false;
        }

        let periods: Vec<_> = self.list_reverted_periods(state, changed_at).collect();
        let began_in_reverted_change = periods.iter().any(|period| period.contains(&series.first));
        let is_quick_second_try = periods.iter().any(|period| period.contains(&changed_at));
        began_in_reverted_change && is_quick_second_try
    }

    /// Whether the series has a gap, just before the change or later, in which the node served
    /// requests without this error.
    fn has_paused(&self, series: ErrorSeries, changed_at: Timestamp) -> bool {
        let from = series.first.max(changed_at.minus_ms(JUST_BEFORE_MS));
        if series.paused_at.is_some_and(|at| at >= from) {
            return true;
        }
        // A slice without any Lua error shows a pause too.
        self.history
            .within(from..series.latest)
            .any(|slice| slice.counts.requests > 0 && slice.counts.lua_errors == 0)
    }

    /// Lists the periods in which changes that ended before `changed_at` may have caused errors:
    /// from the start of each reverted change until [`AFTERMATH_MS`] after its revert.
    fn list_reverted_periods(
        &self,
        state: &ClusterState,
        changed_at: Timestamp,
    ) -> impl Iterator<Item = Range<Timestamp>> {
        let configs = self.list_configs(state);
        reverts::list_rolled_back_runs(state, self.node)
            .chain(configs.flat_map(reverts::list_undone_periods))
            .filter(move |change| change.end <= changed_at)
            .map(|change| change.start..change.end.plus_ms(AFTERMATH_MS))
    }

    /// Whether this node has had an error at the same source line since `since`.
    fn has_same_error(&self, error: &LuaError, since: Timestamp) -> bool {
        self.report
            .errors
            .iter()
            .filter(|own| {
                own.plugin == error.plugin && own.file == error.file && own.line == error.line
            })
            .any(|own| self.has_logged_since(own, since))
    }

    pub(in crate::traffic) fn has_logged_since(&self, error: &LuaError, since: Timestamp) -> bool {
        self.series(error)
            .is_some_and(|series| series.latest >= since)
    }

    fn series(&self, error: &LuaError) -> Option<ErrorSeries> {
        let (first, latest) = error.ongoing?;
        Some(ErrorSeries {
            first: self.leader_time(first),
            latest: self.leader_time(latest),
            paused_at: error.paused_at.map(|at| self.leader_time(at)),
        })
    }
}
