//! Compares entries with the fake Kong, whose services, routes and consumers are `a`, `b` and `c`.
//! The id of `a` is `a-id`. `testdata/schemas.json` has the plugins, such as the invented `shapes`.

use kctl_protocol::codes::Code;
use serde_json::{Value, json};

use super::*;
use crate::fake::{Kong, objects};

/// A Kong, the ids that kctl manages in it, and the settings of a comparison.
struct Fixture {
    kong: Kong,
    owned: BTreeSet<String>,
    adopt: bool,
    delete: bool,
}

fn entry(value: Value) -> ConfigEntry {
    serde_json::from_value(value).unwrap()
}

fn id(number: u8) -> String {
    format!("00000000-0000-4000-8000-00000000000{number}")
}

impl Fixture {
    /// A Kong with these entities, each given as the last digit of its id and its body. kctl
    /// manages them all.
    fn new<const N: usize>(plugins: [(u8, Value); N]) -> Self {
        let mut fixture = Self {
            kong: Kong::new(),
            owned: BTreeSet::new(),
            adopt: false,
            delete: true,
        };
        for (number, mut body) in plugins {
            body["tags"] = json!([TAG]);
            fixture.kong.put(&id(number), &body).unwrap();
            fixture.owned.insert(id(number));
        }
        fixture
    }

    fn compare<const N: usize>(&self, wanted: [Value; N]) -> ConfigComparison {
        let wanted = wanted.map(entry);
        let schemas = self
            .kong
            .schemas
            .iter()
            .map(|(name, json)| (name.clone(), Schema::parse(json).unwrap()));
        compare(&ComparisonInput {
            wanted: wanted.iter().enumerate().collect(),
            live: &self
                .kong
                .rows()
                .into_iter()
                .filter_map(Row::new)
                .collect::<Vec<_>>(),
            schemas: &schemas.collect(),
            objects: &objects(),
            owned: &self.owned,
            adopt: self.adopt,
            delete: self.delete,
        })
    }

    /// Code, entry and field of each problem.
    fn problems<const N: usize>(&self, wanted: [Value; N]) -> Vec<(Code, usize, String)> {
        let problems = self.compare(wanted).problems;
        problems
            .into_iter()
            .map(|problem| (problem.code, problem.entry, problem.field))
            .collect()
    }
}

fn actions(comparison: &ConfigComparison) -> Vec<(Action, &str)> {
    comparison
        .changes
        .iter()
        .map(|change| (change.action, change.id.as_str()))
        .collect()
}

#[test]
fn a_change_names_the_fields_and_has_the_whole_body() {
    let config = json!({"minute": 5, "redis": {"password": "old"}});
    let live = json!({"name": "rate-limiting", "service": {"id": "a-id"}, "config": config});
    let fixture = Fixture::new([(1, live)]);
    let wanted = json!({"name": "rate-limiting", "scope": {"service": "a"}, "tags": ["x"],
        "config": {"minute": 6, "redis_password": "new"}});

    let comparison = fixture.compare([wanted]);

    let change = &comparison.changes[0];
    assert_eq!(change.action, Action::Update);
    assert_eq!(change.entry, Some(0));
    assert_eq!(change.id, id(1));
    assert_eq!(change.scope.service.as_deref(), Some("a-id"));
    assert_eq!(change.names.service.as_deref(), Some("a"));

    let field = |path: &str, old: Value, new: Value, secret| FieldChange {
        path: path.into(),
        old,
        new,
        secret,
    };
    let fields = [
        field("tags", json!(["kctl"]), json!(["kctl", "x"]), false),
        field("config.minute", json!(5), json!(6), false),
        field("config.redis.password", json!("old"), json!("new"), true),
    ];
    assert_eq!(change.fields, fields);
    assert_eq!(
        fields[2].masked(),
        field("config.redis.password", json!("****"), json!("****"), true)
    );

    let body = json!({
        "id": id(1), "name": "rate-limiting", "service": {"id": "a-id"}, "enabled": true,
        "config": {"minute": 6, "redis": {"password": "new"}}, "tags": ["kctl", "x"]
    });
    assert_eq!(json!(change.body), body);
}

