//! Edits of declarative files. The results are read with libyaml, on which Kong's reader is built too.

use kctl_kong_config::declarative::Edit;
use proptest::prelude::*;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::cases;

const ID: &str = "00000000-0000-4000-8000-000000000001";

fn put(name: &str, scope: Value, note: &str) -> Edit {
    let entry = json!({"name": name, "id": ID, "scope": scope, "config": {"note": note}});
    Edit {
        put: vec![serde_json::from_value(entry).unwrap()],
        ..Edit::default()
    }
}

fn delete() -> Edit {
    Edit {
        delete: [ID.to_owned()].into(),
        ..Edit::default()
    }
}

/// The values of a file without the configurations of `plugin`, and those configurations.
fn split(text: &str, plugin: &str) -> (Value, Vec<Value>) {
    fn take(entity: &mut Value, plugin: &str, taken: &mut Vec<Value>) {
        if let Some(list) = entity["plugins"].as_array_mut() {
            taken.extend(list.extract_if(.., |row| row["name"] == plugin));
        }
        if entity["plugins"][0].is_null() {
            entity["plugins"].take();
        }
        for kind in ["services", "routes", "consumers"] {
            entity[kind]
                .as_array_mut()
                .into_iter()
                .flatten()
                .for_each(|inner| take(inner, plugin, taken));
        }
    }

    let mut root = serde_json::from_str(text).unwrap_or_else(|_| {
        let first = serde_norway::Deserializer::from_str(text.trim_start_matches('\u{feff}'))
            .next()
            .unwrap();
        let first = Value::deserialize(first).unwrap_or_else(|error| panic!("{error}:\n{text}"));
        let mut merged = serde_norway::to_value(first).unwrap();
        merged.apply_merge().unwrap();
        serde_json::to_value(merged).unwrap()
    });
    let mut taken = Vec::new();
    take(&mut root, plugin, &mut taken);
    (root, taken)
}

/// Applies the edit and deletes its entry again. Returns the text in between.
fn there_and_back(text: &str, edit: &Edit) -> String {
    let entry = &edit.put[0];
    let (others, _) = split(text, &entry.name);

    let edited = edit
        .apply(text)
        .unwrap_or_else(|why| panic!("{why}:\n{text}"));
    let (rest, ours) = split(&edited, &entry.name);
    assert_eq!(rest, others, "{edited}");
    assert!(ours.len() == 1, "{edited}");
    assert!(ours[0]["config"] == entry.config.to_value(), "{edited}");
    assert_eq!(edit.apply(&edited).unwrap(), edited);

    let back = delete()
        .apply(&edited)
        .unwrap_or_else(|why| panic!("{why}:\n{edited}"));
    assert_eq!(split(&back, &entry.name), (others, Vec::new()), "{back}");
    assert_eq!(
        back.matches("# kept").count(),
        text.matches("# kept").count(),
        "{back}"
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
        "{\n\t\"_comment\": \"\\ud83d\\ude00 \\/\",\n\t\"plugins\": [\n\t\t{\"name\": \"acl\"}\n\t]\n}",
        "{\"a\":1,\"plugins\":null}",
        "_ignore: [&one {name: acl}]\nplugins:\n- *one\n- <<: *one\n  route: r\n",
    ] {
        there_and_back(text, &put("stamp", json!({}), "on"));
    }
}

#[test]
fn only_the_lines_of_the_entry_change() {
    let text = "plugins:\r\n  - name: acl # kept\r\n\r\n# kept\r\nconsumers: []\r\n";
    let edited = there_and_back(text, &put("stamp", json!({}), "x"));
    assert!(edited.contains("# kept\r\n  - name: stamp\r\n"), "{edited}");
    assert_eq!(delete().apply(&edited).unwrap(), text);
}

#[test]
fn what_other_places_share_is_not_edited() {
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
        let refusal = put("stamp", json!({}), "x").apply(text).unwrap_err();
        assert!(refusal.line == line, "{refusal}: {text}");
        assert!(refusal.message.contains("anchor"), "{refusal}: {text}");
    }
}

#[test]
fn an_entry_is_found_by_what_it_means() {
    let service = "services:\n- name: s\n  id: AAAAAAAA-0000-4000-8000-000000000002\n";
    for rest in [
        "  plugins: [{name: stamp}]\n",
        "plugins:\n- {name: stamp, service: s, route: null}\n",
        "plugins:\n- {name: stamp, service: aaaaaaaa-0000-4000-8000-000000000002}\n",
        "plugins:\n- {name: stamp, service: {id: aaaaaaaa-0000-4000-8000-000000000002}}\n",
        "_ignore: [&m {name: stamp, service: s}]\nplugins:\n- <<: *m\n",
    ] {
        there_and_back(
            &format!("{service}{rest}"),
            &put("stamp", json!({"service": "s"}), "x"),
        );
    }

    let edit = put("stamp", json!({"consumer": "custom_id=7"}), "x");
    let edited = there_and_back("consumers:\n- custom_id: '7'\n- username: '7'\n", &edit);
    assert!(edited.contains("custom_id: '7'\n  plugins:\n"), "{edited}");
}

