//! The doctor on other versions of Kong, all played by the stand-in: it reads the format of each
//! version, or rejects it.

use std::fs;
use std::os::unix::fs::symlink;

use kctl_tests::exit_code;
use kctl_tests::output::assert_contains;
use kctl_tests::single_node::{Node, SCHEMA};

use super::fixture::{doctor, finding_codes, run_doctor};

const OLD_HANDLER: &str = "local Base = require \"kong.plugins.base_plugin\"\n\
    local H = Base:extend()\n\
    H.PRIORITY = 10\n\
    H.VERSION = \"1.0.0\"\n\
    function H:new() H.super.new(self, \"foo\") end\n\
    function H:access(conf) H.super.access(self) end\n\
    return H\n";
const OLD_SCHEMA: &str = "return { fields = { value = { type = \"string\" } } }\n";

/// Installs a plugin where Lua finds it, in the form that all versions before 3.0 accept.
fn install(node: &Node, name: &str) {
    let directory = node.path("lua/kong/plugins").join(name);
    fs::create_dir_all(&directory).unwrap();
    fs::write(
        directory.join("handler.lua"),
        OLD_HANDLER.replace("foo", name),
    )
    .unwrap();
    let schema = if node.is_at_least(1, 0) {
        SCHEMA.replace("NAME", name)
    } else {
        OLD_SCHEMA.into()
    };
    fs::write(directory.join("schema.lua"), schema).unwrap();
}

/// Lists `names` as plugins and sets the Lua path, in the format of the node's version.
fn list_plugins(node: &Node, names: &[&str]) {
    let lua_root = node.path("lua").display().to_string();
    if node.is_at_least(0, 9) {
        list_plugins_in_conf(node, names, &lua_root);
    } else {
        list_plugins_in_yaml(node, names, &lua_root);
    }
}

fn list_plugins_in_conf(node: &Node, names: &[&str], lua_root: &str) {
    let mut text = String::new();
    for line in node.read_conf().lines() {
        if !is_plugin_setting(line) {
            text += &format!("{line}\n");
        }
    }
    text += &format!("lua_package_path = {lua_root}/?.lua;;\n");
    let names = names.join(",");
    if node.is_at_least(1, 0) {
        text += &format!("plugins = bundled,{names}\n");
    } else {
        text += &format!("custom_plugins = {names}\n");
    }
    node.write_conf(&text);
}

/// Before 0.9 the configuration is YAML. This adds the names that its list does not have yet.
fn list_plugins_in_yaml(node: &Node, names: &[&str], lua_root: &str) {
    let text = node.read_conf();
    let new_items: String = names
        .iter()
        .map(|name| format!("  - {name}\n"))
        .filter(|item| !text.contains(item))
        .collect();
    // `';;'` is the initial value of the Lua path.
    let text = text.replace("';;'", &format!("'{lua_root}/?.lua;;'"));
    let key_line = format!("{}:\n", plugin_list_key(node));
    node.write_conf(&text.replace(&key_line, &format!("{key_line}{new_items}")));
}

fn is_plugin_setting(line: &str) -> bool {
    line.starts_with("lua_package_path =")
        || line.starts_with("plugins =")
        || line.starts_with("custom_plugins =")
}

/// Loads the configuration in the way of this version: by a reload or a restart.
fn load_conf(node: &Node) {
    let conf = node.conf();
    let prefix = node.prefix();
    let conf = conf.to_str().unwrap();
    let prefix = prefix.to_str().unwrap();
    let output = if node.is_at_least(0, 11) {
        assert!(
            node.kong(&["prepare", "-c", conf, "-p", prefix])
                .status
                .success()
        );
        node.kong(&["reload", "-p", prefix])
    } else {
        node.kong(&["restart", "-c", conf])
    };
    assert!(output.status.success(), "{output:?}");

    kctl_tests::until("the plugin", || {
        (node.get("/").is_ok() && node.has_loaded("foo")).then_some(())
    });
}

