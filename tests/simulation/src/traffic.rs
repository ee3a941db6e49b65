//! Simulates changes under traffic, once the faults have stopped.
//!
//! A change that harms clients must be rolled back, and a problem that affects all nodes must not
//! stop it (I22). The rollback must not wait for old workers (I24). These numbers name invariants
//! in invariants.md. An operation is *watched* if the leader judges it by the nodes' traffic.

use kctl_kong_model::OldWorkers;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Purpose;
use kctl_reconcile::reconcile::AgentPolicy;
use kctl_rollout::route_watches;
use kctl_state::state::operation::{Phase, StepKind};

use super::agent::Monitor;
use super::clients::{Clients, GOOD_VERSION, HARMFUL_VERSION, Server, TESTED_PLUGIN};
use super::invariants::Violation;
use super::recovery::ROUND_MS;
use super::requests::{self, RequestOptions, plugin};
use super::world::World;

/// Rounds of traffic before each change.
const BASELINE_ROUNDS: usize = 12;
/// Enough rounds for a first wave to load a release, and for its harm to become clear.
const ROUNDS_UNTIL_HARM: usize = 30;
/// Longer than those rounds.
const LONG_BAKE_MS: u64 = 3_600_000;
/// Rounds between the start of a change and the outage of the upstream.
const ROUNDS_UNTIL_OUTAGE: u64 = 4;

#[derive(Clone, Copy, Debug)]
pub enum Change {
    UpgradeTo(u32),
    Remove,
    Undo,
}

/// Lets the clients of each node send their requests, and its agent measure them.
pub fn serve_clients(world: &mut World) {
    let has_harmful_value = world.config_store.has_harmful_value();
    let failing_routes = &world.config_store.list_failing_routes();
    let leader = &world.members[world.leader];
    for (id, node) in &mut world.nodes {
        let machine = &mut node.machine;
        let Some(clients) = &mut machine.clients else {
            continue;
        };
        let server = Server {
            plugins: &machine.kong.loaded,
            worker: machine.worker,
            has_harmful_value,
            failing_routes,
        };
        clients.send_requests(machine.kong.is_up.then_some(server), world.now);

        let Some(process) = &mut node.agent.process else {
            continue;
        };
        let monitor = process
            .monitor
            .get_or_insert_with(|| Monitor::new(world.now));
        monitor.record_sample(machine, world.now);
        if node.session.is_some() {
            let watches = leader.view(world.now, |sources| {
                let changes = route_watches::list_changes(sources.state, sources.fleet, id);
                changes
                    .iter()
                    .map(|change| (change.key.clone(), change.build_selector()))
                    .collect()
            });
            monitor.watch_routes(watches, world.now);
        }
    }
}

/// Runs several operations in a row, and checks how each ends.
pub fn change_under_traffic(world: &mut World) -> Result<(), Violation> {
    // Telling an outage from a harmful change takes a second node to compare with.
    if world.pods.are_enabled() || world.nodes.len() < 2 {
        return Ok(());
    }
    // Begin without any plugin configuration in Kong.
    world.remove_by_hand(|_, _| true);

    upgrade_during_outage(world)?;
    upgrade_to_harmful_release(world)?;
    remove_required_plugin(world)?;
    roll_back_beside_websockets(world)
        .map_err(|violation| Violation::new("I24", violation.detail))?;
    undo_running_harmful_upgrade(world)?;
    undo_finished_harmful_upgrade(world)?;
    world.count("changes under traffic");
    Ok(())
}

/// The upgrade must succeed, because an outage that hits all nodes is not the release's fault.
fn upgrade_during_outage(world: &mut World) -> Result<(), Violation> {
    let outage = Some(
        world
            .now
            .plus_ms((BASELINE_ROUNDS as u64 + ROUNDS_UNTIL_OUTAGE) * ROUND_MS),
    );
    expect_outcome(
        world,
        Clients {
            outage,
            ..Clients::default()
        },
        Change::UpgradeTo(GOOD_VERSION),
        Phase::Succeeded,
        "an upstream's outage",
    )?;
    Ok(())
}

/// The upgrade must fail, and get no further than its first node.
fn upgrade_to_harmful_release(world: &mut World) -> Result<(), Violation> {
    let id = expect_outcome(
        world,
        Clients::default(),
        Change::UpgradeTo(HARMFUL_VERSION),
        Phase::Failed,
        "a release that fails requests",
    )?;
    let changed_nodes = world.cluster.operations[&id].dispatched_nodes(&[StepKind::Enable]);
    if changed_nodes.len() != 1 {
        return Err(Violation::new(
            "I22",
            format!("{id} brought a harmful release to more than its first wave"),
        ));
    }
    Ok(())
}

/// The removal must be undone, because workers crash without the plugin.
fn remove_required_plugin(world: &mut World) -> Result<(), Violation> {
    let required_plugin = Some(plugin(TESTED_PLUGIN));
    expect_outcome(
        world,
        Clients {
            required_plugin,
            ..Clients::default()
        },
        Change::Remove,
        Phase::Compensated,
        "workers that need the plugin",
    )?;
    Ok(())
}

