use async_trait::async_trait;
use kctl_router::entities::{Query, Visitor};

use super::*;

#[test]
fn a_global_change_skips_a_route_with_its_own_configuration() {
    let plan = plan_writing(
        &[on_route("b", "mine", json!({"n": 1}))],
        &[global("mine", json!({"n": 2}))],
    );
    assert_eq!(samples(&plan), ["a×1", "c×0"]);
    assert!(plan.routes["a"].added.contains("mine"));
    assert!(gaps(&plan).is_empty());
}

#[test]
fn a_written_row_replaces_the_row_of_its_scope() {
    let written = attach(global("mine", json!({"n": 2})), "route", "a");
    let plan = plan_writing(&[on_route("a", "mine", json!({"n": 1}))], &[written]);
    assert_eq!(samples(&plan), ["a×1"]);
    assert_eq!(list_plugin_ids(&plan.document), ["mine@a"]);
    assert_eq!(list_plugin_ids(plan.document_of_new_side()), ["mine"]);
}

#[test]
fn a_configuration_that_stops_running_uncovers_the_broader_one() {
    let existing = [
        on_route("a", "mine", json!({"n": 1})),
        global("mine", json!({"n": 2})),
    ];
    let mut plans = vec![plan_deletion(&existing, "mine@a")];
    for (field, value) in [("enabled", json!(false)), ("protocols", json!(["tcp"]))] {
        let mut written = existing[0].clone();
        written[field] = value;
        plans.push(plan_writing(&existing, &[written]));
    }
    for plan in plans {
        assert_eq!(samples(&plan), ["a×1"]);
        assert_eq!(list_plugin_ids(plan.document_of_new_side()), ["mine"]);
    }
}

#[test]
fn a_move_skips_the_routes_of_both_scopes() {
    let row = global("mine", json!({}));
    let plan = plan_writing(&[attach(row.clone(), "service", "shop")], &[row]);
    assert_eq!(samples(&plan), ["c×1"]);
}

#[test]
fn a_change_of_tags_has_nothing_to_rehearse() {
    let mut tagged = global("cors", json!({}));
    tagged["tags"] = json!(["team"]);
    let plan = plan_writing(&[global("cors", json!({}))], &[tagged]);
    assert!(plan.coverage.is_empty());
    assert!(plan.requests.is_empty());
}

#[test]
fn a_consumers_configuration_is_tested_as_that_consumer() {
    let plan = plan_writing(&[], &[attach(global("mine", json!({})), "consumer", "ann")]);
    assert_eq!(plan.requests[0].consumer_id(), Some("ann"));
    assert_eq!(list_plugin_ids(plan.document_of_new_side()), ["mine"]);
}

#[test]
fn a_removal_and_a_release_share_the_requests_of_their_route() {
    let existing = ["gone", "mine"].map(|plugin| on_route("a", plugin, json!({})));
    let change = GatewayChange {
        removed: ["gone".parse().unwrap()].into(),
        replaced: ["mine".parse().unwrap()].into(),
        ..GatewayChange::default()
    };
    let plan = plan_on(&build_gateway(&existing), &change);
    assert_eq!(samples(&plan), ["a×2"]);
    assert_eq!(list_plugin_ids(plan.document_of_new_side()), ["mine@a"]);
}

#[test]
fn a_missing_route_is_a_gap_even_beside_an_equal_configuration() {
    let written = ["a", "later"].map(|route| on_route(route, "mine", json!({})));
    let plan = plan_writing(&[], &written);
    assert_eq!(samples(&plan), ["a×1"]);
    assert_eq!(
        gaps(&plan),
        ["route later: its route, service or consumer does not exist yet"]
    );
}

/// Fails the test if the planner scans all routes.
struct LargeGateway(EntityStore);

impl LargeGateway {
    fn build() -> Self {
        let mut store = build_gateway(&[on_route("r999", "cors", json!({}))]);
        for number in 0..1000 {
            store.insert(EntityKind::Routes, write_route(&format!("r{number}")));
        }
        Self(store)
    }
}

#[async_trait]
impl EntitySource for LargeGateway {
    async fn scan(&self, query: Query<'_>, visit: &mut Visitor<'_>) -> Result<(), Failure> {
        assert!(!matches!(query, Query::All(EntityKind::Routes)));
        self.0.scan(query, visit).await
    }

    async fn get(&self, kind: EntityKind, key: &str) -> Result<Option<Value>, Failure> {
        self.0.get(kind, key).await
    }
}

#[test]
fn a_large_gateway_gives_a_sample_with_its_rare_plugins() {
    let change = write_rows(&[global("key-auth", json!({}))]);
    let plan = plan_on(&LargeGateway::build(), &change);
    assert_eq!(plan.routes.len(), 30);
    assert!(plan.routes.contains_key("r999"));
    assert!(plan.requests.len() <= 150);
    assert_eq!(
        gaps(&plan),
        ["key-auth on further routes: kctl takes a sample of at most 30 routes"]
    );
}

#[test]
fn a_change_of_a_service_takes_all_its_routes() {
    let change = write_rows(&[attach(global("mine", json!({})), "service", "shop")]);
    let plan = plan_on(&LargeGateway::build(), &change);
    assert_eq!(samples(&plan), ["a×1", "b×0"]);
    assert!(gaps(&plan).is_empty());
}
