//! Fields and entities that only Kong Enterprise has.

use super::*;

#[test]
fn unknown_fields_reach_the_document_and_tell_configurations_apart() {
    let conditional = json!({"name": "mine", "condition": "a == 1", "lanes": [{"weight": 3}]});
    let mut first = route("a", &[conditional]);
    first["zone"] = json!("north");
    first["tiers"] = json!([{"rank": 1}]);
    let plan = plan_file(json!({"routes": [first, route("b", &[json!({"name": "mine"})])]}));
    assert_eq!(column(&plan, "plugins", "condition"), ["a == 1"]);
    assert_eq!(column(&plan, "routes", "zone"), ["north"]);
    assert!(plan.document["routes"].to_string().contains("rank"));
    assert!(plan.document["plugins"].to_string().contains("weight"));
    assert!(samples(&plan).iter().all(|sample| sample.ends_with("×1")));
}

#[test]
fn partials_are_merged_wherever_their_links_are() {
    let link = json!({"name": "cache", "path": "config.store.redis"});
    let plan = plan_file(json!({
        "routes": [route("a", &[json!({"id": "p", "name": "mine", "partials": [link]})])],
        "partials": [{"name": "cache", "config": {"port": 1}}, {"id": "q", "config": {"port": 2}}],
        "plugins_partials": [{"plugin": "p", "partial": {"id": "q"}, "path": "config.queue"}],
    }));
    let plugin = &plan.document["plugins"][0];
    assert_eq!(
        plugin["config"],
        json!({"store": {"redis": {"port": 1}}, "queue": {"port": 2}})
    );
    assert_eq!(plugin.get("partials"), None);
}

#[test]
fn a_link_that_cannot_be_followed_is_a_gap() {
    for link in [
        json!({"id": "gone", "path": "config.redis"}),
        json!({"id": "q"}),
        json!({"id": "q", "path": "config.targets[]"}),
        json!({"id": "q", "path": "config.mode.redis"}),
        json!(7),
    ] {
        let plugin = json!({"name": "mine", "config": {"mode": "a"}, "partials": [link]});
        let plan = plan_file(
            json!({"routes": [route("a", &[plugin])], "partials": [{"id": "q", "config": {}}]}),
        );
        assert_eq!(gaps(&plan), ["route a: kctl cannot resolve its partials"]);
    }
}

#[test]
fn a_neighbour_runs_without_its_missing_partial() {
    let neighbour = json!({"name": "other", "partials": [{"id": "gone"}]});
    let plan = plan_file(json!({"routes": [route("a", &[mine(json!({})), neighbour])]}));
    assert!(!plan.document.to_string().contains("gone"));
    assert_eq!(
        gaps(&plan),
        ["the partials of other: kctl cannot resolve them"]
    );
}
