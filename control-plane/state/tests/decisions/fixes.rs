//! Tests which fix `kctl status` suggests for a problem. Each test edits the reports that the leader
//! has. The plugin `golden` is installed by change 1, and upgraded by change 2.

#[path = "fixes/routes.rs"]
mod routes;

use kctl_admission::change::plan_undo;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{AttentionView, UndoChangeRequest};
use kctl_protocol::reach::NodeReach;
use kctl_protocol::routes::RouteScope;
use kctl_protocol::spec::KongRole;
use kctl_protocol::spec::migration::Migration;
use kctl_protocol::timeline::{Counts, SLICE_MS, Slice};
use kctl_protocol::traffic::LuaError;
use kctl_state::state::Command;
use kctl_state::state::configs::{
    ConfigRevision, EditSummary, PluginEdits, RevisionEdits, RevisionWatch, WatchOutcome,
};
use kctl_state::state::migrations::{AppliedMigration, MigrationProgress};

use crate::changes::leader::forget_changes;
use crate::configs::revision;
use crate::traffic::successes;
use crate::world::{World, group, node};

fn upgrade() -> World {
    let mut world = World::new(1, 2);
    for version in ["1.0.0", "2.0.0"] {
        world.install(version);
        world.finish();
    }
    world
}

fn pass_seconds(world: &mut World, seconds: u64) {
    world.now = world.now.plus_ms(seconds * 1_000);
    for report in world.fleet.reports.values_mut() {
        report.last_seen = world.now;
    }
}

/// Adds a revision that edits the plugins on a service. Kong has it at once, and its watch is over.
fn write(world: &mut World, plugins: &[&str], service: &str, reverts: Option<u32>) {
    pass_seconds(world, 1);
    let edit = EditSummary {
        fields: Default::default(),
        scope: format!("service {service}"),
        routes: RouteScope {
            service: Some(service.into()),
            ..RouteScope::default()
        },
        what: "limit".into(),
    };
    let edits = PluginEdits {
        first: vec![edit],
        more: 0,
    };
    let plain = revision(world.state.groups[&group()].configs.revisions.len() as u32 + 1);
    let revision = Box::new(ConfigRevision {
        edits: Some(RevisionEdits {
            by_plugin: plugins
                .iter()
                .map(|plugin| ((*plugin).to_owned(), edits.clone()))
                .collect(),
            values: plain.set,
            ..crate::configs::no_edits()
        }),
        reverts,
        ..plain
    });
    world
        .try_propose(Command::SetConfigs {
            group: group(),
            revision,
        })
        .unwrap();
    let watch = RevisionWatch {
        written_at: Some(world.now),
        outcome: Some(WatchOutcome::default()),
        ..RevisionWatch::default()
    };
    newest_revision(world).applied = Some(Default::default());
    newest_revision(world).watch = Some(watch);
}

fn newest_revision(world: &mut World) -> &mut ConfigRevision {
    let configs = &mut world.state.groups.get_mut(&group()).unwrap().configs;
    configs.revisions.last_mut().unwrap()
}

fn configure(world: &mut World, plugin: &str, service: &str) {
    write(world, &[plugin], service, None);
}

/// Begins or continues a series of errors on node `n`.
fn throw(world: &mut World, n: usize, plugin: &str) {
    let release = (plugin == "golden").then(|| world.operation().release);
    let report = world.fleet.reports.get_mut(&node(n)).unwrap();
    let errors = &mut report.status.traffic.get_or_insert_default().errors;
    let series = errors.pop().and_then(|error| error.ongoing);
    errors.push(LuaError {
        plugin: plugin.into(),
        release,
        count: 1,
        ongoing: Some((series.map_or(world.now, |(first, _)| first), world.now)),
        ..LuaError::default()
    });
}

/// Node 0 gives these answers in each slice of 20 seconds.
fn serve(world: &mut World, counts: Counts) {
    let report = world.fleet.reports.get_mut(&node(0)).unwrap();
    let timeline = &mut report.status.traffic.get_or_insert_default().timeline;
    for _ in 0..20_000 / SLICE_MS {
        world.now = world.now.plus_ms(SLICE_MS);
        timeline.push(
            Slice {
                counts,
                ..Slice::default()
            },
            world.now,
        );
    }
    report.measured_at = world.now;
}

fn list_problems(world: &World, code: Code) -> Vec<AttentionView> {
    let mut problems = world.sources().status(Default::default()).attention;
    problems.retain(|problem| problem.code == code);
    problems
}

/// The one fix of all nodes for their errors. An undo must pass admission.
fn find_fix(world: &World) -> String {
    let [problem] = list_problems(world, Code::PLUGIN_THROWS)
        .try_into()
        .unwrap();
    let names_change = problem.fix.starts_with("kctl undo") && !problem.fix.contains("undo --");
    assert_eq!(problem.undo.is_some(), names_change);
    if let Some(undo) = problem.undo {
        let request = UndoChangeRequest {
            group: undo.group,
            plugins: undo.plugins,
            ..request_undo(undo.id)
        };
        plan_undo(world.sources(), &request).unwrap();
    }
    problem.fix
}

