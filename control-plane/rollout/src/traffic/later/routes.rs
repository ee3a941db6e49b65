//! Finds harm that began on the routes of a change within ten minutes after it.
//!
//! Agents report many minutes of response counts (a [`RouteTrail`]) for each route on which they
//! suspect harm. A pool of routes that share a configuration is treated like one route. A moment at
//! which the responses got worse (a [`Turn`]) is harm if a change is to blame for it.
//!
//! A rare route has too few answers on any one node, so a group's nodes are judged together. That
//! reads all their reports: ask once for a group, not for each node.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::{LaterReport, RouteCounts, RouteKey, RouteTrail, Span};
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::model::ClusterState;

use super::causes::{self, Cause};
use crate::fleet::Fleet;
use crate::route_watches::recent;
use crate::traffic::node_traffic::NodeTraffic;
use crate::traffic::traffic_report;
use crate::traffic::verdict::finding::Harm;
use crate::traffic::verdict::routes::turn::{OmittedTime, Turn, find_turns};

/// More nodes add nothing to the verdict on a route.
const MAX_SUMMED_NODES: usize = 16;
/// At least one in this many nodes must suspect a route. Nodes on which it works do not report it.
/// So without this limit, a few nodes' stray errors would look like the whole group's traffic.
const SUSPECTING_ONE_IN: usize = 4;

/// One kind of harm that one part of a change does: an operation, or a revision of configurations.
#[derive(Clone, Debug)]
pub struct RouteHarm<'a> {
    /// The group of the change. For data planes, it may be that of their control plane.
    pub group: &'a GroupName,
    pub part: ChangePart<'a>,
    /// The earliest turn of any route. Its text, `figures`, names all harmed routes.
    pub turn: Turn,
    /// Such as `route pay` or `service shop`.
    place: String,
    pub nodes: BTreeSet<&'a NodeId>,
}

/// Each node's trail of one route or pool.
type NodeTrails<'a> = Vec<(NodeTraffic<'a>, &'a RouteTrail)>;

pub fn find_report<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a LaterReport> {
    traffic_report(fleet, node)?.routes.as_ref()?.later.as_ref()
}

/// Whether the node has a hint of harm on a route. That is cheap to tell, and no verdict.
pub fn has_suspicion(fleet: &Fleet, node: &NodeId) -> bool {
    find_report(fleet, node)
        .is_some_and(|report| report.trails.values().any(RouteTrail::is_suspected))
}

/// Finds what harms the clients of the group's nodes.
pub fn find_in_group<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    group: &GroupName,
    now: Timestamp,
) -> Vec<RouteHarm<'a>> {
    let reports = list_reports(state, fleet, group, now);
    let routes = list_suspected_routes(&reports);
    // The nodes of a group get the same changes, so any one of them serves to list those.
    let Some((traffic, _)) = routes.iter().flatten().next() else {
        return Vec::new();
    };
    // A trail's `watches` are the keys of the changes that affect its route.
    let suspected_changes: BTreeSet<&str> = routes
        .iter()
        .flat_map(|by_node| select_suspected_trails(by_node))
        .flat_map(|trail| &trail.watches)
        .map(String::as_str)
        .collect();
    // The operations and revisions that are in progress or ended lately.
    let parts = recent::list_parts(state, fleet, traffic.node, &suspected_changes, now);
    let causes = causes::list(state, &parts, traffic.report.config_delay_ms, now);
    // The baseline: the recent responses of all routes that are not suspected.
    let usual: RouteCounts = reports
        .iter()
        .take(MAX_SUMMED_NODES)
        .map(|(report, _)| report.usual)
        .sum();

    let mut found: Vec<RouteHarm<'a>> = Vec::new();
    let mut has_outage = false;
    for by_node in &routes {
        let verdict = judge(by_node, &causes, usual, now);
        found.extend(verdict.harms);
        has_outage |= verdict.has_outage;
    }
    if has_outage {
        // An upstream has an outage. A rare route shows that only at its next request,
        // which may follow a release by chance. So blame no change for errors of upstreams.
        found.retain(|harm| harm.turn.harm != Harm::UpstreamErrors);
    }
    merge_routes(found)
}

