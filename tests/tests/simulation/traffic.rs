//! Changes under traffic, once the faults have stopped: harm must stop a change, and nothing else may.

use std::collections::BTreeMap;

use kctl_control_plane::state::Command;
use kctl_control_plane::state::operation::{Phase, StepKind, TrafficCheck};
use kctl_node_agent::reconcile::AgentPolicy;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::NodeSpec;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, Slice, Timeline};
use kctl_shared::traffic::{TrafficReport, WATCH_MS, Watch};

use super::laws::Law;
use super::machine::Workers;
use super::requests::{self, Ask, digest, plugin};
use super::world::World;

/// Versions that no other request has.
const GOOD: u32 = 101;
const HARMFUL: u32 = 102;
/// Milliseconds between two requests to a node.
const PAUSE_MS: u64 = 50;
/// Rounds of traffic before each change.
const PAST: usize = 12;

/// The clients of a node, and what its agent measures.
#[derive(Clone, Debug, Default)]
pub struct Clients {
    timeline: Timeline,
    workers: Workers,
    /// Every request gets a 5xx from then on.
    outage: Option<Timestamp>,
    /// Workers crash without this plugin.
    needs: Option<PluginName>,
}

impl Clients {
    /// Serves the requests up to `now`. From then on `workers` serve them.
    pub fn measure(
        &mut self,
        now: Timestamp,
        workers: &Workers,
        spec: Option<&NodeSpec>,
    ) -> TrafficReport {
        let requests = if self.timeline.slices.is_empty() {
            0
        } else {
            now.since(self.timeline.until) / PAUSE_MS
        };
        let harmful: Digest = digest(&plugin(0), HARMFUL);
        let fails = self.outage.is_some_and(|from| now > from)
            || self.workers.values().flatten().any(|p| p.digest == harmful);
        let crashes = self
            .needs
            .as_ref()
            .is_some_and(|needed| !self.workers.contains_key(needed));
        let (successes, server_errors) = if fails { (0, requests) } else { (requests, 0) };
        let counts = Counts {
            requests,
            successes,
            server_errors,
            crashes: requests.min(crashes.into()),
            ..Counts::default()
        };
        self.timeline.push(
            Slice {
                counts,
                ..Slice::default()
            },
            now,
        );
        if self.workers != *workers {
            self.workers.clone_from(workers);
            self.timeline.push(
                Slice {
                    is_reload: true,
                    ..Slice::default()
                },
                now,
            );
        }

        let history = self.timeline.ending_at(now);
        let reloaded = history.reloads().next().unwrap_or(now);
        let watch = |(plugin, grant): (&PluginName, _)| {
            let watched_ms = now.since(reloaded).min(WATCH_MS);
            let requests = history.since(reloaded).requests;
            (
                plugin.clone(),
                Watch {
                    grant,
                    configured: true,
                    watched_ms: Some(watched_ms),
                    requests: Some(requests),
                    ..Watch::default()
                },
            )
        };
        let watched = spec.iter().flat_map(|spec| {
            spec.watch
                .keys()
                .map(|plugin| (plugin, spec.plugins[plugin].grant))
        });
        let watches: BTreeMap<_, _> = watched.map(watch).collect();
        TrafficReport {
            busy: true,
            watches,
            timeline: self.timeline.clone(),
            ..TrafficReport::default()
        }
    }
}

impl World {
    pub fn change_under_traffic(&mut self) -> Result<(), Law> {
        if self.pods.exist() || self.nodes.len() < 2 {
            return Ok(());
        }
        self.remove_by_hand(|_, _| true);

        let upgrade = |version| {
            move |world: &Self, ask: &Ask| requests::install(&world.truth, &plugin(0), version, ask)
        };
        let outage = Some(self.now.plus_ms((PAST as u64 + 4) * 500));
        self.expect(
            Clients {
                outage,
                ..Clients::default()
            },
            upgrade(GOOD),
            Phase::Succeeded,
            "an upstream's outage",
        )?;

        let id = self.expect(
            Clients::default(),
            upgrade(HARMFUL),
            Phase::Failed,
            "a release that fails requests",
        )?;
        if self.truth.operations[&id]
            .touched(&[StepKind::Enable])
            .len()
            != 1
        {
            return Err(Law::new(
                "I22",
                format!("{id} brought a harmful release to more than its first wave"),
            ));
        }

        let removal = |world: &Self, ask: &Ask| requests::remove(&world.truth, &plugin(0), ask);
        let needs = Some(plugin(0));
        self.expect(
            Clients {
                needs,
                ..Clients::default()
            },
            removal,
            Phase::Compensated,
            "workers that need the plugin",
        )?;
        self.roll_back_beside_websockets()
            .map_err(|law| Law::new("I24", law.detail))?;
        self.count("changes under traffic");
        Ok(())
    }

    /// The harmful release takes the last reload that the limit on old workers allows, and no old worker ends.
    fn roll_back_beside_websockets(&mut self) -> Result<(), Law> {
        for machine in self.nodes.values_mut().map(|node| &mut node.machine) {
            machine.has_websockets = true;
            machine.long_lived_sets = AgentPolicy::default().max_old_sets - 1;
            machine.old = vec![machine.loaded.clone(); machine.long_lived_sets];
        }
        let harmful =
            |world: &Self, ask: &Ask| requests::install(&world.truth, &plugin(0), HARMFUL, ask);
        self.expect(
            Clients::default(),
            harmful,
            Phase::Failed,
            "open websockets",
        )?;

        // The files go once the clients have left.
        for machine in self.nodes.values_mut().map(|node| &mut node.machine) {
            machine.has_websockets = false;
            machine.long_lived_sets = 0;
        }
        self.converge()
    }

    /// Runs a watched operation while every node has these clients.
    fn expect(
        &mut self,
        clients: Clients,
        request: impl Fn(&Self, &Ask) -> Option<Vec<Command>>,
        phase: Phase,
        what: &str,
    ) -> Result<OperationId, Law> {
        for node in self.nodes.values_mut() {
            node.machine.clients = Some(Clients {
                workers: node.machine.loaded.clone(),
                ..clients.clone()
            });
        }
        for _ in 0..PAST {
            self.calm_round()?;
        }

        let id = OperationId::new(format!("watched-{}", self.serial()));
        let ask = Ask {
            id: id.clone(),
            now: self.now,
            waves: vec!["1".into()],
            max_parallel: 1,
            node_deadline_ms: 60_000,
        };
        let mut commands = request(self, &ask)
            .ok_or_else(|| Law::new("serves", format!("no request with {what}")))?;
        if let Some(Command::StartOperation { operation }) = commands.last_mut() {
            operation.policy.traffic = TrafficCheck::Enforce;
        }
        self.propose(self.leader, commands, None);
        self.converge()?;

        let ended = self
            .truth
            .operations
            .get(&id)
            .map(|operation| (operation.phase, operation.error.clone()));
        if ended.as_ref().is_some_and(|(ended, _)| *ended == phase) {
            return Ok(id);
        }
        Err(Law::new(
            "I22",
            format!("with {what}, {id} ended as {ended:?}"),
        ))
    }
}
