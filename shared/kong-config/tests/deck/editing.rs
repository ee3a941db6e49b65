//! Tests that kctl can write one plugin configuration (a *row*) into the declarative file of a Kong
//! without a database, and delete it again, without changing anything else. The results are read
//! with libyaml, on which Kong's reader is built too.
//!
//! Comments in the test files say `# kept`; every one of them must survive an edit.

use kctl_kong_config::declarative::DeclarativeEdit;
use proptest::prelude::*;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::cases;

const ID: &str = "00000000-0000-4000-8000-000000000001";

/// An edit that configures the plugin `name` with the id [`ID`] and the one value `note`.
fn put(name: &str, scope: Value, note: &str) -> DeclarativeEdit {
    let entry = json!({"name": name, "id": ID, "scope": scope, "config": {"note": note}});
    DeclarativeEdit {
        put: vec![serde_json::from_value(entry).unwrap()],
        ..DeclarativeEdit::default()
    }
}

fn delete() -> DeclarativeEdit {
    DeclarativeEdit {
        delete: [ID.to_owned()].into(),
        ..DeclarativeEdit::default()
    }
}

/// Parses JSON, or the first YAML document with its merge keys applied.
fn parse_like_kong(text: &str) -> Value {
    if let Ok(json) = serde_json::from_str(text) {
        return json;
    }
    let document = serde_norway::Deserializer::from_str(text.trim_start_matches('\u{feff}'))
        .next()
        .unwrap();
    let value = Value::deserialize(document).unwrap_or_else(|error| panic!("{error}:\n{text}"));
    let mut merged = serde_norway::to_value(value).unwrap();
    merged.apply_merge().unwrap();
    serde_json::to_value(merged).unwrap()
}

/// The values of a file without the configurations of `plugin`, and those configurations.
fn split_off_plugin(text: &str, plugin: &str) -> (Value, Vec<Value>) {
    let mut root = parse_like_kong(text);
    let mut rows = Vec::new();
    extract_rows(&mut root, plugin, &mut rows);
    (root, rows)
}

fn extract_rows(entity: &mut Value, plugin: &str, rows: &mut Vec<Value>) {
    if let Some(list) = entity["plugins"].as_array_mut() {
        rows.extend(list.extract_if(.., |row| row["name"] == plugin));
    }
    // An empty list and a missing one must compare as equal.
    if entity["plugins"][0].is_null() {
        entity["plugins"] = Value::Null;
    }
    for kind in ["services", "routes", "consumers"] {
        for child in entity[kind].as_array_mut().into_iter().flatten() {
            extract_rows(child, plugin, rows);
        }
    }
}

/// Applies the edit and deletes its entry again. Returns the text in between.
fn assert_edit_round_trips(text: &str, edit: &DeclarativeEdit) -> String {
    let entry = &edit.put[0];
    let (other_values, _) = split_off_plugin(text, &entry.name);

    // The edit writes its entry, changes nothing else, and is idempotent.
    let edited = edit
        .apply(text)
        .unwrap_or_else(|error| panic!("{error}:\n{text}"));
    let (rest, rows) = split_off_plugin(&edited, &entry.name);
    assert_eq!(rest, other_values, "{edited}");
    assert_eq!(rows.len(), 1, "{edited}");
    assert_eq!(rows[0]["config"], entry.config.to_value(), "{edited}");
    assert_eq!(edit.apply(&edited).unwrap(), edited);

    // Deleting the entry leaves all other values and comments.
    let after_delete = delete()
        .apply(&edited)
        .unwrap_or_else(|error| panic!("{error}:\n{edited}"));
    assert_eq!(
        split_off_plugin(&after_delete, &entry.name),
        (other_values, Vec::new()),
        "{after_delete}"
    );
    assert_eq!(
        after_delete.matches("# kept").count(),
        text.matches("# kept").count(),
        "{after_delete}"
    );
    edited
}

#[test]
fn files_are_edited_however_they_are_written() {
    for text in [
        "a: 1",
        "a:",
        "\u{feff}plugins:\n- name: acl\n",
        "a: 1\nplugins:",
        "plugins: ~ # kept\nb: 2\n",
        "plugins:\n  []\nb: 2\n",
        "plugins: [ # kept\n  ]\n",
        "'plugins' : &all-of-them # kept\n  -\n    # kept\n    name: acl\n",
        "plugins:\n- name: lost\nplugins:\n- name: acl\n",
        "plugins: [name: acl]\n",
        "plugins:\n- name: acl\n  config:\n    code: |\n      # kept",
        "_comment: |\n  no final line end",
        "_comment: |+\n  blank lines count\n\n\n",
        "_comment: |\n",
        "a: 'b'  # kept\n",
        "a: b\n  c\n",
        "a:\n- b\n-\n",
        "{a: 1, plugins: , b: 2,}",
        "{\n\t\"_comment\": \"\\ud83d\\ude00 \\/\",\n\t\"plugins\": [\n\t\t{\"name\": \"acl\"}\n\
         \t]\n}",
        "{\"a\":1,\"plugins\":null}",
        "_ignore: [&one {name: acl}]\nplugins:\n- *one\n- <<: *one\n  route: r\n",
    ] {
        assert_edit_round_trips(text, &put("stamp", json!({}), "on"));
    }
}

