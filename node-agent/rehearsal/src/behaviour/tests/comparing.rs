use std::cell::Cell;

use kctl_protocol::rehearsal::DifferenceKind;
use serde_json::json;

use super::{
    Gateway, KEY, NEW_KONG, OLD_KONG, Plugin, VARIANT_PATH, exit, pass, send, throw_for_variant,
};
use crate::behaviour::BehaviourComparison;
use crate::outputs::{Channel, Outputs, PluginOutput};
use crate::plan::PlannedRequest;
use crate::run::{ClientResponse, Exchange};

fn upgrade_kong(before: Plugin<'_>, after: Plugin<'_>) -> BehaviourComparison {
    Gateway::on(NEW_KONG).compare(&Gateway::on(OLD_KONG).save(before), after)
}

#[test]
fn kongs_own_headers_are_listed_apart() {
    let comparison = upgrade_kong(&send("a"), &send("a"));
    assert_eq!(comparison.find_failure(), None);
    assert!(
        comparison
            .kong_differences
            .contains_key("client header via")
    );
}

#[test]
fn the_request_id_in_kongs_errors_is_listed_apart() {
    for (before, after) in [
        (
            "{\n  \"message\":\"no\"\n}",
            "{\n  \"message\":\"no\",\n  \"request_id\":\"0a\"\n}",
        ),
        ("no\n", "no\nrequest_id: 0a\n"),
        ("<p>no.</p>\n", "<p>no.</p>\n    <p>request_id: 0a</p>\n"),
        ("<error>\n", "<error>\n  <requestid>0a</requestid>\n"),
    ] {
        let comparison = upgrade_kong(&exit(401, before), &exit(401, after));
        assert_eq!(comparison.find_failure(), None);
        assert!(
            comparison
                .kong_differences
                .contains_key("client body.request_id")
        );
    }
}

#[test]
fn another_value_of_a_header_fails() {
    let comparison = upgrade_kong(&send("a"), &send("b"));
    assert_eq!(
        comparison.find_failure().unwrap().kind,
        DifferenceKind::Header
    );
    assert_eq!(
        comparison.values["client header x-a"].now.as_deref(),
        Some("b")
    );
}

#[test]
fn a_new_error_of_a_variant_fails_with_its_line() {
    let comparison = upgrade_kong(&pass, &throw_for_variant);
    let change = &comparison.find_failure().unwrap().change;
    assert!(change.contains("guard/handler.lua:7: gone"), "{change}");
}

#[test]
fn an_error_that_is_saved_or_that_kong_has_mended_passes() {
    assert_eq!(
        upgrade_kong(&throw_for_variant, &throw_for_variant).find_failure(),
        None
    );
    assert_eq!(upgrade_kong(&throw_for_variant, &pass).find_failure(), None);
}

#[test]
fn an_opening_fails_unless_it_is_accepted() {
    let mut gateway = Gateway::on(OLD_KONG);
    let file = gateway.save(&exit(401, "no"));
    assert!(gateway.compare(&file, &pass).find_failure().is_some());
    gateway.intended.open = true;
    assert_eq!(gateway.compare(&file, &pass).find_failure(), None);
}

#[test]
fn a_secret_may_get_another_value() {
    let file = Gateway::on(OLD_KONG).save(&send(KEY));
    let comparison =
        Gateway::with_config(json!({"key": "rotated"})).compare(&file, &send("rotated"));
    assert_eq!(comparison.find_failure(), None);
    assert!(comparison.reconfigured.is_empty());
}

/// Sends `value`, and lets the upstream answer the variant with 404.
fn send_with_rare_status(value: &str) -> impl Fn(&PlannedRequest, &mut Exchange) {
    move |request, exchange| {
        send(value)(request, exchange);
        if let ClientResponse::Response { status, .. } = &mut exchange.answer
            && request.head.path == VARIANT_PATH
        {
            *status = 404;
        }
    }
}

#[test]
fn a_header_that_varies_by_chance_may_vary_for_every_status_of_the_upstream() {
    let gateway = Gateway::on(OLD_KONG);
    let is_heads = Cell::new(false);
    let file = gateway.save(&|request, exchange| {
        let is_lucky = request.head.path == VARIANT_PATH || is_heads.replace(!is_heads.get());
        send_with_rare_status(if is_lucky { "heads" } else { "tails" })(request, exchange);
    });
    let comparison = gateway.compare(&file, &send_with_rare_status("tails"));
    assert_eq!(comparison.find_failure(), None);
}

#[test]
fn a_marker_of_version_1_holds_for_every_status_of_the_upstream() {
    let gateway = Gateway::on(OLD_KONG);
    let file = gateway
        .save(&send_with_rare_status("heads"))
        .replacen("heads", "${varies}", 1);
    let tails = send_with_rare_status("tails");
    assert!(gateway.compare(&file, &tails).find_failure().is_some());

    let file = file.replace("kctl_behaviour: 2", "kctl_behaviour: 1");
    assert_eq!(gateway.compare(&file, &tails).find_failure(), None);
}

#[test]
fn a_file_of_version_1_allows_any_outputs() {
    let gateway = Gateway::on(OLD_KONG);
    let file = gateway.save(&pass);
    let send_datagram = |_: &PlannedRequest, exchange: &mut Exchange| {
        exchange.outputs = Outputs::Recorded(vec![PluginOutput::new(Channel::Udp, "hits:1|c")]);
    };
    assert!(!gateway.compare(&file, &send_datagram).values.is_empty());

    let file = file.replace("kctl_behaviour: 2", "kctl_behaviour: 1");
    let comparison = gateway.compare(&file, &send_datagram);
    assert!(comparison.values.is_empty());
    assert_eq!(comparison.find_failure(), None);
}

#[test]
fn a_varying_header_may_have_any_value_but_must_be_present() {
    let gateway = Gateway::on(OLD_KONG);
    let count = Cell::new(0_u32);
    let file = gateway.save(&|request, exchange| {
        count.set(count.get() + 1);
        send(&count.get().to_string())(request, exchange);
    });
    assert_eq!(gateway.compare(&file, &send("other")).find_failure(), None);
    assert!(gateway.compare(&file, &pass).find_failure().is_some());
}
