//! Exports on top of a base image, and from repositories that are laid out for a Dockerfile.

use std::fs;
use std::path::Path;

use kctl_tests::cluster::kctl_binary;
use kctl_tests::go::{self, Mode};
use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use kctl_tests::rocks::write_files;

use super::{export, export_in_image, read_tree};

const NO_KONG: &str = "/nowhere";

fn path_with_stand_in() -> String {
    format!(
        "{}:/usr/bin:/bin",
        kctl_binary().parent().unwrap().display()
    )
}

fn write(root: &Path, path: &str, text: &str) {
    write_files(root, &[(path.to_owned(), text.into())]);
}

/// Writes a plugin straight into `folder`.
fn write_plugin(root: &Path, folder: &str, code: &str) {
    let name = folder.rsplit('/').next().unwrap();
    let fields = "{ { config = { type = 'record', fields = {} } } }";
    write(
        root,
        &format!("{folder}/handler.lua"),
        &format!("{code}\nreturn {{ PRIORITY = 640, VERSION = '1.0.0' }}"),
    );
    write(
        root,
        &format!("{folder}/schema.lua"),
        &format!("return {{ name = '{name}', fields = {fields} }}"),
    );
}

fn read(root: &Path, path: &str) -> String {
    fs::read_to_string(root.join(path)).unwrap()
}

#[test]
fn kong_env_adds_to_the_variables_and_the_kong_conf_of_the_image() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    let dict = Some("[nginx]\nnginx_http_lua_shared_dict = \"stamps 1m\"\n");
    plugins::with_shared_dict(root, "stamp", "1.0.0", "stamps", dict);
    write_plugin(root, "seal", "require 'motto'");
    write(root, "base/motto.lua", "return 'hello'");
    write(
        root,
        "etc/kong/kong.conf",
        "plugins = overridden\nnginx_http_lua_shared_dict = audits 1m\n",
    );
    let lua_path = format!("{}/base/?.lua;;", root.display());
    let variables = [
        ("KONG_PLUGINS", "key-auth, audit,stamp"),
        ("KONG_LUA_PACKAGE_PATH", &lua_path),
    ];
    let output = export_in_image(
        root,
        &path_with_stand_in(),
        &variables,
        "stamp-1.0.0 seal --to out --lua-dir /x",
    );

    assert_contains(&output.stderr, "in a scratch Kong");
    assert_eq!(
        read(root, "out/kong.env"),
        format!(
            "KONG_LUA_PACKAGE_PATH=\";/x/?.lua;/x/?/init.lua;{lua_path}\"\n\
             KONG_NGINX_HTTP_LUA_SHARED_DICT='audits 1m; lua_shared_dict stamps 1m'\n\
             KONG_PLUGINS=key-auth,audit,stamp,seal\n"
        )
    );
}

#[test]
fn an_export_does_not_delete_a_plugin_that_the_image_loads() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    write_plugin(root, "audit", "");
    write_plugin(root, "stamp", "");
    export(root, NO_KONG, "audit --to out").ok();
    let before = read_tree(&root.join("out"));

    export_in_image(
        root,
        NO_KONG,
        &[("KONG_PLUGINS", "bundled,audit")],
        "stamp --to out",
    )
    .fails_with("would delete audit");

    assert_eq!(read_tree(&root.join("out")), before);
}

#[test]
fn plugins_with_a_common_folder_give_one_export_however_they_are_named() {
    for parent in ["repo/kong/plugins", "repo/plugins"] {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        for name in ["seal", "stamp"] {
            write_plugin(
                root,
                &format!("{parent}/{name}"),
                "require 'kong.plugins.common.motto'",
            );
        }
        write(
            root,
            &format!("{parent}/common/motto.lua"),
            "return require 'kong.plugins.common.words'",
        );
        write(
            root,
            &format!("{parent}/common/words/init.lua"),
            "return 'hello'",
        );

        export(root, NO_KONG, "repo --to out").ok();
        assert_contains(&read(root, "out/kong.env"), "=bundled,seal,stamp\n");
        assert_eq!(
            read(root, "out/kong/plugins/common/words/init.lua"),
            "return 'hello'"
        );

        let whole = read_tree(&root.join("out"));
        for pattern in ["", "s*", "*"] {
            export(root, NO_KONG, &format!("{parent}/{pattern} --to out")).ok();
            assert_eq!(read_tree(&root.join("out")), whole, "{parent}/{pattern}");
        }

        write(root, &format!("{parent}/common/unused.lua"), "");
        assert_contains(
            &export(root, NO_KONG, "repo --to out").stderr,
            "common/unused.lua",
        );
    }
}

