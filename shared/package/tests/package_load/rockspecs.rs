//! Invalid rockspecs and their error codes, which do not depend on the plugin beside them.

use std::fs;
use std::path::Path;

use kctl_package::{LoadOptions, load};

use crate::fixtures::{Lua, Tar, assert_refused, load_bytes, probe, write_tree};

/// The fields of a valid rockspec, with their values in Lua. `HANDLER` and `SCHEMA` are
/// placeholders for the paths of these files.
fn valid_fields() -> Vec<(&'static str, &'static str)> {
    vec![
        ("package", "\"kong-plugin-probe\""),
        ("version", "\"2.0.0-1\""),
        ("source", "{ url = \"git://example.com/probe\" }"),
        (
            "build",
            "{ type = \"builtin\", modules = { [\"kong.plugins.probe.handler\"] = \"HANDLER\", \
          [\"kong.plugins.probe.schema\"] = \"SCHEMA\" } }",
        ),
    ]
}

fn to_lua(fields: &[(&str, &str)]) -> String {
    fields
        .iter()
        .map(|(name, value)| format!("{name} = {value}\n"))
        .collect()
}

fn valid_spec() -> String {
    to_lua(&valid_fields())
}

fn spec_without(field: &str) -> String {
    let mut fields = valid_fields();
    fields.retain(|(name, _)| *name != field);
    to_lua(&fields)
}

/// The valid rockspec with one field replaced or added.
fn spec_with(field: &str, value: &str) -> String {
    spec_without(field) + &to_lua(&[(field, value)])
}

const FILE: &str = "kong-plugin-probe-2.0.0-1.rockspec";
/// How many files [`probe`] has.
const PROBE_FILE_COUNT: usize = 3;

/// Each case has a description, a file name, the content, and the expected error code.
fn invalid_rockspecs() -> Vec<(&'static str, &'static str, String, &'static str)> {
    let modules = |entry: &str| {
        let own = "[\"kong.plugins.probe.handler\"] = \"HANDLER\", \
            [\"kong.plugins.probe.schema\"] = \"SCHEMA\"";
        spec_with("build", &format!("{{ modules = {{ {own}, {entry} }} }}"))
    };
    vec![
        (
            "make",
            FILE,
            spec_with("build", "{ type = \"make\" }"),
            "ROCKSPEC_BUILD_TYPE",
        ),
        (
            "cmake",
            FILE,
            spec_with("build", "{ type = \"cmake\" }"),
            "ROCKSPEC_BUILD_TYPE",
        ),
        (
            "command",
            FILE,
            spec_with(
                "build",
                "{ type = \"command\", install_command = \"touch /tmp/x\" }",
            ),
            "ROCKSPEC_BUILD_TYPE",
        ),
        (
            "hook",
            FILE,
            spec_with("hooks", "{ post_install = \"touch /tmp/x\" }"),
            "ROCKSPEC_HOOKS",
        ),
        (
            "a module absent",
            FILE,
            modules("[\"kong.plugins.probe.more\"] = \"no/more.lua\""),
            "ROCKSPEC_MODULE_MISSING",
        ),
        (
            "another package",
            "other-2.0.0-1.rockspec",
            valid_spec(),
            "ROCKSPEC_NAME_MISMATCH",
        ),
        (
            "unknown field",
            FILE,
            spec_with("dependancies", "{}"),
            "ROCKSPEC_INVALID",
        ),
        (
            "unknown field in a table",
            FILE,
            spec_with("source", "{ url = \"x\", commit = \"y\" }"),
            "ROCKSPEC_INVALID",
        ),
        (
            "no source",
            FILE,
            spec_without("source"),
            "ROCKSPEC_INVALID",
        ),
        ("no build", FILE, spec_without("build"), "ROCKSPEC_INVALID"),
        (
            "version without revision",
            FILE,
            spec_with("version", "\"2.0.0\""),
            "ROCKSPEC_INVALID",
        ),
        (
            "a number for a name",
            FILE,
            spec_with("package", "1"),
            "ROCKSPEC_INVALID",
        ),
        ("no Lua", FILE, "package = ".into(), "ROCKSPEC_INVALID"),
        (
            "a call of what is not there",
            FILE,
            "os.execute(\"id\")".into(),
            "ROCKSPEC_INVALID",
        ),
    ]
}

