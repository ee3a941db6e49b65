//! Property tests: any entries can be written as a decK file and read back unchanged.

use std::collections::BTreeSet;

use kctl_kong_config::deck::{DeckSource, read, write};
use kctl_kong_config::{ConfigEntry, PackedJson, Scope};
use proptest::collection::{btree_set, vec};
use proptest::option::of as optional;
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::cases;

/// Text that is hard to write: look-alikes of other types, YAML's syntax, blanks, lines and special
/// characters.
fn any_text() -> impl Strategy<Value = String> {
    let pieces = vec(
        prop_oneof![
            Just("\n"),
            Just("\n\n"),
            Just(" "),
            Just("  "),
            Just("\t"),
            Just(": "),
            Just(" #"),
            Just("#"),
            Just("'"),
            Just("\""),
            Just("\\"),
            Just("- "),
            Just("${{"),
            Just("}}"),
            Just("---"),
            Just("|"),
            Just("\r"),
            Just("\u{85}"),
            Just("\u{2028}"),
            Just("\u{feff}"),
            Just("\u{0}"),
            Just("\u{7f}"),
            Just("é"),
            Just("😀"),
            Just("a"),
            Just("B"),
            Just("0"),
            Just("7"),
            Just("."),
            Just(":"),
            Just("_"),
            Just("e"),
            Just("~"),
        ],
        0..7,
    );
    let words = prop::sample::select(vec![
        "",
        "no",
        "Y",
        "null",
        "12:30",
        "1_000",
        "0x1f",
        "2026-12-17",
        "<<",
        "=",
        "1e5",
        "_1",
        "0X1F",
        "0755",
        "5.",
        "${{ a }}",
        ".inf",
        "-",
        "?",
        "!x",
        "&a",
        "*a",
        "{}",
        "[]",
        "%a",
        "@a",
        "`a",
        "on ",
        "...",
    ]);
    prop_oneof![
        pieces.prop_map(|pieces| pieces.concat()),
        words.prop_map(str::to_owned),
        any::<String>(),
        // YAML limits the length of a key without `?`.
        "[a \\\\]{1020,1030}",
    ]
}

fn any_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        any_text().prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 24, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            vec((any_text(), inner), 0..4)
                .prop_map(|fields| Value::Object(fields.into_iter().collect())),
        ]
    })
}

fn any_map() -> impl Strategy<Value = Map<String, Value>> {
    vec((any_text(), any_value()), 0..5).prop_map(|fields| fields.into_iter().collect())
}

fn any_name() -> impl Strategy<Value = String> {
    prop_oneof![4 => "[a-z0-9._ -]{1,12}".prop_map(|name| name), 1 => any_text()]
        .prop_filter("names are not empty", |name| !name.is_empty())
}

fn any_tag() -> impl Strategy<Value = String> {
    any_name().prop_map(|name| name.replace([',', '/'], "+"))
}

prop_compose! {
    fn any_entry()(
        name in any_name(),
        id in optional(any_name()),
        scope in (
            optional(any_name()),
            optional(any_name()),
            optional(any_name()),
            optional(any_name()),
        ),
        instance_name in optional(any_name()),
        config in any_map(),
        enabled in any::<bool>(),
        protocols in optional(btree_set(any_name(), 0..3)),
        tags in btree_set(any_tag(), 0..3),
        ordering in optional(any_map()),
    ) -> ConfigEntry {
        let (service, route, consumer, consumer_group) = scope;
        let scope = Scope { service, route, consumer, consumer_group };
        let ordering = ordering.map(Value::Object);
        let config = PackedJson::from(config);
        ConfigEntry {
            name, id, scope, instance_name, config, enabled, protocols, tags, ordering,
            unknown_fields: None,
        }
    }
}

/// Entries with different scopes, as Kong requires, each with the tags that select them.
fn any_entries() -> impl Strategy<Value = (Vec<ConfigEntry>, BTreeSet<String>)> {
    (vec(any_entry(), 0..5), btree_set(any_tag(), 0..3)).prop_map(|(mut entries, select_tags)| {
        let mut scopes = BTreeSet::new();
        entries.retain(|entry| scopes.insert((entry.name.clone(), entry.scope.clone())));
        for entry in &mut entries {
            entry.tags.extend(select_tags.clone());
        }
        (entries, select_tags)
    })
}

fn sorted(mut entries: Vec<ConfigEntry>) -> Vec<ConfigEntry> {
    entries.sort_by(|a, b| (&a.name, &a.scope).cmp(&(&b.name, &b.scope)));
    entries
}

proptest! {
    #![proptest_config(cases(150))]

    #[test]
    fn reading_what_was_written_gives_the_same((entries, select_tags) in any_entries()) {
        let text = write(&entries, &select_tags);
        let file = read(&[DeckSource { name: "f", bytes: text.as_bytes() }], &|_| None);
        let file = file.map_err(|problems| TestCaseError::fail(format!("{problems:#?}\n{text}")))?;
        let read_back: Vec<ConfigEntry> = file.entries.into_iter().map(|located| located.entry).collect();
        prop_assert_eq!(sorted(read_back), sorted(entries), "{}", text);
        prop_assert_eq!(file.select_tags, select_tags);
    }

    #[test]
    fn packing_changes_neither_values_nor_their_text(mut config in any_map(), number: f64) {
        config.insert("number".into(), json!(number));
        let packed = PackedJson::from(config.clone());
        prop_assert_eq!(
            serde_json::to_string(&packed).unwrap(),
            serde_json::to_string(&config).unwrap()
        );
        prop_assert_eq!(packed.unpack(), config);
    }

    /// decK and Kong use libyaml, or a translation of it, and serde_norway does too.
    #[test]
    fn libyaml_reads_what_was_written(config in any_map()) {
        let entry = ConfigEntry {
            name: "x".to_owned(),
            id: None,
            scope: Scope::default(),
            instance_name: None,
            config: config.clone().into(),
            enabled: true,
            protocols: None,
            tags: BTreeSet::new(),
            ordering: None, unknown_fields: None,
        };
        let text = write(&[entry], &BTreeSet::new());
        let read: Value = serde_norway::from_str(&text)
            .map_err(|e| TestCaseError::fail(format!("{e}\n{text}")))?;
        let expected = if config.is_empty() { Value::Null } else { json!(config) };
        prop_assert_eq!(&read["plugins"][0]["config"], &expected, "{}", text);
    }

    #[test]
    fn the_order_of_entries_and_fields_does_not_matter(
        (mut entries, select_tags) in any_entries(),
    ) {
        let text = write(&entries, &select_tags);
        entries.reverse();
        for entry in &mut entries {
            entry.config = entry.config.unpack().into_iter().rev().collect::<Map<_, _>>().into();
        }
        prop_assert_eq!(write(&entries, &select_tags), text);
    }
}
