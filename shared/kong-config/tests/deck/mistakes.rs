//! Tests the code, line and message with which invalid decK files are rejected.

use kctl_kong_config::deck::{DeckSource, read};

use super::{env, problem_lines, read_all, read_one, read_plugins};

#[test]
fn all_problems_are_reported_at_once() {
    let problems = problem_lines(read_one(
        r#"_format_version: "3.0"
_info: {select_tag: [a], select_tags: ['a,b']}
plugin: []
plugins:
- nmae: x
- name: x
  id: 5
  enabled: maybe
  protocols: http
  tags: ['']
  config: [1]
  condition: x
services:
- name: s
  plugin: []
  plugins:
  - {name: x, service: t}
- plugins: [{name: x}, {name: }]
"#,
    ));
    assert_eq!(
        problems,
        [
            "CONFIG_FIELD_UNKNOWN kong.yml:2: _info.select_tag: unknown field",
            "CONFIG_TAG_INVALID kong.yml:2: _info.select_tags: a tag contains a comma or a slash",
            "CONFIG_FIELD_UNKNOWN kong.yml:3: plugin: unknown field",
            "CONFIG_FIELD_UNKNOWN kong.yml:5: plugins[0].nmae: unknown field",
            "CONFIG_FIELD_INVALID kong.yml:5: plugins[0]: a plugin has no name",
            "CONFIG_FIELD_TYPE kong.yml:8: plugins[1].enabled: expected true or false, found text",
            "CONFIG_FIELD_TYPE kong.yml:9: plugins[1].protocols: expected a list, found text",
            "CONFIG_FIELD_INVALID kong.yml:10: plugins[1].tags[0]: the field has no value",
            "CONFIG_FIELD_TYPE kong.yml:11: plugins[1].config: expected a map, found a list",
            "CONFIG_UNSUPPORTED kong.yml:12: plugins[1].condition: \
             kctl does not support this field, and the plugin would do something else without it",
            "CONFIG_FIELD_UNKNOWN kong.yml:15: services[0].plugin: unknown field",
            "CONFIG_FIELD_INVALID kong.yml:17: services[0].plugins[0].service: \
             the plugin is nested in the service s, but names t",
            "CONFIG_FIELD_INVALID kong.yml:18: services[1].plugins: plugins need a service, \
             route, consumer or group with a name or id around them",
            "CONFIG_FIELD_INVALID kong.yml:18: services[1].plugins[1].name: the field has no value",
        ]
    );
}

#[test]
fn broken_yaml_is_explained_in_plain_words() {
    for (text, line, message) in [
        ("a: 1\n\tb: 2", 1, "a tab is used for indentation"),
        ("a: b: c", 1, "a second `: ` follows in the same value"),
        ("a: 'x", 1, "a quote is not closed"),
        ("a: [1, 2", 1, "a bracket is not closed"),
        (
            "a: *x",
            1,
            "a value that begins with * names an unknown anchor",
        ),
        ("```yaml\na: 1\n```", 1, "a value cannot begin with `"),
        (
            "a: 1\nb:\u{a0}1\nc: 1",
            2,
            "a no-break space is used instead of a space",
        ),
        ("a: @x", 1, "a value cannot begin with '@'"),
        ("a: {{ x }}", 1, "a key is a list or a map"),
        ("a: 1\nb:2", 2, "a key has no `: `"),
        (
            " a: 1\nb: 2",
            2,
            "the indentation does not fit the first line",
        ),
        (
            "a:\n  b: 1\n c: 2",
            3,
            "the indentation does not fit the lines above",
        ),
        ("a: &x [*x]", 1, "an anchor contains itself"),
        (
            "a: !Ref x",
            1,
            "a value has a tag (`!…`) that neither decK nor Kong knows",
        ),
        (
            "a: 1\n---\nb: 1",
            3,
            "the file has a second document, which decK ignores",
        ),
        (
            "_comment: 1\nplugins:\n_comment: 2",
            3,
            "the key _comment is already in line 1",
        ),
        (
            "_comment: &x {a: 1}\n_ignore:\n  a: 2\n  <<: *x",
            4,
            "a stands before <<, which also sets it; decK uses the merged value",
        ),
        ("<<: 1", 1, "<< needs a map or a list of maps"),
        ("- a", 1, "expected a map, found a list"),
        ("", 1, "no file has a _format_version"),
        (
            "services: {web: {image: nginx}}",
            1,
            "expected a list, found a map",
        ),
    ] {
        let problems = read_one(text).unwrap_err();
        assert_eq!(problems[0].message, message, "{text}");
        assert_eq!(problems[0].place.line, line, "{text}");
        assert!(problems.iter().all(|problem| !problem.hint.is_empty()));
    }
}

