//! `ArtifactService/Import`: a REST client uploads an archive, and the member packs it.
//!
//! The member runs no Lua, so it reads only simple rockspecs. It must produce the same release as
//! `kctl plugin pack`, or reject the archive.

use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_package::rock::write_source_rock;
use kctl_tests::cluster::Cluster;
use kctl_tests::rocks::{Files, TestRock, write_files};
use serde_json::Value;

use super::rest::Curl;

const ROCKSPEC_FILE: &str = "kong-plugin-x-2.0.0-1.rockspec";
/// This rockspec renames a file and adds a module, so ignoring it would give another digest.
const ROCKSPEC: &str = r#"
local name = "x"
local revision = 1; local release = "2.0.0"
package = "kong-plugin-" .. name
version = release .. "-" .. revision
source = { url = "git://example.invalid/" .. package, tag = release == "dev" and "main" or ("v" .. release) }
description = { detailed = [[ A "plugin". ]] } -- build = {}
dependencies = { "lua >= 5.1", 'lua-resty-thing ~> 1' }
build = { type = "builtin", modules = {
  ["kong.plugins." .. name .. ".handler"] = "src/handler.lua",
  ["kong.plugins." .. name .. ".schema"] = "src/schema.lua";
  ["kong.plugins." .. name .. ".renamed"] = "other/file.lua",
  helper = "other/file.lua",
} }
"#;

/// The handler and the schema of the plugin x, in the folder `src`.
fn plugin_files() -> Files {
    let plugin = TestRock::plugin("x", "2.0.0-1", &[], None);
    plugin
        .files
        .into_iter()
        .map(|(path, bytes)| (path.replace("kong/plugins/x", "src"), bytes))
        .collect()
}

/// The sources of the plugin x, laid out as [`ROCKSPEC`] says.
fn sources(rockspec: &str) -> Files {
    let mut files = plugin_files();
    files.push(("other/file.lua".into(), b"return 1".into()));
    files.push((ROCKSPEC_FILE.into(), rockspec.into()));
    files
}

/// A variant of [`ROCKSPEC`] that only Lua can evaluate, because line 2 calls a method.
fn computed_rockspec() -> String {
    ROCKSPEC.replace("\"x\"", "(\"X\"):lower()")
}

fn write_zip(dir: &Path, name: &str, files: &Files) -> PathBuf {
    std::fs::write(dir.join(name), write_source_rock(files).unwrap()).unwrap();
    dir.join(name)
}

fn write_tar_gz(dir: &Path, name: &str, files: &Files) -> PathBuf {
    write_files(&dir.join(name), files);
    let file = format!("{name}.tar.gz");
    assert!(
        Command::new("tar")
            .args(["czf", &file, name])
            .current_dir(dir)
            .status()
            .unwrap()
            .success()
    );
    dir.join(file)
}

/// Imports a file, checks the release against `kctl plugin pack`, and returns it.
fn import_and_compare(cluster: &Cluster, curl: &Curl<'_>, file: &Path) -> Value {
    let (status, release) = curl.import(
        file,
        &format!("?filename={}", file.file_name().unwrap().display()),
    );
    assert_eq!(status, 200, "{file:?}: {release}");

    let file = file.to_str().unwrap();
    let rock = cluster.temp().join("packed.rock");
    let pack_report = cluster.json(&[
        "plugin",
        "pack",
        file,
        "--no-lint",
        "--file",
        rock.to_str().unwrap(),
    ]);
    for field in ["plugin", "version", "digest"] {
        assert_eq!(release[field], pack_report[field], "{file}");
    }
    release
}

fn has_warning(release: &Value, expected_text: &str) -> bool {
    release["warnings"].to_string().contains(expected_text)
}