/// The reports of the group's running nodes that have traffic.
pub(super) fn list_reports<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    group: &GroupName,
    now: Timestamp,
) -> Vec<(&'a LaterReport, NodeTraffic<'a>)> {
    state
        .nodes_of(group)
        .filter_map(|(node, _)| Some((find_report(fleet, node)?, NodeTraffic::of(fleet, node)?)))
        .filter(|(report, _)| report.usual.answers() > 0 || !report.trails.is_empty())
        .filter(|(_, traffic)| fleet.is_kong_running(traffic.node, now))
        .collect()
}

/// Keeps the earliest harm of each kind and part, with the nodes and the places of all.
fn merge_routes<'a>(mut found: Vec<RouteHarm<'a>>) -> Vec<RouteHarm<'a>> {
    found.sort_by_key(|harm| *harm.turn.began.end());
    let mut harms: Vec<RouteHarm<'a>> = Vec::new();
    // For each entry of `harms`, the text of its figures by place.
    let mut figures: Vec<BTreeMap<String, String>> = Vec::new();
    for harm in found {
        let same = harms.iter().position(|first| {
            first.group == harm.group
                && first.part.is(harm.part)
                && first.turn.harm == harm.turn.harm
        });
        match same {
            Some(index) => {
                harms[index].nodes.extend(harm.nodes);
                figures[index].insert(harm.place, harm.turn.figures);
            }
            None => {
                figures.push([(harm.place.clone(), harm.turn.figures.clone())].into());
                harms.push(harm);
            }
        }
    }
    // Quote the figures of the alphabetically first route, so that the text is stable. Which route
    // was harmed first is an estimate, and may differ between calls.
    for (harm, mut by_place) in harms.iter_mut().zip(figures) {
        if let Some((_, first)) = by_place.pop_first()
            && !by_place.is_empty()
        {
            let others = join_names(&Vec::from_iter(by_place.into_keys()));
            harm.turn.figures = format!("{first}; likewise on {others}");
        }
    }
    harms
}

/// Finds the harm that the group's changes do, also on its data planes in other groups.
pub fn find_caused_by<'a>(
    state: &'a ClusterState,
    fleet: &'a Fleet,
    group: &GroupName,
    now: Timestamp,
) -> Vec<RouteHarm<'a>> {
    let suspecting: BTreeSet<_> = NodeTraffic::of_serving_nodes(state, fleet, group)
        .into_iter()
        .filter(|traffic| has_suspicion(fleet, traffic.node))
        .filter_map(|traffic| Some(&state.nodes.get(traffic.node)?.group))
        .collect();
    suspecting
        .into_iter()
        .flat_map(|serving| find_in_group(state, fleet, serving, now))
        .filter(|harm| harm.group == group)
        .collect()
}

/// Collects the trails of each route that enough nodes suspect.
pub(super) fn list_suspected_routes<'a>(
    reports: &[(&'a LaterReport, NodeTraffic<'a>)],
) -> Vec<NodeTrails<'a>> {
    let mut suspicions = BTreeMap::<RouteKey, usize>::new();
    for (key, trail) in reports.iter().flat_map(|(report, _)| &report.trails) {
        if trail.is_suspected() {
            *suspicions.entry(*key).or_default() += 1;
        }
    }
    suspicions.retain(|_, count| *count * SUSPECTING_ONE_IN >= reports.len());
    let mut routes = Vec::new();
    for key in suspicions.keys() {
        let by_node = reports
            .iter()
            .filter_map(|&(report, traffic)| Some((traffic, report.trails.get(key)?)));
        routes.push(by_node.collect());
    }
    routes
}

/// The trails in which nodes suspect harm, up to [`MAX_SUMMED_NODES`].
fn select_suspected_trails<'a>(
    by_node: &[(NodeTraffic<'_>, &'a RouteTrail)],
) -> Vec<&'a RouteTrail> {
    let trails = by_node.iter().map(|(_, trail)| *trail);
    let suspected = trails.filter(|trail| trail.is_suspected());
    suspected.take(MAX_SUMMED_NODES).collect()
}

/// What the turns on one route mean.
#[derive(Default)]
struct Verdict<'a> {
    harms: Vec<RouteHarm<'a>>,
    /// Its upstream fails, and no change is to blame.
    has_outage: bool,
}

