use kctl_shared::codes::Code;
use serde_json::{Value, json};

use super::*;
use crate::fake::{Kong, objects};

/// A Kong, what its owner knows, and the settings of a comparison.
struct Test {
    kong: Kong,
    owned: BTreeSet<String>,
    adopt: bool,
    delete: bool,
}

fn entry(value: Value) -> Entry {
    serde_json::from_value(value).unwrap()
}

fn id(number: u8) -> String {
    format!("00000000-0000-4000-8000-00000000000{number}")
}

impl Test {
    /// A Kong with these entities; `kctl` manages them all.
    fn new<const N: usize>(plugins: [(u8, Value); N]) -> Self {
        let mut test = Self {
            kong: Kong::new(),
            owned: BTreeSet::new(),
            adopt: false,
            delete: true,
        };
        for (number, mut body) in plugins {
            body["tags"] = json!([TAG]);
            test.kong.put(&id(number), &body).unwrap();
            test.owned.insert(id(number));
        }
        test
    }

    fn compare<const N: usize>(&self, wanted: [Value; N]) -> Comparison {
        let wanted = wanted.map(entry);
        let schemas = self
            .kong
            .schemas
            .iter()
            .map(|(name, json)| (name.clone(), Schema::parse(json).unwrap()));
        compare(&Input {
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

fn actions(comparison: &Comparison) -> Vec<(Action, &str)> {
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
    let test = Test::new([(1, live)]);
    let wanted = json!({"name": "rate-limiting", "scope": {"service": "a"}, "tags": ["x"],
        "config": {"minute": 6, "redis_password": "new"}});
    let comparison = test.compare([wanted]);
    let change = &comparison.changes[0];
    assert_eq!(
        (change.action, change.entry, change.id.as_str()),
        (Action::Update, Some(0), id(1).as_str())
    );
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
    let body = json!({"id": id(1), "name": "rate-limiting", "service": {"id": "a-id"}, "enabled": true,
        "config": {"minute": 6, "redis": {"password": "new"}}, "tags": ["kctl", "x"]});
    assert_eq!(json!(change.body), body);
}

#[test]
fn owned_entities_that_nobody_describes_are_deleted_only_on_request() {
    let mut test = Test::new([
        (1, json!({"name": "oauth2"})),
        (2, json!({"name": "shapes"})),
    ]);
    test.owned.remove(&id(2));
    assert_eq!(
        actions(&test.compare([])),
        [(Action::Delete, id(1).as_str())]
    );
    test.delete = false;
    assert_eq!(actions(&test.compare([])), []);
}

#[test]
fn nothing_of_a_plugin_is_deleted_while_one_of_its_entries_is_unclear() {
    let test = Test::new([
        (1, json!({"name": "oauth2"})),
        (2, json!({"name": "shapes"})),
    ]);
    let comparison = test.compare([json!({"name": "oauth2", "scope": {"service": "renamed"}})]);
    assert_eq!(actions(&comparison), [(Action::Delete, id(2).as_str())]);
    assert_eq!(
        comparison.problems[0].message,
        "Kong has no service `renamed`"
    );
}

#[test]
fn another_id_for_a_scope_is_a_deletion_and_a_creation() {
    let test = Test::new([(
        1,
        json!({"name": "oauth2", "config": {"provision_key": "p"}}),
    )]);
    let comparison = test.compare([json!({"name": "oauth2", "id": id(2)})]);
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
    let test = Test::new([(1, json!({"name": "oauth2"}))]);
    let moved = json!({"name": "oauth2", "id": id(1), "scope": {"route": "a"}});
    let comparison = test.compare([moved, json!({"name": "oauth2"})]);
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
    let mut test = Test::new([(1, json!({"name": "oauth2"}))]);
    test.owned.clear();
    test.kong.put(&id(1), &json!({"name": "oauth2"})).unwrap();
    assert_eq!(
        test.problems([json!({"name": "oauth2"})]),
        [(Code::CONFIG_NOT_OURS, 0, String::new())]
    );
    test.adopt = true;
    let comparison = test.compare([json!({"name": "oauth2"})]);
    assert_eq!(actions(&comparison), [(Action::Update, id(1).as_str())]);
    assert_eq!(comparison.changes[0].fields[0].path, "tags");
}

#[test]
fn instance_names_are_unique() {
    let mut test = Test::new([(1, json!({"name": "oauth2", "instance_name": "n"}))]);
    let wanted = json!({"name": "shapes", "instance_name": "n"});
    assert_eq!(test.problems([wanted.clone()]), []);
    test.delete = false;
    let taken = (
        Code::CONFIG_INSTANCE_NAME_TAKEN,
        0,
        "instance_name".to_owned(),
    );
    assert_eq!(test.problems([wanted.clone()]), [taken]);
    let taken = (
        Code::CONFIG_INSTANCE_NAME_TAKEN,
        1,
        "instance_name".to_owned(),
    );
    assert_eq!(
        test.problems([json!({"name": "oauth2", "instance_name": "n"}), wanted]),
        [taken]
    );
}

#[test]
fn what_kong_would_reject_is_a_problem() {
    let mut test = Test::new([(1, json!({"name": "shapes", "service": {"id": "b-id"}}))]);
    test.owned.clear();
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
            test.problems([wanted.clone()]),
            [(code, 0, field.to_owned())],
            "{wanted}"
        );
    }
    let global = json!({"name": "shapes"});
    assert_eq!(
        test.problems([global.clone(), global]),
        [(Code::CONFIG_SCOPE_TWICE, 1, String::new())]
    );
    let other = json!({"name": "oauth2", "id": id(5)});
    assert_eq!(
        test.problems([json!({"name": "shapes", "id": id(5)}), other]),
        [(Code::CONFIG_ID_TAKEN, 1, "id".to_owned())]
    );
}

#[test]
fn fields_that_an_entry_cannot_describe_are_kept() {
    let test = Test::new([(1, json!({"name": "shapes"}))]);
    let mut rows = test.kong.rows();
    rows[0]["condition"] = json!("http.headers.x == \"1\"");
    let schemas = BTreeMap::from([(
        "shapes".to_owned(),
        Schema::parse(&test.kong.schemas["shapes"]).unwrap(),
    )]);
    let wanted = entry(json!({"name": "shapes", "enabled": false}));
    let comparison = compare(&Input {
        wanted: vec![(0, &wanted)],
        live: &rows
            .clone()
            .into_iter()
            .filter_map(Row::new)
            .collect::<Vec<_>>(),
        schemas: &schemas,
        objects: &objects(),
        owned: &test.owned,
        adopt: false,
        delete: false,
    });
    assert_eq!(
        json!(comparison.changes[0].body)["condition"],
        rows[0]["condition"]
    );
}
