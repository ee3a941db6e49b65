//! Tests the history of a group, changes of several steps, and their undo.
//!
//! In every test, change 1 has installed `golden` 1.0.0. Revisions configure the plugin `cors`.

#[path = "changes/leader.rs"]
pub mod leader;

use std::collections::BTreeMap;

use kctl_admission::change::{ChangePlan, ensure_no_second_effect, ensure_valid_retry};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_rollout::changes::DueStep;
use kctl_rollout::undo::order::order_steps;
use kctl_state::state::changes::harm::find_for_release;
use kctl_state::state::changes::progress::{Due, is_watched_by_next_step};
use kctl_state::state::changes::{KEPT_CHANGES, effects};
use kctl_state::state::configs::{ConfigRevision, RevisionWatch, WatchOutcome};
use kctl_state::state::maintenance::GroupChange;
use kctl_state::state::operation::{Phase, StepKind};
use kctl_state::state::{Command, invariants, restore_from_backup};

use crate::admission::{PLUGIN, digest_of};
use crate::changes::leader::{
    advance_change, change_view, find_due, next_revision, plan_apply, plan_undo_of, propose_change,
    propose_revision, request_step, revision_of_step, run_change, stored_group, upload_for_step,
    write_revision,
};
use crate::configs::revision;
use crate::people::abort;
use crate::world::assertions::{assert_plugin_gone, assert_running_everywhere};
use crate::world::{World, group, log_stamp};
use leader::{config_step, follow_plan, requests_file, run_way_back};

const ALL_PLUGINS: &[&str] = &[];

fn world_with_plugin() -> World {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.finish();
    world
}

/// A world, and the plan of its change 2: an upgrade to 2.0.0, and then a revision.
fn plan_upgrade() -> (World, ChangePlan) {
    let mut world = world_with_plugin();
    let install = upload_for_step(&mut world, "2.0.0");
    let plan = plan_apply(&world, vec![install, config_step()]);
    (world, plan)
}

/// Like [`plan_upgrade`], with the upgrade under way.
fn begin_upgrade() -> (World, ChangePlan) {
    let (mut world, plan) = plan_upgrade();
    propose_change(&mut world, &plan).unwrap();
    request_step(&mut world, &plan, 0);
    advance_change(&mut world, 2, 0, None).unwrap();
    (world, plan)
}

fn finish_upgrade() -> World {
    let (mut world, plan) = plan_upgrade();
    run_change(&mut world, &plan);
    world
}

/// Kind and outcome of each change, oldest first.
fn summarize(world: &World) -> Vec<String> {
    let views = world.sources().changes(&group(), |_| true);
    views
        .iter()
        .rev()
        .map(|view| format!("{} {}", view.kind, view.outcome))
        .collect()
}

fn list_step_kinds(plan: &ChangePlan) -> Vec<&'static str> {
    plan.change
        .steps
        .iter()
        .map(|step| step.kind.as_str())
        .collect()
}

fn reject_undo(world: &World, number: u32) -> Code {
    plan_undo_of(world, number, ALL_PLUGINS).unwrap_err().code
}

/// The plan of an undo during harm to clients.
fn plan_rescue(world: &World, number: u32) -> ChangePlan {
    let mut plan = plan_undo_of(world, number, ALL_PLUGINS).unwrap();
    plan.change.is_rescue = true;
    plan
}

fn with_watch(revision: ConfigRevision) -> ConfigRevision {
    ConfigRevision {
        watch: Some(RevisionWatch::default()),
        ..revision
    }
}

#[test]
fn each_command_is_one_change_even_if_it_is_retried() {
    let mut world = world_with_plugin();
    let revision = next_revision(&world);
    write_revision(&mut world, revision.clone());
    propose_revision(&mut world, revision).unwrap();
    world.remove();
    world.finish();
    world.undo();
    world.finish();
    assert_eq!(
        summarize(&world),
        [
            "install succeeded",
            "configure succeeded",
            "remove undone",
            "undo succeeded"
        ]
    );
    assert_eq!(
        change_view(&world, 2).steps[0].what,
        ["cors, global: origins"]
    );
}

