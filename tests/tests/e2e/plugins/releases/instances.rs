//! A second instance of a plugin, under another name (`--as`) and priority (`--priority`).
//!
//! kctl rewrites the plugin's Lua sources, so that the copy requires its own modules. It rejects a
//! plugin for which that is impossible.

use std::path::Path;
use std::process::Command;

use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary, proxy_header};
use kctl_tests::kong_nodes::{attach, use_on_route};
use kctl_tests::{plugins, until};

use super::{run, run_json, write};

const HANDLER: &str = "return { PRIORITY = 800, VERSION = '1.0.0' }";
/// Replaces the word `FIELDS` in the schemas below.
const FIELDS: &str = "fields = { { config = { type = 'record', fields = {} } } }";

/// Writes a minimal plugin `my-x` below `root`. `files` add to its files, or replace them.
///
/// A path that begins with a slash is a module outside the plugin. A handler without a PRIORITY
/// gets [`HANDLER`] appended.
fn write_plugin(root: &Path, files: &[(&str, &str)]) {
    let default_files = [
        ("handler.lua", ""),
        ("schema.lua", "return { name = 'my-x', FIELDS }"),
        ("util.lua", "return {}"),
    ];
    for &(path, text) in default_files.iter().chain(files) {
        let mut source = text.replace("FIELDS", FIELDS) + "\n";
        if path == "handler.lua" && !text.contains("PRIORITY") {
            source += HANDLER;
        }
        match path.strip_prefix('/') {
            Some(module_path) => write(root, module_path, &source),
            None => write(root, &format!("kong/plugins/my-x/{path}"), &source),
        }
    }
}

/// Writes the plugin `my-x` and packs it as `x-edge`. Returns `PATH: TEXT` for each packed file.
fn pack(dir: &Path, files: &[(&str, &str)]) -> Result<String, KctlOutput> {
    write_plugin(&dir.join("source"), files);
    let args = "plugin pack source --as x-edge --priority -950 --no-lint --file x.rock".split(' ');
    let output = KctlOutput::from(
        Command::new(kctl_binary())
            .args(args)
            .current_dir(dir)
            .output()
            .unwrap(),
    );
    if output.code != 0 {
        return Err(output);
    }

    let options = LoadOptions {
        ignore_rockspec: true,
        ..LoadOptions::default()
    };
    let package = load(&dir.join("x.rock"), &options, &NoEvaluator).unwrap();
    assert_eq!(package.plugin.as_str(), "x-edge");
    assert_eq!(package.version.as_str(), "1.0.0");
    Ok(package
        .installed_files()
        .map(|(path, bytes)| format!("{path}: {}\n", String::from_utf8_lossy(bytes)))
        .collect())
}

/// Checks that the copy of a plugin with `files` has the new priority, and each `expected` text.
#[track_caller]
fn assert_rewritten(files: &[(&str, &str)], expected: &[&str]) {
    let release = pack(tempfile::tempdir().unwrap().path(), files).unwrap();
    assert!(release.contains("handler.PRIORITY = -950"), "{release}");
    for part in expected {
        assert!(release.contains(part), "{part}: {release}");
    }
}

#[test]
fn literal_module_names_are_rewritten_and_similar_strings_are_not() {
    let handler = "\u{feff}local a = require 'kong.plugins.my-x.util' \
        local b = require[[kong/plugins/my-x/util]]
        pcall(require, 'kong.plugins.my-x2.util') local word = 'my-x' -- kong.plugins.my-x.util";
    assert_rewritten(
        &[("handler.lua", handler)],
        &[
            "'kong.plugins.x-edge.util'",
            "[[kong/plugins/x-edge/util]]",
            ".my-x2.",
            "word = 'my-x'",
            "name = 'x-edge'",
        ],
    );
}

#[test]
fn a_name_that_is_derived_from_the_module_path_needs_no_rewrite() {
    let derive_name = "local name = ({...})[1]:match('^kong%.plugins%.([^%.]+)')";
    let handler = format!("{derive_name} require('kong.plugins.' .. name .. '.util')");
    let schema = format!("{derive_name} return {{ name = name, FIELDS }}");
    assert_rewritten(
        &[("handler.lua", &handler), ("schema.lua", &schema)],
        &["schema.lua: local name ="],
    );
}

