//! Tests the exact text of the decK files that kctl writes.

use std::collections::BTreeSet;

use kctl_kong_config::deck::write;

use super::read_one;

#[test]
fn entries_are_written_sorted_and_with_only_the_necessary_quotes() {
    let text = r#"_format_version: "3.0"
_info:
  select_tags:
  - team-a
plugins:
- name: pre-function
  service: billing
  enabled: false
  tags:
  - blue
  config:
    access:
    - |
      local id = kong.request.get_header("x-id")

      kong.log("id: ", id)
    country: "no"
    deep:
    - - 1
      - {}
    - a: []
      b: 0.5
    host: redis.internal
    none: null
    pattern: '[a-z]"\d+"'
    secret: "{vault://env/key}"
    since: "2026-12-17"
    text: "\x24{{ not an expression }}"
- name: rate-limiting
  instance_name: limit
  id: 11111111-2222-4333-8444-555555555555
  route: pay
  consumer: "0042"
  protocols:
  - https
  ordering:
    before:
      access:
      - key-auth
"#;
    let file = read_one(text).unwrap();
    let mut entries: Vec<_> = file
        .entries
        .into_iter()
        .map(|located| located.entry)
        .collect();
    entries.reverse();
    assert_eq!(write(&entries, &file.select_tags), text);
}

#[test]
fn no_entries_give_an_empty_plugin_list() {
    assert_eq!(
        write(&[], &BTreeSet::new()),
        "_format_version: \"3.0\"\nplugins: []\n"
    );
}
