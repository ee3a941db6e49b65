//! Tests how an agent answers requests to change the stored plugin configurations.

use serde_json::json;

use super::*;

/// A Kong with the routes `ra` and `rb`, and a plugin `p` whose only field is `x`.
fn kong() -> KongSnapshot {
    let schema =
        json!({"fields": [{"config": {"type": "record", "fields": [{"x": {"type": "number"}}]}}]});
    let schemas = BTreeMap::from([("p".to_owned(), Schema::parse(&schema).unwrap())]);
    let objects = json!({"routes": [{"id": "a", "name": "ra"}, {"id": "b", "name": "rb"}]});
    KongSnapshot {
        schemas,
        objects: serde_json::from_value(objects).unwrap(),
        ..KongSnapshot::default()
    }
}

/// A request to configure `p` on a route.
fn request(route: &str) -> ConfigRequest {
    let entry = json!({"name": "p", "scope": {"route": route}, "config": {"x": 1}});
    ConfigRequest {
        entries: vec![serde_json::from_value(entry).unwrap()],
        ..ConfigRequest::default()
    }
}

#[test]
fn an_unwritten_change_stays_pending_after_the_next_request() {
    let first = Question {
        request: request("ra"),
        ..Question::default()
    }
    .answer(&kong())
    .set;

    let second = Question {
        stored: first.clone(),
        request: request("rb"),
        ..Question::default()
    }
    .answer(&kong());

    // The request causes one change, but Kong still lacks both entries.
    assert_eq!(second.comparison.changes.len(), 1);
    assert_eq!(second.set.changed.len(), 2);
    assert!(second.set.changed.is_superset(&first.changed));
}

#[test]
fn secret_fields_that_a_plugin_lacks_are_named() {
    let paths = ["config.x", "config.y", "config.x.z"]
        .map(str::to_owned)
        .into();
    let secrets = BTreeMap::from([
        ("p".to_owned(), paths),
        ("unknown".to_owned(), BTreeSet::new()),
    ]);
    let answer = Question {
        secrets,
        ..Question::default()
    }
    .answer(&kong());
    assert_eq!(
        answer.unknown_secrets,
        ["p has no field config.x.z", "p has no field config.y"]
    );
}

#[test]
fn a_stored_entry_whose_route_is_gone_blocks_no_request() {
    let stored = Question {
        request: request("ra"),
        ..Question::default()
    }
    .answer(&kong())
    .set;

    let mut kong_without_route = kong();
    kong_without_route.objects.routes.remove(0);
    let answer = Question {
        stored,
        request: request("rb"),
        ..Question::default()
    }
    .answer(&kong_without_route);
    assert!(answer.comparison.problems.is_empty());
    assert_eq!(answer.set.entries.len(), 1);
}

#[test]
fn a_listing_of_one_scope_is_that_part_of_the_whole_listing() {
    let mut kong = kong();
    let stored = Question {
        request: request("ra"),
        ..Question::default()
    }
    .answer(&kong)
    .set;
    kong.add_row(&json!({"id": "1", "name": "p", "config": {"x": 2}}));
    kong.add_row(&json!({"id": "2", "name": "p", "route": {"id": "b"}, "config": {"x": 3}}));

    // The first is only stored, the second is named by id, and the third is global.
    for (reference, name) in [
        (Some("ra"), Some("ra")),
        (Some("b"), Some("rb")),
        (None, None),
    ] {
        let list = |exact_scope| {
            let scope = Scope {
                route: reference.map(str::to_owned),
                ..Scope::default()
            };
            let listing = Listing {
                with_secrets: false,
                request: Some(scope),
                exact_scope,
            };
            Question {
                stored: stored.clone(),
                list: Some(listing),
                ..Question::default()
            }
            .answer(&kong)
            .listed
        };
        let mut expected = list(false);
        expected.retain(|listed| listed.entry.scope.route.as_deref() == name);
        assert_eq!(expected.len(), 1);
        assert_eq!(list(true), expected);
    }
}

#[test]
fn a_change_is_made_only_in_an_entity_with_its_plugin_scope_and_values() {
    let kong = kong();
    let answer = Question {
        request: request("ra"),
        ..Question::default()
    }
    .answer(&kong);
    let change = &answer.comparison.changes[0];
    for (field, value, is_made) in [
        ("updated_at", json!(7), true),
        ("name", json!("q"), false),
        ("route", json!({"id": "b"}), false),
        ("config", json!({"x": 2}), false),
        ("enabled", json!(false), false),
    ] {
        let mut entity = change.body.as_ref().unwrap().to_value();
        entity[field] = value;
        assert_eq!(
            change.is_made_in(&entity, kong.schemas.get("p")),
            is_made,
            "{field}"
        );
    }
}

#[test]
fn an_adoption_affects_requests_only_with_another_value() {
    for (value_in_kong, affects_requests) in [(1, false), (2, true)] {
        let mut kong = kong();
        let config = json!({"x": value_in_kong});
        kong.add_row(&json!({"id": "1", "name": "p", "route": {"id": "a"}, "config": config}));
        let question = Question {
            request: ConfigRequest {
                adopt: true,
                ..request("ra")
            },
            ..Question::default()
        };
        let changes = question.answer(&kong).comparison.changes;
        assert_eq!(changes[0].affects_requests(), affects_requests);
    }
}

/// Returns the entries before a deletion, and the set after it. Another tool had added a field.
fn delete_entity_with_unknown_field() -> (Vec<ConfigEntry>, ConfigSet) {
    let mut created = Question {
        request: request("ra"),
        ..Question::default()
    }
    .answer(&kong());
    created.set.mark_applied(|_| false);
    let mut row = json!(created.comparison.changes[0].body);
    row["lane"] = json!({"weight": 3});
    let mut with_row = kong();
    with_row.add_row(&row);

    let request = ConfigRequest {
        delete: created.set.owned.clone(),
        ..ConfigRequest::default()
    };
    let mut deleted = Question {
        stored: created.set.clone(),
        request,
        ..Question::default()
    }
    .answer(&with_row);
    deleted.set.mark_applied(|_| false);
    (created.set.entries, deleted.set)
}

#[test]
fn the_undo_of_a_deletion_restores_unknown_fields() {
    let (entries, stored) = delete_entity_with_unknown_field();
    let request = ConfigRequest {
        entries,
        parents: Some(Parents::new()),
        ..ConfigRequest::default()
    };
    let undo = Question {
        stored,
        request,
        ..Question::default()
    }
    .answer(&kong());
    assert_eq!(json!(undo.comparison.changes[0].body)["lane"]["weight"], 3);
    assert_eq!(
        undo.comparison.changes[0].fields.last().unwrap().path,
        "lane"
    );

    let stored: ConfigSet = serde_json::from_value(json!(undo.set)).unwrap();
    let edit = stored
        .align_with_kong(&kong())
        .build_edit(&kong(), &BTreeSet::new(), |_| true);
    let file = edit
        .apply("_format_version: '3.0'\nroutes:\n- name: ra\n")
        .unwrap();
    assert!(file.contains("weight: 3"), "{file}");

    let edited_by_hand = file.replace("weight: 3", "weight: 4");
    assert_eq!(edit.apply(&edited_by_hand).unwrap(), edited_by_hand);
}

#[test]
fn a_new_configuration_inherits_nothing_from_a_deleted_one() {
    let (_, stored) = delete_entity_with_unknown_field();
    let answer = Question {
        stored,
        request: request("ra"),
        ..Question::default()
    }
    .answer(&kong());
    assert!(json!(answer.comparison.changes[0].body)["lane"].is_null());
    assert!(answer.set.unknown_fields.is_empty());
}
