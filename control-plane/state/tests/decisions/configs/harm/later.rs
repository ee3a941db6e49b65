//! Tests which change `status` names for harm that begins after the watch, and which kctl undoes.

use kctl_admission::change::list_due_undos;
use kctl_protocol::traffic::LuaError;

use super::*;

const FAILS_SHOP: Statuses = |route, _| if route == SHOP { 500 } else { 200 };

#[test]
fn late_harm_names_the_last_change_on_its_route_until_that_is_undone() {
    for (code, harmful) in [
        (Code::ERRORS_ROSE, FAILS_SHOP),
        (Code::REJECTIONS_ROSE, DENIES_SHOP),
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
    gateway.change(intending(Effect::LockOut, edit_shop(2)), DENIES_SHOP);
    gateway.serve(60, DENIES_SHOP);
    assert!(gateway.list_fixes().is_empty());
}

/// The changes that the leader would undo after `cors` has thrown for half a minute.
fn list_undone(gateway: &mut Gateway, statuses: Statuses) -> Vec<u32> {
    let began_at = gateway.cluster.now;
    gateway.serve(30, statuses);
    gateway.traffic.errors = vec![LuaError {
        plugin: "cors".into(),
        count: 10,
        ongoing: Some((began_at, gateway.cluster.now)),
        ..LuaError::default()
    }];
    gateway.report_traffic();
    let undos = list_due_undos(gateway.sources());
    undos.iter().map(|undo| undo.id).collect()
}

#[test]
fn a_plugin_that_throws_for_every_request_of_a_route_soon_after_its_change_is_undone() {
    let fails_half: Statuses = |route, request| FAILS_SHOP(route + request % 2, request);
    let cases: [(_, _, _, &[u32]); 5] = [
        ("cors", 5, FAILS_SHOP, &[1]),
        ("cors", 5, fails_half, &[]),
        ("cors", 5, DENIES_SHOP, &[]),
        ("cors", 660, FAILS_SHOP, &[]),
        ("key-auth", 5, FAILS_SHOP, &[]),
    ];
    for (plugin, calm_seconds, statuses, undone) in cases {
        let mut gateway = Gateway::new();
        gateway.change(edit(1, &[(plugin, Some(SHOP))]), SERVES_ALL);
        gateway.serve(calm_seconds, SERVES_ALL);
        assert_eq!(
            list_undone(&mut gateway, statuses),
            undone,
            "{plugin} {calm_seconds}"
        );
    }
}

#[test]
fn later_values_on_another_route_do_not_take_the_blame() {
    let mut gateway = Gateway::new();
    gateway.change(edit(1, &[("cors", Some(SHOP))]), SERVES_ALL);
    gateway.change(edit(2, &[("cors", Some(BLOG))]), SERVES_ALL);
    gateway.serve(5, SERVES_ALL);
    assert_eq!(list_undone(&mut gateway, FAILS_SHOP), [1]);
    assert_eq!(
        gateway.list_fixes_for(&Code::PLUGIN_THROWS),
        ["kctl undo 1"]
    );
}
