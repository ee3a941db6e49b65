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

const CONFIG_UNDO: &str = "config undo";
const LOST_WRITE: &str = "an acknowledged write is lost";
const WRONG_UNDO: &str = "an undo does not restore the value that Kong had";

impl User {
    pub(super) fn execute_shared(&mut self, command: Command, before: &Model) {
        let number = before.new_number();
        match (before.shared, command.creates_shared_config()) {
            (Shared::Absent, false) => {
                self.set_shared(number + 1);
            }
            (Shared::InSync | Shared::Edited, true) => self.delete_shared(),
            _ => {}
        }
        match command {
            Command::EditByHand => {
                self.edit_other_field(number);
                self.run_reading_commands(number);
            }
            Command::DisableByHand => self.edit_by_hand(ENABLED, &json!(false)),
            Command::EditAndRestore => {
                self.edit_other_field(number);
                self.run_drift_fix();
                self.assert_drift_is_repaired();
            }
            Command::DeleteAndRestore => self.delete_and_restore(number),
            Command::ApplyOverEdit => self.apply_over_edit(number),
            Command::UndoBesideEdit => self.undo_beside_edit(number, None),
            Command::UndoConfigBesideEdit => self.undo_beside_edit(number, Some(CONFIG_UNDO)),
            Command::UndoOverEdit => self.undo_over_edit(number, None),
            Command::UndoConfigOverEdit => self.undo_over_edit(number, Some(CONFIG_UNDO)),
            Command::UndoAfterDeletion => self.undo_after_deletion(number),
            Command::UndoAfterRecreation => {
                let undo = self.set_shared(number);
                self.delete_shared();
                self.set_shared(number);
                self.undo_creation(&undo);
            }
            Command::UndoAfterRecreationByHand => {
                let undo = self.set_shared(number);
                self.write_by_hand("create it again", other_tool::recreate);
                self.undo_creation(&undo);
            }
            Command::SetConcurrently => self.set_concurrently(number),
            _ => unreachable!("{command} has no second writer"),
        }
    }

    /// Sets the user's field. Returns the undo that kctl prints.
    fn set_shared(&mut self, number: u32) -> String {
        let start = self.output.len();
        let assignment = format_assignment(USERS_FIELD, &json!(number));
        self.kctl(&build_set_args(&assignment), SUCCESS);
        self.assert_field(USERS_FIELD, &json!(number), LOST_WRITE);
        let output = &self.output[start..];
        let undo = find_undo_line(output);
        undo.unwrap_or_else(|| panic!("kctl prints no undo\n{output}"))
            .to_owned()
    }

    fn delete_shared(&mut self) {
        self.kctl(
            &["config", "delete", PLUGIN, "--route", ROUTE, "-y"],
            SUCCESS,
        );
    }

    /// Lets another tool write. From then on, its write must stay too.
    pub(super) fn write_by_hand(&mut self, what: &str, write: impl FnOnce(&Gateway)) {
        self.assert_writes_stay();
        self.command_lines.push(format!("by hand: {what}"));
        println!("by hand: {what}");
        write(&self.gateway);
        self.acknowledged = Snapshot::take(&self.gateway);
    }

    fn edit_by_hand(&mut self, pointer: &str, value: &Value) {
        self.write_by_hand(&format!("{pointer} = {value}"), |gateway| {
            other_tool::edit(gateway, pointer, value);
        });
        self.assert_field(pointer, value, LOST_WRITE);
        self.wait_for_right_answers();
    }

    fn edit_other_field(&mut self, number: u32) {
        self.edit_by_hand(OTHER_TOOLS_FIELD, &build_header_list(number));
    }

    fn read_field(&self, pointer: &str) -> Value {
        let config = read_config(&self.gateway.nodes[0]);
        config.pointer(pointer).cloned().unwrap_or_default()
    }

    fn assert_field(&self, pointer: &str, expected: &Value, violation: &str) {
        for node in self.gateway.stores() {
            let config = read_config(node);
            assert!(
                config.pointer(pointer).unwrap_or(&Value::Null) == expected,
                "{violation}\n{}: {pointer} is not {expected} in {config:#}\n{}",
                node.id,
                self.output
            );
        }
    }

    fn write_shared_file(&self, number: u32) -> String {
        let path = write_shared_file(self.gateway.cluster().temp(), number);
        path.display().to_string()
    }

    fn run_reading_commands(&mut self, number: u32) {
        let file = self.write_shared_file(number);
        self.kctl_at_once(&["status"], SUCCESS);
        self.kctl_at_once(&["diff", "-f", &file], SUCCESS);
        self.kctl_at_once(&["config", "list"], SUCCESS);
        self.kctl_at_once(&["history"], SUCCESS);
    }

    /// In a cluster, this waits up to 30 seconds for `status`.
    fn run_drift_fix(&mut self) {
        let fixes = until("status to name the drift", || {
            let fixes = list_drift_fixes(&self.gateway.status());
            (!fixes.is_empty()).then_some(fixes)
        });
        assert!(
            fixes.len() == 1,
            "status does not have one fix for the drift\n{fixes:?}"
        );
        self.run_fix(fixes.first().unwrap());
    }

    fn assert_drift_is_repaired(&self) {
        self.assert_has_no_edit("the repair does not end the drift");
        let history = self.gateway.json(&["history"]);
        assert!(
            history[0]["kind"] == "repair",
            "the history has no row for the repair\n{history:#}"
        );
    }

