//! Turns samples of Kong's traffic into the report for the leader. The report has:
//!
//! - a timeline of requests, statuses and crashes,
//! - the uncaught Lua errors, by plugin and release,
//! - for each new release, a watch: the requests and errors since Kong runs it; see [`watches`],
//! - for each change in progress, the responses of its routes; see [`RouteRecorder`].
//!
//! The recorder has three inputs:
//!
//! - [`TrafficRecorder::record`] takes a sample: what Kong has logged since the last one.
//! - [`TrafficRecorder::announce_reload`] learns which releases Kong's next workers will run.
//! - [`TrafficRecorder::on_turn`] learns the spec and the running releases, in each turn of the
//!   agent's main loop.
//!
//! [`report`] decides when the leader gets a new report.

mod gaps;
mod history;
mod outage;
mod pace;
mod report;
mod samples;
mod total_failure;
mod watches;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::spec::{Failure, NodeSpec, ReleaseRef};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::TrafficReport;

use super::activity::Activity;
use super::routes::RouteRecorder;
use super::tally::Tally;
use super::workers::{Releases, Workers};
use crate::gateway::TrafficSample;
use crate::reconcile::{DrainState, NodeObservation};
use watches::{ActiveWatch, find_due_watches};

/// A node is inactive after this long without a request, an error or a crash.
const QUIET_MS: u64 = 15_000;

/// Everything that the agent knows about its Kong's traffic. It does no I/O.
#[derive(Debug, Default)]
pub struct TrafficRecorder {
    // What was counted.
    /// The next report, without its errors and watches, which are added when it is built.
    next_report: TrafficReport,
    workers: Workers,
    activity: Activity,
    /// Uncaught errors, and exits of plugin servers.
    errors: Tally,
    /// Errors that plugins have logged themselves. They are kept only while they still occur.
    logged: Tally,
    pub routes: RouteRecorder,
    /// Kong has not run at some time since the last sample.
    was_kong_down: bool,

    // The watches, and what the next one starts with.
    watches: BTreeMap<PluginName, ActiveWatch>,
    /// The agent's own test requests (probes) that Kong has not logged yet. They will be subtracted
    /// from the traffic.
    pub uncounted_probes: u64,
    /// Plugins that got another release since the last turn; in the first turn, all plugins. Their
    /// watches start with the errors that the release has thrown so far.
    newly_loaded: BTreeSet<PluginName>,
    /// The node had traffic before it left its load balancer. It does not count as idle after its
    /// return, because the load balancer may take seconds to send requests again.
    was_busy_before_drain: bool,
    /// The node had traffic before the reload. It does not count as idle if its log is silent
    /// afterwards, because the new release may make every request hang.
    was_busy_before_reload: bool,

    // When to report.
    /// The report that the leader has, without its routes.
    last_report: Option<TrafficReport>,
    reported_at: Timestamp,
    /// The leader needs the timeline at once.
    is_report_urgent: bool,
    /// True from [`Self::announce_reload`] until the next [`Self::on_turn`].
    is_reloading: bool,
    /// The spec has a running operation.
    has_operation: bool,

    // The node and its database.
    /// The agent can count this Kong's requests.
    can_count_requests: bool,
    /// Hooks take the node out of its load balancer for a change.
    drains_for_changes: bool,
    /// A change restarts Kong.
    restarts_for_changes: bool,
    is_database_down: bool,
    /// The latest outage of the database; see [`Self::reported_outage`].
    last_outage: Option<Failure>,
}

impl TrafficRecorder {
    /// The first sample reads Kong's logs, so the counts are complete from the agent's start.
    pub fn new(started_at: Timestamp) -> Self {
        let mut recorder = Self::default();
        recorder.next_report.complete_since = started_at;
        recorder
    }

    /// Whether the next turn needs a fresh sample: the first turn, and the one after a reload. Also
    /// if Kong was down: when the leader learns that Kong runs again, it must learn too that the
    /// counts have a gap.
    pub fn needs_sample(&self) -> bool {
        self.is_first_turn() || self.is_reloading || self.was_kong_down
    }

    pub fn is_first_turn(&self) -> bool {
        self.last_report.is_none()
    }

