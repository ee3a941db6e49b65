//! Tests which release `status` names for harm on a route after the rollout.

use kctl_protocol::routes::{
    RouteCounts, RouteKey, RouteLabel, RouteLedger, RouteReport, RouteSet, WatchedSets,
};
use kctl_rollout::route_watches::recent;
use kctl_state::state::operation::TrafficCheck;

use super::*;

const ROUTE: RouteKey = 1;
const RARE_PAUSE_SECONDS: u64 = 30;

/// Node 0 serves one route of the plugin, and is otherwise idle. The next change has number 3.
struct Gateway {
    world: World,
    ledger: RouteLedger,
}

impl Gateway {
    fn new() -> Self {
        let mut world = upgrade();
        world.policy.traffic = TrafficCheck::Enforce;
        pass_seconds(&mut world, 700);
        Self {
            world,
            ledger: RouteLedger::default(),
        }
    }

    fn install(&mut self, version: &str) {
        pass_seconds(&mut self.world, 1);
        self.world.install(version);
        self.finish();
    }

    fn undo(&mut self) {
        self.world.undo();
        self.finish();
    }

    fn finish(&mut self) {
        self.world.finish();
        self.report();
    }

    /// Gives one answer after each pause. A 502 is the failure of an upstream.
    fn serve(&mut self, pause_seconds: u64, statuses: &[u16]) {
        for &status in statuses {
            pass_seconds(&mut self.world, pause_seconds);
            let counts = RouteCounts {
                upstream_errors: u32::from(status == 502),
                ..RouteCounts::of(1, status, None)
            };
            self.ledger.advance(self.world.now, None);
            self.ledger.record(Some(ROUTE), counts, self.world.now);
            self.report();
        }
    }

    fn report(&mut self) {
        let world = &mut self.world;
        let set = RouteSet {
            members: [(ROUTE, RouteLabel::default())].into(),
            ..RouteSet::default()
        };
        let watches = recent::list_watches(&world.state, &world.fleet, &node(0), world.now);
        let sets: WatchedSets<'_> = watches
            .iter()
            .map(|watch| (watch.key.as_str(), &set))
            .collect();
        self.ledger.follow_later(&sets);

        let report = world.fleet.reports.get_mut(&node(0)).unwrap();
        report.measured_at = world.now;
        let traffic = report.status.traffic.get_or_insert_default();
        traffic.timeline.push(Slice::default(), world.now);
        traffic.routes = Some(RouteReport {
            later: Some(self.ledger.report_later(&sets)),
            ..RouteReport::default()
        });
    }

    fn list_fixes(&self, code: Code) -> Vec<String> {
        let problems = list_problems(&self.world, code);
        problems.into_iter().map(|problem| problem.fix).collect()
    }
}

#[test]
fn each_release_that_breaks_a_rare_route_is_blamed_until_its_undo() {
    for (status, code) in [
        (403, Code::REJECTIONS_ROSE),
        (500, Code::ERRORS_ROSE),
        (502, Code::ERRORS_ROSE),
    ] {
        let mut gateway = Gateway::new();
        gateway.serve(RARE_PAUSE_SECONDS, &[200; 4]);
        // The route has no request between the undo and the next release.
        for (version, fix) in [("3.0.0", "kctl undo 3"), ("4.0.0", "kctl undo 5")] {
            gateway.install(version);
            gateway.serve(RARE_PAUSE_SECONDS, &[status; 6]);
            assert_eq!(gateway.list_fixes(code.clone()), [fix], "{status}");
            gateway.undo();
            assert!(gateway.list_fixes(code.clone()).is_empty(), "{status}");
        }
    }
}

#[test]
fn an_upstream_that_fails_after_a_success_is_not_blamed_on_the_release() {
    let mut gateway = Gateway::new();
    gateway.serve(RARE_PAUSE_SECONDS, &[200; 6]);
    gateway.install("3.0.0");
    gateway.serve(RARE_PAUSE_SECONDS, &[200]);
    gateway.serve(RARE_PAUSE_SECONDS, &[502; 8]);
    assert!(gateway.list_fixes(Code::ERRORS_ROSE).is_empty());
}

#[test]
fn a_broken_route_stays_a_problem_beyond_ten_minutes_until_it_recovers() {
    let mut gateway = Gateway::new();
    gateway.serve(RARE_PAUSE_SECONDS, &[200; 6]);
    gateway.install("3.0.0");
    gateway.serve(RARE_PAUSE_SECONDS, &[403; 100]);
    assert_eq!(gateway.list_fixes(Code::REJECTIONS_ROSE), ["kctl undo 3"]);
    gateway.serve(RARE_PAUSE_SECONDS, &[200]);
    assert!(gateway.list_fixes(Code::REJECTIONS_ROSE).is_empty());
}

#[test]
fn a_release_that_accepts_wrong_keys_is_blamed_soon_after_the_first_configuration() {
    let mut gateway = Gateway::new();
    gateway.serve(1, &[200; 120]);
    configure(&mut gateway.world, "golden", "shop");
    let watch = newest_revision(&mut gateway.world).watch.as_mut().unwrap();
    watch.check = TrafficCheck::Enforce;
    watch.scopes.insert(RouteScope::default());
    gateway.serve(1, &[200, 401].repeat(60));
    gateway.install("3.0.0");
    gateway.serve(1, &[200; 120]);
    assert_eq!(gateway.list_fixes(Code::DENIALS_VANISHED), ["kctl undo 4"]);
}
