//! Compares the stand-in's output with recordings of a real Kong 3.9.1.
//!
//! The recordings are not in the repository, so these tests are ignored by default. `KONG_GOLDEN`
//! names their directory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use crate::node::{Datastore, Node, ONE_ROUTE_CONFIG};
use crate::recorded::{compare, read};

fn recordings_dir() -> PathBuf {
    std::env::var_os("KONG_GOLDEN")
        .map(PathBuf::from)
        .expect("KONG_GOLDEN names a directory of recordings")
}

/// The text without what differs between runs: addresses, the order of type names, Kong's default
/// search path.
fn normalize(text: &str) -> String {
    let address = regex::Regex::new(r"\[C\]: at 0x[0-9a-f]+").unwrap();
    let types = regex::Regex::new(r#"expected one of: [a-z, ]+"#).unwrap();
    let text = address.replace_all(text, "[C]: at 0x");
    let text = types.replace_all(&text, "expected one of:");
    let lines: Vec<_> = text
        .lines()
        .filter(|line| !names_default_path(line))
        .collect();
    lines.join("\n")
}

/// Whether a line of a failed `require` names a directory of the default search path.
fn names_default_path(line: &str) -> bool {
    line.starts_with("\tno file '<OPENRESTY>/luajit/share/lua")
        || line.contains("no file '<KONG_LUA>")
        || line.contains("no file '/usr/local/share/lua/5.1")
}

/// The name and the source of each module of the plugin `broken`. A recording lists them before its
/// first `=== ` heading, each after a line `## PATH`.
fn recorded_modules(recording: &str) -> Vec<(String, String)> {
    let head = recording.split("\n=== ").next().unwrap_or_default();
    head.split("## <LUA_PATH>/kong/plugins/broken/")
        .skip(1)
        .filter_map(|part| {
            let (name, text) = part.split_once(".lua\n")?;
            Some((name.to_owned(), text.to_owned()))
        })
        .collect()
}

/// The stderr of the failed `kong start` in a recording; `None` if the recording has none.
fn recorded_start_error(recording: &str) -> Option<&str> {
    let (_, rest) = recording.split_once("=== kong start from stopped\n")?;
    let (_, rest) = rest.split_once("[exit 1]")?;
    let (_, rest) = rest.split_once("--- stderr\n")?;
    Some(rest.split_once("\n---")?.0)
}

#[test]
#[ignore = "needs the recordings themselves: KONG_GOLDEN=DIR"]
fn refused_starts_read_as_recorded() {
    let directory = recordings_dir();
    let mut compared = 0;
    for entry in std::fs::read_dir(directory).unwrap().filter_map(Result::ok) {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.contains("-dbless-plugin-") {
            continue;
        }
        let recording = std::fs::read_to_string(entry.path()).unwrap();
        let Some(recorded) = recorded_start_error(&recording) else {
            continue;
        };

        // Start the stand-in with the same broken plugin.
        let node = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
        let modules = recorded_modules(&recording);
        let modules: Vec<(&str, &str)> = modules
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str()))
            .collect();
        node.write_plugin("broken", &modules);
        node.set_conf("plugins", "bundled,golden,broken");
        let output = node.kong("start -c <CONF>");
        assert_eq!(
            normalize(output.stderr.trim_end()),
            normalize(recorded.trim_end()),
            "{name}"
        );
        compared += 1;
    }

    // A change in the recordings' format must not make the loop skip them all.
    assert!(
        compared >= 10,
        "only {compared} recordings of refused starts"
    );
}

