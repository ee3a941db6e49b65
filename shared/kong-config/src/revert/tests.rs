//! Tests changes and their undos beside another writer, from the request to the write.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::exchange::{ConfigAnswer, KongSnapshot, Question};
use crate::patch::Patch;
use crate::schema::Schema;
use crate::writes::{self, Duty, Writes};

/// A Kong with the route `cart` and the plugin `key-auth`, and kctl's revisions of it.
#[derive(Default)]
struct Gateway {
    entities: BTreeMap<String, Value>,
    default_of_a: u32,
    /// Each with the changes that the history shows.
    revisions: Vec<(ConfigSet, Vec<ConfigChange>)>,
    newest: ConfigSet,
}

impl Gateway {
    fn with_config(config: Value) -> Self {
        let mut gateway = Self::default();
        gateway.apply(config);
        gateway
    }

    fn schema(&self) -> Schema {
        let fields = json!([
            {"a": {"type": "integer", "default": self.default_of_a}},
            {"b": {"type": "integer", "default": 0}},
            {"map": {"type": "map", "values": {"type": "integer"}}},
        ]);
        let config = json!({"type": "record", "fields": fields});
        Schema::parse(&json!({"fields": [{"config": config}]})).unwrap()
    }

    fn snapshot(&self) -> KongSnapshot {
        let objects = json!({"routes": [{"id": "r", "name": "cart"}]});
        let mut kong = KongSnapshot {
            schemas: BTreeMap::from([("key-auth".to_owned(), self.schema())]),
            objects: serde_json::from_value(objects).unwrap(),
            ..KongSnapshot::default()
        };
        self.entities.values().for_each(|row| kong.add_row(row));
        kong
    }

    fn ask(&self, request: ConfigRequest) -> ConfigAnswer {
        let question = Question {
            stored: self.newest.clone(),
            request,
            ..Question::default()
        };
        // Questions and answers travel as JSON.
        let question: Question = serde_json::from_value(json!(question)).unwrap();
        let answer = question.answer(&self.snapshot());
        assert_eq!(answer.comparison.problems, []);
        serde_json::from_value(json!(answer)).unwrap()
    }

    /// Stores a revision without writing it.
    fn commit(&mut self, request: ConfigRequest) -> ConfigAnswer {
        let answer = self.ask(request);
        let shown = answer.comparison.changes.iter().map(|change| ConfigChange {
            action: change.action.into(),
            id: change.id.clone(),
            ..ConfigChange::default()
        });
        self.revisions.push((answer.set.clone(), shown.collect()));
        self.newest = answer.set.clone();
        answer
    }

    fn plan_writes(&self, writes_revision: bool) -> Writes {
        let duty = Duty {
            writes_revision,
            ..Duty::default()
        };
        writes::plan(&self.newest, &self.snapshot(), &duty)
    }

    /// Makes the writes that are due, without recording that they are done.
    fn write_once(&mut self) -> Writes {
        let writes = self.plan_writes(true);
        for change in &writes.due {
            let Some(body) = &change.body else {
                self.entities.remove(&change.id);
                continue;
            };
            // A database stores the defaults of this moment.
            let mut entity = body.to_value();
            let config = entity["config"].as_object().unwrap();
            entity["config"] = crate::canonical::canonicalize(&self.schema(), config).into();
            self.entities.insert(change.id.clone(), entity);
        }
        writes
    }

    fn write(&mut self) -> Writes {
        let writes = self.write_once();
        self.newest.mark_applied(|_| false);
        writes
    }

    fn change(&mut self, request: ConfigRequest) -> ConfigAnswer {
        let answer = self.commit(request);
        assert_eq!(self.write().refused, BTreeMap::new());
        answer
    }

    fn apply(&mut self, config: Value) -> ConfigAnswer {
        let entry = json!({"name": "key-auth", "scope": {"route": "cart"}, "config": config});
        self.change(ConfigRequest {
            entries: vec![serde_json::from_value(entry).unwrap()],
            ..ConfigRequest::default()
        })
    }

    fn delete(&mut self) {
        self.change(ConfigRequest {
            delete: self.newest.ids(),
            ..ConfigRequest::default()
        });
    }

    /// The request that undoes revision `number`, while all later ones are in effect.
    fn request_undo(&self, number: usize, overwrites: bool) -> ConfigRequest {
        let (set, _) = &self.revisions[number - 1];
        let later = self.revisions[number..].iter();
        let undone = Undone {
            edits: set.edits.as_ref().unwrap(),
            set,
            later: &Vec::from_iter(later.flat_map(|(_, shown)| shown.clone())),
        };
        take_back(undone, &BTreeSet::from(["key-auth".to_owned()]), overwrites)
    }

    fn list_conflicts(&self, number: usize) -> Vec<String> {
        let conflicts = self.ask(self.request_undo(number, false)).conflicts;
        conflicts.iter().map(Conflict::subject).collect()
    }

    fn entity(&mut self) -> &mut Value {
        self.entities.values_mut().next().unwrap()
    }

    fn list_drift(&self) -> Vec<String> {
        let drift = self.plan_writes(false).drift;
        drift.into_iter().map(|drift| drift.text).collect()
    }
}