#[test]
fn a_patched_bundled_plugin_gets_another_name_and_uses_the_rest_of_the_original() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    write_plugin(root, "jwt", "require 'kong.plugins.jwt.jwt_parser'");
    write(root, "jwt/daos.lua", "return { { name = 'jwt_secrets' } }");

    export(root, NO_KONG, "./jwt --to out").fails_with("--as NAME");
    let output = export(root, NO_KONG, "./jwt --as my-jwt --to out");

    assert_contains(&output.stderr, "left out   daos.lua");
    assert_contains(&output.stderr, "instance   of jwt");
    output.ok();
    assert_contains(
        &read(root, "out/kong/plugins/my-jwt/jwt_parser.lua"),
        "kong.plugins.jwt.jwt_parser",
    );
}

#[test]
fn a_patched_bundled_plugin_may_choose_a_module_at_run_time() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    let code = "local function open(name)
        if name == 'kong' then name = 'kong.plugins.acme.store' else name = 'resty.' .. name end
        return require(name)
    end";
    write_plugin(root, "acme", code);
    write(root, "acme/store.lua", "return {}");

    export(root, NO_KONG, "./acme --as my-acme --to out").ok();

    assert_contains(
        &read(root, "out/kong/plugins/my-acme/handler.lua"),
        "kong.plugins.my-acme.store",
    );
}

#[test]
fn a_module_that_the_plugin_registers_is_no_dependency() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    write_plugin(
        root,
        "stamp",
        "package.loaded['tally'] = {} require 'tally'",
    );
    write_plugin(
        root,
        "seal",
        "package.loaded['tally'] = nil require 'tally'",
    );

    export(root, NO_KONG, "./stamp --to a").ok();
    export(root, NO_KONG, "./seal --to b").fails_with("MISSING_DEPENDENCY");
}

#[test]
fn a_custom_vault_is_explained() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    write_plugin(root, "stamp", "");
    write(
        root,
        "repo/kong/vaults/box/init.lua",
        "return { get = function() end }",
    );
    write(
        root,
        "repo/kong/vaults/box/schema.lua",
        "return { name = 'box', fields = {} }",
    );

    for sources in ["repo", "repo/kong/vaults/box", "stamp repo"] {
        export(root, NO_KONG, &format!("{sources} --to out")).fails_with("vaults = bundled,box");
    }
}

#[test]
fn a_plugin_in_go_keeps_the_priority_of_the_image_and_joins_its_servers() {
    if !go::can_build() {
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    let executable = go::build(root, "1.0.0", Mode::Good);
    let variables = [("AUTH_PRIORITY", "3000"), ("KONG_PLUGINSERVER_NAMES", "py")];
    let line = format!(
        "{} --server-args '-mode on' --socket-dir /run/kong --to out",
        executable.display()
    );

    export_in_image(root, &path_with_stand_in(), &variables, &line).ok();

    assert_contains(
        &read(root, "out/kong/plugins/my-auth/kctl-dump.json"),
        r#""Priority": 3000"#,
    );
    assert_contains(
        &read(root, "out/servers/my-auth/start"),
        "-kong-prefix /run/kong -mode on",
    );
    assert_contains(
        &read(root, "out/kong.env"),
        "KONG_PLUGINSERVER_NAMES=py,my-auth\n",
    );
}

#[test]
fn a_missing_module_is_found_after_many_that_the_image_has() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    let mut code = String::from("function Handler:access()\n");
    for number in 0..25 {
        write(root, &format!("image/acme{number}.lua"), "return {}");
        code += &format!("require 'acme{number}'\n");
    }
    code += "require 'zenith' end";
    plugins::with_code(root, "many", "1.0.0", &code);
    let variables = [("KONG_LUA_PACKAGE_PATH", "./image/?.lua;;")];

    export_in_image(root, NO_KONG, &variables, "many-1.0.0 --to out")
        .fails_with("requires zenith, which is neither");
}

#[test]
fn plugins_must_load_for_streams_if_the_image_listens_for_them() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    let code = "assert(ngx.config.subsystem == 'http', 'only for requests')";
    plugins::with_code(root, "web", "1.0.0", code);
    let export_with = |listener| {
        let variables = [("KONG_STREAM_LISTEN", listener)];
        export_in_image(
            root,
            &path_with_stand_in(),
            &variables,
            "web-1.0.0 --to out",
        )
    };

    export_with("127.0.0.1:7000 ssl").fails_with("only for requests");
    assert!(!root.join("out").exists());
    export_with("off").ok();
}