#[test]
fn invalid_rockspecs_are_rejected() {
    for (case, file, source, code) in &invalid_rockspecs() {
        for (layout, prefix) in [
            ("as Kong wants it", "kong/plugins/probe/"),
            ("in src", "src/"),
            ("at the root", ""),
        ] {
            let source = source
                .replace("HANDLER", &format!("{prefix}handler.lua"))
                .replace("SCHEMA", &format!("{prefix}schema.lua"));
            let dir = tempfile::tempdir().unwrap();
            write_tree(dir.path(), &probe(prefix));
            fs::write(dir.path().join(file), &source).unwrap();
            let before = snapshot(dir.path());
            let case = format!("{case}, {layout}");

            // The error is the same for the directory, the rockspec's path and an archive.
            assert_refused(&case, load(dir.path(), &LoadOptions::default(), &Lua), code);
            assert_refused(
                &case,
                load(&dir.path().join(file), &LoadOptions::default(), &Lua),
                code,
            );
            let mut files = probe(&format!("w/{prefix}"));
            files.push((format!("w/{file}"), source.into()));
            let tgz = Tar::of(&files).tgz();
            assert_refused(
                &case,
                load_bytes("x.tgz", &tgz, &LoadOptions::default()),
                code,
            );

            // Without the rockspec the plugin can be packed, and nothing was written meanwhile.
            let without_rockspec = LoadOptions {
                ignore_rockspec: true,
                name: Some("probe".parse().unwrap()),
                ..Default::default()
            };
            assert_eq!(
                load(dir.path(), &without_rockspec, &Lua)
                    .unwrap()
                    .files
                    .len(),
                PROBE_FILE_COUNT,
                "{case}"
            );
            assert_eq!(snapshot(dir.path()), before, "{case}");
        }
    }
}

#[test]
fn harmless_mistakes_are_accepted() {
    let build = |build: &str| spec_with("build", build);
    for (case, file, source) in [
        (
            "the file's version is behind",
            "kong-plugin-probe-1.9.0-1.rockspec",
            valid_spec(),
        ),
        (
            "no version in the file's name",
            "kong-plugin-probe.rockspec",
            valid_spec(),
        ),
        (
            "the usual prefix left out",
            "probe-2.0.0-1.rockspec",
            valid_spec(),
        ),
        (
            "dependencies inside build",
            FILE,
            build("{ modules = {}, dependencies = { \"lua\" } }"),
        ),
        (
            "modules are no table",
            FILE,
            build("{ modules = \"kong\" }"),
        ),
        (
            "type none",
            FILE,
            build("{ type = \"none\", copy_directories = { \"doc\" } }"),
        ),
        (
            "format 3",
            FILE,
            spec_without("build") + "rockspec_format = \"3.0\"\n",
        ),
        (
            "the name in capitals",
            "kong-plugin-probe-2.0.0-1.rockspec",
            spec_with("package", "\"Kong-Plugin-Probe\""),
        ),
        ("a plain name", "rockspec", valid_spec()),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write_tree(dir.path(), &probe("kong/plugins/probe/"));
        let source = source.replace("HANDLER", "kong/plugins/probe/handler.lua");
        fs::write(
            dir.path().join(file),
            source.replace("SCHEMA", "kong/plugins/probe/schema.lua"),
        )
        .unwrap();
        let result = load(dir.path(), &LoadOptions::default(), &Lua);
        assert_eq!(
            result.unwrap_or_else(|e| panic!("{case}: {e}")).files.len(),
            PROBE_FILE_COUNT,
            "{case}"
        );
    }
}

/// Paths and contents of everything in a directory.
fn snapshot(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(next) = todo.pop() {
        for entry in fs::read_dir(next).unwrap().flatten() {
            match entry.file_type().unwrap().is_dir() {
                true => todo.push(entry.path()),
                false => files.push((
                    entry.path().display().to_string(),
                    fs::read(entry.path()).unwrap(),
                )),
            }
        }
    }
    files.sort();
    files
}
