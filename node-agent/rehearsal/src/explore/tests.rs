//! Each test plants a slip in a model plugin, and expects the smallest request that shows it.

mod configs;
mod formats;
mod laws;
mod model;

use serde_json::json;

use self::model::{Context, HANG, INTERCEPTED, PASS, Plugin, Rehearsal, build_plan};
use super::{MAX_VARIANTS, describe, write_command};
use crate::plan::InventedCredential;
use crate::run::{PluginInput, Run};
use crate::stubs::ServiceAnswer;

fn rehearse(constants: &[&str], releases: [Plugin; 2]) -> Rehearsal {
    Rehearsal::of(build_plan(&[json!({"key": "s3cret"})]), constants, releases)
}

fn name_smallest(rehearsal: &Rehearsal) -> String {
    describe(rehearsal.list_differing()[0])
}

fn write_smallest(rehearsal: &Rehearsal) -> String {
    write_command(&rehearsal.plan, rehearsal.list_differing()[0])
}

fn pass_if(is_allowed: bool) -> u16 {
    if is_allowed { PASS } else { 401 }
}

fn pass_all(_: &mut Context<'_>) -> u16 {
    PASS
}

fn deny_all(_: &mut Context<'_>) -> u16 {
    401
}

fn check_key(context: &mut Context<'_>) -> u16 {
    pass_if(context.read_header("x-key") == context.config["key"].as_str())
}

fn accept_any_key(context: &mut Context<'_>) -> u16 {
    pass_if(context.read_header("x-key").is_some())
}

#[test]
fn a_plugin_that_reads_nothing_gets_no_variants() {
    assert!(
        rehearse(&["x"], [pass_all, pass_all])
            .list_variants()
            .is_empty()
    );
}

#[test]
fn a_plugin_that_reads_one_header_gets_few_variants() {
    let count = rehearse(&[], [check_key, check_key]).list_variants().len();
    assert!(count < MAX_VARIANTS / 10, "{count}");
}

#[test]
fn an_invented_key_shows_a_missing_comparison() {
    let rehearsal = rehearse(&[], [check_key, accept_any_key]);
    assert_eq!(
        name_smallest(&rehearsal),
        "GET with an invented header x-key"
    );
    assert_eq!(
        write_smallest(&rehearsal),
        "curl -i http://localhost:8000/r0 -H 'x-key: invented'"
    );
}

#[test]
fn a_configured_key_follows_the_prefix_of_a_pattern_and_becomes_a_variable() {
    let former: Plugin = |context| pass_if(context.read_header("x-key") == Some("Token s3cret"));
    let rehearsal = rehearse(&["^Token%s+(.+)$"], [former, deny_all]);
    assert_eq!(
        name_smallest(&rehearsal),
        "GET with 'Token <config.key>' in the header x-key"
    );
    assert_eq!(
        write_smallest(&rehearsal),
        r#"curl -i http://localhost:8000/r0 -H "x-key: Token ${CONFIG_KEY}""#
    );
}

#[test]
fn a_key_in_the_code_becomes_a_variable() {
    let former: Plugin = |context| pass_if(context.read_header("x-key") == Some("letmein"));
    assert_eq!(
        write_smallest(&rehearse(&["letmein"], [former, deny_all])),
        r#"curl -i http://localhost:8000/r0 -H "x-key: ${A_HARD_CODED_KEY}""#
    );
}

#[test]
fn a_generated_constant_is_hidden_in_any_input() {
    let former: Plugin = |context| pass_if(context.read_header("x-a") == Some("p_9f8e7d6c5b4a"));
    assert_eq!(
        name_smallest(&rehearse(&["p_9f8e7d6c5b4a"], [former, deny_all])),
        "GET with a hard-coded key in the header x-a"
    );
}

#[test]
fn constants_give_matches_of_patterns_and_neighbours_of_numbers() {
    let new: Plugin = |context| pass_if(matches!(context.read_header("x-a"), Some("v1.a" | "11")));
    let rehearsal = rehearse(&["^v%d+%.[%w_]+$", "10"], [deny_all, new]);
    let names = Vec::from_iter(rehearsal.list_differing().into_iter().map(describe));
    assert!(
        names.contains(&"GET with 'v1.a' in the header x-a".to_owned()),
        "{names:?}"
    );
    assert!(
        names.contains(&"GET with '11' in the header x-a".to_owned()),
        "{names:?}"
    );
}