fn judge<'a>(
    by_node: &[(NodeTraffic<'a>, &'a RouteTrail)],
    causes: &[Cause<'a>],
    usual: RouteCounts,
    now: Timestamp,
) -> Verdict<'a> {
    let trails = select_suspected_trails(by_node);
    let change_keys = list_agreed_changes(&trails);
    let changes: Vec<_> = causes
        .iter()
        .filter(|cause| cause.may_touch(&change_keys))
        .collect();

    // A route that denied everybody may now admit clients. That is harm only if the denials were
    // intended, which is likely if other routes of the same changes admitted clients all along.
    let have_other_routes_admitted = trails.iter().any(|trail| trail.has_open_neighbour);
    let mut turns = list_turns(by_node, &changes, usual, now);
    turns.retain(|turn| have_other_routes_admitted || !turn.opens_closed_route);

    let name = trails.first().map_or("", |trail| trail.name.as_str());
    let mut verdict = Verdict::default();
    for mut turn in turns {
        let Some(cause) = causes::blame(&changes, &turn) else {
            verdict.has_outage |= turn.harm == Harm::UpstreamErrors;
            continue;
        };
        turn.figures = format!("on {name}, {}", turn.figures);
        let suspecting = by_node.iter().filter(|(_, trail)| trail.is_suspected());
        verdict.harms.push(RouteHarm {
            group: cause.recent.group,
            part: cause.recent.part,
            turn,
            place: name.to_owned(),
            nodes: suspecting.map(|(traffic, _)| traffic.node).collect(),
        });
    }
    verdict
}

/// Finds the moments at which the route's responses got worse, on all nodes together.
fn list_turns(
    by_node: &[(NodeTraffic<'_>, &RouteTrail)],
    changes: &[&Cause<'_>],
    usual: RouteCounts,
    now: Timestamp,
) -> Vec<Turn> {
    let (mut spans, gaps) = collect_spans(by_node, changes);
    let mut turns = find_turns(&spans, &gaps, usual, now);
    // A broken release may admit the clients that the plugin denied (`Harm::Admissions`). That
    // looks normal beside the time before the plugin was configured, so search again without it.
    if let Some(configured_at) = causes::find_first_configuration(changes) {
        spans.retain(|span| span.middle() >= configured_at);
        let end_of_denials = find_turns(&spans, &gaps, usual, now)
            .into_iter()
            .find(|turn| turn.harm == Harm::Admissions && !turn.opens_closed_route);
        turns.extend(end_of_denials);
    }
    turns
}

/// Converts the nodes' spans, which are periods with their response counts, to the leader's clock.
/// Spans from the time of a reverted change say nothing about the present, and are left out. Their
/// times are returned as gaps, so that they do not lower the route's rate of requests.
fn collect_spans(
    by_node: &[(NodeTraffic<'_>, &RouteTrail)],
    changes: &[&Cause<'_>],
) -> (Vec<Span>, Vec<OmittedTime>) {
    let node_count = by_node.len().min(MAX_SUMMED_NODES);
    let mut spans = Vec::new();
    let mut gaps = Vec::new();
    for (traffic, trail) in &by_node[..node_count] {
        let mut previous_end: Option<Timestamp> = None;
        for reported in &trail.series.spans {
            let span = Span {
                first: traffic.uncapped_leader_time(reported.first),
                last: traffic.uncapped_leader_time(reported.last),
                counts: reported.counts,
            };
            let is_from_reverted_change = changes.iter().any(|cause| cause.invalidates(&span));
            if is_from_reverted_change {
                let covered_ms = span.last.since(previous_end.unwrap_or(span.first));
                gaps.push(OmittedTime {
                    end: span.last,
                    // All nodes omit the same period, which must count only once in the sum.
                    length_ms: covered_ms / node_count as u64,
                });
            } else {
                spans.push(span);
            }
            previous_end = Some(span.last);
        }
    }
    (spans, gaps)
}

/// The keys of the changes that affect the route according to most nodes. On a pool, nodes may
/// disagree, because each suspects other routes of it.
fn list_agreed_changes<'a>(trails: &[&'a RouteTrail]) -> BTreeSet<&'a str> {
    let mut votes = BTreeMap::<&str, usize>::new();
    for watch in trails.iter().copied().flat_map(|trail| &trail.watches) {
        *votes.entry(watch.as_str()).or_default() += 1;
    }
    votes.retain(|_, count| 2 * *count > trails.len());
    votes.into_keys().collect()
}