fn build_patch() -> Patch {
    Patch {
        plugin: "key-auth".into(),
        scope: serde_json::from_value(json!({"route": "cart"})).unwrap(),
        ..Patch::default()
    }
}

fn request_patch(patch: Patch) -> ConfigRequest {
    ConfigRequest {
        patches: vec![patch],
        ..ConfigRequest::default()
    }
}

fn set(path: &str, value: impl Into<Value>) -> ConfigRequest {
    request_patch(Patch {
        values: vec![(path.to_owned(), value.into())],
        ..build_patch()
    })
}

fn any_config() -> impl Strategy<Value = Value> {
    let map = prop::option::of(prop::collection::btree_map("[x-z]", 0..3, 0..3));
    (prop::option::of(0..3), 0..3, map).prop_map(|(a, b, map)| json!({"a": a, "b": b, "map": map}))
}

proptest! {
    #[test]
    fn an_undo_restores_the_former_entity(before in any_config(), after in any_config()) {
        let mut gateway = Gateway::with_config(before);
        let former = gateway.entities.clone();
        gateway.apply(after);
        prop_assert!(gateway.change(gateway.request_undo(2, false)).conflicts.is_empty());
        prop_assert_eq!(&gateway.entities, &former);
        prop_assert!(gateway.list_drift().is_empty());
        prop_assert!(gateway.ask(gateway.request_undo(2, false)).comparison.changes.is_empty());
    }

    #[test]
    fn kong_gets_the_last_of_several_revisions_wherever_their_writes_stopped(
        steps in prop::collection::vec((prop::option::of(0..3), any::<bool>()), 1..6),
    ) {
        let mut gateway = Gateway::with_config(json!({}));
        for (value, is_written) in &steps {
            gateway.commit(match value {
                Some(value) => set("a", *value),
                None => ConfigRequest { delete: gateway.newest.ids(), ..ConfigRequest::default() },
            });
            if *is_written {
                prop_assert!(gateway.write_once().refused.is_empty());
            }
        }
        prop_assert!(gateway.write().refused.is_empty());
        let values = gateway.entities.values().map(|entity| entity["config"]["a"].clone());
        let expected = steps[steps.len() - 1].0.map(Value::from);
        prop_assert_eq!(Vec::from_iter(values), Vec::from_iter(expected));
    }
}

#[test]
fn an_undo_keeps_what_others_did_to_other_fields() {
    let mut gateway = Gateway::with_config(json!({"map": {"x": 1}}));
    gateway.change(set("map.x", 2));
    gateway.entity()["enabled"] = false.into();
    gateway.entity()["config"]["map"]["y"] = 7.into();

    gateway.change(gateway.request_undo(2, false));
    assert_eq!(gateway.entity()["enabled"], false);
    assert_eq!(gateway.entity()["config"]["map"], json!({"x": 1, "y": 7}));
    assert_eq!(
        gateway.list_drift(),
        [
            "key-auth for route cart differs in config.map, enabled; 1 route is open to everyone: cart"
        ]
    );
}

#[test]
fn a_third_value_stays_unless_the_undo_overwrites() {
    let mut gateway = Gateway::with_config(json!({"a": 1, "map": {"x": 1}}));
    gateway.apply(json!({"a": 2, "map": {"x": 2}}));
    gateway.entity()["config"]["map"]["x"] = 9.into();
    // The key of a map is a value, so the conflict does not name it.
    assert_eq!(
        gateway.list_conflicts(2),
        ["config.map of key-auth for route cart"]
    );

    gateway.change(gateway.request_undo(2, false));
    assert_eq!(
        gateway.entity()["config"],
        json!({"a": 1, "b": 0, "map": {"x": 9}})
    );
    let plan = gateway.change(gateway.request_undo(2, true));
    assert_eq!(plan.comparison.changes[0].overwrites, ["config.map.x"]);
    assert_eq!(gateway.entity()["config"]["map"]["x"], 1);
}

#[test]
fn a_write_keeps_other_fields_and_stops_at_a_third_value() {
    let mut gateway = Gateway::with_config(json!({}));
    gateway.commit(set("a", 1));
    gateway.entity()["config"]["b"] = 5.into();
    assert!(gateway.write().refused.is_empty());
    assert_eq!(
        gateway.entity()["config"],
        json!({"a": 1, "b": 5, "map": null})
    );

    gateway.commit(set("a", 2));
    gateway.entity()["config"]["a"] = 9.into();
    assert_eq!(gateway.write().refused.len(), 1);
    assert_eq!(gateway.entity()["config"]["a"], 9);
}

#[test]
fn a_patch_builds_on_an_unwritten_one_and_its_undo_keeps_that() {
    let mut gateway = Gateway::with_config(json!({}));
    gateway.commit(set("a", 1));
    let second = gateway.change(set("b", 2));
    assert_eq!(second.comparison.changes[0].fields.len(), 1);
    assert_eq!(
        gateway.entity()["config"],
        json!({"a": 1, "b": 2, "map": null})
    );

    gateway.change(gateway.request_undo(3, false));
    assert_eq!(
        gateway.entity()["config"],
        json!({"a": 1, "b": 0, "map": null})
    );
}

