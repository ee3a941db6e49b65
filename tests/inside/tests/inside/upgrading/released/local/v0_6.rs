//! Today's `kctl history` and `kctl undo` work on the changes that 0.6.0 recorded.
//! tests/released/README.md lists these changes.

use kctl_storage::backup::read::inspect;
use kctl_tests::cluster::{get, proxy_header};

use super::super::list_changes;
use super::{Machine, ReleaseArchive, V0_6, assert_no_field_lost};

/// The numbers of the changes in `local/`.
const APPLY_OF_SEVERAL_STEPS: &str = "2";
const SET_OF_HEADER_AND_TOKEN: &str = "4";
const REMOVAL: &str = "7";

#[test]
fn the_history_of_the_cluster_shows_every_change_as_the_release_did() {
    let released = ReleaseArchive::unpack(V0_6);
    let state = inspect(&released.path("backup.tar")).unwrap().state;
    let recorded = released.json("changes.json");
    assert_no_field_lost(&recorded, &list_changes(&state), "changes");
}

#[test]
fn the_history_of_the_local_directory_shows_every_change_as_the_release_did() {
    let machine = Machine::start(V0_6, "local");
    machine.assert_prints_as_recorded("history", "changes.json");
    for number in 1..=7 {
        let file = format!("change-{number}.json");
        machine.assert_prints_as_recorded(&format!("history {number}"), &file);
    }
}

#[test]
fn a_removal_a_config_set_and_an_apply_of_several_steps_can_be_undone() {
    let machine = Machine::start(V0_6, "local");
    machine.until_served("x-second", "0.2.0");

    machine.kctl(&["undo", REMOVAL, "--yes"]);
    machine.until_served("x-saved", "0.1.0");

    machine.kctl(&["undo", SET_OF_HEADER_AND_TOKEN, "--yes"]);
    machine.until_served("x-first", "0.2.0");
    let (_status, page) = get(&format!("{}/plugins", machine.node.admin)).unwrap();
    let mut entities = page["data"].as_array().unwrap().iter();
    let restored = entities.find(|entity| entity["config"]["header"] == "x-first");
    assert_eq!(restored.unwrap()["config"]["token"], "first-secret");

    machine.kctl(&["undo", APPLY_OF_SEVERAL_STEPS, "--yes"]);
    machine.until_served("x-first", "0.1.0");
    // Each plugin answers with its version.
    for header in ["x-before", "x-epsilon"] {
        let version = proxy_header(&machine.node, "/steps", header);
        assert_eq!(version.as_deref(), Some("0.1.0"), "{header}");
    }
}
