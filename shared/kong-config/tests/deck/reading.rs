//! Tests the entries, scopes and line numbers that valid decK files are read as.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::Scope;
use kctl_kong_config::deck::{DeckContents, DeckSource, read};
use serde_json::{Value, json};

use super::{env, read_all, read_one, read_plugins};

const TEAM_FILE: &str = r#"_format_version: "3.0"
_info:
  select_tags: [team-a]
  default_lookup_tags: {services: [platform]}
_workspace: shop
_kctl:
  plugins:
  - {name: stamp, version: 1.10, source: ../stamp}
  - name: rate-limiting
_plugin_configs:
  strict:
    minute: 5
    redis: {host: redis.internal, port: 6379}
    headers: [a, b]
plugins:
- name: rate-limiting
  _config: strict
  config:
    minute: 9
    redis:
      port: 6380
    headers: [c]
- name: stamp
  service: billing
  consumer: {username: ana}
  enabled: no
  tags: [blue]
services:
- name: billing
  url: https://billing.internal
  plugins:
  - name: stamp
  routes:
  - name: pay
    paths: [/pay]
    plugins:
    - name: stamp
      instance_name: stamp-pay
      consumer: bob
routes:
- id: 11111111-2222-4333-8444-555555555555
  plugins: [{name: stamp}]
consumers:
- username: ana
  keyauth_credentials: [{key: x}]
  plugins: [{name: stamp}]
consumer_groups:
- name: gold
  consumers: [{username: ana}]
  plugins: [{name: stamp}]
upstreams:
- {name: billing.internal, targets: [{target: "10.0.0.1:80"}]}
"#;

/// The scope of each entry, abbreviated: `s=billing c=ana` is service `billing` with consumer
/// `ana`.
fn scopes(file: &DeckContents) -> Vec<String> {
    let scope = |scope: &Scope| {
        let fields = [
            ("s", &scope.service),
            ("r", &scope.route),
            ("c", &scope.consumer),
            ("g", &scope.consumer_group),
        ];
        let fields = fields
            .iter()
            .filter_map(|(kind, name)| Some(format!("{kind}={}", name.as_ref()?)));
        fields.collect::<Vec<_>>().join(" ")
    };
    file.entries
        .iter()
        .map(|located| scope(&located.entry.scope))
        .collect()
}

#[test]
fn plugins_are_found_at_the_top_and_under_every_parent() {
    let file = read_one(TEAM_FILE).unwrap();
    let route = "r=11111111-2222-4333-8444-555555555555";
    assert_eq!(
        scopes(&file),
        [
            "",
            "s=billing c=ana",
            "s=billing",
            "r=pay c=bob",
            route,
            "c=ana",
            "g=gold"
        ]
    );
}

#[test]
fn the_header_and_the_fields_of_plugins_are_read() {
    let file = read_one(TEAM_FILE).unwrap();
    assert_eq!(file.workspace.as_deref(), Some("shop"));
    assert_eq!(file.select_tags, BTreeSet::from(["team-a".to_owned()]));
    assert!(
        file.entries
            .iter()
            .all(|located| located.entry.tags.contains("team-a"))
    );
    assert_eq!(file.entries[1].entry.tags.len(), 2);
    assert!(!file.entries[1].entry.enabled);
}

#[test]
fn other_entities_are_only_counted() {
    let file = read_one(TEAM_FILE).unwrap();
    let others = [
        ("consumer_groups", 1),
        ("consumers", 1),
        ("keyauth_credentials", 1),
        ("routes", 2),
        ("services", 1),
        ("targets", 1),
        ("upstreams", 1),
    ];
    assert_eq!(
        file.other_entity_counts,
        BTreeMap::from(others.map(|(kind, count)| (kind.to_owned(), count)))
    );
}

#[test]
fn shared_configurations_fill_what_a_plugin_leaves_open() {
    let file = read_one(TEAM_FILE).unwrap();
    let expected =
        json!({"minute": 9, "redis": {"host": "redis.internal", "port": 6380}, "headers": ["c"]});
    assert_eq!(file.entries[0].entry.config.to_value(), expected);
}

#[test]
fn versions_of_wanted_plugins_are_taken_as_they_are_written() {
    let plugins = read_one(TEAM_FILE).unwrap().plugins;
    assert_eq!(plugins[0].version.as_deref(), Some("1.10"));
    assert_eq!(plugins[0].source.as_deref(), Some("../stamp"));
    assert_eq!(plugins[0].place.line, 8);
    assert_eq!(plugins[1].name, "rate-limiting");
}

#[test]
fn every_field_has_its_line() {
    let file = read_one(TEAM_FILE).unwrap();
    let line = |entry: usize, field: &str| file.entries[entry].place_of(field).line;
    assert_eq!(file.entries[0].place.line, 16);
    assert_eq!(line(0, "config.minute"), 19);
    assert_eq!(line(0, "config.redis.port"), 21);
    assert_eq!(
        line(0, "config.redis.host"),
        13,
        "from the shared configuration"
    );
    assert_eq!(line(0, "config.headers[0]"), 22);
    assert_eq!(
        line(0, "config.redis.password"),
        20,
        "the nearest field around it"
    );
    assert_eq!(line(1, "tags"), 27);
    let place = file.entries[3].place_of("instance_name");
    assert_eq!(
        place.to_string(),
        "kong.yml:38: services[0].routes[0].plugins[0].instance_name"
    );
}