#[test]
fn only_the_lines_of_the_entry_change() {
    let text = "plugins:\r\n  - name: acl # kept\r\n\r\n# kept\r\nconsumers: []\r\n";
    let edited = assert_edit_round_trips(text, &put("stamp", json!({}), "x"));
    assert!(edited.contains("# kept\r\n  - name: stamp\r\n"), "{edited}");
    assert_eq!(delete().apply(&edited).unwrap(), text);
}

#[test]
fn an_edit_of_values_shared_through_an_anchor_is_rejected() {
    for (text, line) in [
        ("_ignore:\n- &all [{name: acl}]\nplugins: *all\n", 3),
        (
            "a: 1\nplugins: &all\n- name: acl\nservices:\n- {name: s, plugins: *all}\n",
            2,
        ),
        ("_ignore:\n- &top {plugins: [{name: acl}]}\n<<: *top\n", 3),
        (
            "plugins:\n- {name: stamp, config: &c {a: 1}}\n- {name: acl, config: *c}\n",
            1,
        ),
    ] {
        let error = put("stamp", json!({}), "x").apply(text).unwrap_err();
        assert_eq!(error.line, line, "{error}: {text}");
        assert!(error.message.contains("anchor"), "{error}: {text}");
    }
}

#[test]
fn an_existing_entry_is_found_however_its_scope_is_written() {
    let service = "services:\n- name: s\n  id: AAAAAAAA-0000-4000-8000-000000000002\n";
    for rest in [
        "  plugins: [{name: stamp}]\n",
        "plugins:\n- {name: stamp, service: s, route: null}\n",
        "plugins:\n- {name: stamp, service: aaaaaaaa-0000-4000-8000-000000000002}\n",
        "plugins:\n- {name: stamp, service: {id: aaaaaaaa-0000-4000-8000-000000000002}}\n",
        "_ignore: [&m {name: stamp, service: s}]\nplugins:\n- <<: *m\n",
    ] {
        assert_edit_round_trips(
            &format!("{service}{rest}"),
            &put("stamp", json!({"service": "s"}), "x"),
        );
    }

    // A consumer with only a custom id cannot be referred to, so the row must be nested in it.
    let edit = put("stamp", json!({"consumer": "custom_id=7"}), "x");
    let edited = assert_edit_round_trips("consumers:\n- custom_id: '7'\n- username: '7'\n", &edit);
    assert!(edited.contains("custom_id: '7'\n  plugins:\n"), "{edited}");
}

#[test]
fn a_row_with_kctls_tag_but_another_id_is_not_overwritten() {
    let text = "plugins:\n- name: acl\n  tags: [kctl]\n";
    assert_edit_round_trips(text, &put("stamp", json!({}), "x"));

    // Creating `acl` collides with the existing row, which the error names by its line.
    let create = DeclarativeEdit {
        created: [ID.to_owned()].into(),
        ..put("acl", json!({}), "x")
    };
    assert_eq!(create.apply(text).unwrap_err().line, 2);
}

