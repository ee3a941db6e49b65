//! Files of several teams, and other spellings of the same thing.

use kctl_kong_config::declarative::{self, Entities, Schemas, differences};

use super::{read_all, read_one, read_plugins, told};

fn tags(files: &[&str]) -> (Vec<String>, bool) {
    let files: Vec<_> = files
        .iter()
        .chain(&["_format_version: '3.0'"])
        .map(|text| ("f.yml", *text))
        .collect();
    let file = read_all(&files).unwrap();
    let tags = file
        .entries
        .iter()
        .map(|located| located.entry.tags.iter().cloned().collect());
    (tags.collect(), file.prune_conflict.is_none())
}

#[test]
fn select_tags_stay_with_their_file_unless_it_has_nothing_else() {
    let red = "_info: {select_tags: [red]}\n";
    let blue = "_info: {select_tags: [blue]}\n";
    let plain = "plugins: [{name: acl}]";
    let [of_red, of_blue] = [red, blue].map(|info| format!("{info}{plain}"));

    assert_eq!(
        tags(&[&of_red, &of_blue]),
        (vec!["red".into(), "blue".into()], false)
    );
    assert_eq!(
        tags(&[&of_red, plain]),
        (vec!["red".into(), String::new()], false)
    );
    assert_eq!(
        tags(&[plain, red, &of_red]),
        (vec!["red".into(), "red".into()], true)
    );
    let unclear = read_all(&[
        ("a", red),
        ("b", blue),
        ("c", plain),
        ("d", "_format_version: '3.0'"),
    ]);
    assert!(told(unclear)[0].contains("select_tags"));
}

#[test]
fn empty_lists_and_maps_stand_for_each_other() {
    let odd = "- {name: acl, config: [], tags: {}, ordering: []}\n_info: []\n_plugin_configs: []\n\
        routes: {}\nservices: [{name: s, plugins: {}, routes: {}}]\n";
    assert_eq!(
        read_plugins(odd).unwrap().entries[0].entry,
        read_plugins("- {name: acl, ordering: {}}").unwrap().entries[0].entry
    );
}

#[test]
fn a_custom_id_identifies_a_consumer() {
    let text = "- {name: a, consumer: {custom_id: k}}\nconsumers:\n- {custom_id: k, plugins: [{name: b}]}\n\
        - {username: u, id: x, plugins: [{name: c, consumer: x}]}\n";
    let entries = read_plugins(text).unwrap().entries.into_iter();
    let consumers: Vec<_> = entries
        .filter_map(|located| located.entry.scope.consumer)
        .collect();
    assert_eq!(consumers, ["custom_id=k", "custom_id=k", "u"]);
}

#[test]
fn copies_of_long_text_are_limited() {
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
        assert!(told(read_one(&text))[0].contains("64 MB"), "{repeated}");
        assert_eq!(declarative::read(&text).is_err(), repeated.contains('*'));
    }
}

#[test]
fn what_kong_makes_of_a_file_is_no_difference_from_it() {
    let file = "_format_version: '2.1'
services: [{url: 'https://up/v1', tags: ['1e5'], routes: [{paths: [/a, /b$]}, {protocols: [grpc]}]}]
upstreams: [{name: up, algorithm: round-robin, hash_on: ip, targets: [{target: a}, {target: 'b:1'}]}]
certificates: [{key: '{vault://env/key}', snis: [{name: a.test}]}]
consumers:
- {username: ana, basicauth_credentials: [{password: pw}], keyauth_credentials: [{ttl: 1}]}";
    let running = "
services: [{id: s, protocol: https, host: up, port: 443, path: /v1, tags: [1e5]}]
routes: [{service: s, protocols: [grpc], strip_path: false}, {service: s, paths: [/a, ~/b$]}]
upstreams: [{id: u, name: up, algorithm: consistent-hashing, hash_on: ip}]
targets: [{upstream: u, target: 'b:1'}, {upstream: u, target: 'a:8000'}]
certificates: [{id: x, key: resolved}]
snis: [{certificate: x, name: a.test}]
consumers: [{id: c, username: ana}]
basicauth_credentials: [{consumer: c, password: c3a0759193588607186ad63edccccbc67b102711}]";
    let found = |file: &str| {
        let [file, running] = [file, running].map(|text| declarative::read(text).unwrap());
        let found = differences(
            &Entities::new(&file),
            &Entities::new(&running),
            &Schemas::default(),
        );
        found.iter().map(ToString::to_string).collect::<String>()
    };

    assert_eq!(found(file), "");
    assert!(found(&file.replace("pw", "other")).ends_with("of consumer ana differs in password"));
    assert_eq!(
        found(&file.replace("{target: a}, ", "")),
        "one of the targets of upstream up is only in Kong"
    );
}