#[test]
fn a_name_in_a_local_variable_is_rewritten() {
    let handler = "#!/bin/lua\nlocal id = 'my-x' \
        local function later(s) return require(('kong.plugins.%s.%s'):format(id, s)) end";
    let schema = "local PLUGIN_NAME = 'my-x' return { name = PLUGIN_NAME, FIELDS }";
    assert_rewritten(
        &[("handler.lua", handler), ("schema.lua", schema)],
        &["id = 'x-edge'", "PLUGIN_NAME = 'x-edge'"],
    );
}

#[test]
fn a_name_in_another_module_and_a_computed_schema_name_are_rewritten() {
    let handler = "local c = require 'kong.plugins.my-x.util' local base = 'kong.plugins.' .. c.id
        local function try(module) return pcall(require, module) end \
        assert(try(base .. '.util')) try('cjson')";
    assert_rewritten(
        &[
            ("handler.lua", handler),
            ("util.lua", "local M = {} M.id = 'my-x' return M"),
            ("schema.lua", "return { name = ('MY_X'):lower(), FIELDS }"),
        ],
        &["M.id = 'x-edge'", "schema.name = \"x-edge\""],
    );
}

#[test]
fn the_priority_is_replaced_however_the_handler_sets_it() {
    let computed_priority = "local H = { VERSION = '1.0.0' } \
        H.PRIORITY = tonumber(os.getenv('P')) or 8 * 100 return H -- end";
    assert_rewritten(&[("handler.lua", computed_priority)], &[]);

    let subclass = "local H = require('kong.plugins.base_plugin'):extend() \
        H.PRIORITY = 1 H.VERSION = '1.0.0' return H";
    assert_rewritten(&[("handler.lua", subclass)], &[]);
}

#[test]
fn the_name_of_a_shared_dictionary_is_kept() {
    let handler = "local PLUGIN_NAME = 'my-x' local d = ngx.shared[PLUGIN_NAME]";
    assert_rewritten(&[("handler.lua", handler)], &["PLUGIN_NAME = 'my-x'"]);
}

#[test]
fn empty_daos_and_api_modules_do_not_prevent_a_copy() {
    assert_rewritten(
        &[("daos.lua", "return {} -- none"), ("api.lua", "return {}")],
        &[],
    );
}

#[test]
fn only_libraries_that_require_the_plugin_move_into_the_copy() {
    assert_rewritten(
        &[
            (
                "handler.lua",
                "local outer = 'acme.outer' require(outer) require 'acme.free'",
            ),
            ("/acme/outer.lua", "return require 'acme.inner'"),
            ("/acme/inner.lua", "return require 'kong.plugins.my-x.util'"),
            (
                "/acme/free.lua",
                "return function(name) return require(name) end",
            ),
        ],
        &[
            "\nacme/free.lua:",
            "x-edge/_modules/acme/outer.lua: \
             return require 'kong.plugins.x-edge._modules.acme.inner'",
        ],
    );
}

#[test]
fn a_plugin_that_cannot_be_copied_is_rejected_with_the_reason() {
    struct Case<'a> {
        /// The file of the plugin that prevents the copy.
        path: &'a str,
        text: &'a str,
        /// A part of kctl's error.
        reason: &'a str,
    }

    let dynamic_require = "handler.lua:2 requires a module by a name that kctl cannot follow";
    let cases = [
        Case {
            path: "daos.lua",
            text: "return { { name = 'x' } }",
            reason: "tables of its own (daos.lua)",
        },
        Case {
            path: "migrations/init.lua",
            text: "return { '000' }",
            reason: "tables or migrations of its own",
        },
        Case {
            path: "api.lua",
            text: "return { ['/x'] = {} }",
            reason: "API routes of its own",
        },
        Case {
            path: "handler.lua",
            text: "\nlocal function access(conf) require(conf.module) end",
            reason: dynamic_require,
        },
        Case {
            path: "handler.lua",
            text: "local n = 'my-x'\n\
                   local function f(_, n) require('kong.plugins.' .. n .. '.util') end",
            reason: dynamic_require,
        },
        Case {
            path: "handler.lua",
            text: "\nrequire(table.concat({ 'kong', 'plugins', 'my-x', 'util' }, '.'))",
            reason: dynamic_require,
        },
        Case {
            path: "handler.lua",
            text: "\nlocal function f() require('kong.plugins.my' .. '-x.util') end",
            reason: dynamic_require,
        },
        Case {
            path: "handler.lua",
            text: "_G['require']('kong.plugins.' .. ('MY-X'):lower() .. '.util')",
            reason: "still requires kong.plugins.my-x.util",
        },
        Case {
            path: "handler.lua",
            text: "local d = ngx.shared[(...):match('^kong%.plugins%.([^.]+)')]",
            reason: "shared dictionary",
        },
        Case {
            path: "handler.lua",
            text: "local h = require 'kong.plugins.cors.handler' h.PRIORITY = 1 return h",
            reason: "module outside the plugin",
        },
        Case {
            path: "handler.lua",
            text: "return setmetatable({}, { __index = { PRIORITY = 1 }, \
                   __newindex = function() end })",
            reason: "does not keep",
        },
        Case {
            path: "schema.lua",
            text: "error('no')",
            reason: "cannot load the result",
        },
    ];
    for Case { path, text, reason } in cases {
        let dir = tempfile::tempdir().unwrap();
        let output = pack(dir.path(), &[(path, text)]).unwrap_err();
        assert!(output.stderr.contains(reason), "{text}: {output:?}");
        assert!(
            output.stderr.contains("INSTANCE_UNSUPPORTED"),
            "{text}: {output:?}"
        );
        assert!(!dir.path().join("x.rock").exists());
    }
}

