//! Tests `${{ env "DECK_…" }}` expressions in decK files. [`super::env`] defines the variables.

use super::{problem_lines, read_plugins};

#[test]
fn expressions_are_evaluated_before_yaml_is_read() {
    let file = read_plugins(
        r#"- name: x
  enabled: ${{ env "DECK_TLS" | toBool }}
  config:
    key: '${{ env "DECK_KEY" }}'
    port: ${{ env "DECK_PORT" | toInt }}
    cert: |
      ${{ env "DECK_CERT" | indent 6 }}
    last: 1
"#,
    );
    let located = &file.unwrap().entries[0];
    assert!(located.entry.enabled);
    assert_eq!(located.entry.config.unpack()["key"], "s3cr3t");
    assert_eq!(located.entry.config.unpack()["port"], 6379);
    assert_eq!(
        located.entry.config.unpack()["cert"],
        "-----BEGIN-----\nMIIB\n-----END-----\n"
    );
    assert_eq!(
        located.place_of("config.last").line,
        10,
        "the line in the file, not in the evaluated text"
    );
}

#[test]
fn unset_variables_are_all_reported_with_their_lines() {
    let problems = problem_lines(read_plugins(
        r#"- name: ${{ env "DECK_A" }}
  id: ${{ env "DECK_B" }}
- name: ${{ env "DECK_C" }}
  nme: x
"#,
    ));
    assert_eq!(
        problems,
        [
            "CONFIG_TEMPLATE kong.yml:3: the environment variable DECK_A is not set",
            "CONFIG_TEMPLATE kong.yml:4: the environment variable DECK_B is not set",
            "CONFIG_TEMPLATE kong.yml:5: the environment variable DECK_C is not set",
            "CONFIG_FIELD_UNKNOWN kong.yml:6: plugins[1].nme: unknown field",
        ]
    );
}

#[test]
fn an_empty_variable_does_not_make_a_plugin_global() {
    let problems = problem_lines(read_plugins(
        "- name: x\n  service: ${{ env \"DECK_EMPTY\" }}\n",
    ));
    assert_eq!(
        problems,
        ["CONFIG_FIELD_INVALID kong.yml:4: plugins[0].service: the field has no value"]
    );
}

#[test]
fn a_value_that_breaks_yaml_is_explained_without_showing_it() {
    let problems =
        read_plugins("- name: x\n  config:\n    key: '${{ env \"DECK_QUOTE\" }}'\n").unwrap_err();
    assert_eq!(problems[0].place.line, 5);
    assert!(problems[0].hint.contains("${{ … }}"), "{problems:?}");
    assert!(!format!("{problems:?}").contains("it's"));
}
