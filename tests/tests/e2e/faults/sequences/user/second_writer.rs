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
const WRONG_UNDO: &str = "an undo does not restore the value that Kong had";

pub(super) fn execute_shared(user: &mut User, command: Command, before: &Model) {
    let number = before.new_number();
    match (before.shared, command.creates_shared_config()) {
        (Shared::Absent, false) => {
            set_shared(user, number + 1);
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
            let undo = set_shared(user, number);
            delete_shared(user);
            set_shared(user, number);
            undo_creation(user, &undo);
        }
        Command::UndoAfterRecreationByHand => {
            let undo = set_shared(user, number);
            write_by_hand(user, "create it again", other_tool::recreate);
            undo_creation(user, &undo);
        }
        Command::SetConcurrently => set_concurrently(user, number),
        _ => unreachable!("{command} has no second writer"),
    }
}

/// Sets the user's field. Returns the undo that kctl prints.
fn set_shared(user: &mut User, number: u32) -> String {
    let start = user.output.len();
    let assignment = format_assignment(USERS_FIELD, &json!(number));
    user.kctl(&build_set_args(&assignment), SUCCESS);
    assert_field(user, USERS_FIELD, &json!(number), LOST_WRITE);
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
    write_by_hand(user, &format!("{pointer} = {value}"), |gateway| {
        other_tool::edit(gateway, pointer, value);
    });
    assert_field(user, pointer, value, LOST_WRITE);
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
        let assignment = format_assignment(pointer, value);
        let args = [&build_set_args(&assignment)[..], &["--timeout", TIMEOUT]].concat();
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

fn build_set_args(assignment: &str) -> [&str; 7] {
    ["config", "set", PLUGIN, assignment, "--route", ROUTE, "-y"]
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