#[test]
fn a_revision_with_the_request_id_of_an_install_is_a_change_of_its_own() {
    let mut world = world_with_plugin();
    let mut revision = next_revision(&world);
    revision.request.id = world.operation().request_id.clone();
    write_revision(&mut world, revision);
    assert_eq!(
        summarize(&world),
        ["install succeeded", "configure succeeded"]
    );
}

#[test]
fn an_automatic_undo_belongs_to_the_harmful_change() {
    let mut world = world_with_plugin();
    let harmful = with_watch(next_revision(&world));
    write_revision(&mut world, harmful);
    let outcome = WatchOutcome {
        harm: Some(Failure::new(Code::ERRORS_ROSE, "5xx")),
        ..WatchOutcome::default()
    };
    world
        .try_propose(Command::ConcludeWatch {
            group: group(),
            revision: 1,
            outcome,
        })
        .unwrap();
    assert!(change_view(&world, 2).is_running());

    follow_plan(&mut world);
    run_way_back(&mut world, 2);
    assert_eq!(summarize(&world), ["install succeeded", "configure failed"]);
    assert_eq!(change_view(&world, 2).error.unwrap().code, "ERRORS_ROSE");
    assert_eq!(reject_undo(&world, 2), Code::NOTHING_TO_UNDO);
}

#[test]
fn a_step_is_due_only_after_the_former_has_succeeded() {
    let (mut world, plan) = begin_upgrade();
    assert_eq!(find_due(&world, 2), None);
    world.finish();
    assert_eq!(find_due(&world, 2), Some(Due::Start));
    assert!(world.state.artifacts().contains(&requests_file()));

    request_step(&mut world, &plan, 1);
    advance_change(&mut world, 2, 1, None).unwrap();
    assert_eq!(summarize(&world), ["install succeeded", "apply succeeded"]);
    assert!(!world.state.artifacts().contains(&requests_file()));
}

#[test]
#[should_panic(expected = "steps-of-a-change-start-in-order")]
fn a_step_that_starts_early_violates_an_invariant() {
    let (mut world, plan) = begin_upgrade();
    request_step(&mut world, &plan, 1);
}

#[test]
fn a_failed_step_stops_the_change_and_takes_the_earlier_ones_back() {
    let mut world = world_with_plugin();
    let install = upload_for_step(&mut world, "2.0.0");
    let plan = plan_apply(&world, vec![config_step(), install, config_step()]);
    world.fail_once_in(StepKind::Enable);
    run_change(&mut world, &plan);

    let view = change_view(&world, 2);
    assert_eq!(view.outcome, "failed");
    assert_eq!(view.way_back[0].kind, "revert");
    assert_eq!(view.way_back[0].state, "succeeded");
    assert!(view.remains.is_empty(), "{view:?}");
    assert!(!view.incomplete);
    assert_eq!(find_due(&world, 2), None);
}

/// Gives the change's next step an attempt that has failed with `code`, and lets the leader decide.
fn fail_attempt(world: &mut World, change: u32, code: Code) {
    let index = stored_group(world).change(change).unwrap().started;
    let step = DueStep {
        group: group(),
        change,
        index,
    };
    let result = Err(Fault::new(code, "made up"));
    world.fleet.record_attempt(step, result, world.now);
    follow_plan(world);
}

/// Change 2 has upgraded the plugin, and could not write its configurations.
fn turn_upgrade_back() -> World {
    let (mut world, _) = begin_upgrade();
    world.finish();
    fail_attempt(&mut world, 2, Code::CONFIG_REJECTED);
    world
}

#[test]
fn a_release_that_goes_back_with_its_change_does_not_count_as_harmful() {
    let mut world = turn_upgrade_back();
    run_way_back(&mut world, 2);
    assert_running_everywhere(&world, "1.0.0");
    assert_eq!(summarize(&world), ["install succeeded", "apply failed"]);
    let plugin = PLUGIN.parse().unwrap();
    let release = digest_of("2.0.0");
    let harm = find_for_release(&world.state, stored_group(&world), &plugin, release);
    assert_eq!(harm, None);
}

