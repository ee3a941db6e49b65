//! Tests the three-way merge on sets with configurations of the plugin `p`.

use proptest::prelude::*;
use serde_json::json;

use super::*;

/// A configuration on the route that is named like its id.
fn entry(id: &str, config: Value) -> Entry {
    let entry = json!({"name": "p", "id": id, "scope": {"route": id}, "config": config});
    serde_json::from_value(entry).unwrap()
}

fn move_to(route: &str, mut entry: Entry) -> Entry {
    entry.scope.route = Some(route.into());
    entry
}

/// The set that follows `former` while Kong still lacks that.
fn supersede(former: &ConfigSet, entries: Vec<Entry>) -> ConfigSet {
    let mut set = ConfigSet {
        entries,
        ..former.clone()
    };
    for entry in former.entries.iter().chain(&set.entries) {
        let id = entry.id.clone().unwrap();
        if former.entries.contains(entry) != set.entries.contains(entry) {
            set.changed.insert(id.clone());
        }
        if set.owned.insert(id.clone()) {
            set.created.insert(id.clone());
        }
        set.parents.insert(id, entry.scope.clone());
    }
    set
}

/// The set that follows `former` once Kong has that.
fn revise(former: &ConfigSet, entries: Vec<Entry>) -> ConfigSet {
    let mut written = former.clone();
    written.mark_applied(|_| false);
    supersede(&written, entries)
}

fn plan_for_p(before: &ConfigSet, after: &ConfigSet, current: &ConfigSet) -> Revert {
    plan(
        before,
        after,
        current,
        &BTreeSet::from(["p".to_owned()]),
        &[],
    )
}

/// Reverts the second of three revisions. Returns the plan, and the resulting entries by id.
fn revert_second([before, after, current]: [Vec<Entry>; 3]) -> (Revert, Vec<Entry>) {
    let before = revise(&ConfigSet::default(), before);
    let after = revise(&before, after);
    let current = revise(&after, current);
    let revert = plan_for_p(&before, &after, &current);
    let mut result: BTreeMap<_, _> = current
        .entries
        .iter()
        .chain(&revert.request.entries)
        .map(|entry| (entry.id.clone().unwrap(), entry.clone()))
        .collect();
    result.retain(|id, _| !revert.request.delete.contains(id));
    (revert, result.into_values().collect())
}

/// Like [`revert_second`], for three versions of one configuration.
fn revert_values(configs: [Value; 3]) -> (Vec<Conflict>, Value) {
    let (revert, result) = revert_second(configs.map(|config| vec![entry("a", config)]));
    (revert.conflicts, result[0].config.to_value())
}

fn any_config() -> impl Strategy<Value = Value> {
    let leaf = prop::sample::select(vec![Value::Null, json!(1), json!(2), json!([1, 2])]);
    let record =
        prop::collection::btree_map("[xy]", leaf.clone(), 0..3).prop_map(|fields| json!(fields));
    prop::collection::btree_map("[w-z]", prop_oneof![leaf, record], 0..4)
        .prop_map(|fields| json!(fields))
}

fn any_entries() -> impl Strategy<Value = Vec<Entry>> {
    prop::collection::btree_map("[a-d]", any_config(), 0..4).prop_map(|configs| {
        configs
            .into_iter()
            .map(|(id, config)| entry(&id, config))
            .collect::<Vec<_>>()
    })
}

fn with_limit(config: &Value, limit: u32) -> Value {
    let mut config = config.clone();
    config["limit"] = limit.into();
    config
}