#[test]
fn an_import_gives_the_digest_of_kctl_or_an_error() {
    let cluster = Cluster::start(1, 1);
    let curl = Curl::new(&cluster, &cluster.leader(), Some("operator"));
    let dir = cluster.temp();

    // The member warns of what it cannot do: lint the plugin, and pack its dependencies.
    let release = import_and_compare(
        &cluster,
        &curl,
        &write_tar_gz(dir, "repository", &sources(ROCKSPEC)),
    );
    assert_eq!(release["version"], "2.0.0");
    assert!(has_warning(&release, "not linted"), "{release}");
    assert!(
        has_warning(&release, "not packed: lua-resty-thing ~> 1"),
        "{release}"
    );
    assert!(!has_warning(&release, "lua >= 5.1"), "{release}");

    // The same sources as a zip are the same release, which is not stored again.
    assert_eq!(
        import_and_compare(
            &cluster,
            &curl,
            &write_zip(dir, "repository.zip", &sources(ROCKSPEC))
        )["stored"],
        false
    );
    import_and_compare(
        &cluster,
        &curl,
        &TestRock::plugin("source", "1.0.0-1", &[], None).publish(&dir.join("server")),
    );

    assert_name_is_found_without_rockspec(&cluster, &curl, dir);
    assert_built_rock_needs_no_lua(&cluster, &curl, dir);
    assert_complex_rockspecs_are_rejected(&curl, dir);

    // A single Lua file is not an archive.
    let (status, fault) = curl.import(&dir.join("repository/other/file.lua"), "");
    assert_eq!(status, 400);
    assert_eq!(fault["code"].as_str(), Some("NOT_AN_ARCHIVE"));
}

/// Without a rockspec, the name comes from the query or the file name, or is guessed. This
/// archive is also larger than a gRPC message may be by default.
fn assert_name_is_found_without_rockspec(cluster: &Cluster, curl: &Curl<'_>, dir: &Path) {
    let mut bare_plugin = plugin_files();
    bare_plugin.push(("spec/data".into(), vec![0; 5 << 20]));
    let bare_plugin = write_zip(dir, "kong-plugin-named-1.0.0.zip", &bare_plugin);
    assert_eq!(
        import_and_compare(cluster, curl, &bare_plugin)["plugin"],
        "named"
    );
    assert!(has_warning(
        &curl.import(&bare_plugin, "").1,
        "the name x was guessed"
    ));

    let named_release = curl.import(&bare_plugin, "?plugin=chosen&version=7.0").1;
    assert_eq!(named_release["plugin"].as_str(), Some("chosen"));
    assert_eq!(named_release["version"].as_str(), Some("7.0"));
}

/// A built rock has its files in place, so a rockspec that needs Lua only causes a warning.
fn assert_built_rock_needs_no_lua(cluster: &Cluster, curl: &Curl<'_>, dir: &Path) {
    let mut built_files = TestRock::plugin("x", "2.0.0-1", &[], None).files;
    built_files.extend(
        ["kong/plugins/x/renamed.lua", "helper.lua"].map(|path| (path.into(), b"return 1".into())),
    );
    for (path, _) in &mut built_files {
        path.insert_str(0, "lua/");
    }

    built_files.extend([
        (ROCKSPEC_FILE.into(), computed_rockspec().into_bytes()),
        ("rock_manifest".into(), b"rock_manifest = {}".into()),
    ]);
    assert!(has_warning(
        &import_and_compare(
            cluster,
            curl,
            &write_zip(dir, "built.all.rock", &built_files)
        ),
        "needs Lua to evaluate line 2"
    ));
}

/// Sources are rejected if their rockspec needs Lua, is ambiguous, or exceeds a limit.
fn assert_complex_rockspecs_are_rejected(curl: &Curl<'_>, dir: &Path) {
    for rockspec in [
        computed_rockspec(),
        format!("{ROCKSPEC} build.modules.more = 'other/file.lua'"),
        format!("{ROCKSPEC} if true then build = {{}} end"),
        ROCKSPEC.replace("renamed", "\\x72enamed"),
        ROCKSPEC.replace("  helper =", "  helper = 'src/schema.lua', helper ="),
        format!("local a = 'a' {} {ROCKSPEC}", "a = a .. a ".repeat(64)),
        format!("local a = {{}} {} {ROCKSPEC}", "a = {a} ".repeat(10_000)),
        format!("local a = {}", "{".repeat(100_000)),
    ] {
        let (status, fault) = curl.import(&write_zip(dir, "unread.zip", &sources(&rockspec)), "");
        assert_eq!(status, 400, "{rockspec:.900}: {fault}");
        assert_eq!(
            fault["code"].as_str(),
            Some("ROCKSPEC_UNREAD"),
            "{rockspec:.900}: {fault}"
        );
    }
}
