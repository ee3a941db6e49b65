//! Tests when a revision that denies requests becomes a problem, and for how long.

#[path = "denials/later.rs"]
mod later;

use std::collections::{BTreeMap, BTreeSet};

use kctl_admission::change::plan_undo;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::proto::v1;
use kctl_protocol::routes::{
    ROUTE_WATCH_MS, RouteCounts, RouteKey, RouteLabel, RouteLedger, RouteReport, RouteScope,
    RouteSet, WatchedSets,
};
use kctl_protocol::timeline::{Counts, SLICE_MS, Slice};
use kctl_protocol::traffic::TrafficReport;
use kctl_rollout::lease::LEASE_MS;
use kctl_rollout::route_watches::{list_changes, recent};
use kctl_rollout::waiting::WaitingReport;
use kctl_state::state::Command;
use kctl_state::state::configs::{
    ConfigRevision, EditSummary, PluginEdits, RevisionEdits, RevisionWatch, WatchOutcome,
};
use kctl_state::state::maintenance::GroupChange;
use kctl_state::state::operation::TrafficCheck;
use kctl_views::ViewSources;

use super::{Cluster, SLICES_PER_SECOND, revision};
use crate::world::{group, node};

const ROUTES: u64 = 30;
const REQUESTS_PER_SLICE: u64 = 10 / SLICES_PER_SECOND;
const SHOP: RouteKey = 7;
const BLOG: RouteKey = 8;

/// The status for a route and the number of its request.
type Statuses = fn(RouteKey, u64) -> u16;
const SERVES_ALL: Statuses = |_, _| 200;
const DENIES_SHOP: Statuses = |route, _| if route == SHOP { 401 } else { 200 };

/// Node 0 gets 10 requests a second, on 30 routes in turn.
struct Gateway {
    cluster: Cluster,
    ledger: RouteLedger,
    traffic: TrafficReport,
    requests: u64,
    report: WaitingReport,
}

/// A revision that edits each plugin on one route, or globally.
fn edit(number: u32, configs: &[(&str, Option<RouteKey>)]) -> ConfigRevision {
    let mut by_plugin = BTreeMap::<_, PluginEdits>::new();
    let mut watch = RevisionWatch {
        check: TrafficCheck::Enforce,
        ..RevisionWatch::default()
    };
    for (plugin, route) in configs {
        let scope = route.map_or("global".to_owned(), |key| format!("route r{key}"));
        let routes = RouteScope {
            route: route.map(|key| format!("r{key}")),
            ..RouteScope::default()
        };
        watch.scopes.insert(routes.clone());
        watch.separate_scopes.insert(scope.clone(), routes);
        let edits = by_plugin.entry((*plugin).to_owned()).or_default();
        edits.first.push(EditSummary {
            routes: Default::default(),
            scope,
            what: "created".into(),
            fields: BTreeSet::new(),
        });
    }
    ConfigRevision {
        edits: Some(RevisionEdits {
            by_plugin,
            values: Digest::of(b""),
            variable_fields: Default::default(),
            only_adopts: false,
            is_repair: false,
            kept: Vec::new(),
            completes: Default::default(),
            meets_drift: Default::default(),
            has_former_edits: false,
            lists_deleted: false,
        }),
        watch: Some(watch),
        ..revision(number)
    }
}

fn edit_shop(number: u32) -> ConfigRevision {
    edit(number, &[("key-auth", Some(SHOP))])
}

fn revert_shop(number: u32, reverted: u32) -> ConfigRevision {
    let mut revision = edit_shop(number);
    revision.reverts = Some(reverted);
    revision.watch.as_mut().unwrap().check = TrafficCheck::Report;
    revision
}

fn select_routes(scopes: &BTreeSet<RouteScope>) -> RouteSet {
    let mut set = RouteSet::default();
    for key in 0..ROUTES {
        let name = format!("r{key}");
        if scopes
            .iter()
            .any(|scope| scope.route.as_ref().is_none_or(|route| *route == name))
        {
            set.route_count += 1;
            set.members.insert(
                key,
                RouteLabel {
                    name,
                    is_certain: true,
                    ..RouteLabel::default()
                },
            );
        }
    }
    set
}

