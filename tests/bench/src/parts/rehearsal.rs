//! Measures the time that a rehearsal adds to an upgrade and to `config set`, on three idle nodes.
//! Its unit is a *bare reload* of one of these nodes: SIGHUP, and the wait for the new workers.

mod configs;
pub(super) mod routes;
mod trial;

use std::path::PathBuf;

use kctl_tests::cluster::Cluster;
use kctl_tests::process::signal;
use kctl_tests::{DevNode, plugins};
use serde_json::Value;

use super::rollout::by_hand::reload_by_signal;
use super::rollout::time_after_rest;
use crate::harness::figures::median;
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

const IN_USE_TARGET: Target = Target::AtMost(2.5);
/// An unused plugin should add nothing. This allows for the noise between two upgrades.
const UNUSED_TARGET: Target = Target::AtMost(0.25);
const CONFIG_TARGET: Target = Target::AtMost(1.5);
const NAME: &str = "rehearsed";
const HANDLER: &str = include_str!("rehearsal/handler.lua");
const FEW_ROUTES: usize = 10;
const EVERYDAY_ROUTES: usize = 30;
const MANY_ROUTES: usize = 5_000;
const FEW_CONFIGURATIONS: usize = 3;

/// What a rehearsal has to find.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Unused,
    SameBehaviour,
    OtherHeader,
}

struct Upgrades<'a> {
    report: &'a mut Report,
    cluster: &'a Cluster,
    rounds: usize,
    /// The stand-in's commands take almost no time, so with it there is no target.
    has_targets: bool,
    /// Counts the releases.
    release: usize,
    /// The length of the header that the plugin sets.
    header_length: usize,
}

/// Measures `rounds` of each upgrade, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    trial::run(report, real_kong.map(|kong| kong.executable), rounds);

    let cluster = harness::start_cluster(3, 3, real_kong);
    let mut upgrades = Upgrades {
        report,
        cluster: &cluster,
        rounds,
        has_targets: real_kong.is_some(),
        release: 0,
        header_length: 1,
    };
    routes::create(&cluster, 0..FEW_ROUTES);
    // The install and the first upgrade fill the agents' caches.
    for _ in 0..2 {
        cluster.install(&upgrades.write_release(Case::Unused)).ok();
    }
    upgrades.measure("Unused plugin", Case::Unused);

    routes::configure(&cluster, 0..FEW_CONFIGURATIONS);
    let few = format!("{FEW_ROUTES} routes");
    upgrades.measure(&few, Case::SameBehaviour);
    upgrades.measure(&format!("{few}, a release that differs"), Case::OtherHeader);

    routes::add(&cluster, FEW_ROUTES..EVERYDAY_ROUTES);
    upgrades.measure_config_set(EVERYDAY_ROUTES);

    let many = format!("{MANY_ROUTES} routes");
    if real_kong.is_none() {
        return report.skip(&many, "needs --kong and --pg");
    }
    routes::import(&cluster, EVERYDAY_ROUTES..MANY_ROUTES, routes::build_route);
    upgrades.reload_all();
    upgrades.measure(&many, Case::SameBehaviour);
    upgrades.measure_config_set(MANY_ROUTES);

    routes::configure(&cluster, FEW_CONFIGURATIONS..EVERYDAY_ROUTES);
    routes::import(
        &cluster,
        EVERYDAY_ROUTES..MANY_ROUTES,
        routes::build_route_with_plugin,
    );
    upgrades.reload_all();
    upgrades.measure(&format!("{many}, all with the plugin"), Case::SameBehaviour);
}

