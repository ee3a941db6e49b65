//! Tests which node rehearses an upgrade, what its report decides, and the dry run.

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::rehearsal::{Difference, DifferenceKind, RehearsalReport, Severity};
use kctl_protocol::spec::{KongFacts, KongRole, KongState, NodeSpec};
use kctl_rollout::rehearsal::{choose_node, sort_for_configs};
use kctl_state::desired::node_spec;
use kctl_state::state::Command;
use kctl_state::state::ephemeral::boot_spec;
use kctl_state::state::maintenance::{GroupChange, NodeChange};
use kctl_state::state::model::Release;
use kctl_state::state::operation::{
    Accepted, Intervention, OnFailure, Phase, RehearsalState, StepKind,
};
use kctl_state::state::target::Target;

use crate::people::ActionCounts;
use crate::people::{any_policy, excuse, intervene, retry_failed, run_chaos_with_interventions};
use crate::pods::Pods;
use crate::world::assertions::assert_running_everywhere;
use crate::world::{World, group, node};

const NODES: usize = 4;
/// The only node without an Admin API in the state, so it is the first wave.
const CANARY: usize = 2;

fn passed() -> RehearsalReport {
    RehearsalReport {
        configurations: 2,
        rehearsed: 2,
        ..RehearsalReport::default()
    }
}

fn failed() -> RehearsalReport {
    let opened = Difference {
        severity: Severity::Failure,
        kind: DifferenceKind::Opened,
        place: "route pay".into(),
        request: "GET".into(),
        change: "401 → 200".into(),
        repeats: 0,
        assumptions: Vec::new(),
        command: String::new(),
    };
    RehearsalReport {
        differences: vec![opened],
        ..passed()
    }
}

/// A group that runs 1.0.0, and whose rehearsals end with `report`.
fn world_that_finds(seed: u64, report: &RehearsalReport) -> World {
    let mut world = World::new(seed, NODES);
    world.install("1.0.0");
    world.finish();
    world.rehearse_with(report);
    world
}

fn rehearsal(world: &World) -> &RehearsalState {
    world.operation().rehearsal.as_ref().unwrap()
}

fn upgrade_until_assigned(world: &mut World) -> NodeId {
    world.install("2.0.0");
    world.run_until("a rehearser", |world| {
        rehearsal(world).rehearser().is_some()
    });
    rehearsal(world).rehearser().unwrap().node.clone()
}

fn has_reloaded(world: &World) -> bool {
    !world
        .operation()
        .dispatched_nodes(&[StepKind::Enable])
        .is_empty()
}

fn assert_stopped(world: &World) {
    assert_eq!(world.error().code, Code::REHEARSAL_FAILED);
    assert!(world.error().message.contains("--accept open"));
    assert_eq!(rehearsal(world).report(), Some(&failed()));
    assert!(!has_reloaded(world));
    assert_running_everywhere(world, "1.0.0");
}

#[test]
fn only_the_canary_gets_the_task_and_its_hash_stays() {
    let mut world = world_that_finds(1, &passed());
    assert_eq!(upgrade_until_assigned(&mut world), node(CANARY));
    for n in 0..NODES {
        let mut spec = node_spec(&world.state, &node(n));
        assert_eq!(spec.rehearsals.len(), usize::from(n == CANARY));
        assert_eq!(NodeSpec::try_from(pb::NodeSpec::from(&spec)).unwrap(), spec);
        let hash = spec.hash();
        spec.rehearsals.clear();
        assert_eq!(spec.hash(), hash);
    }

    world.finish();
    assert_eq!(rehearsal(&world).report(), Some(&passed()));
    assert_running_everywhere(&world, "2.0.0");
}

#[test]
fn a_control_plane_is_preferred_to_data_planes() {
    let mut world = world_that_finds(1, &passed());
    for n in 0..NODES {
        let has_admin_api = n == 1;
        let role = if has_admin_api {
            KongRole::ControlPlane
        } else {
            KongRole::DataPlane
        };
        let kong = KongFacts {
            state: KongState::Running,
            has_admin_api,
            role,
            ..KongFacts::default()
        };
        world.set_kong_facts(n, kong);
    }
    assert_eq!(upgrade_until_assigned(&mut world), node(1));
}

