//! Starts, updates and ends the watches of new releases.
//!
//! A watch counts requests and errors from the moment when the agent has verified that Kong runs a
//! new release. It also has the results of the probes: test requests that the user has defined.
//! The leader asks for a watch in the node's spec, and judges the release by it. Each permission to
//! change the plugin (its [`Grant`]) gets a new watch.
//!
//! While Kong cannot reach its database, its responses say nothing about the release. A watch then
//! counts no requests, and its probes wait.

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::spec::{Grant, KongState, NodeSpec, ReleaseRef};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::{WATCH_MS, Watch};

use super::TrafficRecorder;
use crate::gateway::ProbeOutcome;
use crate::reconcile::{DrainState, NodeObservation};
use crate::traffic::tally::Tally;

/// A watch that should run now: the spec asks for it, and Kong runs its release.
pub(super) struct DueWatch<'a> {
    grant: Grant,
    probes: &'a [Probe],
}

/// A watch in progress.
#[derive(Debug)]
pub(super) struct ActiveWatch {
    /// What the leader gets. [`Self::report`] adds the time and the errors.
    pub watch: Watch,
    pub started_at: Timestamp,
    /// The node had traffic before or during the watch, or its requests cannot be counted. It then
    /// never counts as idle.
    pub expects_traffic: bool,
    /// The probes still have to be sent, as soon as Kong has its database.
    pub are_probes_due: bool,
    pub errors: Tally,
}

impl ActiveWatch {
    /// The watch as the leader gets it. `is_busy` tells whether the node has traffic now.
    pub fn report(&self, is_busy: bool, now: Timestamp) -> Watch {
        let watched_ms = if is_busy || self.expects_traffic {
            // With `abs_diff`, a clock that was set back does not leave the watch at zero.
            let elapsed_ms = now.0.abs_diff(self.started_at.0);
            Some(elapsed_ms.min(WATCH_MS))
        } else {
            // This tells the leader that the node is idle.
            None
        };
        Watch {
            watched_ms,
            errors: self.errors.list(),
            ..self.watch.clone()
        }
    }
}