    /// Notes that Kong is about to load `releases`.
    pub fn announce_reload(
        &mut self,
        releases: &BTreeMap<PluginName, ReleaseRef>,
        spec: Option<&NodeSpec>,
        now: Timestamp,
    ) {
        let next_releases = digests(releases);
        if let Some(spec) = spec {
            // These plugins will be watched after the reload.
            for plugin in find_due_watches(spec, releases).into_keys() {
                self.prepare_watch(plugin, &next_releases);
            }
        }

        self.workers.next_releases = Some(next_releases);
        self.is_reloading = true;
        self.was_busy_before_reload = self.activity.is_busy(now);
    }

    /// If the plugin gets another release, marks it as newly loaded, and forgets the errors from
    /// earlier attempts to roll that release out.
    fn prepare_watch(&mut self, plugin: &PluginName, next_releases: &Releases) {
        let release = next_releases.get(plugin.as_str());
        if release != self.workers.current_releases.get(plugin.as_str()) {
            self.errors
                .retain(|error| error.release.as_ref() != release);
            self.newly_loaded.insert(plugin.clone());
        }
    }

    /// Takes what the agent has observed. Returns the watches that begin, with their probes.
    pub fn on_turn<'a>(
        &mut self,
        spec: Option<&'a NodeSpec>,
        observed: &NodeObservation,
        sample: Option<TrafficSample>,
        now: Timestamp,
    ) -> Vec<(&'a PluginName, &'a [Probe])> {
        if self.is_first_turn()
            && let Some(spec) = spec
        {
            self.routes.resume_watches(spec, now);
        }
        self.record_and_switch_releases(observed, sample, now);

        self.is_report_urgent |= std::mem::take(&mut self.is_reloading);
        let mut plugins = spec.into_iter().flat_map(|spec| spec.plugins.values());
        self.has_operation = plugins.any(|plugin| !plugin.operation.is_empty());
        self.drains_for_changes = observed.policy.drains;
        // With `--local`, the agent ends with the command, and cannot watch a change after its end.
        self.next_report.watches_later = !observed.policy.ends_with_command;

        let new_watches = self.update_watches(spec, observed, now);
        // `update_watches` has used these two to start the watches of the last reload.
        self.newly_loaded.clear();
        if !new_watches.is_empty() {
            self.was_busy_before_reload = false;
        }
        // While the node is drained, keep the value from before.
        let is_in_load_balancer = observed.drain_state == DrainState::In;
        if is_in_load_balancer {
            self.was_busy_before_drain = self.drains_for_changes && self.activity.is_busy(now);
        }
        new_watches
    }

    /// Records the sample under the releases that ran until this turn. Later samples count for the
    /// releases that `observed` shows.
    fn record_and_switch_releases(
        &mut self,
        observed: &NodeObservation,
        sample: Option<TrafficSample>,
        now: Timestamp,
    ) {
        let running_releases = find_running_releases(observed);
        if self.is_first_turn() {
            // No earlier releases are known, so all workers and errors count for the present ones.
            self.workers.current_releases = running_releases.clone();
            self.newly_loaded
                .extend(observed.proven.listed.keys().cloned());
        }
        if let Some(sample) = sample {
            self.record(sample, now);
        }
        self.workers.current_releases = running_releases;
        self.workers.next_releases = None;
    }
}

/// The releases that Kong's workers run; empty if that is unknown. `observed.proven` is the list of
/// releases that the agent last verified in the workers. It still counts if Kong matches it, or if
/// Kong's prepared settings point to it, so that any reload would load it again.
fn find_running_releases(observed: &NodeObservation) -> Releases {
    let runs_proven_list = observed.proof_holds;
    // Each list has its own directory of links to its releases, so the directory identifies it.
    let is_proven_list_prepared = observed.kong.prepared_link_dir == observed.proven.link_dir;
    if runs_proven_list || is_proven_list_prepared {
        digests(&observed.proven.listed)
    } else {
        Releases::default()
    }
}

fn digests(releases: &BTreeMap<PluginName, ReleaseRef>) -> Releases {
    let digests = releases
        .iter()
        .map(|(plugin, release)| (plugin.to_string(), release.digest));
    Releases::new(digests.collect())
}
