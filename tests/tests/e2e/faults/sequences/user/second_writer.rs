//! The commands in which a second writer acts on the [shared](super::super::model::shared)
//! configuration: another tool, or a second user of kctl.
//!
//! Each writer has a field of its own. In a conflict, the other tool writes the user's field.

use std::collections::BTreeSet;
use std::process::Stdio;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::exit_code::{CONFLICT, SUCCESS};
use kctl_tests::until;
use serde_json::{Value, json};

use super::super::checks::{self, items, text};
use super::super::gateway::Gateway;
use super::super::model::Model;
use super::super::model::shared::{PLUGIN, ROUTE, Shared};
use super::super::other_tool::{self, read_config};
use super::super::releases::write_shared_file;
use super::super::rewriting::{REWRITTEN_FIELDS, Values, is_generated};
use super::super::script::{Command, Control, Store};
use super::super::writes::Snapshot;
use super::fixes::{find_undo_line, split_fix};
use super::{TIMEOUT, User};

// The fields, as JSON pointers.
const USERS_FIELD: &str = "/config/max_age";
const SECOND_USERS_FIELD: &str = "/config/headers";
const OTHER_TOOLS_FIELD: &str = "/config/exposed_headers";
const ENABLED: &str = "/enabled";

const LOST_WRITE: &str = "an acknowledged write is lost";
const DAMAGED_VALUE: &str = "Kong does not store what a writer's input gives";
const WRONG_UNDO: &str = "an undo does not restore the value that Kong had";

pub(super) fn execute_shared(user: &mut User, command: Command, before: &Model) {
    let number = before.new_number();
    match (before.shared, command.creates_shared_config()) {
        (Shared::Absent, false) => {
            create_shared(user, number + 1);
        }
        (Shared::InSync | Shared::Edited, true) => delete_shared(user),
        _ => {}
    }
    match command {
        Command::EditByHand => {
            edit_other_field(user, number);
            run_reading_commands(user, number);
        }
        Command::DisableByHand => edit_by_hand(user, ENABLED, &json!(false)),
        Command::EditAndRestore => {
            edit_other_field(user, number);
            run_drift_fix(user);
            assert_drift_is_repaired(user);
        }
        Command::DeleteAndRestore => delete_and_restore(user, number),
        Command::ApplyOverEdit => apply_over_edit(user, number),
        Command::UndoBesideEdit => undo_beside_edit(user, number),
        Command::UndoOverEdit => undo_over_edit(user, number),
        Command::UndoAfterDeletion => undo_after_deletion(user, number),
        Command::UndoAfterRecreation => {
            let undo = create_shared(user, number);
            delete_shared(user);
            create_shared(user, number);
            undo_creation(user, &undo);
        }
        Command::UndoAfterRecreationByHand => {
            let undo = create_shared(user, number);
            write_by_hand(user, "create it again", |gateway| {
                other_tool::recreate(gateway, &build_new_config(number));
            });
            undo_creation(user, &undo);
        }
        Command::SetConcurrently => set_concurrently(user, number),
        Command::SetRewritten => {
            set_rewritten(user, number);
        }
        Command::UndoRewritten => {
            let undo = set_rewritten(user, number);
            user.run_fix(&undo);
        }
        Command::UndoOverRotation => {
            let field = before.choose(["pin", "token", "secret"]).unwrap();
            undo_over_rotation(user, number, field);
        }
        Command::UndoBesideRotation => undo_beside_rotation(user, number),
        Command::AdoptCreation => {
            write_by_hand(user, "create it", |gateway| {
                other_tool::create_config(gateway, &build_new_config(number));
            });
            user.kctl(
                &["config", "adopt", PLUGIN, "--route", ROUTE, "-y"],
                SUCCESS,
            );
        }
        _ => unreachable!("{command} has no second writer"),
    }
}

/// Checks that the fields that Kong rewrites have what the model says.
pub(super) fn assert_rewritten_values(user: &User) {
    if user.model.shared != Shared::Absent {
        assert_stored(user, user.model.shared_values, DAMAGED_VALUE);
    }
}