proptest! {
    #[test]
    fn reverting_the_newest_gives_the_set_before(before in any_entries(), after in any_entries()) {
        let (revert, result) = revert_second([before.clone(), after.clone(), after]);
        prop_assert!(revert.conflicts.is_empty());
        prop_assert_eq!(result, before);
    }

    #[test]
    fn a_second_revert_requests_nothing(before in any_entries(), after in any_entries()) {
        let (revert, _) = revert_second([before.clone(), after, before]);
        prop_assert!(revert.request.entries.is_empty());
        prop_assert!(revert.request.delete.is_empty());
    }

    #[test]
    fn a_later_edit_of_another_field_stays(before in any_config(), after in any_config()) {
        let expected = with_limit(&before, 9);
        let current = with_limit(&after, 9);
        let (conflicts, result) = revert_values([before, after, current]);
        prop_assert!(conflicts.is_empty());
        prop_assert_eq!(result, expected);
    }

    #[test]
    fn a_later_edit_of_the_same_field_conflicts(config in any_config()) {
        let (conflicts, _) = revert_values([1, 2, 3].map(|limit| with_limit(&config, limit)));
        prop_assert_eq!(conflicts.len(), 1);
        prop_assert_eq!(conflicts[0].subject.as_str(), "config.limit of p for route a");
    }
}

#[test]
fn a_conflict_names_no_key_of_a_map() {
    let (conflicts, _) = revert_values([1, 2, 3].map(|n| json!({"keys": {"secret": n}})));
    assert_eq!(conflicts[0].subject, "config.keys of p for route a");
}

#[test]
fn a_creation_or_deletion_conflicts_with_any_other_version() {
    let one = vec![entry("a", json!({"x": 1}))];
    let two = vec![entry("a", json!({"x": 2}))];
    let successor = vec![move_to("a", entry("b", json!({"x": 2})))];
    for revisions in [
        [Vec::new(), one.clone(), two.clone()],
        [one.clone(), two, Vec::new()],
        [one, Vec::new(), successor],
    ] {
        let (revert, _) = revert_second(revisions);
        assert_eq!(revert.conflicts[0].subject, "p for route a");
    }
}

#[test]
fn a_later_move_stays() {
    let one = entry("a", json!({"x": 1}));
    let two = entry("a", json!({"x": 2}));
    let (revert, result) = revert_second([
        vec![one.clone()],
        vec![two.clone()],
        vec![move_to("b", two)],
    ]);
    assert_eq!(result, [move_to("b", one)]);
    assert_eq!(revert.request.parents.unwrap()["a"], result[0].scope);
}

#[test]
fn a_moved_configuration_moves_back_unless_it_was_deleted_since() {
    let before = vec![entry("a", json!({"x": 1}))];
    let after = vec![move_to("b", before[0].clone())];
    let (revert, result) = revert_second([before.clone(), after.clone(), after.clone()]);
    assert_eq!(result, before);
    assert_eq!(revert.request.parents.unwrap()["a"], before[0].scope);

    let (_, result) = revert_second([before, after, Vec::new()]);
    assert!(result.is_empty(), "{result:?}");
}

/// A first revision that takes `original` over, and changes it.
fn adopt(original: &Entry) -> ConfigSet {
    ConfigSet {
        created: BTreeSet::new(),
        adopted: BTreeMap::from([("a".to_owned(), original.clone())]),
        ..revise(&ConfigSet::default(), vec![entry("a", json!({"x": 2}))])
    }
}

#[test]
fn an_adopted_configuration_gets_its_former_values_and_is_not_deleted() {
    let original = entry("a", json!({"x": 1}));
    let after = adopt(&original);
    let request = plan_for_p(&ConfigSet::default(), &after, &after).request;
    assert_eq!(request.entries, [original]);
    assert!(request.delete.is_empty());
}

#[test]
fn the_unwritten_edits_of_the_former_revision_stay() {
    let created = entry("b", json!({}));
    // It deletes the adopted `a`, and creates `b`.
    let before = revise(&adopt(&entry("a", json!({}))), vec![created.clone()]);
    let after = supersede(&before, vec![created, entry("c", json!({}))]);
    let request = plan_for_p(&before, &after, &after).request;
    assert!(request.entries.is_empty(), "{request:?}");
    assert_eq!(request.delete, BTreeSet::from(["c".to_owned()]));
}

#[test]
fn the_edits_of_other_plugins_stay() {
    let other = vec![Entry {
        name: "q".into(),
        ..entry("a", json!({}))
    }];
    let (_, result) = revert_second([Vec::new(), other.clone(), other.clone()]);
    assert_eq!(result, other);
}