impl Gateway {
    fn new() -> Self {
        let mut gateway = Self {
            cluster: Cluster::new(),
            ledger: RouteLedger::default(),
            traffic: TrafficReport {
                busy: true,
                ..TrafficReport::default()
            },
            requests: 0,
            report: WaitingReport::default(),
        };
        gateway.serve(120, SERVES_ALL);
        gateway
    }

    fn serve(&mut self, seconds: u64, statuses: Statuses) {
        for _ in 0..seconds * SLICES_PER_SECOND {
            self.cluster.now = self.cluster.now.plus_ms(SLICE_MS);
            let now = self.cluster.now;
            self.ledger.advance(now, None);
            let mut counts = Counts::default();
            for _ in 0..REQUESTS_PER_SLICE {
                self.requests += 1;
                let route = self.requests % ROUTES;
                let answer = RouteCounts::of(1, statuses(route, self.requests / ROUTES), None);
                self.ledger.record(Some(route), answer, now);
                counts += Counts::from(answer);
            }
            counts.requests = REQUESTS_PER_SLICE;
            self.traffic.timeline.push(
                Slice {
                    counts,
                    ..Slice::default()
                },
                now,
            );
            self.report_traffic();
        }
    }

    fn report_traffic(&mut self) {
        let now = self.cluster.now;
        let mut routes = RouteReport {
            all: self.ledger.all().clone(),
            ..RouteReport::default()
        };
        for change in list_changes(&self.cluster.state, &self.cluster.fleet, &node(0)) {
            let set = select_routes(&change.build_selector().scopes);
            routes
                .watches
                .insert(change.key, self.ledger.report(&set, now));
        }
        let later: Vec<_> =
            recent::list_watches(&self.cluster.state, &self.cluster.fleet, &node(0), now)
                .into_iter()
                .map(|change| (select_routes(&change.build_selector().scopes), change.key))
                .collect();
        let sets: WatchedSets<'_> = later.iter().map(|(set, key)| (key.as_str(), set)).collect();
        self.ledger.follow_later(&sets);
        routes.later = (!sets.is_empty()).then(|| self.ledger.report_later(&sets));
        self.traffic.routes = Some(routes);

        self.cluster.report(1, None);
        let report = self.cluster.fleet.reports.get_mut(&node(0)).unwrap();
        report.status.traffic = Some(self.traffic.clone());
        report.measured_at = now;
        report.last_seen = now;
        report.lease_until = now.plus_ms(LEASE_MS);
        self.cluster.run_leader();
    }

    fn write(&mut self, revision: ConfigRevision) {
        self.ledger.mark_change(self.cluster.now);
        self.cluster.set_revision(revision).unwrap();
        self.cluster.run_leader();
        self.cluster.report_done(0, BTreeMap::new());
        self.report_traffic();
    }

    /// Writes the revision, and serves clients until all watches have ended.
    fn change(&mut self, revision: ConfigRevision, statuses: Statuses) -> WatchOutcome {
        self.write(revision);
        for _ in 0..60 {
            self.serve(1, statuses);
            if self.cluster.state.groups[&group()]
                .configs
                .open_watches()
                .next()
                .is_none()
            {
                return self.cluster.newest().outcome().unwrap().clone();
            }
        }
        panic!("a watch never ends");
    }

    fn sources(&self) -> ViewSources<'_> {
        ViewSources {
            state: &self.cluster.state,
            fleet: &self.cluster.fleet,
            report: &self.report,
            now: self.cluster.now,
        }
    }

    fn list_fixes(&self) -> Vec<String> {
        self.list_fixes_for(&Code::CONFIG_DENIES)
    }

    fn list_fixes_for(&self, code: &Code) -> Vec<String> {
        let status = self.sources().status(v1::ClusterView::default());
        status
            .attention
            .into_iter()
            .filter(|item| item.code == *code)
            .map(|item| item.fix)
            .collect()
    }

    fn is_undo_a_rescue(&self) -> bool {
        let request = v1::UndoChangeRequest {
            request_id: "0192f000-0000-7000-8000-000000000001".into(),
            ..Default::default()
        };
        plan_undo(self.sources(), &request)
            .unwrap()
            .change
            .is_rescue
    }
}