#[test]
fn two_instances_run_in_the_order_of_their_priorities_and_are_removed_separately() {
    let cluster = Cluster::start(1, 1);
    let run = |args: &str| run(&cluster, args);
    let wait_for_order = |expected: &str| {
        until(expected, || {
            proxy_header(&cluster.nodes()[0], "/r", "x-order").filter(|order| order == expected)
        });
    };

    // Each instance appends its name to the header `x-order`.
    for version in ["1.0.0", "2.0.0"] {
        let handler = format!(
            "local PLUGIN_NAME = 'x'\n\
             local Handler = {{ PRIORITY = 801, VERSION = '{version}' }}
             function Handler:header_filter() require('kong.plugins.x.mark')(PLUGIN_NAME) end\n\
             return Handler"
        );
        let root = plugins::working(cluster.temp(), "x", version);
        write(&root, "kong/plugins/x/handler.lua", &handler);
        write(
            &root,
            "kong/plugins/x/mark.lua",
            "return require 'acme.mark'",
        );
        write(
            &root,
            "acme/mark.lua",
            "return function(name) local shared = kong.ctx.shared shared.order = (shared.order \
             or '') .. name .. ';'
             kong.response.set_header('x-order', shared.order) end",
        );
    }
    plugins::working(cluster.temp(), "y", "3.0.0");

    // Install the plugin, and a copy whose higher priority makes it run first.
    run("plugin keygen").ok();
    run("plugin sign x-1.0.0 --key kctl.key").ok();
    run("plugin sign x-1.0.0 --key kctl.key --as x-edge --priority 950").ok();
    run("plugin install x-1.0.0 --all-nodes").ok();
    run("plugin install x-1.0.0 --as x-edge --priority 950 --all-nodes").ok();
    use_on_route(&cluster, "x");
    attach(&cluster, "x-edge");
    wait_for_order("x-edge;x;");

    // A copy cannot take the name of another plugin. A diff with a copy needs `--as` too.
    run("plugin install y-3.0.0 --as x --all-nodes").fails_with("INSTANCE_NAME_TAKEN");
    run("plugin diff x-edge x-1.0.0").fails_with("add --as x-edge");
    run("plugin diff x-edge x-1.0.0 --as x-edge --exit-code").ok();

    // An upgrade keeps the priority. The same sources can be installed with another priority, which
    // kctl then appends to the version.
    let output = run("plugin install x-2.0.0 --as x-edge --all-nodes");
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("priority   950"), "{output:?}");
    wait_for_order("x-edge;x;");
    run("plugin install x-2.0.0 --as x-edge --priority 700 --all-nodes").ok();
    assert_eq!(
        run_json(&cluster, "plugin get x-edge")["version"],
        "2.0.0+priority.700"
    );

    wait_for_order("x;x-edge;");

    // kctl warns about a packed copy that lacks the priority of the installed one.
    run("plugin pack x-2.0.0 --as x-edge --as-version 3 --file plain.rock").ok();
    let output = run("plugin install plain.rock --all-nodes --dry-run");
    assert!(
        output.stderr.contains("was installed with --priority 700"),
        "{output:?}"
    );

    // The copy keeps working without the original.
    cluster.remove("x").ok();
    wait_for_order("x-edge;");
    cluster.remove("x-edge").ok();
    assert!(
        cluster
            .plugin_files(&cluster.nodes()[0], "x-edge")
            .is_empty()
    );
}