impl Upgrades<'_> {
    fn measure(&mut self, label: &str, case: Case) {
        let mut added = Vec::new();
        for _ in 0..self.rounds {
            let (without, operation) = self.time_upgrade(case, &["--no-traffic-check"]);
            assert_eq!(count_rehearsed(&operation), 0, "{operation}");
            let (with, operation) = self.time_upgrade(case, &[]);
            assert_found(&operation, case);
            added.push(with - without);
        }

        let target = match case {
            Case::Unused => UNUSED_TARGET,
            Case::SameBehaviour | Case::OtherHeader => IN_USE_TARGET,
        };
        self.add_rows(label, &added, target);
    }

    fn measure_config_set(&mut self, routes: usize) {
        configs::create(self.cluster);
        let added =
            Vec::from_iter((0..self.rounds).map(|_| configs::measure_added_time(self.cluster)));
        self.add_rows(
            &format!("{routes} routes, `config set`"),
            &added,
            CONFIG_TARGET,
        );
        configs::delete(self.cluster);
    }

    /// Reports the added seconds, and compares them with a bare reload.
    fn add_rows(&mut self, label: &str, added: &[f64], target: Target) {
        let nodes = self.cluster.nodes();
        let reloads = Vec::from_iter(nodes.iter().map(|node| self.time_reload(node)));
        self.report
            .figure(&format!("{label}: added time"), median(added), "s");
        self.report.check(
            &format!("{label}: added time ÷ bare reload"),
            median(added) / median(&reloads),
            "×",
            self.has_targets.then_some(target),
        );
    }

    /// Returns the seconds and the operation.
    fn time_upgrade(&mut self, case: Case, flags: &[&str]) -> (f64, Value) {
        let source = self.write_release(case);
        let install = ["plugin", "install", source.to_str().unwrap(), "--all-nodes"];
        let seconds = time_after_rest(|| drop(self.cluster.kctl(&[&install, flags].concat()).ok()));
        let listed = self.cluster.newest_operation();
        (
            seconds,
            self.cluster.operation(listed["id"].as_str().unwrap()),
        )
    }

    fn time_reload(&self, node: &DevNode) -> f64 {
        time_after_rest(|| {
            // The agent would examine the new workers, and slow them down.
            signal(&node.agent_pid, "STOP");
            reload_by_signal(self.cluster, node, NAME, &self.version());
            signal(&node.agent_pid, "CONT");
        })
    }

    /// An import does not notify the nodes.
    fn reload_all(&self) {
        for node in self.cluster.nodes() {
            reload_by_signal(self.cluster, &node, NAME, &self.version());
        }
    }

    fn version(&self) -> String {
        format!("1.{}.0", self.release)
    }

    fn write_release(&mut self, case: Case) -> PathBuf {
        self.release += 1;
        if case == Case::OtherHeader {
            self.header_length += 1;
        }
        let version = self.version();
        let handler = HANDLER
            .replace("RELEASE", &version)
            .replace("NUMBER", &self.release.to_string())
            .replace("VALUE", &"x".repeat(self.header_length));
        plugins::write(
            self.cluster.temp(),
            &version,
            NAME,
            Some(&handler),
            Some(plugins::SCHEMA),
        )
    }
}

/// A rehearsal that gives up is fast, so its time would mean nothing.
fn assert_found(operation: &Value, case: Case) {
    let was_rehearsed = count_rehearsed(operation) >= FEW_CONFIGURATIONS as u64;
    assert_eq!(was_rehearsed, case != Case::Unused, "{operation}");
    let differs = operation["rehearsal"]["differences"].get(0).is_some();
    assert_eq!(differs, case == Case::OtherHeader, "{operation}");
    if was_rehearsed {
        assert_explored(&operation["rehearsal"]);
    }
}

fn assert_explored(rehearsal: &Value) {
    assert_eq!(rehearsal["is_cut_short"], false, "{rehearsal}");
    let lines = &rehearsal["changed_lines"];
    assert!(lines["total"].as_u64() > Some(0), "{rehearsal}");
    assert_eq!(lines["ran"], lines["total"], "{rehearsal}");
}

fn count_rehearsed(operation: &Value) -> u64 {
    operation["rehearsal"]["rehearsed"].as_u64().unwrap_or(0)
}
