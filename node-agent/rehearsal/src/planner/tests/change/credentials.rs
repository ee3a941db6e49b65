use super::*;
use crate::plan::ClientKind;
use crate::run::PluginInput;

/// The credentials of the GET requests, each with its first input.
fn list_credentials(plan: &RehearsalPlan) -> Vec<(ClientKind, PluginInput)> {
    plan.requests
        .iter()
        .filter(|request| request.head.method == "GET")
        .flat_map(|request| &request.credentials)
        .map(|credential| (credential.holder, credential.inputs[0].clone()))
        .collect()
}

fn list_holders(plan: &RehearsalPlan) -> Vec<ClientKind> {
    list_credentials(plan)
        .into_iter()
        .map(|(holder, _)| holder)
        .collect()
}

#[test]
fn a_key_is_sent_under_its_former_and_its_new_name() {
    let plan = plan_edit("key-auth", json!({}), json!({"key_names": ["x-key"]}));
    assert!(plan.requests[0].credentials.is_empty());
    assert_eq!(
        list_credentials(&plan),
        [
            (ClientKind::Usual, PluginInput::Header("apikey".into())),
            (ClientKind::Migrated, PluginInput::Header("x-key".into()))
        ]
    );
}

#[test]
fn a_key_takes_the_way_that_the_change_closes() {
    let plan = plan_edit("key-auth", json!({}), json!({"key_in_query": false}));
    assert_eq!(
        list_credentials(&plan)[0].1,
        PluginInput::Argument("apikey".into())
    );
}

#[test]
fn new_and_deleted_authentication_gets_requests_with_and_without_a_credential() {
    for plugin in ["key-auth", "basic-auth", "jwt", "hmac-auth", "oauth2"] {
        let rows = [on_route("a", plugin, json!({}))];
        for plan in [
            plan_writing(&[], &rows),
            plan_deletion(&rows, &format!("{plugin}@a")),
        ] {
            assert_eq!(list_holders(&plan), [ClientKind::Usual], "{plugin}");
            assert_eq!(plan.requests.len(), 4, "{plugin}");
        }
    }
}

#[test]
fn both_documents_have_a_new_anonymous_consumer() {
    let plan = plan_edit("key-auth", json!({}), json!({"anonymous": "guest"}));
    assert!(column(&plan, "consumers", "id").contains(&"ann"));
    assert_eq!(
        plan.document["consumers"],
        plan.document_of_new_side()["consumers"]
    );
}

#[test]
fn an_acl_that_replaces_or_drops_a_demand_meets_the_clients_that_it_does_not_name() {
    use ClientKind::{NewlyAdmitted, NewlyDenied, NoLongerDenied, Replaced, Usual};
    for (new, holders) in [
        (json!({"allow": ["gold"]}), vec![Usual, NewlyDenied]),
        (
            json!({"allow": ["gold", "silvr"]}),
            vec![Usual, Replaced, NewlyAdmitted],
        ),
        (json!({"deny": ["banned"]}), vec![Usual, NoLongerDenied]),
    ] {
        let former = global("acl", json!({"allow": ["gold", "silver"]}));
        let plan = plan_writing(
            &[global("key-auth", json!({})), former],
            &[on_route("a", "acl", new)],
        );
        assert_eq!(list_holders(&plan), holders);
    }
}

#[test]
fn a_new_acl_meets_a_consumer_outside_its_groups() {
    let plan = plan_writing(
        &[global("key-auth", json!({}))],
        &[on_route("a", "acl", json!({"allow": ["staff"]}))],
    );
    assert_eq!(
        list_holders(&plan),
        [ClientKind::Usual, ClientKind::NewlyDenied]
    );
    assert_eq!(column(&plan, "acls", "group"), ["kctl-rehearsal", "staff"]);
}

#[test]
fn an_edited_acl_meets_the_groups_that_lose_and_gain_access() {
    let allow = |last: &str| on_route("a", "acl", json!({"allow": ["one", "two", last]}));
    let plan = plan_writing(
        &[global("key-auth", json!({})), allow("lost")],
        &[allow("gained")],
    );
    assert_eq!(column(&plan, "acls", "group"), ["gained", "lost", "one"]);
}

#[test]
fn a_newly_demanded_claim_needs_another_token() {
    let plan = plan_edit("jwt", json!({}), json!({"claims_to_verify": ["nbf"]}));
    assert_eq!(
        list_holders(&plan),
        [ClientKind::Usual, ClientKind::Migrated]
    );
}

#[test]
fn a_relaxed_field_is_a_gap_only_if_it_changes() {
    let plan = plan_edit(
        "hmac-auth",
        json!({"clock_skew": 300}),
        json!({"enforce_headers": ["host"]}),
    );
    assert_eq!(
        gaps(&plan),
        ["enforce_headers of hmac-auth: kctl relaxes such demands for its invented credential"]
    );
}
