//! The errors of variants in one run.

use super::*;
use crate::compare::find_errors;

fn list_errors(scene: &Scene) -> Vec<String> {
    let errors = find_errors(&scene.plan, &scene.new[0]);
    errors
        .iter()
        .map(|found| format!("{}: {}", found.severity, found.change))
        .collect()
}

#[test]
fn each_cause_is_listed_once_and_fails_if_it_is_certain() {
    let mut scene = Scene::unchanged(200);
    for exchange in [
        throw(&[]),
        throw(&[]),
        answer(503),
        throw_at(9, "no rows", &[MissingPart::Database]),
    ] {
        scene = scene.then(variant(), answer(200), exchange);
    }
    assert_eq!(
        list_errors(&scene),
        [
            "failure: 500, uncaught error in guard/handler.lua:7: boom",
            "warning: 500, uncaught error in guard/handler.lua:9: no rows",
        ]
    );
}

#[test]
fn an_error_of_a_planned_request_is_not_listed_again() {
    let scene =
        Scene::of(generated(), answer(200), throw(&[])).then(variant(), answer(200), throw(&[]));
    assert!(list_errors(&scene).is_empty());
}