    fn assert_has_no_edit(&self, violation: &str) {
        self.assert_field(ENABLED, &json!(true), violation);
        self.assert_field(OTHER_TOOLS_FIELD, &Value::Null, violation);
    }

    fn delete_and_restore(&mut self, number: u32) {
        let former = self.read_field(USERS_FIELD);
        let setup = self.gateway.setup;
        if setup.store == Store::DbLess && setup.control == Control::Cluster {
            let repair = self.model.changes.len();
            self.write_by_hand("delete it", |gateway| {
                other_tool::delete(gateway);
                wait_for_repair_by_agent(gateway, repair);
            });
        } else {
            self.write_by_hand("delete it", other_tool::delete);
            self.run_reading_commands(number);
            self.run_drift_fix();
        }
        self.wait_for_right_answers();
        self.assert_drift_is_repaired();
        self.assert_field(USERS_FIELD, &former, LOST_WRITE);
    }

    /// A file names the whole configuration, so `apply` overwrites the edit. Its plan must mark that.
    fn apply_over_edit(&mut self, number: u32) {
        self.edit_other_field(number);
        let file = self.write_shared_file(number);
        let plan = self.gateway.json(&["diff", "-f", &file]);
        let path = OTHER_TOOLS_FIELD[1..].replace('/', ".");
        assert!(
            items(&plan["changes"][0]["overwrites"]).contains(&json!(path)),
            "the plan does not mark the edit that it overwrites\n{plan:#}"
        );
        self.kctl(&["apply", "-f", &file, "-y"], SUCCESS);
        self.assert_field(USERS_FIELD, &json!(number), LOST_WRITE);
        self.assert_has_no_edit("apply does not end the drift");
    }

    /// Runs `undo`, by default the one that kctl prints, after an edit of another field.
    fn undo_beside_edit(&mut self, number: u32, undo: Option<&str>) {
        let former = self.read_field(USERS_FIELD);
        let printed_undo = self.set_shared(number);
        self.edit_other_field(number);
        let enabled = self.read_field(ENABLED);

        self.run_fix(undo.unwrap_or(&printed_undo));
        let violation = "an undo changes a field that its change did not";
        self.assert_field(OTHER_TOOLS_FIELD, &build_header_list(number), violation);
        self.assert_field(ENABLED, &enabled, violation);
        self.assert_field(USERS_FIELD, &former, WRONG_UNDO);
    }

    /// The same after an edit of the field that the undo takes back.
    fn undo_over_edit(&mut self, number: u32, undo: Option<&str>) {
        let former = self.read_field(USERS_FIELD);
        let printed_undo = self.set_shared(number);
        self.edit_by_hand(USERS_FIELD, &json!(number + 2));
        let other_value = self.read_field(OTHER_TOOLS_FIELD);

        self.overwrite_after_conflict(undo.unwrap_or(&printed_undo));
        self.assert_field(USERS_FIELD, &former, WRONG_UNDO);
        self.assert_field(OTHER_TOOLS_FIELD, &other_value, LOST_WRITE);
    }

    fn undo_after_deletion(&mut self, number: u32) {
        let former = self.read_field(USERS_FIELD);
        let undo = self.set_shared(number);
        self.write_by_hand("delete it", other_tool::delete);
        self.overwrite_after_conflict(&undo);
        self.assert_field(USERS_FIELD, &former, WRONG_UNDO);
    }

    /// Undoes a creation, although Kong has another configuration with the same values by now.
    fn undo_creation(&mut self, undo: &str) {
        self.overwrite_after_conflict(undo);
        self.assert_field("/id", &Value::Null, WRONG_UNDO);
    }

    /// Checks that the undo stops at a conflict, and runs the command in its hint that overwrites.
    fn overwrite_after_conflict(&mut self, undo: &str) {
        let before = Snapshot::take(&self.gateway);
        let output = self.try_kctl(&split_fix(undo));
        assert!(
            output.code == CONFLICT && output.stderr.contains("UNDO_CONFLICT"),
            "an undo does not stop at a later write\n{output:?}"
        );
        assert_eq!(before, self.acknowledged, "a rejected undo writes");

        self.assert_hint_is_accepted(&output.stderr);
        let fix = checks::suggested_commands(&output.stderr)
            .find(|command| command.contains("--overwrite"))
            .unwrap_or_else(|| panic!("the hint has no command that overwrites\n{output:?}"));
        self.run_fix(fix);
    }

    /// Two users set different fields at the same time.
    fn set_concurrently(&mut self, number: u32) {
        let writes = [
            (USERS_FIELD, json!(number)),
            (SECOND_USERS_FIELD, build_header_list(number)),
        ];
        self.assert_writes_stay();
        let mut children = Vec::new();
        for (pointer, value) in &writes {
            let assignment = format_assignment(pointer, value);
            let args = [&build_set_args(&assignment)[..], &["--timeout", TIMEOUT]].concat();
            let mut command = self.gateway.command(&args);
            command
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            children.push((self.format_command(&args) + " &", command.spawn().unwrap()));
        }

        let mut codes = Vec::new();
        let mut plans = String::new();
        for (line, child) in children {
            let output = KctlOutput::from(child.wait_with_output().unwrap());
            plans += &self.record_output(line, &output);
            codes.push(output.code);
        }
        assert!(
            codes == [SUCCESS; 2],
            "one of two concurrent commands fails\n{plans}"
        );
        for (pointer, value) in &writes {
            self.assert_field(pointer, value, LOST_WRITE);
        }
        self.assert_only_plan_is_written(&plans);
    }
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