#[test]
fn a_step_waits_two_minutes_for_an_outage_and_the_way_back_for_ever() {
    let (mut world, _) = begin_upgrade();
    world.finish();
    for has_turned_back in [false, true] {
        fail_attempt(&mut world, 2, Code::DATABASE_UNREACHABLE);
        assert_eq!(!change_view(&world, 2).way_back.is_empty(), has_turned_back);
        world.now = world.now.plus_ms(121_000);
    }
    for _ in 0..2 {
        fail_attempt(&mut world, 2, Code::DATABASE_UNREACHABLE);
        world.now = world.now.plus_ms(86_400_000);
    }
    let view = change_view(&world, 2);
    assert!(view.is_running());
    assert_eq!(view.obstacle.unwrap().code, "DATABASE_UNREACHABLE");
    let problems = world.sources().status(<_>::default()).attention;
    let mut messages = problems.iter().map(|problem| &problem.message);
    assert!(messages.any(|message| message.starts_with("the way back of change 2")));
}

#[test]
fn a_way_back_that_is_refused_names_what_remains() {
    let mut world = turn_upgrade_back();
    fail_attempt(&mut world, 2, Code::MIGRATION_IRREVERSIBLE);
    let view = change_view(&world, 2);
    assert_eq!(view.outcome, "partial");
    assert_eq!(view.remains, ["golden 1.0.0 → 2.0.0"]);
    assert_eq!(view.undo_error.unwrap().code, "MIGRATION_IRREVERSIBLE");
    assert!(view.incomplete);
}

#[test]
fn a_rescue_begins_with_the_plugin_that_does_the_harm() {
    let world = finish_upgrade();
    let stored = stored_group(&world);
    let effects = effects::list(&world.state, stored, &stored.changes[1..]);
    for (suspect, order) in [(PLUGIN, [PLUGIN, "cors"]), ("cors", ["cors", PLUGIN])] {
        let steps = order_steps(&world.state, &effects, &[suspect.to_owned()].into());
        assert_eq!(
            Vec::from_iter(steps.iter().map(|step| step[0].plugin)),
            order
        );
    }
}

#[test]
fn a_repeated_start_or_step_has_no_second_effect() {
    let (mut world, plan) = begin_upgrade();
    let before = world.state.clone();
    propose_change(&mut world, &plan).unwrap();
    request_step(&mut world, &plan, 0);
    assert_eq!(
        advance_change(&mut world, 2, 0, None).unwrap_err(),
        "SUPERSEDED"
    );

    let mut same_intent = plan_apply(&world, vec![config_step()]);
    propose_change(&mut world, &same_intent).unwrap();
    assert_eq!(world.state, before);

    same_intent.change.request.id = plan.change.request.id;
    same_intent.change.request.body = "other".into();
    assert_eq!(
        propose_change(&mut world, &same_intent).unwrap_err(),
        "REQUEST_ID_REUSED"
    );
}

#[test]
fn a_request_id_is_valid_only_for_the_same_apply_until_its_undo() {
    let (mut world, plan) = plan_upgrade();
    run_change(&mut world, &plan);
    let intent = plan.change.intent.unwrap();
    let mut key = plan.change.request;
    key.body = "only configurations".into();
    ensure_valid_retry(world.sources(), &group(), &key, &intent).unwrap();

    let other_files = ensure_valid_retry(world.sources(), &group(), &key, "other files");
    let second_write = ensure_no_second_effect(world.sources(), &group(), &key);
    let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
    run_change(&mut world, &undo);
    let after_undo = ensure_valid_retry(world.sources(), &group(), &key, &intent);
    for result in [other_files, second_write, after_undo] {
        assert_eq!(result.unwrap_err().code, Code::REQUEST_ID_REUSED);
    }
}