#[test]
fn a_large_body_exceeds_the_nodes_buffer_and_comes_from_the_shell() {
    let new: Plugin = |context| pass_if(context.read(PluginInput::Body).body.len() <= 80 << 10);
    let mut plan = build_plan(&[json!({})]);
    plan.body_buffer_bytes = Some(64 << 10);
    let rehearsal = Rehearsal::of(plan, &[], [pass_all, new]);
    assert_eq!(name_smallest(&rehearsal), "POST with a large body");
    assert!(write_smallest(&rehearsal).ends_with(r#"-d '{"padding":"'"$(printf %092160d 0)"'"}'"#));
}

#[test]
fn methods_are_varied_only_within_the_route() {
    let former: Plugin =
        |context| pass_if(context.read(PluginInput::Method).head.method == "OPTIONS");
    assert_eq!(
        name_smallest(&rehearse(&[], [former, deny_all])),
        "OPTIONS without credentials"
    );

    let mut plan = build_plan(&[json!({})]);
    plan.document["routes"][0]["methods"] = json!(["GET", "POST"]);
    assert!(
        Rehearsal::of(plan, &[], [former, deny_all])
            .list_differing()
            .is_empty()
    );
}

#[test]
fn a_slip_that_needs_two_inputs_is_shrunk_to_these() {
    let new: Plugin = |context| {
        let [first, _, third, _] = ["a", "b", "c", "d"].map(|name| context.read_header(name));
        pass_if(first.is_some() && third.is_some())
    };
    assert_eq!(
        name_smallest(&rehearse(&[], [deny_all, new])),
        "GET with an invented header a and an invented header c"
    );
}

#[test]
fn a_plugin_that_reads_the_upstream_meets_an_empty_404() {
    let new: Plugin = |context| {
        let request = context.read(PluginInput::UpstreamHeader("content-type".into()));
        pass_if(!request.stubs.upstream.headers.is_empty())
    };
    let rehearsal = rehearse(&[], [pass_all, new]);
    assert_eq!(
        rehearsal.list_differing()[0].stubs.upstream.label,
        "404 without a body"
    );
}

#[test]
fn a_denial_has_the_field_that_only_the_former_release_reads() {
    let former: Plugin = |context| match context.call_service() {
        Some(reply) => pass_if(context.read_field(reply, "live").as_bool() != Some(false)),
        None => 401,
    };
    let new: Plugin = |context| pass_if(context.call_service().is_some());
    let rehearsal = rehearse(&[], [former, new]);
    assert!(matches!(
        rehearsal.list_differing()[0].stubs.service,
        ServiceAnswer::Denies(_)
    ));
}

#[test]
fn each_of_fifty_configurations_gets_its_own_key_within_half_the_budget() {
    let configs = Vec::from_iter((0..50).map(|number| json!({"key": format!("key-{number}")})));
    let rehearsal = Rehearsal::of(build_plan(&configs), &[], [check_key, deny_all]);
    let samples = rehearsal
        .list_differing()
        .into_iter()
        .map(|request| request.sample());
    assert_eq!(std::collections::BTreeSet::from_iter(samples).len(), 50);
    assert!(rehearsal.list_variants().len() < MAX_VARIANTS / 2);
}

#[test]
fn variants_derive_from_the_twin_and_keep_its_credential() {
    let guarded: Plugin = |context| match context.read_header("apikey") {
        Some("valid") => check_key(context),
        _ => INTERCEPTED,
    };
    let credential = ("apikey".to_owned(), "valid".to_owned());
    let mut plan = build_plan(&[json!({"key": "s3cret"})]);
    let mut twin = plan.requests[0].clone();
    twin.head.headers.push(credential.clone());
    twin.credentials.push(InventedCredential {
        holder: crate::plan::ClientKind::Usual,
        plugin: "key-auth".into(),
        inputs: vec![PluginInput::Header("apikey".into())],
    });
    assert_eq!(describe(&twin), "GET with a valid key");
    assert!(write_command(&plan, &twin).ends_with(r#"-H "apikey: ${APIKEY}""#));
    plan.requests.push(twin);

    let rehearsal = Rehearsal::of(plan, &[], [guarded, guarded]);
    let variants = rehearsal.list_variants();
    assert!(!variants.is_empty());
    assert!(
        variants
            .iter()
            .all(|variant| variant.head.headers.contains(&credential))
    );
}

#[test]
fn after_a_hang_on_a_number_the_search_goes_on_without_numbers() {
    fn sleep(context: &mut Context<'_>) -> u16 {
        match context.read_header("x-delay").map(str::parse::<u32>) {
            Some(Ok(5..)) => HANG,
            _ => PASS,
        }
    }
    let new: Plugin = |context| match context.read_header("x-delay") {
        Some("never") => 500,
        _ => sleep(context),
    };
    let rehearsal = rehearse(&["30", "60", "never"], [sleep, new]);
    assert_eq!(rehearsal.hangs, 1);
    assert_eq!(
        name_smallest(&rehearsal),
        "GET with 'never' in the header x-delay"
    );
}

#[test]
fn a_plugin_without_sources_gets_a_fixed_set_with_its_configured_header() {
    let plan = build_plan(&[json!({"key": "s3cret", "header_name": "X-Key"})]);
    let rehearsal = Rehearsal::continuing(Run::default(), plan, [check_key, accept_any_key]);
    assert_eq!(
        name_smallest(&rehearsal),
        "GET with an invented header x-key"
    );
}

#[test]
fn a_true_veto_counts_as_a_denial() {
    let former: Plugin = |context| match context.call_service() {
        Some(reply) => pass_if(context.read_field(reply, "is_revoked").as_bool() != Some(true)),
        None => 401,
    };
    let new: Plugin = |context| pass_if(context.call_service().is_some());
    let rehearsal = rehearse(&[], [former, new]);
    let mut differing = rehearsal.list_differing().into_iter();
    assert!(differing.any(|request| matches!(request.stubs.service, ServiceAnswer::Denies(_))));
}

#[test]
fn a_default_header_that_the_plugin_reads_is_spelled() {
    let new: Plugin = |context| pass_if(context.read_header("accept").is_none());
    assert_eq!(
        write_smallest(&rehearse(&[], [pass_all, new])),
        "curl -i http://localhost:8000/r0 -H 'accept: */*'"
    );
}

#[test]
fn a_default_header_is_varied_too() {
    let new: Plugin = |context| pass_if(context.read_header("accept").is_some());
    assert_eq!(
        write_smallest(&rehearse(&[], [pass_all, new])),
        "curl -i http://localhost:8000/r0 -H accept:"
    );
}

#[test]
fn an_item_of_a_configured_list_is_named_by_its_position() {
    let former: Plugin = |context| pass_if(context.read_header("x-a") != Some("two"));
    let plan = build_plan(&[json!({"blocked": ["one", "two"]})]);
    assert_eq!(
        name_smallest(&Rehearsal::of(plan, &[], [former, pass_all])),
        "GET with item 2 of config.blocked in the header x-a"
    );
}