#[derive(Clone, Copy, Debug)]
enum ListStyle {
    Absent,
    Flow,
    MultilineFlow,
    IndentedBlock,
    AnchoredBlock,
    Alias,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FileStyle {
    Indented,
    WindowsLineEnds,
    NoFinalNewline,
    PrettyJson,
    CompactJson,
    Plain,
}

/// A field `plugins` with entries called `PREFIX0`, `PREFIX1` and so on.
fn any_plugin_list(prefix: &'static str, indent: usize) -> impl Strategy<Value = String> {
    let rows = vec![
        "- name: NAME\n",
        "- {name: NAME, tags: [kctl]}\n",
        "# kept - é\n-   name: 'NAME'\n    config:\n\n",
        "-\n  name: NAME\n  protocols:\n  - http\n      # kept\n",
        "- name: NAME\n  config:\n    code: |\n      - a\n      # b\n  enabled: true\n",
        "- <<: *defaults\n  name: \"NAME\"\n",
    ];
    let styles = prop::sample::select(vec![
        ListStyle::Absent,
        ListStyle::Flow,
        ListStyle::MultilineFlow,
        ListStyle::IndentedBlock,
        ListStyle::AnchoredBlock,
        ListStyle::Alias,
    ]);

    (
        prop::collection::vec(prop::sample::select(rows), 0..4),
        styles,
    )
        .prop_map(move |(rows, style)| {
            let names = (0..rows.len()).map(|n| format!("{prefix}{n}"));
            let block: String = rows
                .iter()
                .zip(names.clone())
                .map(|(row, name)| row.replace("NAME", &name))
                .collect();
            let flow: Vec<_> = names.map(|name| format!("{{name: {name}}}")).collect();
            let text = match style {
                ListStyle::Absent => String::new(),
                ListStyle::Flow => format!("plugins: [{}] # kept\n", flow.join(", ")),
                ListStyle::MultilineFlow => format!(
                    "plugins: [\n{}  ]\n",
                    flow.iter()
                        .map(|row| format!("  {row}, # kept, ]\n"))
                        .collect::<String>()
                ),
                ListStyle::IndentedBlock => format!("plugins: # kept\n{}", indented(&block, 3)),
                ListStyle::AnchoredBlock => format!("plugins: &shared\n{block}"),
                ListStyle::Alias => "plugins: *shared\n".to_owned(),
            };
            indented(&text, indent)
        })
}

fn indented(text: &str, indent: usize) -> String {
    text.lines()
        .map(|line| format!("{:indent$}{line}\n", ""))
        .collect()
}

/// A file with plugins at the top (`g0`, …), on a service (`s0`), a route (`r0`) and a consumer
/// (`c0`).
fn any_file() -> impl Strategy<Value = String> {
    let parts = (
        any_plugin_list("g", 0),
        any_plugin_list("s", 2),
        any_plugin_list("r", 4),
        any_plugin_list("c", 2),
    )
        .prop_map(|(top, service, route, consumer)| {
            let services =
                format!("services:\n- name: s\n{service}  routes:\n  - name: r\n{route}");
            vec![
                top,
                services,
                format!("consumers:\n- custom_id: c\n{consumer}"),
            ]
        });
    let starts = prop::sample::select(vec![
        "",
        "---\n",
        "\u{feff}",
        "%YAML 1.1\n--- # kept\n",
        "\n# kept\n",
    ]);
    let ends = prop::sample::select(vec!["", "...\n", "---\n", "# kept", "---\nplugins: []\n"]);
    let styles = prop_oneof![
        1 => Just(FileStyle::Indented),
        1 => Just(FileStyle::WindowsLineEnds),
        1 => Just(FileStyle::NoFinalNewline),
        1 => Just(FileStyle::PrettyJson),
        1 => Just(FileStyle::CompactJson),
        3 => Just(FileStyle::Plain),
    ];

    (parts.prop_shuffle(), starts, ends, styles).prop_map(|(parts, start, end, style)| {
        let body = format!(
            "_ignore: [&defaults {{enabled: false}}, &shared [{{name: acl}}]]\n{}",
            parts.concat()
        );
        let body = keep_first_list_anchor(&body);
        let indent = if style == FileStyle::Indented { 2 } else { 0 };
        let text = format!("{start}{}{end}", indented(&body, indent));
        match style {
            FileStyle::WindowsLineEnds => text.replace('\n', "\r\n"),
            FileStyle::NoFinalNewline => text.trim_end().to_owned(),
            FileStyle::PrettyJson => format!("{:#}", to_json(&text)),
            FileStyle::CompactJson => to_json(&text).to_string(),
            FileStyle::Indented | FileStyle::Plain => text,
        }
    })
}

/// Removes the anchor `&shared` from all `plugins` lists but the first. The YAML reader of these
/// tests confuses anchors that are defined more than twice, and `_ignore` already defines it once.
fn keep_first_list_anchor(text: &str) -> String {
    // The extra space keeps the second replacement from matching the first anchor.
    let first_protected = text.replacen(": &shared", ":  &shared", 1);
    first_protected.replace(": &shared", ":")
}

/// Converts a generated file to JSON, with an empty list in place of each alias `*shared`.
fn to_json(yaml: &str) -> Value {
    let no_plugin = "";
    let (values, _) = split_off_plugin(&yaml.replace("*shared", "[]"), no_plugin);
    values
}

proptest! {
    #![proptest_config(cases(600))]

    #[test]
    fn an_edit_changes_only_its_own_entry(
        text in any_file(),
        (prefix, scope) in prop::sample::select(vec![
            ("g", json!({})),
            ("s", json!({"service": "s"})),
            ("r", json!({"route": "r"})),
            ("c", json!({"consumer": "custom_id=c"})),
        ]),
        number in 0..4,
        note in "[a-z#:' \n\u{85}é]{0,8}",
    ) {
        // Depending on the length of the list, this replaces a row or adds one.
        let edit = put(&format!("{prefix}{number}"), scope, &note);
        match edit.apply(&text) {
            // Only a list that is shared through an alias may be rejected.
            Err(error) => prop_assert!(text.contains("*shared"), "{error}:\n{text}"),
            Ok(_) => drop(assert_edit_round_trips(&text, &edit)),
        }
    }
}
