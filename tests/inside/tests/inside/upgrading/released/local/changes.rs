//! Today's `kctl history` shows the changes that 0.5.0 recorded, and `kctl undo` takes back only
//! what each of them did. tests/released/README.md lists these changes.

use std::collections::BTreeMap;
use std::fs;

use kctl_tests::cluster::{get, proxy_header};
use kctl_tests::kong_nodes::{restart_with_settings, str_field};
use serde_json::{Value, json};

use super::{Machine, V0_5, assert_no_field_lost};

/// The numbers of the recorded changes.
const APPLY_OF_SEVERAL_STEPS: &str = "2";
const APPLY_OF_HEADER: &str = "3";
const SET_OF_SIZE_AND_TOKEN: &str = "4";
const CREATION: &str = "5";
const DELETION: &str = "6";
const UNDO_OF_NOTE: &str = "8";
const SET_OF_SIZE: &str = "9";
/// 0.5.0 offered an undo of these changes, although later ones are in its way.
const EDITED_LATER: [u64; 4] = [1, 10, 11, 12];

/// All configurations in a Kong, by names such as "delta on steps".
#[derive(Debug, PartialEq)]
struct Configurations(BTreeMap<String, Value>);

impl Configurations {
    fn read(machine: &Machine) -> Self {
        let routes = list_entities(machine, "routes");
        let mut configurations = BTreeMap::new();
        for mut entity in list_entities(machine, "plugins") {
            let route = routes
                .iter()
                .find(|route| route["id"] == entity["route"]["id"])
                .unwrap();
            let plugin = str_field(&entity, "name");
            let name = format!("{plugin} on {}", str_field(route, "name"));
            // Kong sets these times whenever it loads its file.
            entity["created_at"].take();
            entity["updated_at"].take();
            configurations.insert(name, entity);
        }
        Self(configurations)
    }

    #[track_caller]
    fn set(&mut self, name: &str, field: &str, value: impl Into<Value>) {
        self.0.get_mut(name).unwrap()["config"][field] = value.into();
    }

    #[track_caller]
    fn remove(&mut self, name: &str) -> Value {
        self.0.remove(name).expect(name)
    }
}

fn list_entities(machine: &Machine, kind: &str) -> Vec<Value> {
    let (_status, page) = get(&format!("{}/{kind}", machine.node.admin)).unwrap();
    page["data"].as_array().unwrap().clone()
}

/// Replaces a line of Kong's declarative file and loads the file, without kctl.
fn edit_by_hand(machine: &Machine, old: &str, new: &str) {
    let before = Configurations::read(machine);
    let file = machine.dir.join("kong.yml");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text.matches(old).count(), 1, "{text}");
    fs::write(&file, text.replace(old, new)).unwrap();
    // `reload_by_hand` would keep the entities that Kong has.
    restart_with_settings(&machine.node, &[]);
    assert_ne!(Configurations::read(machine), before);
}

#[test]
fn the_history_shows_every_change_as_the_release_did() {
    let machine = Machine::start(V0_5, "local");
    let mut changes = machine.released.json("local/changes.json");
    for change in changes.as_array_mut().unwrap() {
        let id = change["id"].as_u64().unwrap();
        let mut details = machine.released.json(&format!("local/change-{id}.json"));
        if EDITED_LATER.contains(&id) {
            change["undoable"] = false.into();
            details["undoable"] = false.into();
        }
        // That release named the operation by its id.
        for recorded in [&mut *change, &mut details] {
            if str_field(recorded, "hint").starts_with("kctl operation status") {
                recorded["hint"] = format!("kctl operation status {id}").into();
            }
        }
        let location = format!("change {id}");
        assert_no_field_lost(&details, &machine.json(&format!("history {id}")), &location);
    }
    assert_no_field_lost(&changes, &machine.json("history"), "changes");
}

