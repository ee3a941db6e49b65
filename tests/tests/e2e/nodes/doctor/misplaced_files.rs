//! Plugins whose files are on the node, but not where Kong looks for them. The doctor names the fix
//! and keeps them listed.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::output::assert_contains;
use kctl_tests::single_node::{Node, SCHEMA, handler};
use kctl_tests::workers::replace_workers;
use kctl_tests::{exit_code, until};
use serde_json::Value;

use super::fixture::{
    doctor, doctor_exit_code, edit_conf, expect_first_finding, finding_codes, node_with_plugins,
    plugin_dir, prepare_and_reload,
};

/// All findings on a healthy node whose Kong was never started.
const NEVER_STARTED: [&str; 2] = ["KONG_DOWN", "NOT_PREPARED"];

fn write_plugin_into(folder: &Path, name: &str) {
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("handler.lua"), handler("1.0.0", "")).unwrap();
    fs::write(folder.join("schema.lua"), SCHEMA.replace("NAME", name)).unwrap();
}

/// Applies the suggested fix: a new line of kong.conf, commands, or both.
fn apply_suggested_fix(node: &Node, finding: &Value) {
    let fix = finding["fix"].as_str().unwrap();

    // The fix quotes the new line in backticks.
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

    // Shell commands, if the fix has any, come first and begin with `mkdir`.
    let commands = fix.split("; then write").next().unwrap();
    if commands.starts_with("mkdir") {
        let commands = commands.replace("kong prepare", &format!("{} prepare", node.bin.display()));
        let commands = commands.replace("kong reload", &format!("{} reload", node.bin.display()));
        let output = Command::new("sh")
            .args(["-c", &commands])
            .current_dir("/")
            .output()
            .unwrap();
        assert!(output.status.success(), "{commands}: {output:?}");
    }
    prepare_and_reload(node);
}

/// Checks that `--fix` fails and leaves kong.conf unchanged, with and without consent.
fn assert_fix_changes_nothing(node: &Node) {
    let before = node.read_conf();
    for args in [&["--fix"][..], &["--fix", "--yes"]] {
        assert_eq!(doctor_exit_code(node, args), exit_code::ERROR);
        assert_eq!(node.read_conf(), before);
    }
}