fn request_undo(id: u32) -> UndoChangeRequest {
    UndoChangeRequest {
        request_id: "00000000-0000-4000-8000-0000000000ff".into(),
        group: group().to_string(),
        id,
        ..UndoChangeRequest::default()
    }
}

#[test]
fn a_release_that_throws_is_undone_instead_of_a_later_change_of_another_plugin() {
    let mut world = upgrade();
    configure(&mut world, "cors", "shop");
    pass_seconds(&mut world, 1);
    throw(&mut world, 0, "golden");
    assert_eq!(find_fix(&world), "kctl undo 2");

    let status = world.sources().status(Default::default());
    assert_eq!(status.plugins[0].throwing, 1);
    assert_eq!(
        NodeReach::all(&status.plugins, &status.nodes)[0].stage(),
        "throwing"
    );
}

#[test]
fn a_change_after_the_first_error_is_blamed_on_no_node() {
    let mut world = upgrade();
    throw(&mut world, 0, "golden");
    configure(&mut world, "golden", "shop");
    throw(&mut world, 1, "golden");
    assert_eq!(find_fix(&world), "kctl undo 2");
}

#[test]
fn an_undo_is_followed_and_if_errors_go_on_the_change_before_is_next() {
    let mut world = upgrade();
    configure(&mut world, "golden", "shop");
    throw(&mut world, 0, "golden");
    assert_eq!(find_fix(&world), "kctl undo 3");

    write(&mut world, &["golden"], "shop", Some(1));
    newest_revision(&mut world).applied = None;
    assert_eq!(find_fix(&world), "kctl history 4");

    newest_revision(&mut world).applied = Some(Default::default());
    pass_seconds(&mut world, 1);
    throw(&mut world, 0, "golden");
    assert_eq!(find_fix(&world), "kctl undo 2");
}

#[test]
fn an_undo_is_blamed_only_if_the_errors_came_with_it() {
    for (seconds, expected) in [(0, "kctl undo 4"), (5, "kctl undo 2")] {
        let mut world = upgrade();
        configure(&mut world, "golden", "shop");
        write(&mut world, &["golden"], "shop", Some(1));
        pass_seconds(&mut world, seconds);
        throw(&mut world, 0, "golden");
        pass_seconds(&mut world, 1);
        throw(&mut world, 0, "golden");
        assert_eq!(find_fix(&world), expected);
    }
}

#[test]
fn later_edits_of_the_same_configurations_narrow_the_undo() {
    let mut world = upgrade();
    write(&mut world, &["acl", "cors"], "shop", None);
    throw(&mut world, 0, "acl");
    for (plugin, service, expected) in [
        ("cors", "blog", "kctl undo 3"),
        ("cors", "shop", "kctl undo 3 --plugin acl"),
        ("acl", "shop", "kctl history --plugin acl"),
    ] {
        configure(&mut world, plugin, service);
        assert_eq!(find_fix(&world), expected);
    }
}

#[test]
fn another_plugin_is_blamed_only_on_the_same_routes() {
    for (service, expected) in [("shop", "kctl undo 4"), ("blog", "kctl undo 3")] {
        let mut world = upgrade();
        configure(&mut world, "golden", "shop");
        pass_seconds(&mut world, 3_600);
        configure(&mut world, "key-auth", service);
        pass_seconds(&mut world, 5);
        throw(&mut world, 0, "golden");
        assert_eq!(find_fix(&world), expected);
    }
}

#[test]
fn a_forgotten_change_or_a_pruned_release_gets_another_command() {
    let mut world = upgrade();
    throw(&mut world, 0, "golden");
    let state = world.state.clone();
    forget_changes(&mut world.state);
    assert_eq!(find_fix(&world), "kctl undo --plugin golden");
    let request = UndoChangeRequest {
        request_id: "00000000-0000-4000-8000-0000000000fe".into(),
        group: group().to_string(),
        plugins: vec!["golden".into()],
        ..UndoChangeRequest::default()
    };
    let plan = kctl_admission::change::plan_undo(world.sources(), &request).unwrap();
    kctl_admission::undo(world.sources(), &plan.requests[0].undos[0]).unwrap();

    world.state = state;
    let former = world.history()[0].release;
    world.state.releases.remove(&former);
    assert_eq!(find_fix(&world), "kctl history --plugin golden");
}

#[test]
fn no_undo_is_suggested_across_a_teardown_that_has_run() {
    let mut world = upgrade();
    throw(&mut world, 0, "golden");
    let operation = world.operation().clone();
    let due = MigrationProgress::Due(operation.id.clone());
    for (has_teardown, progress, expected) in [
        (false, MigrationProgress::Finished, "kctl undo 2"),
        (true, MigrationProgress::Pending, "kctl undo 2"),
        // No node reports that the teardown still waits.
        (true, due, "kctl history --plugin golden"),
        (
            true,
            MigrationProgress::Finished,
            "kctl history --plugin golden",
        ),
    ] {
        let applied = AppliedMigration {
            migration: Migration {
                name: "001_drop_column".into(),
                content: operation.release,
                has_teardown,
            },
            version: "2.0.0".into(),
            progress,
        };
        let record = world.state.groups.get_mut(&group()).unwrap();
        record
            .migrations
            .insert(operation.plugin.clone(), vec![applied]);
        assert_eq!(find_fix(&world), expected);
    }
}