/// Checks that a rollback ignores the limit on old workers. Websockets keep all old workers
/// alive, and the harmful release takes the last reload that the limit allows.
fn roll_back_beside_websockets(world: &mut World) -> Result<(), Violation> {
    for machine in world.nodes.values_mut().map(|node| &mut node.machine) {
        machine.has_websockets = true;
        machine.long_lived_sets = AgentPolicy::default().max_old_sets - 1;
        let old_set = OldWorkers {
            plugins: machine.kong.loaded.clone(),
            exit_at_ms: None,
        };
        machine.kong.old_workers = vec![old_set; machine.long_lived_sets];
    }
    expect_outcome(
        world,
        Clients::default(),
        Change::UpgradeTo(HARMFUL_VERSION),
        Phase::Failed,
        "open websockets",
    )?;

    // Close the websockets. The old workers then exit, and the release's files can be deleted.
    for machine in world.nodes.values_mut().map(|node| &mut node.machine) {
        machine.has_websockets = false;
        machine.long_lived_sets = 0;
    }
    world.converge()
}

/// An undo must abort an unchecked upgrade that harms clients, although that locks the plugin.
fn undo_running_harmful_upgrade(world: &mut World) -> Result<(), Violation> {
    let policy = v1::RolloutPolicy {
        bake_ms: LONG_BAKE_MS,
        ..unchecked_policy()
    };
    serve(world, &Clients::default())?;
    let upgrade = begin(world, Change::UpgradeTo(HARMFUL_VERSION), policy)?;
    run_rounds(world, ROUNDS_UNTIL_HARM)?;

    begin(world, Change::Undo, Default::default())?;
    expect_end(world, &upgrade, Phase::Aborted, "an undo during harm")
}

/// The undo of a release that fails all requests must be a rescue, and succeed.
fn undo_finished_harmful_upgrade(world: &mut World) -> Result<(), Violation> {
    serve(world, &Clients::default())?;
    let upgrade = begin(
        world,
        Change::UpgradeTo(HARMFUL_VERSION),
        unchecked_policy(),
    )?;
    expect_end(world, &upgrade, Phase::Succeeded, "no check on traffic")?;
    run_rounds(world, BASELINE_ROUNDS)?;

    let undo = begin(world, Change::Undo, Default::default())?;
    expect_end(world, &undo, Phase::Succeeded, "harm on every node")?;
    match world.cluster.operations[&undo].policy.purpose {
        Purpose::Rescue => Ok(()),
        other => Err(Violation::new(
            "I24",
            format!("{undo} ended harm, but as a {other:?}"),
        )),
    }
}

/// Runs a watched operation while every node has these clients. It must end in `phase`.
fn expect_outcome(
    world: &mut World,
    clients: Clients,
    change: Change,
    phase: Phase,
    situation: &str,
) -> Result<OperationId, Violation> {
    serve(world, &clients)?;
    let id = begin(world, change, watched_policy())?;
    expect_end(world, &id, phase, situation)?;
    Ok(id)
}

/// Gives every node these clients, and lets their traffic build a baseline.
pub fn serve(world: &mut World, clients: &Clients) -> Result<(), Violation> {
    for node in world.nodes.values_mut() {
        node.machine.clients = Some(clients.clone());
        if let Some(process) = &mut node.agent.process {
            process.monitor = None;
        }
    }
    run_rounds(world, BASELINE_ROUNDS)
}

fn run_rounds(world: &mut World, rounds: usize) -> Result<(), Violation> {
    for _ in 0..rounds {
        world.run_round()?;
    }
    Ok(())
}

/// Sends the request to the leader, which must accept it.
pub fn begin(
    world: &mut World,
    change: Change,
    policy: v1::RolloutPolicy,
) -> Result<OperationId, Violation> {
    let options = RequestOptions::new(world.next_serial(), policy);
    let plugin = plugin(TESTED_PLUGIN);
    let commands = world.members[world.leader].view(world.now, |sources| match change {
        Change::UpgradeTo(version) => requests::install(sources, &plugin, version, &options),
        Change::Remove => requests::remove(sources, &plugin, &options),
        Change::Undo => requests::undo(sources, &plugin, &options),
    });
    let commands =
        commands.ok_or_else(|| Violation::new("serves", format!("{change:?} was rejected")))?;
    world.propose(world.leader, commands, None);
    Ok(options.id)
}

fn expect_end(
    world: &mut World,
    id: &OperationId,
    phase: Phase,
    situation: &str,
) -> Result<(), Violation> {
    world.converge()?;
    let operation = world.cluster.operations.get(id);
    if operation.is_some_and(|operation| operation.phase == phase) {
        return Ok(());
    }
    let outcome = operation.map(|operation| (operation.phase, &operation.error));
    Err(Violation::new(
        "I22",
        format!("with {situation}, {id} ended as {outcome:?}"),
    ))
}

/// One node at a time, of which the first is a wave of its own.
pub fn watched_policy() -> v1::RolloutPolicy {
    v1::RolloutPolicy {
        waves: vec!["1".into()],
        max_parallel: "1".into(),
        node_deadline_ms: 60_000,
        ..Default::default()
    }
}

pub fn unchecked_policy() -> v1::RolloutPolicy {
    v1::RolloutPolicy {
        no_traffic_check: true,
        ..watched_policy()
    }
}