#[test]
fn a_lockout_of_one_quiet_route_among_thirty_ends_the_watch_early() {
    for scope in [Some(SHOP), None] {
        let mut gateway = Gateway::new();
        let start = gateway.cluster.now;
        let outcome = gateway.change(edit(1, &[("key-auth", scope)]), DENIES_SHOP);
        assert_eq!(outcome.harm, None);
        let figures = outcome.denials.unwrap().figures;
        assert!(figures.starts_with("on route r7, "), "{figures}");
        assert!(gateway.cluster.now.since(start) < ROUTE_WATCH_MS);
        assert_eq!(gateway.list_fixes(), ["kctl undo 1"]);
    }
}

#[test]
fn a_rate_limit_that_rejects_a_few_requests_is_no_lockout() {
    let outcome = Gateway::new().change(edit(1, &[("rate-limiting", None)]), |route, request| {
        if (route + request) % 8 == 1 { 429 } else { 200 }
    });
    assert_eq!(outcome.denials, None);
}

#[test]
fn an_accepted_revision_an_undo_and_a_revision_of_level_five_get_no_denials() {
    let mut accepted = edit_shop(2);
    accepted.watch.as_mut().unwrap().accepts_denials = true;
    let of_level_five = ConfigRevision {
        edits: None,
        ..edit_shop(2)
    };
    for revision in [accepted, revert_shop(2, 1), of_level_five] {
        let mut gateway = Gateway::new();
        gateway.change(edit_shop(1), SERVES_ALL);
        let outcome = gateway.change(revision, |_, _| 401);
        assert!(outcome.is_worse, "{outcome:?}");
        assert_eq!(outcome.denials, None);
    }
}

#[test]
fn denials_last_while_the_configuration_of_their_route_is_in_effect() {
    let mut gateway = Gateway::new();
    gateway.change(
        edit(1, &[("key-auth", Some(SHOP)), ("cors", Some(BLOG))]),
        DENIES_SHOP,
    );
    assert_eq!(gateway.sources().denials(&group())[0].plugins, ["key-auth"]);

    gateway.change(edit(2, &[("key-auth", Some(BLOG))]), DENIES_SHOP);
    assert_eq!(gateway.list_fixes(), ["kctl undo 1"]);
    gateway.change(edit(3, &[("cors", Some(BLOG))]), DENIES_SHOP);
    assert_eq!(gateway.list_fixes(), ["kctl undo 1 --plugin key-auth"]);

    gateway.change(edit_shop(4), SERVES_ALL);
    assert!(gateway.list_fixes().is_empty());
    gateway.change(revert_shop(5, 4), DENIES_SHOP);
    assert_eq!(gateway.list_fixes(), ["kctl undo 1 --plugin key-auth"]);
    gateway.change(revert_shop(6, 1), SERVES_ALL);
    assert!(gateway.list_fixes().is_empty());
}

#[test]
fn a_superseded_revision_is_blamed_only_for_its_own_denials() {
    let mut gateway = Gateway::new();
    gateway.write(edit_shop(1));
    gateway.serve(2, DENIES_SHOP);
    gateway.change(edit(2, &[("cors", Some(BLOG))]), DENIES_SHOP);
    assert_eq!(gateway.list_fixes(), ["kctl undo 1"]);

    let mut gateway = Gateway::new();
    gateway.write(edit(1, &[("cors", Some(SHOP))]));
    gateway.serve(12, SERVES_ALL);
    gateway.change(edit_shop(2), DENIES_SHOP);
    assert_eq!(gateway.list_fixes(), ["kctl undo 2"]);
}

#[test]
fn accepted_denials_are_no_problem_and_their_undo_is_no_rescue() {
    let mut gateway = Gateway::new();
    gateway.change(edit_shop(1), DENIES_SHOP);
    assert!(gateway.is_undo_a_rescue());

    let accept = Command::AcceptDenials {
        group: group(),
        revisions: BTreeSet::from([1]),
        reason: String::new(),
    };
    gateway.cluster.apply(accept).unwrap();
    assert!(gateway.list_fixes().is_empty());
    assert!(!gateway.is_undo_a_rescue());
}

#[test]
fn a_group_can_have_denials_undone() {
    let mut gateway = Gateway::new();
    let setting = Command::ChangeGroup {
        group: group(),
        change: GroupChange::UndoDenials(true),
        reason: String::new(),
    };
    gateway.cluster.apply(setting).unwrap();

    gateway.change(edit_shop(1), DENIES_SHOP);
    assert_eq!(
        gateway.cluster.newest().harm().unwrap().code,
        Code::CONFIG_DENIES
    );
}