#[test]
fn the_error_of_a_bundled_plugin_outlasts_an_unrelated_undo_and_ends_with_its_rescue() {
    let mut world = upgrade();
    configure(&mut world, "acl", "shop");
    throw(&mut world, 0, "acl");
    configure(&mut world, "cors", "blog");
    write(&mut world, &["cors"], "blog", Some(2));
    pass_seconds(&mut world, 20);
    assert_eq!(find_fix(&world), "kctl undo 3");
    assert!(
        plan_undo(world.sources(), &request_undo(3))
            .unwrap()
            .change
            .is_rescue
    );

    write(&mut world, &["acl"], "shop", Some(1));
    assert!(list_problems(&world, Code::PLUGIN_THROWS).is_empty());
    configure(&mut world, "cors", "blog");
    assert!(list_problems(&world, Code::PLUGIN_THROWS).is_empty());
}

#[test]
fn the_undo_of_an_attempted_cure_is_a_rescue_only_if_errors_followed_it() {
    let is_rescue = |world: &World| {
        let plan = plan_undo(world.sources(), &request_undo(3)).unwrap();
        plan.change.is_rescue
    };
    let mut world = upgrade();
    throw(&mut world, 0, "golden");
    configure(&mut world, "golden", "shop");
    pass_seconds(&mut world, 2);
    assert!(!is_rescue(&world));

    throw(&mut world, 0, "golden");
    assert!(is_rescue(&world));
}

#[test]
fn errors_end_with_an_undo_that_kong_serves_late() {
    let mut world = upgrade();
    configure(&mut world, "golden", "shop");
    write(&mut world, &["golden"], "shop", Some(1));
    pass_seconds(&mut world, 2);
    throw(&mut world, 0, "golden");
    assert_eq!(list_problems(&world, Code::PLUGIN_THROWS).len(), 1);
    pass_seconds(&mut world, 9);
    assert_eq!(list_problems(&world, Code::PLUGIN_THROWS), []);
}

#[test]
fn a_rise_of_5xx_is_blamed_on_the_change_before_it() {
    let failures = Counts {
        requests: 20,
        server_errors: 10,
        ..successes(10)
    };
    let mut world = upgrade();
    serve(&mut world, successes(20));
    configure(&mut world, "acl", "shop");
    serve(&mut world, failures);
    configure(&mut world, "cors", "blog");
    serve(&mut world, failures);
    let [problem] = list_problems(&world, Code::ERRORS_ROSE).try_into().unwrap();
    assert_eq!(problem.fix, "kctl undo 3");
    assert_eq!(problem.undo.unwrap().id, 3);
}

/// The workers of node 0 gain 10 MiB a second.
fn grow_memory(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        pass_seconds(world, 1);
        let report = world.fleet.reports.get_mut(&node(0)).unwrap();
        let timeline = &mut report.status.traffic.get_or_insert_default().timeline;
        let slice = Slice {
            counts: successes(10),
            memory: timeline.slices.last().map_or(0, |slice| slice.memory) + (10 << 20),
            ..Slice::default()
        };
        timeline.push(slice, world.now);
        report.measured_at = world.now;
    }
}

#[test]
fn memory_counts_as_a_leak_only_if_it_still_grows_after_many_new_configurations() {
    let mut world = upgrade();
    configure(&mut world, "cors", "shop");
    grow_memory(&mut world, 25);
    assert_eq!(list_problems(&world, Code::MEMORY_GROWS).len(), 1);

    let edits = newest_revision(&mut world).edits.as_mut().unwrap();
    edits.by_plugin.get_mut("cors").unwrap().more = 4_999;
    assert_eq!(list_problems(&world, Code::MEMORY_GROWS).len(), 0);

    grow_memory(&mut world, 40);
    assert_eq!(list_problems(&world, Code::MEMORY_GROWS).len(), 1);
}

#[test]
fn a_data_plane_that_lacks_a_plugin_of_its_peers_needs_an_install() {
    let mut world = upgrade();
    for (id, report) in &mut world.fleet.reports {
        let kong = &mut report.status.kong;
        kong.role = KongRole::DataPlane;
        kong.cluster = "one".into();
        kong.plugins = "bundled".into();
        if *id == node(0) {
            kong.plugins = "cors,geo".into();
            kong.in_use = ["cors".into(), "geo".into()].into();
        }
    }
    let problems = list_problems(&world, Code::DATA_PLANE_INCOMPATIBLE);
    assert_eq!(problems.len(), 1);
    assert!(problems[0].fix.contains("DIRECTORY-OF-geo"), "{problems:?}");

    world
        .fleet
        .reports
        .get_mut(&node(0))
        .unwrap()
        .status
        .kong
        .cluster = "another".into();
    assert_eq!(list_problems(&world, Code::DATA_PLANE_INCOMPATIBLE), []);
}