impl TrafficRecorder {
    /// Starts and ends watches as the spec asks. Returns those whose probes are to be sent now.
    pub(super) fn update_watches<'a>(
        &mut self,
        spec: Option<&'a NodeSpec>,
        observed: &NodeObservation,
        now: Timestamp,
    ) -> Vec<(&'a PluginName, &'a [Probe])> {
        let due_watches = spec
            .map(|spec| find_due_watches(spec, &observed.proven.listed))
            .unwrap_or_default();

        // End the watches that the spec has dropped, or asks for under another grant.
        self.watches.retain(|plugin, active| {
            due_watches
                .get(plugin)
                .is_some_and(|due| due.grant == active.watch.grant)
        });

        if observed.kong.facts.state == KongState::Running {
            for (&plugin, due) in &due_watches {
                if !self.watches.contains_key(plugin) {
                    let active = self.start_watch(plugin, due.grant, now);
                    self.watches.insert(plugin.clone(), active);
                }
            }
        }
        self.note_plugin_use_and_drain(observed, now);
        self.collect_due_probes(due_watches)
    }

    /// Returns the probes to send now. They stay due until [`Self::record_probes`] has their
    /// outcomes. A watch without probes is returned once, with an empty list, so that the caller
    /// learns of its start.
    fn collect_due_probes<'a>(
        &mut self,
        due_watches: BTreeMap<&'a PluginName, DueWatch<'a>>,
    ) -> Vec<(&'a PluginName, &'a [Probe])> {
        if self.is_database_down {
            return Vec::new();
        }
        let mut probes_to_send = Vec::new();
        for (plugin, DueWatch { probes, .. }) in due_watches {
            if let Some(active) = self.watches.get_mut(plugin)
                && active.are_probes_due
            {
                probes_to_send.push((plugin, probes));
                if probes.is_empty() {
                    // There are no answers to wait for.
                    active.are_probes_due = false;
                }
            }
        }
        probes_to_send
    }

    fn note_plugin_use_and_drain(&mut self, observed: &NodeObservation, now: Timestamp) {
        let is_in_load_balancer = observed.drain_state == DrainState::In;
        for (plugin, active) in &mut self.watches {
            // Note whether one of Kong's entities has used the plugin during the watch.
            if let Some(plugins_in_use) = &observed.kong.enabled_in_cluster
                && plugins_in_use.contains(plugin.as_str())
            {
                active.watch.configured = true;
            }
            // A drained node gets no requests, so the time of its watch does not run yet.
            if !is_in_load_balancer {
                active.started_at = now;
            }
        }
    }

    /// The errors that a newly loaded release has had before its watch starts. It already serves
    /// requests while the agent checks the reload.
    fn collect_early_errors(&self, plugin: &PluginName) -> Tally {
        let release = self.workers.current_releases.get(plugin.as_str());
        if release.is_none() || !self.newly_loaded.contains(plugin) {
            return Tally::default();
        }
        let mut errors = self.errors.clone();
        errors.retain(|error| error.release.as_ref() == release);
        errors
    }

    fn start_watch(&self, plugin: &PluginName, grant: Grant, now: Timestamp) -> ActiveWatch {
        let watch = Watch {
            grant,
            // `None` means that requests cannot be counted, as opposed to none so far.
            requests: self.can_count_requests.then_some(0),
            ..Watch::default()
        };
        // A node whose requests cannot be counted is not known to be idle.
        let expects_traffic =
            self.was_busy_before_drain || self.was_busy_before_reload || !self.can_count_requests;
        ActiveWatch {
            watch,
            started_at: now,
            expects_traffic,
            are_probes_due: true,
            errors: self.collect_early_errors(plugin),
        }
    }

    /// Starts the time and the requests of every watch over. Their errors stay.
    pub(super) fn restart_watches(&mut self, now: Timestamp) {
        for active in self.watches.values_mut() {
            active.started_at = now;
            // `None` tells the leader that the agent cannot count requests.
            active.watch.requests = self.can_count_requests.then_some(0);
        }
    }

    /// Adds the requests of a sample to every watch.
    pub(super) fn count_watched_requests(&mut self, requests: u64) {
        for active in self.watches.values_mut() {
            if !self.is_database_down {
                *active.watch.requests.get_or_insert(0) += requests;
            }
            active.expects_traffic |= requests > 0;
        }
    }

    /// Subtracts the probes that the agent has sent from the `counts` of a sample, each only once.
    /// Their statuses are unknown, so their number is subtracted from each class of status.
    pub(super) fn subtract_probes(&mut self, counts: Counts) -> Counts {
        let probes = self.uncounted_probes.min(counts.requests);
        self.uncounted_probes -= probes;
        let probe_counts = Counts {
            requests: probes,
            successes: probes,
            client_errors: probes,
            server_errors: probes,
            ..Counts::default()
        };
        counts.zip(probe_counts, u64::saturating_sub)
    }

    /// Stores the outcome of the probes in the plugin's watch.
    pub fn record_probes(&mut self, plugin: &PluginName, outcomes: &[ProbeOutcome]) {
        // Some probes may still be missing from Kong's log. Stop waiting for them, so that
        // `subtract_probes` takes no client's request for a probe.
        self.uncounted_probes = 0;
        let Some(active) = self.watches.get_mut(plugin) else {
            return;
        };
        // The probes stay due, and are sent again after the outage.
        if self.is_database_down {
            return;
        }
        active.are_probes_due = false;
        let has_passed = |outcome| u32::from(outcome == &ProbeOutcome::Passed);
        active.watch.probes_passed = outcomes.iter().map(has_passed).sum();
        active.watch.probe_failure = outcomes.iter().find_map(ProbeOutcome::failure).cloned();
    }
}

/// Finds the watches that the spec asks for, and whose release Kong was proven to run.
pub(super) fn find_due_watches<'a>(
    spec: &'a NodeSpec,
    proven_releases: &BTreeMap<PluginName, ReleaseRef>,
) -> BTreeMap<&'a PluginName, DueWatch<'a>> {
    let mut due_watches = BTreeMap::new();
    for (plugin, probes) in &spec.watch {
        if let Some(plugin_spec) = spec.plugins.get(plugin)
            && let Some(enabled) = &plugin_spec.enabled
            && let Some(release) = proven_releases.get(plugin)
            && release.is_same_as(enabled)
        {
            let grant = plugin_spec.grant;
            due_watches.insert(plugin, DueWatch { grant, probes });
        }
    }
    due_watches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::Pace;

    #[test]
    fn quick_samples_last_until_a_watch_has_ample_requests_and_return_with_a_reload() {
        let now = Timestamp(1_000);
        let plugin = PluginName::parse("gate").unwrap();
        let mut recorder = TrafficRecorder::default();
        let watch = recorder.start_watch(&plugin, Grant::default(), now);
        recorder.watches.insert(plugin, watch);

        let quick = Pace::Changed;
        let slower = Pace::Compared;
        recorder.count_watched_requests(1_000);
        assert_eq!(recorder.pace_for_logs(now), quick);
        recorder.count_watched_requests(10_000);
        assert_eq!(recorder.pace_for_logs(now), slower);
        // Only the reading of logs slows down.
        assert_eq!(recorder.pace(now), quick);
        recorder.announce_reload(&BTreeMap::new(), None, now);
        assert_eq!(recorder.pace_for_logs(now), quick);
    }
}
