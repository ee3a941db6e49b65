//! Plugins whose files are on the node, but not where Kong looks for them. The doctor names the fix and keeps them
//! listed.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::until;
use serde_json::Value;

use super::fixture::{codes, doctor, first, load, replace, tree, with_plugins};
use crate::fixtures::node::{Node, SCHEMA, handler};

/// All findings on a healthy node whose Kong was never started.
const NEVER_STARTED: [&str; 2] = ["KONG_DOWN", "NOT_PREPARED"];

fn write_plugin(folder: &Path, name: &str) {
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("handler.lua"), handler("1.0.0", "")).unwrap();
    fs::write(folder.join("schema.lua"), SCHEMA.replace("NAME", name)).unwrap();
}

/// Applies the suggested fix: a new line of kong.conf, commands, or both.
fn follow(node: &Node, finding: &Value) {
    let fix = finding["fix"].as_str().unwrap();
    if let Some((_, rest)) = fix.split_once("write `lua_package_path = ") {
        let line = format!("lua_package_path = {}", rest.split_once('`').unwrap().0);
        let text = node.read_conf();
        let old = text
            .lines()
            .find(|l| l.starts_with("lua_package_path"))
            .unwrap()
            .to_owned();
        node.write_conf(&text.replace(&old, &line));
    }
    let commands = fix.split("; then write").next().unwrap();
    if commands.starts_with("mkdir") {
        let commands = commands.replace("kong prepare", &format!("{} prepare", node.bin.display()));
        let commands = commands.replace("kong reload", &format!("{} reload", node.bin.display()));
        let ran = Command::new("sh")
            .args(["-c", &commands])
            .current_dir("/")
            .output()
            .unwrap();
        assert!(ran.status.success(), "{commands}: {ran:?}");
    }
    load(node);
}

fn is_left_alone(node: &Node) {
    let before = node.read_conf();
    for args in [&["--fix"][..], &["--fix", "--yes"]] {
        assert_eq!(doctor(node, args).0, 1);
        assert_eq!(node.read_conf(), before);
    }
}

#[test]
fn files_outside_the_lua_path_are_found_and_the_suggested_fix_works() {
    for (entry, folder) in [
        ("plugins/?.lua", "plugins/foo"),
        ("lua/?.lua", "kong/plugins/foo"),
        ("lua/?.lua", "lua/kong/plugins/foo/foo"),
        ("lua/kong/plugins/?.lua", "lua/kong/plugins/foo"),
        ("lua/foo/?.lua", "lua/foo"),
    ] {
        let node = with_plugins("plugins = bundled", &[]);
        write_plugin(&node.path(folder), "foo");
        let lua = node.path("lua/?.lua").display().to_string();
        replace(&node, &lua, &node.path(entry).display().to_string());
        node.start();
        replace(&node, "plugins = bundled", "plugins = bundled,foo");
        let finding = first(&node, "PLUGIN_ELSEWHERE");
        assert_eq!(
            (&finding["subject"], &finding["can_fix"]),
            (&"foo".into(), &false.into()),
            "{finding:#}"
        );
        let message = finding["message"].as_str().unwrap();
        assert!(
            message.contains(&node.path(folder).display().to_string()),
            "{finding:#}"
        );
        assert!(
            !finding.to_string().contains("remove it from"),
            "{finding:#}"
        );
        is_left_alone(&node);
        follow(&node, &finding);
        // Workers from before the reload can still answer for a moment.
        until(&format!("a sound node after {entry} {folder}"), || {
            (doctor(&node, &[]).0 == 0).then_some(())
        });
        assert_eq!(
            node.loaded("foo").as_deref(),
            Some("1.0.0"),
            "{entry} {folder}"
        );
    }
}

#[test]
fn a_misspelt_plugin_name_is_corrected() {
    for written in [
        "kong-plugin-foo-bar",
        "Foo-Bar",
        "foo_bar",
        "foo-bar.lua",
        "kong.plugins.foo-bar",
    ] {
        let node = with_plugins(&format!("plugins = bundled,{written}"), &["foo-bar"]);
        let finding = first(&node, "PLUGIN_MISNAMED");
        assert!(
            finding["message"]
                .as_str()
                .unwrap()
                .contains("`foo-bar` is installed"),
            "{finding:#}"
        );
        assert!(
            finding["fix"]
                .as_str()
                .unwrap()
                .contains("`plugins = bundled,foo-bar`"),
            "{finding:#}"
        );
        let (_, report) = doctor(&node, &["--fix"]);
        assert_eq!(codes(&report), NEVER_STARTED, "{report:#}");
        assert!(
            node.read_conf().contains("plugins = bundled,foo-bar\n"),
            "{}",
            node.read_conf()
        );
    }
    let node = with_plugins("plugins = bundled,rate_limiting", &[]);
    assert!(
        first(&node, "PLUGIN_MISNAMED")["fix"]
            .as_str()
            .unwrap()
            .contains("`plugins = bundled`")
    );
}

#[test]
fn a_lua_path_entry_without_a_question_mark_is_corrected() {
    for entry in ["lua", "lua/", "lua/kong/plugins", "lua/*.lua"] {
        let node = with_plugins("plugins = bundled,foo", &["foo"]);
        let right = node.read_conf();
        replace(&node, "lua/?.lua", entry);
        let finding = first(&node, "LUA_PATH_MISWRITTEN");
        assert!(
            finding["message"].as_str().unwrap().contains(entry),
            "{finding:#}"
        );
        let (_, report) = doctor(&node, &["--fix"]);
        assert_eq!(codes(&report), NEVER_STARTED, "{report:#}");
        assert_eq!(node.read_conf(), right);
    }
}