#[test]
fn the_undo_of_an_apply_keeps_later_changes_of_other_fields() {
    let machine = Machine::start(V0_5, "local");
    let mut expected = Configurations::read(&machine);

    machine.kctl(&["undo", APPLY_OF_HEADER]);
    expected.set("delta on updated", "header", "x-old");
    assert_eq!(Configurations::read(&machine), expected);
}

#[test]
fn the_undo_of_a_config_set_restores_a_default_and_a_secret() {
    let machine = Machine::start(V0_5, "local");
    let mut expected = Configurations::read(&machine);

    machine.kctl(&["undo", SET_OF_SIZE_AND_TOKEN]);
    expected.set("delta on updated", "size", 1);
    expected.set("delta on updated", "token", "first-secret");
    assert_eq!(Configurations::read(&machine), expected);
}

#[test]
fn the_undo_of_a_creation_deletes_only_that_configuration() {
    let machine = Machine::start(V0_5, "local");
    let mut expected = Configurations::read(&machine);

    machine.kctl(&["undo", CREATION]);
    expected.remove("delta on created");
    assert_eq!(Configurations::read(&machine), expected);
}

#[test]
fn the_undo_of_a_deletion_restores_the_configuration_with_its_id_and_secret() {
    let machine = Machine::start(V0_5, "local");
    let before = Configurations::read(&machine);

    machine.kctl(&["undo", DELETION]);
    let mut after = Configurations::read(&machine);
    let restored = after.remove("delta on deleted");
    assert_eq!(after, before);
    assert_eq!(
        restored["config"],
        json!({"header": "x-deleted", "size": 4, "note": null, "token": "deleted-secret"})
    );
    let deletion = machine
        .released
        .json(&format!("local/change-{DELETION}.json"));
    assert_eq!(restored["id"], deletion["steps"][0]["configs"][0]["id"]);
}

#[test]
fn the_undo_of_an_undo_sets_the_field_again() {
    let machine = Machine::start(V0_5, "local");
    let mut expected = Configurations::read(&machine);

    machine.kctl(&["undo", UNDO_OF_NOTE]);
    expected.set("delta on steps", "note", "mistake");
    assert_eq!(Configurations::read(&machine), expected);
}

#[test]
fn the_undo_of_several_steps_restores_the_release_the_field_and_the_removed_plugin() {
    let machine = Machine::start(V0_5, "local");
    let mut expected = Configurations::read(&machine);

    machine.kctl(&["undo", APPLY_OF_SEVERAL_STEPS]);
    let mut after = Configurations::read(&machine);
    after.remove("epsilon on steps");
    expected.set("delta on steps", "header", "x-before");
    assert_eq!(after, expected);
    // Each plugin answers with its version.
    for header in ["x-before", "x-epsilon"] {
        let version = proxy_header(&machine.node, "/steps", header);
        assert_eq!(version.as_deref(), Some("0.1.0"), "{header}");
    }
}

#[test]
fn an_undo_keeps_an_outside_edit_of_another_field() {
    let machine = Machine::start(V0_5, "local");
    edit_by_hand(&machine, "header: x-drifted", "header: x-by-hand");
    let mut expected = Configurations::read(&machine);

    machine.kctl(&["undo", SET_OF_SIZE]);
    expected.set("delta on drifted", "size", 1);
    assert_eq!(Configurations::read(&machine), expected);
}

#[test]
fn an_undo_replaces_an_outside_edit_of_its_field_only_with_overwrite() {
    let machine = Machine::start(V0_5, "local");
    edit_by_hand(&machine, "size: 3", "size: 7");
    let mut expected = Configurations::read(&machine);

    machine
        .try_kctl(&["undo", SET_OF_SIZE])
        .fails_with("UNDO_CONFLICT");
    assert_eq!(Configurations::read(&machine), expected);

    machine.kctl(&["undo", SET_OF_SIZE, "--overwrite"]);
    expected.set("delta on drifted", "size", 1);
    assert_eq!(Configurations::read(&machine), expected);
}
