//! Extra modules: which ones are packed with a plugin, and which are left out without an error.
//!
//! An extra module is a Lua file outside `kong/plugins/NAME`. It is packed if the rockspec lists it
//! or the plugin's code requires it.

use kctl_package::{LoadOptions, Package, load};

use crate::fixtures::{Lua, SCHEMA, Tar, load_bytes, write_tree};

const PLUGIN_DIR: &str = "kong/plugins/probe/";

/// The plugin `probe` with `code` at the top of its handler, and other files; taken from a
/// directory.
fn pack_directory(code: &str, files: &[(&str, &str)], options: &LoadOptions) -> Package {
    let dir = tempfile::tempdir().unwrap();
    let handler = format!("{code}\nreturn {{ PRIORITY = 1, VERSION = \"1.2.0\" }}\n");
    let mut all = vec![
        (format!("{PLUGIN_DIR}handler.lua"), handler.into_bytes()),
        (
            format!("{PLUGIN_DIR}schema.lua"),
            SCHEMA.as_bytes().to_vec(),
        ),
    ];
    all.extend(
        files
            .iter()
            .map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec())),
    );
    write_tree(dir.path(), &all);
    load(dir.path(), options, &Lua).unwrap()
}

const SPEC: &str = "kong-plugin-probe-1.2.0-1.rockspec";

/// A rockspec that lists the handler of `probe`, and these further `modules`.
fn spec(modules: &str) -> String {
    let own = "[\"kong.plugins.probe.handler\"] = \"kong/plugins/probe/handler.lua\"";
    format!(
        "package = \"kong-plugin-probe\"\nversion = \"1.2.0-1\"\n\
         source = {{ url = \"git://example.com/probe\" }}\n\
         build = {{ type = \"builtin\", modules = {{ {own}, {modules} }} }}\n"
    )
}

fn extra_paths(package: &Package) -> Vec<&str> {
    package
        .extras
        .iter()
        .map(|f| f.entry.path.as_str())
        .collect()
}

/// Packs `probe` with `code` in its handler, `modules` in its rockspec, and these other files.
fn pack_with_rockspec(code: &str, modules: &str, files: &[(&str, &str)]) -> Package {
    let spec = spec(modules);
    let files = [&[(SPEC, spec.as_str())], files].concat();
    let options = LoadOptions {
        name: Some("probe".parse().unwrap()),
        ..Default::default()
    };
    let package = pack_directory(code, &files, &options);
    assert_eq!(package.version, "1.2.0");
    package
}

const NONE: [&str; 0] = [];

#[test]
fn a_listed_module_is_packed_under_its_module_name() {
    let modules = "['acme.util'] = 'lib/u.lua', ['acme'] = 'lib/init.lua'";
    let package = pack_with_rockspec("", modules, &[("lib/u.lua", ""), ("lib/init.lua", "")]);
    assert_eq!(extra_paths(&package), ["acme/init.lua", "acme/util.lua"]);
    assert_eq!(package.left_out, NONE);
}

#[test]
fn required_modules_are_packed_transitively() {
    let files = [
        ("acme/a.lua", "pcall(require, 'acme.b')"),
        ("acme/b/init.lua", ""),
        ("acme/c.lua", ""),
    ];
    let package = pack_with_rockspec("require 'acme.a'", "", &files);
    assert_eq!(extra_paths(&package), ["acme/a.lua", "acme/b/init.lua"]);
    assert_eq!(package.left_out, ["acme/c.lua"]);
}

#[test]
fn a_shared_module_is_packed_but_not_one_of_another_plugin() {
    let code = "require 'kong.plugins.common.util' require 'kong.plugins.other.util'";
    let files = [
        ("kong/plugins/common/util.lua", ""),
        ("kong/plugins/other/util.lua", ""),
        ("kong/plugins/other/handler.lua", ""),
    ];
    let package = pack_with_rockspec(code, "", &files);
    assert_eq!(extra_paths(&package), ["kong/plugins/common/util.lua"]);
    assert_eq!(package.left_out, NONE);
}