#[test]
fn a_request_that_repeats_an_unwritten_one_still_shows_the_difference() {
    let mut gateway = Gateway::with_config(json!({}));
    gateway.commit(set("a", 1));
    assert_eq!(gateway.ask(set("a", 1)).comparison.changes.len(), 1);
}

#[test]
fn an_equal_configuration_from_a_later_change_is_another_one() {
    let mut gateway = Gateway::with_config(json!({}));
    gateway.delete();
    assert_eq!(gateway.list_conflicts(1), [""; 0]);
    gateway.apply(json!({}));
    assert_eq!(gateway.list_conflicts(1), ["key-auth for route cart"]);
    assert_eq!(gateway.list_conflicts(3), [""; 0]);
}

#[test]
fn an_equal_configuration_from_another_tool_is_another_one() {
    for new_id in [None, Some("5b1f6f0e-3c1d-4a53-9d5e-0c2f3a7b8c9d")] {
        let mut gateway = Gateway::with_config(json!({}));
        let (id, mut entity) = gateway.entities.pop_first().unwrap();
        let id = new_id.map_or(id, str::to_owned);
        entity["id"] = id.clone().into();
        entity["tags"] = Value::Null;
        gateway.entities.insert(id, entity);

        assert_eq!(gateway.list_conflicts(1), ["key-auth for route cart"]);
        gateway.change(gateway.request_undo(1, false));
        assert_eq!(gateway.entities.len(), 1);
        gateway.change(gateway.request_undo(1, true));
        assert_eq!(gateway.entities.len(), 0);
    }
}

#[test]
fn a_new_default_is_no_drift_and_an_undo_restores_the_former_one() {
    let mut gateway = Gateway::with_config(json!({}));
    gateway.default_of_a = 5;
    assert_eq!(gateway.list_drift(), [""; 0]);
    let plan = gateway.apply(json!({}));
    assert_eq!(plan.comparison.changes[0].overwrites, [""; 0]);
    assert_eq!(gateway.entity()["config"]["a"], 5);

    gateway.change(gateway.request_undo(2, false));
    assert_eq!(gateway.entity()["config"]["a"], 0);
    gateway.default_of_a = 0;
    assert_eq!(gateway.list_drift(), [""; 0]);
}

#[test]
fn whole_states_mark_what_they_overwrite() {
    let mut gateway = Gateway::with_config(json!({"a": 1}));
    gateway.entity()["config"]["b"] = 5.into();
    let plan = gateway.apply(json!({"a": 2}));
    assert_eq!(plan.comparison.changes[0].overwrites, ["config.b"]);

    gateway.entities.clear();
    let plan = gateway.change(request_patch(Patch {
        restores: true,
        ..build_patch()
    }));
    assert_eq!(plan.comparison.changes[0].overwrites, [""]);
    assert_eq!(gateway.entity()["config"]["a"], 2);
}

#[test]
fn a_revision_without_edits_is_undone_field_by_field() {
    let mut gateway = Gateway::with_config(json!({"a": 1}));
    gateway.apply(json!({"a": 1, "b": 2}));
    let derived =
        crate::migration::derive_edits(&gateway.revisions[0].0, &gateway.revisions[1].0, &[]);
    gateway.revisions[1].0.edits = Some(derived);
    gateway.entity()["config"]["a"] = 9.into();

    assert!(
        gateway
            .change(gateway.request_undo(2, false))
            .conflicts
            .is_empty()
    );
    assert_eq!(
        gateway.entity()["config"],
        json!({"a": 9, "b": 0, "map": null})
    );
}

#[test]
fn only_the_same_value_repeats_an_edit() {
    let mut gateway = Gateway::with_config(json!({}));
    let harmful = gateway.change(set("a", 2)).set.edits.unwrap();
    gateway.change(gateway.request_undo(2, false));
    for (request, repeats) in [(set("a", 2), 1), (set("a", 3), 0), (set("b", 2), 0)] {
        let planned = gateway.ask(request).set.edits.unwrap();
        assert_eq!(list_repeated(&planned, &harmful).len(), repeats);
    }
}

#[test]
fn a_return_deletes_an_adopted_configuration_only_if_the_target_had_deleted_it() {
    let mut gateway = Gateway {
        entities: Gateway::with_config(json!({"a": 1})).entities,
        ..Gateway::default()
    };
    gateway.change(ConfigRequest {
        adopt: true,
        ..set("a", 2)
    });
    gateway.delete();
    let after_deletion = gateway.newest.clone();
    gateway.change(gateway.request_undo(2, false));

    let before_adoption = ConfigSet::default();
    for (target, action) in [
        (before_adoption, Action::Update),
        (after_deletion, Action::Delete),
    ] {
        let no_ids = BTreeSet::new();
        let entries = gateway.newest.entries.iter();
        let plugins = entries.map(|entry| entry.name.clone()).collect();
        let request = return_to(target, &no_ids, gateway.newest.clone(), &plugins);
        assert_eq!(gateway.ask(request).comparison.changes[0].action, action);
    }
}
