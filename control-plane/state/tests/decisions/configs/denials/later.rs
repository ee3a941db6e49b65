//! Tests which change `status` names for harm that begins after the watch.

use super::*;

const FAILS_SHOP: Statuses = |route, _| if route == SHOP { 500 } else { 200 };

#[test]
fn late_harm_names_the_last_change_on_its_route_until_that_is_undone() {
    for (code, harmful) in [
        (Code::ERRORS_ROSE, FAILS_SHOP),
        (Code::CONFIG_DENIES, DENIES_SHOP),
    ] {
        let mut gateway = Gateway::new();
        gateway.change(edit_shop(1), SERVES_ALL);
        gateway.change(edit(2, &[("cors", Some(BLOG))]), SERVES_ALL);
        gateway.serve(240, SERVES_ALL);
        assert!(gateway.list_fixes_for(&code).is_empty());

        gateway.serve(90, harmful);
        assert_eq!(gateway.list_fixes_for(&code), ["kctl undo 1"]);
        gateway.change(edit(3, &[("cors", Some(SHOP))]), harmful);
        assert_eq!(gateway.list_fixes_for(&code), ["kctl undo 1"]);
        gateway.write(revert_shop(4, 1));
        assert!(gateway.list_fixes_for(&code).is_empty());
    }
}

#[test]
fn late_harm_makes_the_undo_a_rescue_until_the_route_is_served_again() {
    let mut gateway = Gateway::new();
    gateway.change(edit_shop(1), SERVES_ALL);
    gateway.serve(30, DENIES_SHOP);
    assert!(gateway.is_undo_a_rescue());
    gateway.serve(3, SERVES_ALL);
    assert!(!gateway.is_undo_a_rescue());

    gateway.serve(630, SERVES_ALL);
    gateway.serve(30, DENIES_SHOP);
    assert!(gateway.list_fixes().is_empty());
}

#[test]
fn accepted_denials_are_not_blamed_on_an_earlier_change() {
    let mut gateway = Gateway::new();
    gateway.change(edit(1, &[("cors", None)]), SERVES_ALL);
    let mut accepted = edit_shop(2);
    accepted.watch.as_mut().unwrap().accepts_denials = true;
    gateway.change(accepted, DENIES_SHOP);
    gateway.serve(60, DENIES_SHOP);
    assert!(gateway.list_fixes().is_empty());
}

#[test]
fn denials_outlast_an_edit_of_another_field() {
    let update = |number, field: &str| {
        let mut revision = edit_shop(number);
        for edits in revision.edits.as_mut().unwrap().by_plugin.values_mut() {
            edits.first[0].fields.insert(field.to_owned());
        }
        revision
    };
    let mut gateway = Gateway::new();
    gateway.change(update(1, "key_names"), DENIES_SHOP);
    // The agent restarts, so only the recorded denials are left.
    gateway.ledger = RouteLedger::default();
    gateway.serve(660, DENIES_SHOP);
    gateway.change(update(2, "hide_credentials"), DENIES_SHOP);
    assert_eq!(gateway.list_fixes(), ["kctl undo 1"]);
    gateway.change(update(3, "key_names"), SERVES_ALL);
    assert!(gateway.list_fixes().is_empty());
}