#[test]
fn copies_of_kongs_modules_are_left_out_even_if_required() {
    let modules = "['resty.http'] = 'lib/http.lua', ['kong.tools.utils'] = 'lib/utils.lua'";
    let files = [
        ("lib/http.lua", ""),
        ("lib/utils.lua", ""),
        ("cjson.lua", ""),
    ];
    let package = pack_with_rockspec("require 'resty.http'", modules, &files);
    assert_eq!(extra_paths(&package), NONE);
    assert_eq!(
        package.left_out,
        ["cjson.lua", "lib/http.lua", "lib/utils.lua"]
    );
}

#[test]
fn listed_bytecode_and_modules_of_other_plugins_are_left_out() {
    let modules = "['kong.plugins.key-auth.more'] = 'a.lua', \
                   ['kong.plugins.other.handler'] = 'b.lua', \
                   ['kong.plugins.other.more'] = 'c.lua', \
                   ['acme.bin'] = 'e.lua'";
    let files = [
        ("a.lua", ""),
        ("b.lua", ""),
        ("c.lua", ""),
        ("e.lua", "\x1bLJ\x02"),
    ];
    let package = pack_with_rockspec("", modules, &files);
    assert_eq!(extra_paths(&package), NONE);
    assert_eq!(package.left_out, ["a.lua", "b.lua", "c.lua", "e.lua"]);
}

#[test]
fn a_listed_module_is_packed_even_into_a_folder_for_tests() {
    let package = pack_with_rockspec("", "['spec.helper'] = 'd.lua'", &[("d.lua", "")]);
    assert_eq!(extra_paths(&package), ["spec/helper.lua"]);
    assert_eq!(package.left_out, NONE);
}

#[test]
fn a_listed_module_that_does_not_exist_is_ignored() {
    let modules = "['acme.gone'] = 'lib/gone.lua', ['acme.c'] = { 'x.c', 'y.c' }";
    let package = pack_with_rockspec("", modules, &[]);
    assert_eq!(extra_paths(&package), NONE);
    assert_eq!(package.left_out, NONE);
}

#[test]
fn copies_of_kongs_modules_need_allow_shadow() {
    let files = [("resty/http.lua", "return {}")];
    let allowed = LoadOptions {
        allow_shadow: true,
        ..Default::default()
    };
    assert_eq!(
        extra_paths(&pack_directory("require 'resty.http'", &files, &allowed)),
        ["resty/http.lua"]
    );
    assert_eq!(extra_paths(&pack_directory("", &files, &allowed)), [""; 0]);
    // Kong has many modules below `resty`, but not all.
    let foreign = [("resty/cookie.lua", "return {}")];
    assert_eq!(
        extra_paths(&pack_directory(
            "require 'resty.cookie'",
            &foreign,
            &LoadOptions::default()
        )),
        ["resty/cookie.lua"]
    );
}

#[test]
fn all_modules_of_a_rock_are_packed() {
    let tar = Tar::default()
        .file(SPEC.as_bytes(), spec("").as_bytes())
        .file(b"rock_manifest", b"rock_manifest = {}")
        .file(b"lua/kong/plugins/probe/handler.lua", b"return {}")
        .file(b"lua/kong/plugins/probe/schema.lua", b"return {}")
        .file(b"lua/kong/plugins/other/handler.lua", b"return {}")
        .file(b"lua/kong/plugins/other/more.lua", b"return {}")
        .file(b"lua/kong/plugins/key-auth/more.lua", b"return {}")
        .file(b"lua/acme/a.lua", b"return 1")
        .file(b"lua/resty/core.lua", b"return 1")
        .end();
    let options = LoadOptions {
        name: Some("probe".parse().unwrap()),
        ..Default::default()
    };
    let package = load_bytes("kong-plugin-probe-1.2.0-1.all.rock", &tar, &options).unwrap();
    assert_eq!(extra_paths(&package), ["acme/a.lua"]);
    assert_eq!(
        package.left_out,
        ["lua/kong/plugins/key-auth/more.lua", "lua/resty/core.lua"]
    );
}
