//! Keeps a change from being blamed for the harm of another that runs at the same time, a *rival*.
//!
//! - Harm belongs to a change whose routes have it. Among several, [`Suspicion`] ranks them, and
//!   all watches agree on that order.
//! - The first suspect goes back alone. The others wait, and are then judged on the traffic since.
//!   So a wrong guess, or a second harmful change, is still found.
//! - A change whose own routes are healthy waits for no other.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod onset;
mod suspect;
mod upstreams;

use std::cmp::Reverse;

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::routes::{ROUTE_WATCH_MS, RouteKey};
use kctl_protocol::time::Timestamp;

use super::changed_node::ChangedNode;
use super::node_traffic::NodeTraffic;
use super::verdict::finding::{Certainty, Harm, TrafficFinding};
use super::verdict::routes::TestedRequests;
use super::watch::TrafficWatch;
use crate::waiting::WaitingOn;
use onset::{Onset, Search};
use suspect::{Fate, LOOKUP_MS, Suspect, Suspicion};

/// After a rival has gone, the watch lasts this long. That is enough to prove a total failure.
const RECHECK_MS: u64 = 6_000;
/// More nodes add nothing to the time at which harm began.
const MAX_COMPARED_NODES: usize = 16;

impl<'a> TrafficWatch<'a> {
    /// Gives each node the findings of `judge`, as far as they are this part's doing.
    pub(super) fn judge_nodes(&mut self, judge: impl Fn(&ChangedNode<'a>) -> Vec<TrafficFinding>) {
        let part = self.part;
        let judge = |node: &ChangedNode<'a>| {
            let mut findings = judge(node);
            upstreams::explain_outage(part, node, &mut findings);
            findings
        };
        let mut nodes = std::mem::take(&mut self.nodes);
        for node in &mut nodes {
            node.findings = judge(node);
            // A route that a rival has broken before shows no rise.
            let fails = node.findings.iter().any(is_failure)
                || list_dead_routes(node).next().is_some()
                || self.has_other_harm(node);
            if fails && !Mutant::RivalsIgnored.is_planted() {
                self.acquit(node, judge);
            }
        }
        self.nodes = nodes;
    }

    /// The wait while a rival's harm hides what this part does to its routes.
    pub(super) fn check_rivals(&self) -> Option<WaitingOn> {
        let (node, rival) = self
            .nodes
            .iter()
            .find_map(|node| Some((node, node.hidden_by?)))?;
        let message = format!("waiting for the end of errors that may come from change {rival}");
        let name = Some(node.traffic.node);
        let waiting = WaitingOn::new(name, Code::WATCHING_TRAFFIC, message, node.changed_at);
        self.is_enforced.then_some(waiting)
    }