#[test]
fn an_undo_stops_a_running_change_and_its_late_request_is_rejected() {
    let (mut world, plan) = begin_upgrade();
    let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
    assert_eq!(list_step_kinds(&undo), ["abort", "return"]);
    run_change(&mut world, &undo);

    let late = revision_of_step(&world, &plan, 1);
    assert_eq!(
        propose_revision(&mut world, late).unwrap_err(),
        "SUPERSEDED"
    );
    assert_eq!(world.phase(), Phase::Aborted);
    assert_eq!(change_view(&world, 3).outcome, "succeeded");
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn an_undo_is_rejected_if_the_change_has_moved_on_since_its_plan() {
    let (mut world, plan) = begin_upgrade();
    let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
    world.finish();
    request_step(&mut world, &plan, 1);
    assert_eq!(propose_change(&mut world, &undo).unwrap_err(), "SUPERSEDED");
}

#[test]
fn an_undo_takes_the_last_step_back_first_and_can_be_undone() {
    let mut world = finish_upgrade();
    let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
    assert_eq!(list_step_kinds(&undo), ["revert", "return"]);
    run_change(&mut world, &undo);
    assert_running_everywhere(&world, "1.0.0");
    assert_eq!(change_view(&world, 2).undone_by, [3]);
    assert_eq!(reject_undo(&world, 2), Code::NOTHING_TO_UNDO);

    let redo = plan_undo_of(&world, 3, ALL_PLUGINS).unwrap();
    assert_eq!(list_step_kinds(&redo), ["return", "revert"]);
    run_change(&mut world, &redo);
    assert_running_everywhere(&world, "2.0.0");
    assert_eq!(change_view(&world, 2).outcome, "succeeded");
    assert_eq!(change_view(&world, 3).outcome, "undone");
}

#[test]
fn the_same_undo_again_joins_the_running_one() {
    let mut world = finish_upgrade();
    for _ in 0..2 {
        let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
        propose_change(&mut world, &undo).unwrap();
    }
    assert_eq!(stored_group(&world).changes.len(), 3);
}

#[test]
fn a_revision_that_kong_never_got_is_undone_by_a_revert_without_edits() {
    let mut world = world_with_plugin();
    let revision = next_revision(&world);
    propose_revision(&mut world, revision).unwrap();
    let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
    propose_change(&mut world, &undo).unwrap();
    let mut revert = revision_of_step(&world, &undo, 0);
    revert.edits.as_mut().unwrap().by_plugin.clear();
    write_revision(&mut world, revert);
    assert_eq!(change_view(&world, 2).outcome, "undone");
}

#[test]
fn a_later_release_conflicts_but_the_rest_can_be_undone() {
    let mut world = finish_upgrade();
    world.install("3.0.0");
    world.finish();

    let fault = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap_err();
    assert_eq!(fault.code, Code::UNDO_CONFLICT);
    assert!(fault.hint.contains("kctl undo 3"), "{fault:?}");
    assert!(fault.hint.contains("--plugin cors"), "{fault:?}");
    let rest = plan_undo_of(&world, 2, &["cors"]).unwrap();
    assert_eq!(list_step_kinds(&rest), ["revert"]);
}

#[test]
fn only_a_named_revision_returns_to_what_a_rescue_took_back() {
    let mut world = finish_upgrade();
    let undo = plan_rescue(&world, 2);
    run_change(&mut world, &undo);
    assert_eq!(world.operation().policy.purpose, Purpose::Rescue);
    assert!(!change_view(&world, 3).undoable);
    assert_eq!(reject_undo(&world, 3), Code::UNDO_RETURNS_TO_HARM);

    let mut request = world.request().undo();
    let fault = kctl_admission::undo(world.sources(), &request).unwrap_err();
    assert_eq!(fault.code, Code::UNDO_RETURNS_TO_HARM);
    request.to = 2;
    world.start_operation(kctl_admission::undo(world.sources(), &request));
    assert_eq!(world.operation().version, "2.0.0");
}

#[test]
fn an_undo_watches_the_values_and_the_release_of_a_plugin_once() {
    for (configured, is_watched_once) in [(PLUGIN, true), ("cors", false)] {
        let mut world = finish_upgrade();
        let undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
        propose_change(&mut world, &undo).unwrap();
        let revision = with_watch(revision_of_step(&world, &undo, 0));
        let number = revision.number;
        write_revision(&mut world, revision);

        let mut stored = stored_group(&world).clone();
        stored.changes.last_mut().unwrap().steps[0].plugins = [configured.to_owned()].into();
        assert_eq!(is_watched_by_next_step(&stored, number), is_watched_once);
        // The revision of the `apply` can be undone automatically, so it keeps its watch.
        assert!(!is_watched_by_next_step(&stored, number - 1));
    }
}

#[test]
fn only_a_rescue_goes_on_while_its_revision_is_watched() {
    for (is_rescue, due) in [(false, None), (true, Some(Due::Start))] {
        let mut world = finish_upgrade();
        let mut undo = plan_undo_of(&world, 2, ALL_PLUGINS).unwrap();
        undo.change.is_rescue = is_rescue;
        propose_change(&mut world, &undo).unwrap();
        let revision = with_watch(revision_of_step(&world, &undo, 0));
        write_revision(&mut world, revision);
        advance_change(&mut world, 3, 0, None).unwrap();
        assert_eq!(find_due(&world, 3), due);
    }
}

#[test]
fn the_rescue_from_a_first_install_passes_a_closed_window() {
    let mut world = world_with_plugin();
    world.create_entity();
    // The world begins on a Thursday.
    let windows = vec!["Mon 00:00-00:01".parse().unwrap()];
    world.change_group(GroupChange::Windows(windows)).unwrap();
    let undo = plan_rescue(&world, 1);
    run_change(&mut world, &undo);
    assert_plugin_gone(&world);
    assert_eq!(summarize(&world), ["install undone", "undo succeeded"]);
}

#[test]
fn the_release_of_a_pending_step_outlives_a_prune_and_another_failed_install() {
    let (mut world, plan) = plan_upgrade();
    propose_change(&mut world, &plan).unwrap();
    let prune = Command::PruneReleases {
        plugin: PLUGIN.parse().unwrap(),
        releases: BTreeMap::from([(digest_of("2.0.0"), "2.0.0".to_owned())]),
        gives_up_undo: true,
        reason: String::new(),
    };
    assert_eq!(world.try_propose(prune).unwrap_err(), "RELEASE_NEEDED");

    world.install("1.5.0");
    abort(&mut world).unwrap();
    world.finish();
    assert!(world.state.releases.contains_key(&digest_of("2.0.0")));
}

#[test]
fn no_undo_is_offered_once_the_former_release_is_pruned() {
    let mut world = finish_upgrade();
    assert!(change_view(&world, 2).undoable);
    let prune = Command::PruneReleases {
        plugin: PLUGIN.parse().unwrap(),
        releases: BTreeMap::from([(digest_of("1.0.0"), "1.0.0".to_owned())]),
        gives_up_undo: true,
        reason: String::new(),
    };
    world.try_propose(prune).unwrap();
    assert!(!change_view(&world, 2).undoable);
}

#[test]
fn the_history_is_bounded_and_keeps_what_the_undo_of_its_oldest_change_needs() {
    let mut world = world_with_plugin();
    let first_edits = next_revision(&world).edits.unwrap().values;
    // Kong gets none of them.
    for _ in 0..KEPT_CHANGES + 10 {
        let revision = next_revision(&world);
        propose_revision(&mut world, revision).unwrap();
    }
    assert_eq!(stored_group(&world).changes.len(), KEPT_CHANGES);
    assert!(!world.state.artifacts().contains(&first_edits));
    assert_eq!(reject_undo(&world, 1), Code::REVISION_NOT_FOUND);

    let oldest = stored_group(&world).changes[0].number;
    let undo = plan_undo_of(&world, oldest, ALL_PLUGINS).unwrap();
    propose_change(&mut world, &undo).unwrap();
    let next = next_revision(&world);
    propose_revision(&mut world, next).unwrap();
    let former = undo.change.steps[0].reverts.unwrap() - 1;
    assert!(world.state.artifacts().contains(&revision(former).set));
}

#[test]
fn a_restore_from_a_backup_stops_a_change_between_its_steps() {
    let (mut world, _) = begin_upgrade();
    world.finish();
    let backup_index = 1_000;
    let at = log_stamp(backup_index + 1, world.now);
    let epoch = world.state.epoch + 1;
    restore_from_backup(&mut world.state, at, epoch, &BTreeMap::new(), backup_index);

    assert_eq!(invariants::check(&world.state), []);
    assert_eq!(find_due(&world, 2), None);
    let view = change_view(&world, 2);
    assert_eq!(view.missing, ["write the configurations"]);
    assert_eq!(view.error.unwrap().code, "RESTORED");
}
