//! The variants for a change of configurations.

use kctl_protocol::intent::IntendedEffects;
use serde_json::Value;

use super::model::THROW;
use super::*;
use crate::compare::compare_change;
use crate::plan::{Coverage, PlannedRoute, RehearsalPlan, RehearsalSubject};

fn plan_change(former: Value, new: Value) -> RehearsalPlan {
    let mut plan = build_plan(&[former]);
    plan.subject = RehearsalSubject::Configurations(build_plan(&[new]).document);
    plan.coverage
        .insert(plan.requests[0].plugin.clone(), Coverage::default());
    plan
}

#[test]
fn the_values_of_both_sides_are_sent() {
    let plan = plan_change(json!({"key": "s3cret"}), json!({"key": "fresh"}));
    let rehearsal = Rehearsal::of(plan, &[], [check_key, check_key]);
    let names = Vec::from_iter(rehearsal.list_differing().into_iter().map(describe));
    for source in ["config.key", "the former config.key"] {
        assert!(
            names.contains(&format!("GET with {source} in the header x-key")),
            "{names:?}"
        );
    }
}

#[test]
fn a_small_budget_goes_first_to_the_input_that_a_changed_value_names() {
    let read_many: Plugin = |context| {
        for number in 0..150 {
            context.read_header(&format!("x-{number}"));
        }
        let name = context.config["deny"].as_str().unwrap().to_owned();
        pass_if(context.read_header(&name).is_none())
    };
    let plan = plan_change(json!({"deny": "z-old"}), json!({"deny": "z-new"}));
    let rehearsal = Rehearsal::of(plan, &[], [read_many, read_many]);
    assert!(rehearsal.list_variants().len() <= 100);
    assert!(!rehearsal.list_differing().is_empty());
}

#[test]
fn an_unusual_request_stops_the_change_unless_the_plugin_is_new_on_the_route() {
    let throw_if_empty: Plugin = |context| match context.read_header("x-key") {
        Some("") => THROW,
        _ => PASS,
    };
    for (added, failures) in [("other", 1), ("guard", 0)] {
        let mut plan = plan_change(json!({}), json!({}));
        let route = PlannedRoute {
            added: [added.to_owned()].into(),
            ..PlannedRoute::default()
        };
        plan.routes.insert("r0".into(), route);
        let rehearsal = Rehearsal::of(plan, &[], [pass_all, throw_if_empty]);
        let (former, new) = rehearsal.runs.split_at(1);
        let verdict = compare_change(&rehearsal.plan, IntendedEffects::default(), former, new);
        assert_eq!(verdict.report.failures().count(), failures);
    }
}