#[test]
fn files_outside_the_lua_path_are_found_and_the_suggested_fix_works() {
    // The entry in the Lua path, and the folder that really has the plugin.
    for (entry, folder) in [
        ("plugins/?.lua", "plugins/foo"),
        ("lua/?.lua", "kong/plugins/foo"),
        ("lua/?.lua", "lua/kong/plugins/foo/foo"),
        ("lua/kong/plugins/?.lua", "lua/kong/plugins/foo"),
        ("lua/foo/?.lua", "lua/foo"),
    ] {
        let node = node_with_plugins("plugins = bundled", &[]);
        write_plugin_into(&node.path(folder), "foo");
        let lua = node.path("lua/?.lua").display().to_string();
        edit_conf(&node, &lua, &node.path(entry).display().to_string());
        node.start();
        edit_conf(&node, "plugins = bundled", "plugins = bundled,foo");
        let finding = expect_first_finding(&node, "PLUGIN_ELSEWHERE");
        assert_eq!(finding["subject"], "foo", "{finding:#}");
        assert_eq!(finding["can_fix"], false, "{finding:#}");

        let message = finding["message"].as_str().unwrap();
        assert!(
            message.contains(&node.path(folder).display().to_string()),
            "{finding:#}"
        );
        for advice in ["remove it from", "remove foo from"] {
            assert!(!finding.to_string().contains(advice), "{finding:#}");
        }
        assert_fix_changes_nothing(&node);
        replace_workers(&node.prefix(), || apply_suggested_fix(&node, &finding));

        // The doctor reports old workers until they have ended.
        until(&format!("a healthy node after {entry} {folder}"), || {
            (doctor_exit_code(&node, &[]) == 0).then_some(())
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
    for misspelling in [
        "kong-plugin-foo-bar",
        "Foo-Bar",
        "foo_bar",
        "foo-bar.lua",
        "kong.plugins.foo-bar",
    ] {
        let node = node_with_plugins(&format!("plugins = bundled,{misspelling}"), &["foo-bar"]);
        let finding = expect_first_finding(&node, "PLUGIN_MISNAMED");
        assert_contains(
            finding["message"].as_str().unwrap(),
            "`foo-bar` is installed",
        );
        assert_contains(
            finding["fix"].as_str().unwrap(),
            "`plugins = bundled,foo-bar`",
        );

        let (_, report) = doctor(&node, &["--fix"]);
        assert_eq!(finding_codes(&report), NEVER_STARTED, "{report:#}");
        assert_contains(&node.read_conf(), "plugins = bundled,foo-bar\n");
    }
    let node = node_with_plugins("plugins = bundled,rate_limiting", &[]);
    assert!(
        expect_first_finding(&node, "PLUGIN_MISNAMED")["fix"]
            .as_str()
            .unwrap()
            .contains("`plugins = bundled`")
    );
}

#[test]
fn a_lua_path_entry_without_a_question_mark_is_corrected() {
    for entry in ["lua", "lua/", "lua/kong/plugins", "lua/*.lua"] {
        let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
        let correct_conf = node.read_conf();
        edit_conf(&node, "lua/?.lua", entry);
        let finding = expect_first_finding(&node, "LUA_PATH_MISWRITTEN");
        assert_contains(finding["message"].as_str().unwrap(), entry);
        let (_, report) = doctor(&node, &["--fix"]);
        assert_eq!(finding_codes(&report), NEVER_STARTED, "{report:#}");
        assert_eq!(node.read_conf(), correct_conf);
    }
}

#[test]
fn a_misspelt_lua_package_path_key_is_the_first_finding() {
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    let correct_conf = node.read_conf();
    edit_conf(&node, "lua_package_path", "lua_pakage_path");
    let finding = expect_first_finding(&node, "CONF_KEY_UNKNOWN");
    assert_eq!(finding["severity"], "error", "{finding:#}");
    let (_, report) = doctor(&node, &["--fix"]);
    assert_eq!(finding_codes(&report), NEVER_STARTED, "{report:#}");
    assert_eq!(node.read_conf(), correct_conf);
}

#[test]
fn a_folder_in_the_place_of_a_file_is_named() {
    for file in ["schema.lua", "handler.lua"] {
        let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
        fs::remove_file(plugin_dir(&node, "foo").join(file)).unwrap();
        fs::create_dir(plugin_dir(&node, "foo").join(file)).unwrap();
        let finding = expect_first_finding(&node, "FILE_IS_FOLDER");
        assert_contains(
            finding["message"].as_str().unwrap(),
            &format!("foo/{file} is a folder"),
        );
        assert_fix_changes_nothing(&node);
    }
}

#[test]
fn a_relative_lua_path_is_resolved_from_kongs_working_directory() {
    let node = Node::new("plugins = bundled,foo\n");
    write_plugin_into(&node.path("home/kong/plugins/foo"), "foo");
    node.start_in(&node.path("home"));
    let (exit_status, report) = doctor(&node, &[]);
    assert_eq!(exit_status, exit_code::FINDINGS, "{report:#}");
    assert_eq!(
        finding_codes(&report),
        vec!["LUA_PATH_RELATIVE"],
        "{report:#}"
    );

    let finding = &report["findings"][0];
    assert_contains(
        finding["message"].as_str().unwrap(),
        &node.path("home").display().to_string(),
    );

    // Add the line that the fix quotes.
    let fix = finding["fix"].as_str().unwrap();
    let line = fix.split('`').nth(1).unwrap();
    node.write_conf(&format!("{}{line}\n", node.read_conf()));
    prepare_and_reload(&node);
    until("a healthy node", || {
        (doctor_exit_code(&node, &[]) == 0).then_some(())
    });
}

#[test]
fn a_missing_plugin_server_is_named() {
    let node = node_with_plugins("plugins = bundled,in-python", &[]);
    let server = node.path("bin/server").display().to_string();
    let text =
        format!("pluginserver_names = snake\npluginserver_snake_query_cmd = {server} --dump\n");
    node.write_conf(&format!(
        "{}{text}pluginserver_snake_start_cmd = {server}\n",
        node.read_conf()
    ));
    let finding = expect_first_finding(&node, "PLUGIN_SERVER_MISSING");
    assert_contains(
        finding["message"].as_str().unwrap(),
        &format!("{server} does not exist"),
    );
    assert!(
        finding["details"]
            .to_string()
            .contains("pluginserver_snake_query_cmd"),
        "{finding:#}"
    );
    assert_fix_changes_nothing(&node);
}

#[test]
fn a_value_cut_off_by_a_hash_is_reported_without_showing_secrets() {
    let node = node_with_plugins(
        "plugins = bundled\npg_password = winter#42\npg_user = kong#two",
        &[],
    );
    let (_, report) = doctor(&node, &[]);
    let findings: Vec<String> = report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|f| f["code"] == "CONF_VALUE_CUT")
        .map(Value::to_string)
        .collect();
    assert_eq!(findings.len(), 2, "{report:#}");
    assert!(
        findings
            .iter()
            .any(|f| f.contains("only the first 6 characters of `pg_password`")),
        "{report:#}"
    );
    assert!(
        findings
            .iter()
            .any(|f| f.contains("only `kong` of `pg_user`")),
        "{report:#}"
    );
    assert!(!report.to_string().contains("winter"), "{report:#}");

    // An escaped `#` and a comment after a space are both fine.
    edit_conf(&node, "winter#42", "winter\\#42");
    edit_conf(&node, "kong#two", "kong # two");
    assert_eq!(finding_codes(&doctor(&node, &[]).1), NEVER_STARTED);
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
        let node = node_with_plugins(lines, &["foo"]);
        node.start();
        let (_, report) = doctor(&node, &[]);
        let fix = report["findings"][0]["fix"].as_str().unwrap();
        assert!(
            lines.starts_with('[') || fix.contains("`plugins = bundled,foo`"),
            "{report:#}"
        );

        let (exit_status, report) = doctor(&node, args);
        assert_eq!(exit_status, 0, "{lines}: {report:#}");
        assert!(node.has_loaded("foo"), "{lines}: {}", node.read_conf());
        assert!(node.has_loaded("key-auth"), "{lines}: {}", node.read_conf());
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
    let node = node_with_plugins("plugins = bundled,foo", &["foo"]);
    fs::write(plugin_dir(&node, "foo").join("handler.lua"), "return {").unwrap();
    let finding = expect_first_finding(&node, "PLUGIN_SYNTAX_ERROR");
    assert_eq!(finding["can_fix"], true, "{finding:#}");
    assert_eq!(finding["asks"], true, "{finding:#}");
}