#[test]
fn a_node_with_the_groups_releases_rehearses_configurations() {
    let mut world = world_that_finds(1, &passed());
    let reports = &mut world.fleet.reports;
    reports.get_mut(&node(1)).unwrap().status.plugins = Default::default();

    let mut nodes = [1, 3].map(node);
    sort_for_configs(&world.state, &world.fleet, &group(), &mut nodes);
    assert_eq!(nodes, [3, 1].map(node));
}

#[test]
fn no_policy_tolerates_a_failed_rehearsal() {
    for on_failure in [OnFailure::Rollback, OnFailure::Continue] {
        let mut world = world_that_finds(1, &failed());
        world.policy.on_failure = on_failure;
        world.install("2.0.0");
        let operation = world.state.operations.get_mut(&world.current).unwrap();
        operation.policy.max_failures = NODES;
        world.finish();
        assert_stopped(&world);
    }
}

fn paused_by_rehearsal() -> World {
    let mut world = world_that_finds(1, &failed());
    world.policy.on_failure = OnFailure::Pause;
    world.install("2.0.0");
    world.run_until("the pause", |world| world.phase() == Phase::Paused);
    world
}

#[test]
fn excusing_the_node_does_not_excuse_the_release() {
    let mut world = paused_by_rehearsal();
    excuse(&mut world, CANARY).unwrap();
    world.finish();
    assert_stopped(&world);
}

#[test]
fn a_retry_rehearses_again() {
    let mut world = paused_by_rehearsal();
    world.rehearse_with(&passed());
    retry_failed(&mut world).unwrap();
    world.finish();
    assert_eq!(rehearsal(&world).report(), Some(&passed()));
    assert_running_everywhere(&world, "2.0.0");
}

#[test]
fn another_node_takes_over_from_one_that_drops_out() {
    let drop_outs: [fn(&mut World); 2] = [
        |world| excuse(world, CANARY).unwrap(),
        |world| world.destroy_node(&node(CANARY)).unwrap(),
    ];
    for drop_out in drop_outs {
        let mut world = world_that_finds(1, &failed());
        upgrade_until_assigned(&mut world);
        world.freeze(CANARY);
        world.run(4);
        drop_out(&mut world);
        world.run(4);
        world.finish();
        assert_eq!(rehearsal(&world).rehearser().unwrap().node, node(0));
        assert_stopped(&world);
    }
}

#[test]
fn the_rehearsing_agent_learns_that_the_findings_are_accepted() {
    let mut world = world_that_finds(1, &passed());
    world.policy.accept = [Accepted::Rehearsal].into();
    let rehearser = upgrade_until_assigned(&mut world);
    let spec = node_spec(&world.state, &rehearser);
    assert!(spec.rehearsals.values().any(|task| task.intended.findings));
}

#[test]
fn a_dry_run_leaves_group_catalogue_and_nodes_unchanged() {
    for (report, phase) in [(passed(), Phase::Succeeded), (failed(), Phase::Failed)] {
        let mut world = world_that_finds(1, &report);
        let before = world.state.clone();
        world.policy.rehearsal_only = true;
        world.install("2.0.0");
        world.finish();

        assert_eq!(world.phase(), phase);
        assert_eq!(rehearsal(&world).report(), Some(&report));
        assert_eq!(world.state.groups, before.groups);
        assert_eq!(world.state.releases, before.releases);
        assert_running_everywhere(&world, "1.0.0");
    }
}