#[test]
#[ignore = "needs the recordings themselves: KONG_GOLDEN=DIR"]
fn the_admin_api_answers_as_recorded() {
    for name in [
        "50-pg-plugins-crud.txt",
        "51-pg-schema-violations.txt",
        "52-pg-not-enabled-and-unknown.txt",
        "53-pg-schemas-endpoints.txt",
    ] {
        let database = tempfile::tempdir().unwrap();
        let node = Node::new(&Datastore::Database(database.path()));
        node.start();
        let exchanges = read(&std::fs::read_to_string(recordings_dir().join(name)).unwrap());
        // Fewer would mean that the recording was not parsed properly.
        assert!(exchanges.len() >= 8, "{name}");
        let differences = compare(&exchanges, |request| {
            node.send(&request.method, &request.path, &request.body)
        });
        assert!(
            differences.is_empty(),
            "{name}:\n{}",
            differences.join("\n")
        );
    }
}

#[test]
#[ignore = "needs the recordings themselves: KONG_GOLDEN=DIR"]
fn the_root_has_every_recorded_field() {
    let directory = recordings_dir();
    let recorded: Value =
        serde_json::from_str(&std::fs::read_to_string(directory.join("54-get-root.json")).unwrap())
            .unwrap();
    let database = tempfile::tempdir().unwrap();
    let node = Node::database(database.path());
    let actual = node.get("/").json();
    assert_eq!(
        actual["plugins"]["available_on_server"],
        recorded["plugins"]["available_on_server"]
    );

    // The values depend on the machine, so only keys and types are compared.
    let recorded_keys = recorded["configuration"].as_object().unwrap().keys();
    let missing: Vec<_> = recorded_keys
        .filter(|key| actual["configuration"].get(key).is_none())
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
    for (key, value) in recorded["configuration"].as_object().unwrap() {
        let actual_value = &actual["configuration"][key];
        assert_eq!(
            std::mem::discriminant(actual_value),
            std::mem::discriminant(value),
            "{key}: {actual_value} for {value}"
        );
    }
}

#[test]
#[ignore = "needs the recordings themselves: KONG_GOLDEN=DIR"]
fn kong_env_has_every_recorded_key() {
    let directory = recordings_dir();
    let recorded = std::fs::read_to_string(directory.join("02-start-stop-health.txt")).unwrap();
    // The recording has the whole `.kong_env`: its header, an empty line, and the settings.
    let (_, rest) = recorded.split_once("# Start Kong with `--vv`").unwrap();
    let block = rest.split("\n\n").nth(1).unwrap();
    let node = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    assert_eq!(node.kong("prepare -c <CONF>").code, 0);
    for line in block.lines() {
        let (key, _) = line.split_once(" = ").unwrap();
        assert!(node.kong_env_line(key).is_some(), "{key}");
    }
}

/// The type of a printed Lua value.
fn lua_type(value: &str) -> &'static str {
    match value.chars().next() {
        Some('"') => "string",
        Some('{') => "table",
        Some('t' | 'f') => "boolean",
        _ => "number",
    }
}

#[test]
#[ignore = "needs the recordings themselves: KONG_GOLDEN=DIR"]
fn the_debug_output_has_the_recorded_configuration() {
    let recorded = std::fs::read_to_string(recordings_dir().join("57-cli-vv.txt")).unwrap();
    let entry = regex::Regex::new(r"(?m)\[debug\] ([a-z_]+) = (.*)$").unwrap();
    let node = Node::new(&Datastore::Declarative(ONE_ROUTE_CONFIG));
    let output = node.kong("check <CONF> --vv");
    let settings: BTreeMap<String, String> = entry
        .captures_iter(&output.stdout)
        .map(|c| (c[1].to_owned(), c[2].to_owned()))
        .collect();
    let mut compared = 0;
    for found in entry.captures_iter(&recorded) {
        let key = &found[1];
        let value = &found[2];
        let actual = settings
            .get(key)
            .unwrap_or_else(|| panic!("{key} is not printed"));
        assert_eq!(
            lua_type(actual),
            lua_type(value),
            "{key}: {actual} for {value}"
        );
        compared += 1;
    }
    // Fewer would mean that the pattern misses the recorded lines.
    assert!(compared >= 100, "only {compared} settings");
}
