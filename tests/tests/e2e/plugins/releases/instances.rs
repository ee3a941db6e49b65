//! `--as` and `--priority`.

use std::path::Path;
use std::process::Command;

use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_tests::cluster::{Cluster, KctlOutput, header, kctl_binary};
use kctl_tests::shapes::{attach, use_on_route};
use kctl_tests::{plugins, until};

use super::{run, run_json, write};

const HANDLER: &str = "return { PRIORITY = 800, VERSION = '1.0.0' }";
const FIELDS: &str = "fields = { { config = { type = 'record', fields = {} } } }";

/// Packs my-x as x-edge. `files` are the plugin's, or beside it if they begin with a slash. A handler that does not
/// mention PRIORITY is continued with [`HANDLER`]. Returns the paths and texts of the release.
fn pack(dir: &Path, files: &[(&str, &str)]) -> Result<String, KctlOutput> {
    let schema = format!("return {{ name = 'my-x', {FIELDS} }}");
    for (path, text) in [
        ("handler.lua", ""),
        ("schema.lua", &schema),
        ("util.lua", "return {}"),
    ]
    .iter()
    .chain(files)
    {
        let end = if *path == "handler.lua" && !text.contains("PRIORITY") {
            HANDLER
        } else {
            ""
        };
        let path = path
            .strip_prefix('/')
            .map_or(format!("kong/plugins/my-x/{path}"), str::to_owned);
        write(
            &dir.join("source"),
            &path,
            &format!("{}\n{end}", text.replace("FIELDS", FIELDS)),
        );
    }

    let words = "plugin pack source --as x-edge --priority -950 --no-lint --file x.rock".split(' ');
    let packed = KctlOutput::from(
        Command::new(kctl_binary())
            .args(words)
            .current_dir(dir)
            .output()
            .unwrap(),
    );
    if packed.code != 0 {
        return Err(packed);
    }
    let options = LoadOptions {
        ignore_rockspec: true,
        ..LoadOptions::default()
    };
    let package = load(&dir.join("x.rock"), &options, &NoEvaluator).unwrap();
    assert_eq!(
        (package.plugin.as_str(), package.version.as_str()),
        ("x-edge", "1.0.0")
    );
    Ok(package
        .placed()
        .map(|(path, bytes)| format!("{path}: {}\n", String::from_utf8_lossy(bytes)))
        .collect())
}

#[test]
fn module_names_follow_in_the_shapes_that_plugins_have() {
    type Shape<'a> = (&'a [(&'a str, &'a str)], &'a [&'a str]);
    let shapes: &[Shape<'_>] = &[
        (
            &[(
                "handler.lua",
                "\u{feff}local a = require 'kong.plugins.my-x.util' local b = require[[kong/plugins/my-x/util]]
                 pcall(require, 'kong.plugins.my-x2.util') local word = 'my-x' -- kong.plugins.my-x.util",
            )],
            &["'kong.plugins.x-edge.util'", "[[kong/plugins/x-edge/util]]", ".my-x2.", "word = 'my-x'", "name = 'x-edge'"],
        ),
        (
            &[
                ("handler.lua", "local name = ({...})[1]:match('^kong%.plugins%.([^%.]+)') require('kong.plugins.' .. name .. '.util')"),
                ("schema.lua", "local name = ({...})[1]:match('^kong%.plugins%.([^%.]+)') return { name = name, FIELDS }"),
            ],
            &["schema.lua: local name ="],
        ),
        (
            &[
                ("handler.lua", "#!/bin/lua\nlocal id = 'my-x' local function later(s) return require(('kong.plugins.%s.%s'):format(id, s)) end"),
                ("schema.lua", "local PLUGIN_NAME = 'my-x' return { name = PLUGIN_NAME, FIELDS }"),
            ],
            &["id = 'x-edge'", "PLUGIN_NAME = 'x-edge'"],
        ),
        (
            &[
                ("handler.lua", "local c = require 'kong.plugins.my-x.util' local base = 'kong.plugins.' .. c.id
                  local function try(module) return pcall(require, module) end assert(try(base .. '.util')) try('cjson')"),
                ("util.lua", "local M = {} M.id = 'my-x' return M"),
                ("schema.lua", "return { name = ('MY_X'):lower(), FIELDS }"),
            ],
            &["M.id = 'x-edge'", "schema.name = \"x-edge\""],
        ),
        (&[("handler.lua", "local H = { VERSION = '1.0.0' } H.PRIORITY = tonumber(os.getenv('P')) or 8 * 100 return H -- end")], &[]),
        (&[("handler.lua", "local H = require('kong.plugins.base_plugin'):extend() H.PRIORITY = 1 H.VERSION = '1.0.0' return H")], &[]),
        (&[("handler.lua", "local PLUGIN_NAME = 'my-x' local d = ngx.shared[PLUGIN_NAME]")], &["PLUGIN_NAME = 'my-x'"]),
        (&[("daos.lua", "return {} -- none"), ("api.lua", "return {}")], &[]),
        (
            &[
                ("handler.lua", "local outer = 'acme.outer' require(outer) require 'acme.free'"),
                ("/acme/outer.lua", "return require 'acme.inner'"),
                ("/acme/inner.lua", "return require 'kong.plugins.my-x.util'"),
                ("/acme/free.lua", "return function(name) return require(name) end"),
            ],
            &["\nacme/free.lua:", "x-edge/_modules/acme/outer.lua: return require 'kong.plugins.x-edge._modules.acme.inner'"],
        ),
    ];
    for (files, expected) in shapes {
        let release = pack(tempfile::tempdir().unwrap().path(), files).unwrap();
        for part in expected.iter().chain(&["handler.PRIORITY = -950"]) {
            assert!(release.contains(part), "{part}: {release}");
        }
    }
}

