//! Tests less common input: files of several teams, alternative spellings, and repeated long text.

use kctl_kong_config::deck::DeckContents;
use kctl_kong_config::declarative::{self, DeclaredEntities, Schemas, find_differences};

use super::{problem_lines, read_all, read_one, read_plugins};

/// Reads the files together with one that has the format version.
fn read_files(files: &[&str]) -> DeckContents {
    let files: Vec<_> = files
        .iter()
        .chain(&["_format_version: '3.0'"])
        .map(|text| ("f.yml", *text))
        .collect();
    read_all(&files).unwrap()
}

/// The tags of each entry, concatenated.
fn tags(contents: &DeckContents) -> Vec<String> {
    contents
        .entries
        .iter()
        .map(|located| located.entry.tags.iter().cloned().collect())
        .collect()
}

const RED_HEADER: &str = "_info: {select_tags: [red]}\n";
const BLUE_HEADER: &str = "_info: {select_tags: [blue]}\n";
const PLUGIN: &str = "plugins: [{name: acl}]";

#[test]
fn select_tags_stay_with_a_file_that_has_plugins() {
    let red_file = format!("{RED_HEADER}{PLUGIN}");
    let blue_file = format!("{BLUE_HEADER}{PLUGIN}");

    let two_teams = read_files(&[&red_file, &blue_file]);
    assert_eq!(tags(&two_teams), ["red", "blue"]);
    assert!(two_teams.prune_conflict.is_some());

    let one_untagged = read_files(&[&red_file, PLUGIN]);
    assert_eq!(tags(&one_untagged), ["red", ""]);
    assert!(one_untagged.prune_conflict.is_some());
}

#[test]
fn an_untagged_file_inherits_the_tags_of_a_header_only_file() {
    let contents = read_files(&[PLUGIN, RED_HEADER, &format!("{RED_HEADER}{PLUGIN}")]);
    assert_eq!(tags(&contents), ["red", "red"]);
    assert_eq!(contents.prune_conflict, None);
}

#[test]
fn inheriting_from_two_different_headers_is_rejected() {
    let result = read_all(&[
        ("a", RED_HEADER),
        ("b", BLUE_HEADER),
        ("c", PLUGIN),
        ("d", "_format_version: '3.0'"),
    ]);
    assert!(problem_lines(result)[0].contains("select_tags"));
}

#[test]
fn empty_lists_and_maps_stand_for_each_other() {
    let swapped = "- {name: acl, config: [], tags: {}, ordering: []}\n_info: []\n\
        _plugin_configs: []\n\
        routes: {}\nservices: [{name: s, plugins: {}, routes: {}}]\n";
    assert_eq!(
        read_plugins(swapped).unwrap().entries[0].entry,
        read_plugins("- {name: acl, ordering: {}}").unwrap().entries[0].entry
    );
}

#[test]
fn a_custom_id_identifies_a_consumer() {
    let text = "- {name: a, consumer: {custom_id: k}}\nconsumers:\n\
        - {custom_id: k, plugins: [{name: b}]}\n\
        - {username: u, id: x, plugins: [{name: c, consumer: x}]}\n";
    let entries = read_plugins(text).unwrap().entries.into_iter();
    let consumers: Vec<_> = entries
        .filter_map(|located| located.entry.scope.consumer)
        .collect();
    assert_eq!(consumers, ["custom_id=k", "custom_id=k", "u"]);
}

#[test]
fn copies_of_long_text_are_limited() {
    // Each case copies this text 700 times: 70 MB, which is over the limit.
    let long = "w".repeat(100_000);
    for (start, repeated) in [
        (format!("_ignore:\n- &a {long}\n"), "- *a\n"),
        (format!("_ignore:\n- &a\n  ? {long}\n  : 1\n"), "- <<: *a\n"),
        (
            format!("_info: {{select_tags: [{long}]}}\nplugins:\n"),
            "- name: a\n",
        ),
        (
            format!("services:\n- name: {long}\n  plugins:\n"),
            "  - name: a\n",
        ),
        (
            format!("_plugin_configs: {{c: {{a: {long}}}}}\nplugins:\n"),
            "- {name: a, _config: c}\n",
        ),
    ] {
        let text = format!("_format_version: '3.0'\n{start}{}", repeated.repeat(700));
        assert!(
            problem_lines(read_one(&text))[0].contains("64 MB"),
            "{repeated}"
        );
        // Of these ways to copy, Kong's own format has only aliases.
        assert_eq!(declarative::read(&text).is_err(), repeated.contains('*'));
    }
}

#[test]
fn kongs_own_rewrites_of_a_file_are_no_differences() {
    let file = "_format_version: '2.1'
services: [{url: 'https://up/v1', tags: ['1e5'], routes: [{paths: [/a, /b$]}, {protocols: [grpc]}]}]
upstreams: [{name: up, algorithm: round-robin, hash_on: ip, targets: [{target: a}, {target: 'b:1'}]}]
certificates: [{key: '{vault://env/key}', snis: [{name: a.test}]}]
consumers:
- {username: ana, basicauth_credentials: [{password: pw}], keyauth_credentials: [{ttl: 1}]}";
    // Kong has split the URL, marked the regular expression, added a port, resolved the vault
    // reference, hashed the password, and dropped the expired key.
    let running = "
services: [{id: s, protocol: https, host: up, port: 443, path: /v1, tags: [1e5]}]
routes: [{service: s, protocols: [grpc], strip_path: false}, {service: s, paths: [/a, ~/b$]}]
upstreams: [{id: u, name: up, algorithm: consistent-hashing, hash_on: ip}]
targets: [{upstream: u, target: 'b:1'}, {upstream: u, target: 'a:8000'}]
certificates: [{id: x, key: resolved}]
snis: [{certificate: x, name: a.test}]
consumers: [{id: c, username: ana}]
basicauth_credentials: [{consumer: c, password: c3a0759193588607186ad63edccccbc67b102711}]";
    let describe_differences = |file: &str| {
        let [file, running] = [file, running].map(|text| declarative::read(text).unwrap());
        let differences = find_differences(
            &DeclaredEntities::new(&file),
            &DeclaredEntities::new(&running),
            &Schemas::default(),
        );
        differences
            .iter()
            .map(ToString::to_string)
            .collect::<String>()
    };

    assert_eq!(describe_differences(file), "");

    // Real differences are still found.
    assert!(
        describe_differences(&file.replace("pw", "other"))
            .ends_with("of consumer ana differs in password")
    );
    assert_eq!(
        describe_differences(&file.replace("{target: a}, ", "")),
        "one of the targets of upstream up is only in Kong"
    );
}