    fn acquit(
        &self,
        node: &mut ChangedNode<'a>,
        judge: impl Fn(&ChangedNode<'a>) -> Vec<TrafficFinding>,
    ) {
        let suspects = suspect::list_suspects(self, node.traffic);
        let rivals = suspect::list_rivals(&suspects, node);
        let has_healthy_routes = has_healthy_routes(node) && !self.has_other_harm(node);
        if let Some(rival) = rivals.iter().find(|rival| rival.fate == Fate::GoesBack) {
            node.hidden_by = (!has_healthy_routes).then_some(rival.change);
            return explain_all(node);
        }

        if let Some(rival) = rivals.first()
            && self.awaits_routes(node, &rivals)
        {
            node.hidden_by = Some(rival.change);
            return explain_all(node);
        }

        let (gone, mut present): (Vec<_>, Vec<_>) = rivals
            .into_iter()
            .partition(|rival| rival.gone_at().is_some());
        if let Some(last) = gone.iter().max_by_key(|rival| rival.gone_at())
            && let Some(gone_at) = last.gone_at()
        {
            let arrivals = gone.iter().map(|rival| rival.arrived_at);
            node.changed_at = arrivals.fold(node.changed_at, Timestamp::min);
            node.counts_from = node.counts_from.max(gone_at);
            node.served_at = node.served_at.max(gone_at);
            node.findings = judge(node);
            let is_rechecked = self.now >= gone_at.plus_ms(RECHECK_MS);
            node.hidden_by = (!has_healthy_routes && !is_rechecked).then_some(last.change);
        }

        self.acquit_of_other_harm(node, &suspects, &present);

        // kctl cannot test a rival that stays by taking it back, so it excuses no dead route.
        if list_dead_routes(node).next().is_some() {
            present.retain(|rival| rival.fate != Fate::Stays);
        }
        if !node.findings.iter().any(is_failure) {
            let mut earlier = present.iter().filter(|rival| {
                let mut dead = list_dead_routes(node);
                rival.fate == Fate::IsJudged
                    && rival.arrived_at < node.changed_at
                    && dead.any(|route| rival.may_cover(node.traffic, route, self.now))
            });
            node.hidden_by = node.hidden_by.or(earlier.next().map(|rival| rival.change));
        } else if let Some(culprit) = self.find_culprit(node, &suspects, &present) {
            if culprit.fate == Fate::IsJudged && !has_healthy_routes {
                node.hidden_by = Some(culprit.change);
            }
            explain_failures(node);
        }
    }

    /// Whether denials, openings or slow answers may stop this part.
    fn has_other_harm(&self, node: &ChangedNode<'_>) -> bool {
        node.findings
            .iter()
            .any(|finding| self.is_other_harm(finding))
    }

    fn is_other_harm(&self, finding: &TrafficFinding) -> bool {
        finding.certainty != Certainty::Explained
            && !is_failure(finding)
            && self.stops_for(finding.harm)
    }

    /// Such harm is a rival's on the same route if that intends it. Otherwise the newer of the two
    /// goes back first.
    fn acquit_of_other_harm(
        &self,
        node: &mut ChangedNode<'a>,
        suspects: &[Suspect<'a>],
        rivals: &[&Suspect<'a>],
    ) {
        let own = Suspect::of_watch(self, node, suspects);
        node.findings.retain(|finding| {
            if !self.is_other_harm(finding) {
                return true;
            }
            let mut sharing = rivals.iter().filter(|rival| match finding.tested {
                TestedRequests::Route(route) => rival.may_cover(node.traffic, route, self.now),
                _ => true,
            });
            if sharing
                .clone()
                .any(|rival| rival.may_intend(finding.harm.effect()))
            {
                return false;
            }
            let newer =
                sharing.find(|rival| rival.fate == Fate::IsJudged && rival.change > own.change);
            node.hidden_by = node.hidden_by.or(newer.map(|rival| rival.change));
            newer.is_none()
        });
    }

    /// Whether the node has just returned, and has yet to tell the routes of the changes it missed.
    fn awaits_routes(&self, node: &ChangedNode<'_>, rivals: &[&Suspect<'_>]) -> bool {
        let mut judged = rivals.iter().filter(|rival| rival.fate == Fate::IsJudged);
        self.now.since(self.find_heard_since(node)) < LOOKUP_MS
            && (node.routes.is_none() || judged.any(|rival| !rival.has_routes(node.traffic)))
    }

    /// Since when this leader has heard the node without a break.
    fn find_heard_since(&self, node: &ChangedNode<'_>) -> Timestamp {
        node.traffic.returned_at.max(self.fleet.leader_since)
    }

    /// A rival that explains the node's failures. `None` if this part explains one of them best.
    fn find_culprit<'r>(
        &self,
        node: &ChangedNode<'a>,
        suspects: &[Suspect<'a>],
        rivals: &[&'r Suspect<'a>],
    ) -> Option<&'r Suspect<'a>> {
        if rivals.is_empty() {
            return None;
        }
        let own = Suspect::of_watch(self, node, suspects);
        let arrivals = rivals.iter().map(|rival| rival.arrived_at);
        let since = arrivals.fold(node.changed_at, Timestamp::min);
        // What an earlier change did before it was taken back is no part of this harm.
        let since = since.max(suspect::find_last_departure(suspects, node));
        let traffic = node.traffic;
        let find_better = |route: Option<RouteKey>| {
            let onset = self.find_onset(traffic, route, since);
            let rank = |suspect: &Suspect<'_>| Suspicion::of(suspect, traffic, onset, since);
            let mut better = Vec::from_iter(rivals.iter().copied().filter(|rival| {
                route.is_none_or(|route| rival.may_cover(traffic, route, self.now))
                    && rank(rival) > rank(&own)
            }));
            better.sort_by_key(|rival| Reverse(rank(rival)));
            // A rival's watch may find nothing. Each has its turn, so that none waits for ever.
            let seen_since = onset.failing_at.max(node.counts_from);
            let silent_ms = self.now.since(seen_since.max(self.find_heard_since(node)));
            let mut past_turns = silent_ms / ROUTE_WATCH_MS;
            better.into_iter().find(|rival| {
                let has_had_turn = rival.fate == Fate::IsJudged && past_turns > 0;
                past_turns -= u64::from(has_had_turn);
                !has_had_turn
            })
        };

        // The errors up to `counts_from` belong to a rival that has gone.
        let search = Search {
            harm_from: since.max(node.counts_from),
            ..Search::since(since)
        };
        let Some(harmed) = own.list_harmed_routes(traffic, search) else {
            return find_better(None);
        };
        if harmed.is_empty() {
            let has_harmed_routes = |rival: &&Suspect<'_>| {
                let harmed = rival.list_harmed_routes(traffic, search);
                harmed.is_some_and(|harmed| !harmed.is_empty())
            };
            let mut rivals = rivals.iter().copied();
            return rivals.find(has_harmed_routes).or_else(|| find_better(None));
        }
        let culprits: Option<Vec<_>> = harmed.into_iter().map(Some).map(find_better).collect();
        // If one of them is still being judged, this part waits for it.
        culprits?
            .into_iter()
            .max_by_key(|rival| rival.fate == Fate::IsJudged)
    }

    /// When the 5xx began on the `route`, or else on whole nodes. Nodes get a configuration at
    /// different times, so all watches use the first node's.
    fn find_onset(&self, own: NodeTraffic<'_>, route: Option<RouteKey>, since: Timestamp) -> Onset {
        let on_own = Onset::on_node(own, route, since);
        let serving = NodeTraffic::of_serving_nodes(self.state, self.fleet, self.group);
        let compared = serving.into_iter().take(MAX_COMPARED_NODES);
        let onsets = compared.filter_map(|traffic| Onset::on_node(traffic, route, since));
        // Much earlier harm on another node has a cause that this node lacks.
        let max_lead_ms = own.report.config_delay_ms + RECHECK_MS;
        let related = onsets.filter(|onset| {
            on_own.is_none_or(|own| own.failing_at.since(onset.failing_at) <= max_lead_ms)
        });
        let earliest = related.chain(on_own).min_by_key(|onset| onset.failing_at);
        earliest.unwrap_or_else(|| Onset::of_uncaught_errors(own, since))
    }
}

/// Whether the finding is about failed requests or workers, and nothing explains it yet.
fn is_failure(finding: &TrafficFinding) -> bool {
    let harms = [
        Harm::Crashes,
        Harm::Throws,
        Harm::ServerErrors,
        Harm::UpstreamErrors,
    ];
    harms.contains(&finding.harm) && finding.certainty != Certainty::Explained
}

/// Drops the failures. They are another change's, whose own result tells of them.
fn explain_failures(node: &mut ChangedNode<'_>) {
    node.findings.retain(|finding| !is_failure(finding));
}

/// Drops all signs of harm, which may be another change's.
fn explain_all(node: &mut ChangedNode<'_>) {
    node.findings
        .retain(|finding| finding.certainty == Certainty::Explained);
}

/// Whether the node is known to have answered without a 5xx on the routes of the change.
fn has_healthy_routes(node: &ChangedNode<'_>) -> bool {
    node.routes.is_some_and(|routes| {
        let changed_at = routes.node_time(node.changed_at);
        let listed = routes.watched.listed.values().map(|route| &route.series);
        let mut all = listed.chain([&routes.watched.total]);
        routes.are_known() && all.all(|series| series.since(changed_at).server_errors == 0)
    })
}

/// The routes of the change that have had no success since, but 5xx for which no upstream is blamed.
fn list_dead_routes<'a>(node: &ChangedNode<'a>) -> impl Iterator<Item = RouteKey> + use<'a> {
    let served_at = node.served_at;
    node.routes.into_iter().flat_map(move |routes| {
        let listed = routes.watched.listed.iter();
        let dead = listed.filter(move |(_, route)| {
            let since = route.series.since(routes.node_time(served_at));
            since.successes == 0 && since.server_errors > since.upstream_errors
        });
        dead.map(|(key, _)| *key)
    })
}