fn plugin_list_key(node: &Node) -> &'static str {
    if node.is_at_least(0, 14) {
        "plugins"
    } else if node.is_at_least(0, 6) {
        "custom_plugins"
    } else {
        "plugins_available"
    }
}

/// Lists a plugin without files on a healthy node, and checks that the doctor removes it again.
fn assert_missing_plugin_is_unlisted(version: &str) {
    let Some(node) = Node::of_version(version) else {
        return;
    };
    install(&node, "foo");
    list_plugins(&node, &["foo"]);
    load_conf(&node);

    // Workers from before the reload can still answer for a moment.
    kctl_tests::until("a healthy node", || {
        finding_codes(&doctor(&node, &[]).1)
            .is_empty()
            .then_some(())
    });
    let healthy_conf = node.read_conf();

    list_plugins(&node, &["foo", "ghost"]);
    let (exit_status, report) = doctor(&node, &[]);
    assert_eq!(exit_status, exit_code::ERROR, "{version}: {report:#}");
    assert_eq!(
        finding_codes(&report)[0],
        "NO_HANDLER",
        "{version}: {report:#}"
    );

    let finding = &report["findings"][0];
    assert_eq!(finding["subject"], "ghost", "{version}: {report:#}");
    assert_eq!(finding["can_fix"], true, "{version}: {report:#}");
    assert_contains(
        finding["fix"].as_str().unwrap(),
        &format!("`{}`", plugin_list_key(&node)),
    );
    if !node.is_at_least(0, 11) {
        // A restart interrupts requests, so it needs consent.
        let output = run_doctor(&node, &["--fix"]);
        assert_eq!(output.code, exit_code::USAGE, "{version}: {output:?}");
    }

    let (exit_status, report) = doctor(&node, &["--fix", "--yes"]);
    assert_eq!(exit_status, 0, "{version}: {report:#}");
    assert!(finding_codes(&report).is_empty(), "{version}: {report:#}");
    assert_eq!(node.read_conf(), healthy_conf, "{version}");
    assert!(node.has_loaded("foo"), "{version}");
}

macro_rules! versions {
    ($($name:ident $version:literal;)*) => { $(
        #[test]
        fn $name() { assert_missing_plugin_is_unlisted($version); }
    )* };
}

versions! {
    a_missing_plugin_is_unlisted_on_kong_2_8 "2.8.5";
    a_missing_plugin_is_unlisted_on_kong_1_5 "1.5.1";
    a_missing_plugin_is_unlisted_on_kong_1_0 "1.0.3";
    a_missing_plugin_is_unlisted_on_kong_0_14 "0.14.1";
    a_missing_plugin_is_unlisted_on_kong_0_13 "0.13.1";
    a_missing_plugin_is_unlisted_on_kong_0_10 "0.10.4";
    a_missing_plugin_is_unlisted_on_kong_0_9 "0.9.9";
    a_missing_plugin_is_unlisted_on_kong_0_8 "0.8.3";
    a_missing_plugin_is_unlisted_on_kong_0_5 "0.5.4";
}

#[test]
fn unsupported_versions_are_reported_and_not_changed() {
    let Some(node) = Node::of_version("0.13.1") else {
        return;
    };
    let before = node.read_conf();
    for (name, code) in [
        ("kong-0.9.3", "KONG_VERSION_UNSUPPORTED"),
        ("kong-0.4.2", "KONG_VERSION_UNSUPPORTED"),
        ("kong-7.0.0", "KONG_VERSION_UNKNOWN"),
    ] {
        // The stand-in takes its version from the name of its executable.
        let bin = node.path(name);
        symlink(fs::canonicalize(&node.bin).unwrap(), &bin).unwrap();
        for fix in [&[][..], &["--fix", "--yes"]] {
            let (exit_status, report) = super::fixture::doctor_with_bin(&node, &bin, fix);
            assert_eq!(exit_status, exit_code::ERROR, "{name}: {report:#}");
            assert_eq!(finding_codes(&report), vec![code], "{name}: {report:#}");
            assert_eq!(report["findings"][0]["can_fix"], false, "{report:#}");
        }
    }
    assert_eq!(node.read_conf(), before);
}