#[test]
fn several_files_are_one_configuration() {
    let files = [
        (
            "a.yml",
            "_format_version: '3.0'\n_info: {select_tags: [a]}\n_plugin_configs: {p: {x: 1}}\n\
             plugins: [{name: one}]",
        ),
        (
            "b.json",
            r#"{"_info": {"select_tags": ["b"]}, "plugins": [{"name": "two", "_config": "p"}]}"#,
        ),
    ];
    let file = read_all(&files).unwrap();
    assert_eq!(file.entries[1].entry.config.unpack()["x"], 1);
    assert_eq!(file.entries[1].entry.tags, BTreeSet::from(["b".to_owned()]));
    assert_eq!(file.entries[1].place_of("config.x").file, "a.yml");
}

#[test]
fn a_declarative_file_of_kong_is_read_too() {
    // As `kong config db_export` writes it.
    let file = read_one(
        "\
_format_version: '3.0'
_transform: false
_comment: exported
_ignore: [x]
plugins:
- config: {minute: 5, redis: ~}
  consumer: ~
  created_at: 1
  enabled: true
  id: 4726a05a-d550-537e-9fc3-a07c7a1188c7
  instance_name: ~
  name: limit
  ordering: ~
  partials: ~
  protocols:
  - http
  - https
  route: ~
  service: 356ebaf8-b7af-5cba-99a1-f392e34730ab
  tags: ~
  updated_at: 1
  ws_id: x
acme_storage:
- key: k
parameters: []
certificates:
- cert: x
  services:
  - {name: tls, plugins: [{name: limit}]}
",
    );
    let file = file.unwrap();
    let entry = &file.entries[0].entry;
    assert_eq!(
        entry.scope.service.as_deref(),
        Some("356ebaf8-b7af-5cba-99a1-f392e34730ab")
    );
    assert_eq!(
        entry.id.as_deref(),
        Some("4726a05a-d550-537e-9fc3-a07c7a1188c7")
    );
    assert_eq!(entry.protocols.as_ref().map(BTreeSet::len), Some(2));
    assert_eq!(entry.config.unpack()["redis"], Value::Null);
    assert_eq!(file.entries[1].entry.scope.service.as_deref(), Some("tls"));
    assert_eq!(
        file.other_entity_counts.keys().collect::<Vec<_>>(),
        ["acme_storage", "certificates", "services"]
    );
}

#[test]
fn a_file_means_the_same_however_it_was_saved() {
    let text = "_format_version: \"3.0\"\nplugins:\n\
        - name: x\n  config:\n    text: |\n      a\n      é\n    \
                list: [1, 2]\n";
    let expected = read_one(text).unwrap();
    let utf16 = |text: &str| {
        text.encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<u8>>()
    };
    for bytes in [
        format!("\u{feff}{text}").into_bytes(),
        text.replace('\n', "\r\n").into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        utf16(&format!("\u{feff}{}", text.replace('\n', "\r\n"))),
        format!("---\n{text}...\n").into_bytes(),
        format!("%YAML 1.1\n---\n{text}---\n").into_bytes(),
        // Trailing spaces, except in the text block, where they would be part of the value.
        text.replace("\n", "   \n")
            .replace("|   ", "|")
            .replace("a   ", "a")
            .replace("é   ", "é")
            .into_bytes(),
    ] {
        let file = read(
            &[DeckSource {
                name: "kong.yml",
                bytes: &bytes,
            }],
            &env,
        )
        .unwrap();
        assert_eq!(file.entries[0].entry, expected.entries[0].entry);
    }
}

#[test]
fn anchors_and_merge_keys_are_followed() {
    let file = read_plugins(
        "\
- name: a
  config: &base {x: 1, deep: &deep {z: [1]}}
- name: b
  config:
    <<: *base
    x: 2
- name: c
  config:
    <<: [*deep, *base]
    again: *deep
",
    );
    let entries = file.unwrap().entries;
    assert_eq!(
        entries[1].entry.config.to_value(),
        json!({"x": 2, "deep": {"z": [1]}})
    );
    let expected = json!({"z": [1], "x": 1, "deep": {"z": [1]}, "again": {"z": [1]}});
    assert_eq!(entries[2].entry.config.to_value(), expected);
    assert_eq!(
        entries[1].place_of("config.deep.z").line,
        4,
        "where it can be corrected"
    );
}

#[test]
fn a_reference_is_text_or_a_map_with_name_or_id() {
    let id = "11111111-2222-4333-8444-555555555555";
    for (written, expected) in [
        ("0042".to_owned(), "0042"),
        ("{name: billing}".to_owned(), "billing"),
        (format!("{{id: {id}}}"), id),
        (format!("{{id: {id}, name: billing}}"), "billing"),
    ] {
        let file = read_plugins(&format!("- name: x\n  service: {written}\n")).unwrap();
        assert_eq!(
            file.entries[0].entry.scope.service.as_deref(),
            Some(expected)
        );
    }
}

#[test]
fn a_file_without_plugins_is_fine() {
    for text in [
        "_format_version: \"3.0\"\n",
        "_format_version: 3.0\nplugins: []",
        "_format_version: 1.1\nplugins:\n",
    ] {
        assert_eq!(read_one(text), Ok(DeckContents::default()));
    }
}