#[test]
fn owned_entities_without_an_entry_are_deleted_only_on_request() {
    let mut fixture = Fixture::new([
        (1, json!({"name": "oauth2"})),
        (2, json!({"name": "shapes"})),
    ]);
    fixture.owned.remove(&id(2));
    assert_eq!(
        actions(&fixture.compare([])),
        [(Action::Delete, id(1).as_str())]
    );
    fixture.delete = false;
    assert_eq!(actions(&fixture.compare([])), []);
}

#[test]
fn an_unresolved_entry_prevents_deletions_of_its_plugin() {
    let fixture = Fixture::new([
        (1, json!({"name": "oauth2"})),
        (2, json!({"name": "shapes"})),
    ]);
    let comparison = fixture.compare([json!({"name": "oauth2", "scope": {"service": "renamed"}})]);
    assert_eq!(actions(&comparison), [(Action::Delete, id(2).as_str())]);
    assert_eq!(
        comparison.problems[0].message,
        "Kong has no service `renamed`"
    );
}

#[test]
fn another_id_for_a_scope_is_a_deletion_and_a_creation() {
    let fixture = Fixture::new([(
        1,
        json!({"name": "oauth2", "config": {"provision_key": "p"}}),
    )]);
    let comparison = fixture.compare([json!({"name": "oauth2", "id": id(2)})]);
    assert_eq!(
        actions(&comparison),
        [
            (Action::Delete, id(1).as_str()),
            (Action::Create, id(2).as_str())
        ]
    );
    assert_eq!(
        json!(comparison.changes[1].body)["config"],
        json!({"provision_key": "p"})
    );
}

#[test]
fn an_id_moves_to_another_scope() {
    let fixture = Fixture::new([(1, json!({"name": "oauth2"}))]);
    let moved = json!({"name": "oauth2", "id": id(1), "scope": {"route": "a"}});
    let comparison = fixture.compare([moved, json!({"name": "oauth2"})]);

    // The route's entry takes the id, so the global entity is re-created with a derived one.
    let new = derived_id("oauth2", &Scope::default(), |_| false);
    assert_eq!(
        comparison.ids,
        BTreeMap::from([(0, id(1)), (1, new.clone())])
    );
    let expected = [
        (Action::Delete, id(1)),
        (Action::Create, new),
        (Action::Create, id(1)),
    ];
    assert_eq!(
        actions(&comparison),
        expected
            .each_ref()
            .map(|(action, id)| (*action, id.as_str()))
    );
}

#[test]
fn entities_of_others_are_left_alone_unless_adopted() {
    let mut fixture = Fixture::new([(1, json!({"name": "oauth2"}))]);
    // Make the entity another tool's: disown it, and write it again without kctl's tag.
    fixture.owned.clear();
    fixture
        .kong
        .put(&id(1), &json!({"name": "oauth2"}))
        .unwrap();
    assert_eq!(
        fixture.problems([json!({"name": "oauth2"})]),
        [(Code::CONFIG_NOT_OURS, 0, String::new())]
    );

    fixture.adopt = true;
    let comparison = fixture.compare([json!({"name": "oauth2"})]);
    assert_eq!(actions(&comparison), [(Action::Update, id(1).as_str())]);
    assert_eq!(comparison.changes[0].fields[0].path, "tags");
}

#[test]
fn instance_names_are_unique() {
    let mut fixture = Fixture::new([(1, json!({"name": "oauth2", "instance_name": "n"}))]);
    let wanted = json!({"name": "shapes", "instance_name": "n"});

    // The name is free if its holder is deleted.
    assert_eq!(fixture.problems([wanted.clone()]), []);

    // It is taken if its holder stays.
    fixture.delete = false;
    let taken = (
        Code::CONFIG_INSTANCE_NAME_TAKEN,
        0,
        "instance_name".to_owned(),
    );
    assert_eq!(fixture.problems([wanted.clone()]), [taken]);

    // Of two entries with one name, the second is reported.
    let taken = (
        Code::CONFIG_INSTANCE_NAME_TAKEN,
        1,
        "instance_name".to_owned(),
    );
    assert_eq!(
        fixture.problems([json!({"name": "oauth2", "instance_name": "n"}), wanted]),
        [taken]
    );
}