#[test]
fn what_cannot_exist_twice_or_be_followed_is_refused_with_the_reason() {
    let lost = "handler.lua:2 requires a module by a name that kctl cannot follow";
    for (path, text, reason) in [
        (
            "daos.lua",
            "return { { name = 'x' } }",
            "tables of its own (daos.lua)",
        ),
        (
            "migrations/init.lua",
            "return { '000' }",
            "tables or migrations of its own",
        ),
        ("api.lua", "return { ['/x'] = {} }", "API routes of its own"),
        (
            "handler.lua",
            "\nlocal function access(conf) require(conf.module) end",
            lost,
        ),
        (
            "handler.lua",
            "local n = 'my-x'\nlocal function f(_, n) require('kong.plugins.' .. n .. '.util') end",
            lost,
        ),
        (
            "handler.lua",
            "\nrequire(table.concat({ 'kong', 'plugins', 'my-x', 'util' }, '.'))",
            lost,
        ),
        (
            "handler.lua",
            "\nlocal function f() require('kong.plugins.my' .. '-x.util') end",
            lost,
        ),
        (
            "handler.lua",
            "_G['require']('kong.plugins.' .. ('MY-X'):lower() .. '.util')",
            "still requires kong.plugins.my-x.util",
        ),
        (
            "handler.lua",
            "local d = ngx.shared[(...):match('^kong%.plugins%.([^.]+)')]",
            "shared dictionary",
        ),
        (
            "handler.lua",
            "local h = require 'kong.plugins.cors.handler' h.PRIORITY = 1 return h",
            "module outside the plugin",
        ),
        (
            "handler.lua",
            "return setmetatable({}, { __index = { PRIORITY = 1 }, __newindex = function() end })",
            "does not keep",
        ),
        ("schema.lua", "error('no')", "cannot load the result"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let refused = pack(dir.path(), &[(path, text)]).unwrap_err();
        assert!(refused.err.contains(reason), "{text}: {refused:?}");
        assert!(
            refused.err.contains("INSTANCE_UNSUPPORTED"),
            "{text}: {refused:?}"
        );
        assert!(!dir.path().join("x.rock").exists());
    }
}

#[test]
fn two_instances_run_in_the_order_of_their_priorities_and_are_removed_separately() {
    let cluster = Cluster::start(1, 1);
    let run = |words: &str| run(&cluster, words);
    let order_is = |expected: &str| {
        until(expected, || {
            header(&cluster.nodes()[0], "/r", "x-order").filter(|order| order == expected)
        });
    };
    for version in ["1.0.0", "2.0.0"] {
        let handler = format!(
            "local PLUGIN_NAME = 'x'\nlocal Handler = {{ PRIORITY = 801, VERSION = '{version}' }}
             function Handler:header_filter() require('kong.plugins.x.mark')(PLUGIN_NAME) end\nreturn Handler"
        );
        let root = plugins::good(cluster.temp(), "x", version);
        write(&root, "kong/plugins/x/handler.lua", &handler);
        write(
            &root,
            "kong/plugins/x/mark.lua",
            "return require 'acme.mark'",
        );
        write(
            &root,
            "acme/mark.lua",
            "return function(name) local shared = kong.ctx.shared shared.order = (shared.order or '') .. name .. ';'
             kong.response.set_header('x-order', shared.order) end",
        );
    }
    plugins::good(cluster.temp(), "y", "3.0.0");

    run("plugin keygen").ok();
    run("plugin sign x-1.0.0 --key kctl.key").ok();
    run("plugin sign x-1.0.0 --key kctl.key --as x-edge --priority 950").ok();
    run("plugin install x-1.0.0 --all-nodes").ok();
    run("plugin install x-1.0.0 --as x-edge --priority 950 --all-nodes").ok();
    use_on_route(&cluster, "x");
    attach(&cluster, "x-edge");
    order_is("x-edge;x;");
    run("plugin install y-3.0.0 --as x --all-nodes").fails_with("INSTANCE_NAME_TAKEN");
    run("plugin diff x-edge x-1.0.0").fails_with("add --as x-edge");
    run("plugin diff x-edge x-1.0.0 --as x-edge --exit-code").ok();

    // An upgrade keeps the priority, and another priority needs no other version of the sources.
    let upgraded = run("plugin install x-2.0.0 --as x-edge --all-nodes");
    assert!(upgraded.code == 0, "{upgraded:?}");
    assert!(upgraded.err.contains("priority   950"), "{upgraded:?}");
    order_is("x-edge;x;");
    run("plugin install x-2.0.0 --as x-edge --priority 700 --all-nodes").ok();
    assert_eq!(
        run_json(&cluster, "plugin get x-edge")["version"],
        "2.0.0+priority.700"
    );
    order_is("x;x-edge;");
    run("plugin pack x-2.0.0 --as x-edge --as-version 3 --file plain.rock").ok();
    let plain = run("plugin install plain.rock --all-nodes --dry-run");
    assert!(
        plain.err.contains("was installed with --priority 700"),
        "{plain:?}"
    );

    cluster.remove("x").ok();
    order_is("x-edge;");
    cluster.remove("x-edge").ok();
    assert!(cluster.files(&cluster.nodes()[0], "x-edge").is_empty());
}