#[test]
fn a_misspelt_lua_package_path_key_is_the_first_finding() {
    let node = with_plugins("plugins = bundled,foo", &["foo"]);
    let right = node.read_conf();
    replace(&node, "lua_package_path", "lua_pakage_path");
    let finding = first(&node, "CONF_KEY_UNKNOWN");
    assert_eq!(finding["severity"], "error", "{finding:#}");
    let (_, report) = doctor(&node, &["--fix"]);
    assert_eq!(codes(&report), NEVER_STARTED, "{report:#}");
    assert_eq!(node.read_conf(), right);
}

#[test]
fn a_folder_in_the_place_of_a_file_is_named() {
    for file in ["schema.lua", "handler.lua"] {
        let node = with_plugins("plugins = bundled,foo", &["foo"]);
        fs::remove_file(tree(&node, "foo").join(file)).unwrap();
        fs::create_dir(tree(&node, "foo").join(file)).unwrap();
        let finding = first(&node, "FILE_IS_FOLDER");
        assert!(
            finding["message"]
                .as_str()
                .unwrap()
                .contains(&format!("foo/{file} is a folder")),
            "{finding:#}"
        );
        is_left_alone(&node);
    }
}

#[test]
fn a_relative_lua_path_is_resolved_from_kongs_working_directory() {
    let node = Node::new("plugins = bundled,foo\n");
    write_plugin(&node.path("home/kong/plugins/foo"), "foo");
    node.start_in(&node.path("home"));
    let (exit, report) = doctor(&node, &[]);
    assert_eq!(
        (exit, codes(&report)),
        (2, vec!["LUA_PATH_RELATIVE"]),
        "{report:#}"
    );
    let finding = &report["findings"][0];
    assert!(
        finding["message"]
            .as_str()
            .unwrap()
            .contains(&node.path("home").display().to_string())
    );
    let fix = finding["fix"].as_str().unwrap();
    let line = fix.split('`').nth(1).unwrap();
    node.write_conf(&format!("{}{line}\n", node.read_conf()));
    load(&node);
    until("a sound node", || (doctor(&node, &[]).0 == 0).then_some(()));
}

#[test]
fn a_missing_plugin_server_is_named() {
    let node = with_plugins("plugins = bundled,in-python", &[]);
    let server = node.path("bin/server").display().to_string();
    let text =
        format!("pluginserver_names = snake\npluginserver_snake_query_cmd = {server} --dump\n");
    node.write_conf(&format!(
        "{}{text}pluginserver_snake_start_cmd = {server}\n",
        node.read_conf()
    ));
    let finding = first(&node, "PLUGIN_SERVER_MISSING");
    assert!(
        finding["message"]
            .as_str()
            .unwrap()
            .contains(&format!("{server} does not exist")),
        "{finding:#}"
    );
    assert!(
        finding["details"]
            .to_string()
            .contains("pluginserver_snake_query_cmd"),
        "{finding:#}"
    );
    is_left_alone(&node);
}

#[test]
fn a_value_cut_off_by_a_hash_is_reported_without_showing_secrets() {
    let node = with_plugins(
        "plugins = bundled\npg_password = winter#42\npg_user = kong#two",
        &[],
    );
    let (_, report) = doctor(&node, &[]);
    let cut: Vec<String> = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|f| f["code"] == "CONF_VALUE_CUT")
        .map(Value::to_string)
        .collect();
    assert_eq!(cut.len(), 2, "{report:#}");
    assert!(
        cut.iter()
            .any(|f| f.contains("only the first 6 characters of `pg_password`")),
        "{report:#}"
    );
    assert!(
        cut.iter().any(|f| f.contains("only `kong` of `pg_user`")),
        "{report:#}"
    );
    assert!(!report.to_string().contains("winter"), "{report:#}");
    replace(&node, "winter#42", "winter\\#42");
    replace(&node, "kong#two", "kong # two");
    assert_eq!(codes(&doctor(&node, &[]).1), NEVER_STARTED);
}

#[test]
fn correcting_an_old_or_wrong_key_keeps_the_bundled_plugins() {
    for (lines, args) in [
        ("custom_plugins = foo", &["--fix"][..]),
        ("plugin = foo", &["--fix"]),
        (
            "custom_plugins = foo\nplugins = bundled",
            &["--fix", "--yes"],
        ),
        (
            "plugins = bundled\ncustom_plugins = foo",
            &["--fix", "--yes"],
        ),
        ("[kong]\nplugins = foo", &["--fix", "--yes"]),
    ] {
        let node = with_plugins(lines, &["foo"]);
        node.start();
        let (_, report) = doctor(&node, &[]);
        let fix = report["findings"][0]["fix"].as_str().unwrap();
        assert!(
            lines.starts_with('[') || fix.contains("`plugins = bundled,foo`"),
            "{report:#}"
        );
        let (exit, report) = doctor(&node, args);
        assert_eq!(exit, 0, "{lines}: {report:#}");
        assert!(node.has("foo"), "{lines}: {}", node.read_conf());
        assert!(node.has("key-auth"), "{lines}: {}", node.read_conf());
        assert_eq!(
            node.read_conf().matches("plugins").count(),
            1,
            "{lines}: {}",
            node.read_conf()
        );
    }
}

#[test]
fn a_plugin_with_files_is_removed_from_the_list_only_with_consent() {
    let node = with_plugins("plugins = bundled,foo", &["foo"]);
    fs::write(tree(&node, "foo").join("handler.lua"), "return {").unwrap();
    let finding = first(&node, "PLUGIN_SYNTAX_ERROR");
    assert_eq!(
        (&finding["can_fix"], &finding["asks"]),
        (&true.into(), &true.into()),
        "{finding:#}"
    );
}
