//! Compares the simulated time that one and four plugins take to go, and to come back.
//!
//! The group has one busy node, so all operations share their applier. Each plugin has one
//! configuration (*entity*), whose id is the plugin's name.

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_admission::change::plan_undo;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_protocol::routes::{RouteCounts, RouteReport, WatchedRoutes};
use kctl_protocol::spec::{Entity, EntityReport, EntityTask, KongState, NodeStatus};
use kctl_protocol::timeline::{Counts, Slice};
use kctl_rollout::lease::LEASE_MS;
use kctl_rollout::route_watches::operation_key;
use kctl_state::desired::node_spec;
use kctl_state::state::operation::{Operation, Phase, Policy, TrafficCheck};
use kctl_state::state::target::Target;
use kctl_state::state::{Command, apply, invariants};

use crate::admission::{Request, digest_of, empty_release, expect_operation};
use crate::pods::fulfil;
use crate::world::{World, group, log_stamp, node};

const ONE: &[&str] = &["audit"];
const FOUR: &[&str] = &["audit", "geo", "quota", "stamp"];
const VERSION: &str = "1.0.0";
const ROUND_MS: u64 = 250;
const MAX_ROUNDS: usize = 2_000;
/// With Kong's default frequencies.
const CONFIG_DELAY_MS: u64 = 10_000;

struct Gateway {
    /// Supplies the state, the reports and the clock. Its own agents do not run.
    world: World,
    index: u64,
    plugins: &'static [&'static str],
    status: NodeStatus,
    entities: BTreeSet<String>,
    loaded: BTreeSet<PluginName>,
    reloads: usize,
    /// The agent has found the routes of all plugins but this one.
    lacks_routes_of: Option<&'static str>,
}