#[test]
fn a_tag_or_a_scope_alone_does_not_make_an_entry_ours() {
    let text = "plugins:\n- name: acl\n  tags: [kctl]\n";
    there_and_back(text, &put("stamp", json!({}), "x"));

    let create = Edit {
        created: [ID.to_owned()].into(),
        ..put("acl", json!({}), "x")
    };
    assert_eq!(create.apply(text).unwrap_err().line, 2);
}

/// A field `plugins` with entries called `PREFIX0`, `PREFIX1` and so on.
fn list(prefix: &'static str, indent: usize) -> impl Strategy<Value = String> {
    let rows = vec![
        "- name: NAME\n",
        "- {name: NAME, tags: [kctl]}\n",
        "# kept - é\n-   name: 'NAME'\n    config:\n\n",
        "-\n  name: NAME\n  protocols:\n  - http\n      # kept\n",
        "- name: NAME\n  config:\n    code: |\n      - a\n      # b\n  enabled: true\n",
        "- <<: *defaults\n  name: \"NAME\"\n",
    ];
    (
        prop::collection::vec(prop::sample::select(rows), 0..4),
        0..6,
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
                0 => String::new(),
                1 => format!("plugins: [{}] # kept\n", flow.join(", ")),
                2 => format!(
                    "plugins: [\n{}  ]\n",
                    flow.iter()
                        .map(|row| format!("  {row}, # kept, ]\n"))
                        .collect::<String>()
                ),
                3 => format!("plugins: # kept\n{}", indented(&block, 3)),
                4 => format!("plugins: &shared\n{block}"),
                _ => "plugins: *shared\n".to_owned(),
            };
            indented(&text, indent)
        })
}

fn indented(text: &str, indent: usize) -> String {
    text.lines()
        .map(|line| format!("{:indent$}{line}\n", ""))
        .collect()
}

fn file() -> impl Strategy<Value = String> {
    let parts = (list("g", 0), list("s", 2), list("r", 4), list("c", 2)).prop_map(
        |(top, service, route, consumer)| {
            let services =
                format!("services:\n- name: s\n{service}  routes:\n  - name: r\n{route}");
            vec![
                top,
                services,
                format!("consumers:\n- custom_id: c\n{consumer}"),
            ]
        },
    );
    let starts = prop::sample::select(vec![
        "",
        "---\n",
        "\u{feff}",
        "%YAML 1.1\n--- # kept\n",
        "\n# kept\n",
    ]);
    let ends = prop::sample::select(vec!["", "...\n", "---\n", "# kept", "---\nplugins: []\n"]);

    (parts.prop_shuffle(), starts, ends, 0..8).prop_map(|(parts, start, end, form)| {
        let body = format!(
            "_ignore: [&defaults {{enabled: false}}, &shared [{{name: acl}}]]\n{}",
            parts.concat()
        );
        // The reader of these tests confuses anchors that are defined more than twice.
        let body = body
            .replacen(": &shared", ":  &shared", 1)
            .replace(": &shared", ":");
        let text = format!(
            "{start}{}{end}",
            indented(&body, if form == 0 { 2 } else { 0 })
        );
        match form {
            1 => text.replace('\n', "\r\n"),
            2 => text.trim_end().to_owned(),
            3 => format!("{:#}", split(&text.replace("*shared", "[]"), "").0),
            4 => split(&text.replace("*shared", "[]"), "").0.to_string(),
            _ => text,
        }
    })
}

proptest! {
    #![proptest_config(cases(600))]

    #[test]
    fn all_that_an_edit_does_not_name_stays_equal(text in file(), place in 0..4_usize, number in 0..4, note in "[a-z#:' \n\u{85}é]{0,8}") {
        let scopes = [json!({}), json!({"service": "s"}), json!({"route": "r"}), json!({"consumer": "custom_id=c"})];
        let edit = put(&format!("{}{number}", ["g", "s", "r", "c"][place]), scopes[place].clone(), &note);
        match edit.apply(&text) {
            Err(why) => prop_assert!(text.contains("*shared"), "{why}:\n{text}"),
            Ok(_) => drop(there_and_back(&text, &edit)),
        }
    }
}