#[test]
fn values_that_decks_and_kongs_readers_understand_differently_need_quotes() {
    let problems = problem_lines(read_plugins(
        "\
- name: x
  config:
    axis: y
    account: 123456789012345678901234567890
    no: 1
    1.10: 1
    200: ok
",
    ));
    assert_eq!(
        problems,
        [
            "CONFIG_FIELD_INVALID kong.yml:5: plugins[0].config.axis: \
             decK reads this letter as true or false, Kong reads it as text",
            "CONFIG_FIELD_INVALID kong.yml:6: plugins[0].config.account: \
             the number has more digits than Kong can store",
            "CONFIG_FIELD_INVALID kong.yml:7: plugins[0].config.no: \
             decK and Kong do not read this key as text",
            "CONFIG_FIELD_INVALID kong.yml:8: plugins[0].config.1.10: \
             decK and Kong do not read this key as text",
        ]
    );
}

#[test]
fn files_that_contradict_each_other_are_reported() {
    let problems = problem_lines(read_all(&[
        (
            "a.yml",
            "_format_version: \"3.0\"\n_workspace: one\n_plugin_configs: {p: {}}\n",
        ),
        (
            "b.yml",
            "_format_version: \"4.0\"\n_workspace: two\n_plugin_configs: {p: {}}\n\
             _konnect: {control_plane_name: x}\n",
        ),
    ]));
    assert_eq!(
        problems,
        [
            "CONFIG_FILE_INVALID b.yml:1: _format_version: unknown version of the format",
            "CONFIG_FILES_CONFLICT b.yml:2: _workspace: \
             the workspace is two here and one in a.yml:2",
            "CONFIG_FILES_CONFLICT b.yml:3: _plugin_configs.p: \
             a.yml:3 has a configuration of the same name",
            "CONFIG_UNSUPPORTED b.yml:4: _konnect: the file is for a control plane in Konnect, \
             not for your own nodes",
        ]
    );
}

#[test]
fn kctls_own_extension_is_strict() {
    let problems = problem_lines(read_one(
        "_format_version: \"3.0\"\n\
         _kctl:\n  plugin: []\n  plugins:\n  - {name: x, verson: 1}\n  - version: 1\n",
    ));
    assert_eq!(
        problems,
        [
            "CONFIG_FIELD_UNKNOWN kong.yml:3: _kctl.plugin: unknown field",
            "CONFIG_FIELD_UNKNOWN kong.yml:5: _kctl.plugins[0].verson: unknown field",
            "CONFIG_FIELD_INVALID kong.yml:6: _kctl.plugins[1]: a plugin has no name",
        ]
    );
}

#[test]
fn other_encodings_are_rejected_with_the_line() {
    let source = DeckSource {
        name: "latin1.yml",
        bytes: b"_format_version: \"3.0\"\n# caf\xe9\n",
    };
    assert_eq!(
        problem_lines(read(&[source], &env)),
        ["CONFIG_FILE_INVALID latin1.yml:2: the file is not UTF-8 text"]
    );
}

#[test]
fn an_empty_list_of_files_is_rejected() {
    assert_eq!(
        read(&[], &env).unwrap_err().len(),
        1,
        "no files are not an empty configuration"
    );
}