fn assert_stored(user: &User, values: Values, violation: &str) {
    for node in user.gateway.stores() {
        let entity = read_config(node);
        let mut stored = entity["config"].as_object().cloned().unwrap_or_default();
        stored.retain(|field, _| REWRITTEN_FIELDS.iter().any(|(name, _)| name == field));
        stored.retain(|field, value| !is_generated(field, value));
        let expected = values.stored(user.gateway.setup.store);
        assert!(
            stored == expected,
            "{violation}\n{}: not {} in {entity:#}\n{}",
            node.id,
            json!(expected),
            user.output
        );
    }
}

fn build_new_config(number: u32) -> Value {
    let mut config = json!(Values::WithoutSecrets(number).inputs());
    config["max_age"] = number.into();
    config
}

/// Like [`set_shared`], for a configuration that does not exist.
fn create_shared(user: &mut User, number: u32) -> String {
    let undo = set_fields(user, &build_new_config(number));
    assert_field(user, USERS_FIELD, &json!(number), LOST_WRITE);
    assert_stored(user, Values::WithoutSecrets(number), DAMAGED_VALUE);
    undo
}

/// Like [`set_shared`], for the fields that Kong rewrites.
fn set_rewritten(user: &mut User, number: u32) -> String {
    let values = Values::WithSecrets(number);
    let undo = set_fields(user, &json!(values.inputs()));
    assert_stored(user, values, DAMAGED_VALUE);
    undo
}

/// Sets the user's field. Returns the undo that kctl prints.
fn set_shared(user: &mut User, number: u32) -> String {
    let undo = set_fields(user, &json!({"max_age": number}));
    assert_field(user, USERS_FIELD, &json!(number), LOST_WRITE);
    undo
}

fn set_fields(user: &mut User, config: &Value) -> String {
    let start = user.output.len();
    let fields = config.as_object().unwrap().iter();
    let assignments = Vec::from_iter(fields.map(|(field, value)| format_assignment(field, value)));
    user.kctl(&build_set_args(&assignments), SUCCESS);
    let output = &user.output[start..];
    let undo = find_undo_line(output);
    undo.unwrap_or_else(|| panic!("kctl prints no undo\n{output}"))
        .to_owned()
}

fn delete_shared(user: &mut User) {
    user.kctl(
        &["config", "delete", PLUGIN, "--route", ROUTE, "-y"],
        SUCCESS,
    );
}

/// Lets another tool write. From then on, its write must stay too.
pub(super) fn write_by_hand(user: &mut User, what: &str, write: impl FnOnce(&Gateway)) {
    user.assert_writes_stay();
    user.command_lines.push(format!("by hand: {what}"));
    println!("by hand: {what}");
    write(&user.gateway);
    user.acknowledged = Snapshot::take(&user.gateway);
}

fn edit_by_hand(user: &mut User, pointer: &str, value: &Value) {
    let patch = pointer[1..]
        .rsplit('/')
        .fold(value.clone(), |inner, key| json!({key: inner}));
    patch_by_hand(user, &patch);
    assert_field(user, pointer, value, LOST_WRITE);
}

fn patch_by_hand(user: &mut User, patch: &Value) {
    write_by_hand(user, &patch.to_string(), |gateway| {
        other_tool::edit(gateway, patch)
    });
    user.wait_for_right_answers();
}

fn edit_other_field(user: &mut User, number: u32) {
    edit_by_hand(user, OTHER_TOOLS_FIELD, &build_header_list(number));
}

fn read_field(user: &User, pointer: &str) -> Value {
    let config = read_config(&user.gateway.nodes[0]);
    config.pointer(pointer).cloned().unwrap_or_default()
}

fn assert_field(user: &User, pointer: &str, expected: &Value, violation: &str) {
    for node in user.gateway.stores() {
        let config = read_config(node);
        assert!(
            config.pointer(pointer).unwrap_or(&Value::Null) == expected,
            "{violation}\n{}: {pointer} is not {expected} in {config:#}\n{}",
            node.id,
            user.output
        );
    }
}

fn write_users_file(user: &User, number: u32) -> String {
    let path = write_shared_file(user.gateway.cluster().temp(), number);
    path.display().to_string()
}

fn run_reading_commands(user: &mut User, number: u32) {
    let file = write_users_file(user, number);
    user.kctl_at_once(&["status"], SUCCESS);
    user.kctl_at_once(&["diff", "-f", &file], SUCCESS);
    user.kctl_at_once(&["config", "list"], SUCCESS);
    user.kctl_at_once(&["history"], SUCCESS);
}

