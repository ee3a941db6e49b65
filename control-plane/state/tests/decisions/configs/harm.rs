//! Tests which effects on the clients of single routes take a revision back.

#[path = "harm/later.rs"]
mod later;
#[path = "harm/rates.rs"]
mod rates;

use std::collections::{BTreeMap, BTreeSet};

use kctl_admission::change::plan_undo;
use kctl_protocol::codes::Code;
use kctl_protocol::intent::Effect;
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
use kctl_state::state::configs::{
    ConfigRevision, EditSummary, PluginEdits, RevisionEdits, RevisionWatch, WatchOutcome,
};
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

/// Node 0 gets 10 requests a second, on its routes in turn.
struct Gateway {
    cluster: Cluster,
    ledger: RouteLedger,
    traffic: TrafficReport,
    routes: u64,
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
        watch.scopes.insert(routes);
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
            ..super::no_edits()
        }),
        watch: Some(watch),
        ..revision(number)
    }
}

fn edit_shop(number: u32) -> ConfigRevision {
    edit(number, &[("key-auth", Some(SHOP))])
}

fn intending(effect: Effect, mut revision: ConfigRevision) -> ConfigRevision {
    let watch = revision.watch.as_mut().unwrap();
    watch.intended = watch.intended.with(effect);
    revision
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
        let mut gateway = Self::without_past(ROUTES);
        gateway.serve(120, SERVES_ALL);
        gateway
    }

    fn without_past(routes: u64) -> Self {
        Self {
            cluster: Cluster::new(),
            ledger: RouteLedger::default(),
            traffic: TrafficReport {
                busy: true,
                ..TrafficReport::default()
            },
            routes,
            requests: 0,
            report: WaitingReport::default(),
        }
    }

    fn serve(&mut self, seconds: u64, statuses: Statuses) {
        self.answer(seconds, &mut |route, request| {
            RouteCounts::of(1, statuses(route, request), None)
        });
    }

    fn answer(&mut self, seconds: u64, answers: &mut dyn FnMut(RouteKey, u64) -> RouteCounts) {
        for _ in 0..seconds * SLICES_PER_SECOND {
            self.cluster.now = self.cluster.now.plus_ms(SLICE_MS);
            let now = self.cluster.now;
            self.ledger.advance(now, None);
            let mut counts = Counts::default();
            for _ in 0..REQUESTS_PER_SLICE {
                self.requests += 1;
                let route = self.requests % self.routes;
                let answer = answers(route, self.requests / self.routes);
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
        self.finish_watches(|gateway| gateway.serve(1, statuses))
    }

    fn finish_watches(&mut self, mut serve_second: impl FnMut(&mut Self)) -> WatchOutcome {
        let number = self.cluster.newest().number;
        for _ in 0..60 {
            serve_second(self);
            if self.cluster.state.groups[&group()]
                .configs
                .open_watches()
                .next()
                .is_none()
            {
                return self.outcome(number);
            }
        }
        panic!("a watch never ends");
    }

    fn outcome(&self, number: u32) -> WatchOutcome {
        let configs = &self.cluster.state.groups[&group()].configs;
        configs.revision(number).unwrap().outcome().unwrap().clone()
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
        self.list_fixes_for(&Code::REJECTIONS_ROSE)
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
fn a_lockout_of_one_quiet_route_among_thirty_takes_the_revision_back() {
    let to_login: Statuses = |route, _| if route == SHOP { 302 } else { 200 };
    for (scope, statuses) in [
        (Some(SHOP), DENIES_SHOP),
        (None, DENIES_SHOP),
        (None, to_login),
    ] {
        let mut gateway = Gateway::new();
        let start = gateway.cluster.now;
        let harm = gateway
            .change(edit(1, &[("key-auth", scope)]), statuses)
            .harm
            .unwrap();
        assert_eq!(harm.code, Code::REJECTIONS_ROSE);
        assert!(harm.message.contains("on route r7, "), "{harm:?}");
        assert!(gateway.cluster.now.since(start) < ROUTE_WATCH_MS);
    }
}

#[test]
fn a_limit_or_a_blocked_client_is_no_lockout_then_or_later() {
    let limits: [Statuses; 3] = [
        |route, request| if (route + request) % 8 == 1 { 429 } else { 200 },
        |_, _| 429,
        |_, request| if request % 2 == 0 { 403 } else { 200 },
    ];
    for statuses in limits {
        let mut gateway = Gateway::new();
        assert_eq!(
            gateway.change(edit(1, &[("limit", None)]), statuses).harm,
            None
        );
        gateway.serve(60, statuses);
        assert_eq!(gateway.list_fixes(), [""; 0]);
    }
}

#[test]
fn intended_denials_and_those_of_an_undo_stay_and_are_no_problem() {
    for revision in [intending(Effect::LockOut, edit_shop(2)), revert_shop(2, 1)] {
        let mut gateway = Gateway::new();
        gateway.change(edit_shop(1), SERVES_ALL);
        assert_eq!(gateway.change(revision, DENIES_SHOP).harm, None);
        gateway.serve(60, DENIES_SHOP);
        assert_eq!(gateway.list_fixes(), [""; 0]);
    }
}

#[test]
fn one_intended_effect_excuses_no_other() {
    let outcome = Gateway::new().change(intending(Effect::Opening, edit_shop(1)), DENIES_SHOP);
    assert_eq!(outcome.harm.unwrap().code, Code::REJECTIONS_ROSE);
}

#[test]
fn denials_are_asked_for_only_in_the_scope_of_the_new_configuration() {
    for (asked_route, is_harm) in [(SHOP, false), (BLOG, true)] {
        let mut revision = edit(1, &[("key-auth", Some(SHOP)), ("jwt", Some(BLOG))]);
        let scope = RouteScope {
            route: Some(format!("r{asked_route}")),
            ..RouteScope::default()
        };
        let watch = revision.watch.as_mut().unwrap();
        watch.asked.insert(Effect::LockOut, [scope].into());
        let outcome = Gateway::new().change(revision, DENIES_SHOP);
        assert_eq!(outcome.harm.is_some(), is_harm, "{outcome:?}");
    }
}

#[test]
fn a_revision_is_not_taken_back_for_denials_that_a_later_one_intends() {
    let mut gateway = Gateway::new();
    gateway.write(edit(1, &[("cors", Some(SHOP))]));
    gateway.write(intending(Effect::LockOut, edit_shop(2)));
    gateway.serve(25, DENIES_SHOP);
    assert_eq!(gateway.outcome(1).harm, None);
    assert_eq!(gateway.outcome(2).harm, None);
}