impl Gateway {
    fn with(plugins: &'static [&'static str]) -> Self {
        let mut gateway = Self {
            world: World::new(1, 1),
            index: 1_000,
            plugins,
            status: NodeStatus::default(),
            entities: BTreeSet::new(),
            loaded: BTreeSet::new(),
            reloads: 0,
            lacks_routes_of: None,
        };
        gateway.status.kong.state = KongState::Running;
        gateway.status.kong.ready = true;
        gateway.status.kong.has_admin_api = true;
        for plugin in plugins {
            gateway.install(plugin);
        }
        gateway
    }

    fn install(&mut self, plugin: &str) {
        let digest = digest_of(plugin);
        let release = empty_release(plugin.parse().unwrap(), VERSION, digest, self.world.now);
        self.propose(Command::RegisterRelease { release });
        let request = v1::InstallRequest {
            plugin: plugin.into(),
            digest: digest.to_string(),
            ..self.build_request(TrafficCheck::Off).install(VERSION)
        };
        let operation = expect_operation(kctl_admission::install(self.world.sources(), &request));
        self.propose(Command::StartOperation { operation });
        self.finish();
        self.entities.insert(plugin.into());
    }

    /// Removes all plugins in one batch, and returns the milliseconds that it took.
    fn remove(&mut self) -> u64 {
        let start = self.world.now;
        self.start_removal();
        self.finish();
        assert!(self.entities.is_empty());
        self.world.now.since(start)
    }

    fn start_removal(&mut self) {
        self.reloads = 0;
        let mut operations = Vec::new();
        for &plugin in self.plugins {
            let request = v1::RemoveRequest {
                plugin: plugin.into(),
                ..self.build_request(TrafficCheck::Enforce).remove()
            };
            let decision = kctl_admission::remove(self.world.sources(), &request);
            operations.push(Operation {
                batch: Some("batch".into()),
                ..*expect_operation(decision)
            });
        }
        self.propose(Command::StartBatch { operations });
    }

    /// Brings all plugins back in one change, and returns the milliseconds since its last request.
    fn undo(&mut self) -> u64 {
        self.reloads = 0;
        let undo = self.build_request(TrafficCheck::Off).undo();
        let request = v1::UndoChangeRequest {
            request_id: undo.request_id,
            group: undo.group,
            policy: undo.policy,
            ..Default::default()
        };
        let plan = plan_undo(self.world.sources(), &request).unwrap();
        let mut change = Box::new(plan.change);
        change.requests = Some(digest_of("requests"));
        self.propose(Command::StartChange {
            group: group(),
            change,
            undone_parts: plan.undone_parts,
        });
        for request in &plan.requests[0].undos {
            // The leader makes these requests one after the other, so the first has a head start.
            self.run_round();
            let operation = expect_operation(kctl_admission::undo(self.world.sources(), request));
            self.propose(Command::StartOperation { operation });
        }
        let start = self.world.now;
        self.finish();
        assert_eq!(self.entities.len(), self.plugins.len());
        self.world.now.since(start)
    }

    fn build_request(&mut self, traffic: TrafficCheck) -> Request<'static> {
        self.index += 1;
        Request {
            serial: self.index,
            target: &Target::AllNodes,
            waves: &["100%"],
            policy: Policy {
                traffic,
                ..Policy::default()
            },
        }
    }

    fn propose(&mut self, command: Command) {
        self.index += 1;
        let before = node_spec(&self.world.state, &node(0));
        let at = log_stamp(self.index, self.world.now);
        apply(&mut self.world.state, at, command).unwrap();
        assert_eq!(invariants::check(&self.world.state), []);
        let after = node_spec(&self.world.state, &node(0));
        assert!(
            after.generation > before.generation || after.hash() == before.hash(),
            "I8"
        );
    }

    fn finish(&mut self) {
        for _ in 0..MAX_ROUNDS {
            let mut operations = self.world.state.operations.values();
            if operations.all(|operation| operation.phase == Phase::Succeeded) {
                return;
            }
            self.run_round();
        }
        panic!("no success: {:#?}", self.world.state.operations);
    }

    fn run_round(&mut self) {
        let now = self.world.now.plus_ms(ROUND_MS);
        self.world.now = now;
        self.follow_spec();
        self.serve_request();
        let report = self.world.fleet.reports.entry(node(0)).or_default();
        report.set_status(self.status.clone(), now);
        report.boot = 1;
        report.last_seen = now;
        report.lease_until = now.plus_ms(LEASE_MS);
        for command in kctl_rollout::plan(&self.world.state, &self.world.fleet, now).commands {
            self.propose(command);
        }
    }

    fn follow_spec(&mut self) {
        let spec = node_spec(&self.world.state, &node(0));
        let reports: Vec<_> = spec.entity_tasks().map(|task| self.work_on(task)).collect();
        self.status.set_entity_reports(reports);

        let enabled: BTreeSet<_> = spec
            .plugins
            .iter()
            .filter(|(_, plugin)| plugin.enabled.is_some())
            .map(|(name, _)| name.clone())
            .collect();
        for id in &self.entities {
            assert!(enabled.iter().any(|name| name.as_str() == id), "I2");
        }
        if enabled != self.loaded {
            self.loaded = enabled;
            self.reloads += 1;
        }
        let plugins = spec
            .plugins
            .into_iter()
            .map(|(name, plugin)| (name, fulfil(plugin)));
        self.status.plugins = Arc::new(plugins.collect());
    }

    /// Scans once, and then writes.
    fn work_on(&mut self, task: &EntityTask) -> EntityReport {
        let empty_report = EntityReport::for_task(task);
        let former = self
            .status
            .entity_reports()
            .find(|former| former.is_for_same_task(&empty_report));
        let mut report = former.cloned().unwrap_or(empty_report);
        report.scans += 1;
        if let Some(id) = self.entities.get(task.plugin.as_str()) {
            report.entities = vec![Entity {
                id: id.clone(),
                ..Entity::default()
            }];
            report.saved = Some(digest_of("copy"));
            report.attached_in_a_row += 1;
        } else {
            report.entities.clear();
            report.empty_in_a_row += 1;
        }
        self.entities.retain(|id| !task.delete.contains(id));
        self.entities.extend(task.attach.iter().cloned());
        report
    }

    fn serve_request(&mut self) {
        let traffic = self.status.traffic.get_or_insert_default();
        traffic.busy = true;
        traffic.config_delay_ms = CONFIG_DELAY_MS;
        let counts = Counts {
            requests: 1,
            ..Counts::from(RouteCounts::of(1, 200, None))
        };
        let slice = Slice {
            counts,
            ..Slice::default()
        };
        traffic.timeline.push(slice, self.world.now);

        traffic.routes = self.lacks_routes_of.map(|plugin| {
            let operations = self.world.state.operations.values();
            let watches = operations
                .filter(|operation| operation.plugin.as_str() != plugin)
                .map(|operation| (operation_key(operation), WatchedRoutes::default()));
            RouteReport {
                watches: watches.collect(),
                ..RouteReport::default()
            }
        });
    }
}

#[test]
fn four_plugins_are_removed_in_about_the_time_of_one() {
    let one_ms = Gateway::with(ONE).remove();
    let mut gateway = Gateway::with(FOUR);
    let four_ms = gateway.remove();
    assert!(four_ms * 10 <= one_ms * 13, "{four_ms} ms, {one_ms} ms");
    assert_eq!(gateway.reloads, 1);
}

#[test]
fn no_plugin_loses_its_files_while_another_is_watched() {
    let mut gateway = Gateway::with(FOUR);
    gateway.lacks_routes_of = Some("quota");
    gateway.start_removal();
    for _ in 0..(2 * CONFIG_DELAY_MS / ROUND_MS) {
        gateway.run_round();
    }
    assert_eq!(gateway.reloads, 1);
    let mut removals = Vec::from_iter(gateway.world.state.operations.values());
    removals.retain(|operation| operation.batch.is_some());
    assert_eq!(removals.len(), FOUR.len());
    assert!(
        !removals
            .into_iter()
            .any(Operation::is_past_point_of_no_return)
    );

    gateway.lacks_routes_of = None;
    gateway.finish();
}

#[test]
fn four_removed_plugins_return_in_about_the_time_of_one() {
    let measure_undo = |plugins| {
        let mut gateway = Gateway::with(plugins);
        gateway.remove();
        let took_ms = gateway.undo();
        assert_eq!(gateway.reloads, 1);
        took_ms
    };
    let one_ms = measure_undo(ONE);
    let four_ms = measure_undo(FOUR);
    assert!(four_ms * 10 <= one_ms * 13, "{four_ms} ms, {one_ms} ms");
}