/// In a cluster, this waits up to 30 seconds for `status`.
fn run_drift_fix(user: &mut User) {
    let fixes = until("status to name the drift", || {
        let fixes = list_drift_fixes(&user.gateway.status());
        (!fixes.is_empty()).then_some(fixes)
    });
    assert!(
        fixes.len() == 1,
        "status does not have one fix for the drift\n{fixes:?}"
    );
    user.run_fix(fixes.first().unwrap());
}

fn assert_drift_is_repaired(user: &User) {
    assert_has_no_edit(user, "the repair does not end the drift");
    let history = user.gateway.json(&["history"]);
    assert!(
        history[0]["kind"] == "repair",
        "the history has no row for the repair\n{history:#}"
    );
}

fn assert_has_no_edit(user: &User, violation: &str) {
    assert_field(user, ENABLED, &json!(true), violation);
    assert_field(user, OTHER_TOOLS_FIELD, &Value::Null, violation);
}

fn delete_and_restore(user: &mut User, number: u32) {
    let former = read_field(user, USERS_FIELD);
    let setup = user.gateway.setup;
    if setup.store == Store::DbLess && setup.control == Control::Cluster {
        let repair = user.model.changes.len();
        write_by_hand(user, "delete it", |gateway| {
            other_tool::delete(gateway);
            wait_for_repair_by_agent(gateway, repair);
        });
    } else {
        write_by_hand(user, "delete it", other_tool::delete);
        run_reading_commands(user, number);
        run_drift_fix(user);
    }
    user.wait_for_right_answers();
    assert_drift_is_repaired(user);
    assert_field(user, USERS_FIELD, &former, LOST_WRITE);
}

/// A file names the whole configuration, so `apply` overwrites the edit. Its plan must mark that.
fn apply_over_edit(user: &mut User, number: u32) {
    edit_other_field(user, number);
    let file = write_users_file(user, number);
    let plan = user.gateway.json(&["diff", "-f", &file]);
    let path = OTHER_TOOLS_FIELD[1..].replace('/', ".");
    assert!(
        items(&plan["changes"][0]["overwrites"]).contains(&json!(path)),
        "the plan does not mark the edit that it overwrites\n{plan:#}"
    );
    user.kctl(&["apply", "-f", &file, "-y"], SUCCESS);
    assert_field(user, USERS_FIELD, &json!(number), LOST_WRITE);
    assert_has_no_edit(user, "apply does not end the drift");
}

/// Runs the undo that kctl prints, after an edit of another field.
fn undo_beside_edit(user: &mut User, number: u32) {
    let former = read_field(user, USERS_FIELD);
    let printed_undo = set_shared(user, number);
    edit_other_field(user, number);
    let enabled = read_field(user, ENABLED);

    user.run_fix(&printed_undo);
    let violation = "an undo changes a field that its change did not";
    assert_field(
        user,
        OTHER_TOOLS_FIELD,
        &build_header_list(number),
        violation,
    );
    assert_field(user, ENABLED, &enabled, violation);
    assert_field(user, USERS_FIELD, &former, WRONG_UNDO);
}

/// The same after an edit of the field that the undo takes back.
fn undo_over_edit(user: &mut User, number: u32) {
    let former = read_field(user, USERS_FIELD);
    let printed_undo = set_shared(user, number);
    edit_by_hand(user, USERS_FIELD, &json!(number + 2));
    let other_value = read_field(user, OTHER_TOOLS_FIELD);

    overwrite_after_conflict(user, &printed_undo);
    assert_field(user, USERS_FIELD, &former, WRONG_UNDO);
    assert_field(user, OTHER_TOOLS_FIELD, &other_value, LOST_WRITE);
}

/// The other tool replaces one of the values that the user has just set.
fn undo_over_rotation(user: &mut User, number: u32, field: &str) {
    let undo = set_rewritten(user, number);
    let rotated = &Values::WithSecrets(number + 2).inputs()[field];
    patch_by_hand(user, &json!({"config": {field: rotated}}));
    overwrite_after_conflict(user, &undo);
}