#[test]
fn an_invalid_entry_is_reported_with_its_code_and_field() {
    let mut fixture = Fixture::new([(1, json!({"name": "shapes", "service": {"id": "b-id"}}))]);
    fixture.owned.clear();
    let config = json!({"minuet": 1});
    let cases = [
        (
            json!({"name": "nothing"}),
            Code::CONFIG_PLUGIN_NOT_ENABLED,
            "",
        ),
        (
            json!({"name": "oauth2", "scope": {"consumer": "a"}}),
            Code::CONFIG_SCOPE_FORBIDDEN,
            "consumer",
        ),
        (
            json!({"name": "shapes", "scope": {"route": "x"}}),
            Code::CONFIG_REFERENCE_UNKNOWN,
            "route",
        ),
        (
            json!({"name": "shapes", "scope": {"route": "a"}, "protocols": ["tcp"]}),
            Code::CONFIG_PROTOCOLS_MISMATCH,
            "protocols",
        ),
        (
            json!({"name": "shapes", "scope": {"service": "a"}, "protocols": ["tcp"]}),
            Code::CONFIG_PROTOCOLS_MISMATCH,
            "protocols",
        ),
        (
            json!({"name": "shapes", "tags": ["a,b"]}),
            Code::CONFIG_TAG_INVALID,
            "tags",
        ),
        (
            json!({"name": "shapes", "instance_name": "a b"}),
            Code::CONFIG_INSTANCE_NAME_INVALID,
            "instance_name",
        ),
        (
            json!({"name": "shapes", "id": "1"}),
            Code::CONFIG_ID_INVALID,
            "id",
        ),
        (
            json!({"name": "shapes", "id": id(1)}),
            Code::CONFIG_ID_TAKEN,
            "id",
        ),
        (
            json!({"name": "rate-limiting", "config": config}),
            Code::CONFIG_FIELD_UNKNOWN,
            "config.minuet",
        ),
        (
            json!({"name": "shapes", "config": {"text": "****"}}),
            Code::CONFIG_MASKED_VALUE,
            "config.text",
        ),
    ];
    for (wanted, code, field) in cases {
        assert_eq!(
            fixture.problems([wanted.clone()]),
            [(code, 0, field.to_owned())],
            "{wanted}"
        );
    }

    // Of two entries with the same scope or id, the second is reported.
    let global = json!({"name": "shapes"});
    assert_eq!(
        fixture.problems([global.clone(), global]),
        [(Code::CONFIG_SCOPE_TWICE, 1, String::new())]
    );
    let other = json!({"name": "oauth2", "id": id(5)});
    assert_eq!(
        fixture.problems([json!({"name": "shapes", "id": id(5)}), other]),
        [(Code::CONFIG_ID_TAKEN, 1, "id".to_owned())]
    );
}

#[test]
fn fields_that_an_entry_cannot_describe_are_kept() {
    let fixture = Fixture::new([(1, json!({"name": "shapes"}))]);
    let mut rows = fixture.kong.rows();
    rows[0]["condition"] = json!("http.headers.x == \"1\"");
    let schemas = BTreeMap::from([(
        "shapes".to_owned(),
        Schema::parse(&fixture.kong.schemas["shapes"]).unwrap(),
    )]);
    let wanted = entry(json!({"name": "shapes", "enabled": false}));
    let comparison = compare(&ComparisonInput {
        wanted: vec![(0, &wanted)],
        live: &rows
            .clone()
            .into_iter()
            .filter_map(Row::new)
            .collect::<Vec<_>>(),
        schemas: &schemas,
        objects: &objects(),
        owned: &fixture.owned,
        adopt: false,
        delete: false,
    });
    assert_eq!(
        json!(comparison.changes[0].body)["condition"],
        rows[0]["condition"]
    );
    assert!(comparison.changes[0].is_conditional);
}

#[test]
fn a_deletion_tells_whether_its_entity_has_a_condition() {
    let fixture = Fixture::new([(1, json!({"name": "shapes"}))]);
    for condition in [None, Some("http.method == \"GET\"")] {
        let mut row = fixture.kong.rows().remove(0);
        row["condition"] = json!(condition);
        let comparison = compare(&ComparisonInput {
            wanted: Vec::new(),
            live: &[Row::new(row).unwrap()],
            schemas: &BTreeMap::new(),
            objects: &objects(),
            owned: &fixture.owned,
            adopt: false,
            delete: true,
        });
        assert_eq!(comparison.changes[0].is_conditional, condition.is_some());
    }
}
