//! What holds for every exploration, tested with a plugin that reads all kinds of input.

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use proptest::prelude::*;
use serde_json::json;

use super::model::{Context, PASS, Rehearsal, build_plan};
use crate::explore::{MAX_VARIANTS, describe, write_command};
use crate::plan::{PlannedRequest, RequestOrigin};
use crate::run::PluginInput;

/// A part of every secret, which no escaping changes.
const MARK: &str = "s3cret";

fn read_everything(context: &mut Context<'_>) -> u16 {
    for input in [
        PluginInput::Method,
        PluginInput::Path,
        PluginInput::Headers,
        PluginInput::Argument("a b".into()),
        PluginInput::Cookie("sid".into()),
        PluginInput::BodyField("user.id".into()),
        PluginInput::Header("content-length".into()),
        PluginInput::Header("no name".into()),
    ] {
        context.read(input);
    }
    if context.read_header("authorization").is_none() {
        return 401;
    }
    context.run_line(2);
    let Some(reply) = context.call_service() else {
        return 503;
    };
    if context.read_field(reply, "active").as_bool() != Some(true) {
        return 403;
    }
    context.run_line(3);
    context.read(PluginInput::UpstreamHeader("etag".into()));
    PASS
}

fn rehearse(words: &[String]) -> Rehearsal {
    let configs = words
        .iter()
        .map(|word| json!({"key": format!("{MARK}{word}"), "users": {MARK: format!("/{MARK}")}}));
    let mut plan = build_plan(&Vec::from_iter(configs));
    let headers = [
        format!("authorization: Bearer {MARK}"),
        format!("cookie: sid={MARK}"),
    ];
    let probe = PlannedRequest {
        origin: RequestOrigin::Probe,
        head: Probe::parse(&format!("/r0?token={MARK}&{MARK}"), "", &headers, 200).unwrap(),
        ..plan.requests[0].clone()
    };
    plan.requests.push(probe);
    let constants = Vec::from_iter(words.iter().map(String::as_str).chain([MARK, "Basic "]));
    Rehearsal::of(plan, &constants, [read_everything, read_everything])
}

fn any_words() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec("[ -~ä\n]{0,12}", 1..6)
}

proptest! {
    // Each case is a whole exploration.
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn equal_inputs_give_equal_variants(words in any_words()) {
        let first = format!("{:?}", rehearse(&words).plan.requests);
        let second = format!("{:?}", rehearse(&words).plan.requests);
        prop_assert_eq!(first, second);
    }

    #[test]
    fn the_budget_holds(words in any_words()) {
        prop_assert!(rehearse(&words).list_variants().len() <= MAX_VARIANTS);
    }

    #[test]
    fn no_denial_follows_an_approval(words in any_words()) {
        let requests = rehearse(&words).plan.requests;
        prop_assert!(requests.is_sorted_by_key(|request| request.stubs.service.stage()));
    }

    #[test]
    fn no_text_has_a_secret(words in any_words()) {
        let plan = rehearse(&words).plan;
        for request in &plan.requests {
            let mut texts = vec![describe(request), write_command(&plan, request)];
            texts.push(request.stubs.upstream.label.clone());
            texts.extend(request.stubs.service.reply().map(|reply| reply.label.clone()));
            prop_assert!(!texts.concat().contains(MARK), "{:?}", texts);
        }
    }

    #[test]
    fn every_variant_is_valid_http(words in any_words()) {
        let rehearsal = rehearse(&words);
        for PlannedRequest { head, .. } in rehearsal.list_variants() {
            prop_assert!(Probe::parse(&head.path, "", &[], 0).is_ok());
            for (name, value) in &head.headers {
                let line = format!("{name}: {value}");
                prop_assert!(Probe::parse("/", "", &[line], 0).is_ok());
                prop_assert_ne!(name.as_str(), "content-length");
            }
        }
    }
}

#[test]
fn plugins_share_the_budget() {
    let mut plan = build_plan(&[json!({}), json!({})]);
    let other = PluginName::parse("other").unwrap();
    for request in &mut plan.requests[2..] {
        request.plugin = other.clone();
    }
    let rehearsal = Rehearsal::of(plan, &[], [read_everything, read_everything]);
    let variants = rehearsal.list_variants();
    let of_other = variants
        .iter()
        .filter(|variant| variant.plugin == other)
        .count();
    assert!(of_other.abs_diff(variants.len() / 2) < 10, "{of_other}");
}