/// The other tool's values must survive the undo. The user then sets them, which ends the drift.
fn undo_beside_rotation(user: &mut User, number: u32) {
    let undo = set_shared(user, number);
    let rotated = Values::WithSecrets(number + 2);
    patch_by_hand(user, &json!({"config": rotated.inputs()}));
    user.run_fix(&undo);
    assert_stored(user, rotated, LOST_WRITE);
    set_rewritten(user, number);
}

fn undo_after_deletion(user: &mut User, number: u32) {
    let former = read_field(user, USERS_FIELD);
    let undo = set_shared(user, number);
    write_by_hand(user, "delete it", other_tool::delete);
    overwrite_after_conflict(user, &undo);
    assert_field(user, USERS_FIELD, &former, WRONG_UNDO);
}

/// Undoes a creation, although Kong has another configuration with the same values by now.
fn undo_creation(user: &mut User, undo: &str) {
    overwrite_after_conflict(user, undo);
    assert_field(user, "/id", &Value::Null, WRONG_UNDO);
}

/// Checks that the undo stops at a conflict, and runs the command in its hint that overwrites.
fn overwrite_after_conflict(user: &mut User, undo: &str) {
    let before = Snapshot::take(&user.gateway);
    let output = user.try_kctl(&split_fix(undo));
    assert!(
        output.code == CONFLICT && output.stderr.contains("UNDO_CONFLICT"),
        "an undo does not stop at a later write\n{output:?}"
    );
    assert_eq!(before, user.acknowledged, "a rejected undo writes");

    user.assert_hint_is_accepted(&output.stderr);
    let fix = checks::suggested_commands(&output.stderr)
        .find(|command| command.contains("--overwrite"))
        .unwrap_or_else(|| panic!("the hint has no command that overwrites\n{output:?}"));
    user.run_fix(fix);
}

/// Two users set different fields at the same time.
fn set_concurrently(user: &mut User, number: u32) {
    let writes = [
        (USERS_FIELD, json!(number)),
        (SECOND_USERS_FIELD, build_header_list(number)),
    ];
    user.assert_writes_stay();
    let mut children = Vec::new();
    for (pointer, value) in &writes {
        let assignments = [format_assignment(pointer, value)];
        let args = [&build_set_args(&assignments)[..], &["--timeout", TIMEOUT]].concat();
        let mut command = user.gateway.command(&args);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        children.push((user.format_command(&args) + " &", command.spawn().unwrap()));
    }

    let mut codes = Vec::new();
    let mut plans = String::new();
    for (line, child) in children {
        let output = KctlOutput::from(child.wait_with_output().unwrap());
        plans += &user.record_output(line, &output);
        codes.push(output.code);
    }
    assert!(
        codes == [SUCCESS; 2],
        "one of two concurrent commands fails\n{plans}"
    );
    for (pointer, value) in &writes {
        assert_field(user, pointer, value, LOST_WRITE);
    }
    user.assert_only_plan_is_written(&plans);
}

fn build_header_list(number: u32) -> Value {
    json!([format!("x-{number}")])
}

fn format_assignment(pointer: &str, value: &Value) -> String {
    format!("{}={value}", pointer.trim_start_matches("/config/"))
}

fn build_set_args(assignments: &[String]) -> Vec<&str> {
    let mut args = vec!["config", "set", PLUGIN, "--route", ROUTE, "-y"];
    args.extend(assignments.iter().map(String::as_str));
    args
}

/// The first command that `status` suggests for each drift.
fn list_drift_fixes(status: &Value) -> BTreeSet<String> {
    items(&status["attention"])
        .iter()
        .filter(|problem| problem["code"] == "CONFIG_DRIFT")
        .filter_map(|problem| checks::suggested_commands(text(&problem["fix"])).next())
        .map(str::to_owned)
        .collect()
}

/// An agent adds a configuration again that a deployed file lacks. `id` is the row of that repair.
fn wait_for_repair_by_agent(gateway: &Gateway, id: usize) {
    until("the agent to add the configuration again", || {
        (!read_config(&gateway.nodes[0]).is_null()).then_some(())
    });
    until("the history to have the repair", || {
        let history = gateway.json(&["history"]);
        (history[0]["id"] == id && history[0]["outcome"] != "running").then_some(())
    });
}