#[test]
fn only_a_provisional_release_gives_its_version_away() {
    let mut world = world_that_finds(1, &passed());
    let installed = world.state.releases.values().next().unwrap().clone();
    let mut register = |content: &str, provisional| {
        let release = Release {
            version: "2.0.0".into(),
            digest: Digest::of(content.as_bytes()),
            provisional,
            ..installed.clone()
        };
        world.try_propose(Command::RegisterRelease { release })
    };
    register("draft", true).unwrap();
    register("corrected", false).unwrap();
    assert_eq!(register("other", true), Err("VERSION_CONFLICT".into()));
    assert_eq!(world.state.releases.len(), 2);
}

#[test]
fn under_faults_and_interventions_no_node_reloads_without_a_report_that_allows_it() {
    for seed in 0..12 {
        let report = if seed % 2 == 0 { passed() } else { failed() };
        let mut world = world_that_finds(seed, &report);
        world.policy = any_policy(&mut world);
        world.install("2.0.0");
        run_chaos_with_interventions(&mut world, 40, NODES, &mut ActionCounts::new());
        assert!(
            !has_reloaded(&world) || rehearsal(&world).allows_reload(),
            "seed {seed}"
        );

        world.rehearse_with(&passed());
        world.finish();
        assert!(world.phase().has_ended(), "seed {seed}");
    }
}

#[test]
fn no_spec_of_a_pod_ever_enables_the_release_of_a_dry_run() {
    let mut pods = Pods::new(&["a", "b"]);
    pods.start_dry_run("a");
    pods.start("late");
    // A round has one command for the operation.
    pods.run_until(|pods| {
        assert!(!["a", "b", "late"].iter().any(|pod| pods.is_enabled_on(pod)));
        let booting = boot_spec(&pods.state, &node(9), pods.new_agent());
        assert!(booting.plugins.is_empty());
        pods.operation().phase == Phase::Succeeded
    });
}

fn start_dry_run(report: &RehearsalReport) -> World {
    let mut world = world_that_finds(1, report);
    world.policy.rehearsal_only = true;
    upgrade_until_assigned(&mut world);
    world
}

#[test]
fn an_undo_or_a_hold_ends_a_dry_run_without_its_node() {
    let causes: [fn(&mut World); 3] = [
        |world| intervene(world, Intervention::Undo).unwrap(),
        |world| world.change_group(GroupChange::Hold).unwrap(),
        |world| {
            world
                .change_node(&node(CANARY), NodeChange::Hold { drain: false })
                .unwrap()
        },
    ];
    for cause in causes {
        for (phase, end) in [
            (Phase::Progressing, Phase::Aborted),
            (Phase::RollingBack, Phase::Failed),
        ] {
            let mut world = start_dry_run(&failed());
            world.run_until("the phase", |world| world.phase() == phase);
            world.freeze(CANARY);
            cause(&mut world);
            world.run(2);
            assert_eq!(world.phase(), end);
            let spec = node_spec(&world.state, &node(CANARY));
            assert!(spec.plugins.values().all(|plugin| plugin.staged.len() == 1));
        }
    }
}

#[test]
fn real_uploads_outlast_a_dry_run_with_their_own_versions() {
    let mut world = start_dry_run(&passed());
    let draft = world.state.releases[&world.operation().release].clone();
    let uploads = [(draft.digest, "2.1.0"), (Digest::of(b"other"), "3.0.0")];
    for (digest, version) in uploads {
        let release = Release {
            digest,
            version: version.into(),
            provisional: false,
            ..draft.clone()
        };
        world
            .try_propose(Command::RegisterRelease { release })
            .unwrap();
    }
    world.finish();
    for (digest, version) in uploads {
        assert_eq!(world.state.releases[&digest].version, version);
    }
}

#[test]
fn a_batch_is_rehearsed_on_the_node_that_has_all_its_plugins() {
    let mut world = world_that_finds(1, &passed());
    world.install("2.0.0");
    let mut sibling = world.operation().clone();
    sibling.target = Target::Nodes([node(3)].into());
    let nodes = world.nodes();
    let choice = choose_node(
        &world.state,
        &world.fleet,
        world.now,
        world.operation(),
        &[&sibling],
        nodes.iter(),
    );
    assert_eq!(choice, Ok(&node(3)));
}
