//! A member packs an archive into the release that kctl would make of it, or rejects it.

use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_package::rock::source_rock;
use kctl_tests::cluster::Cluster;
use kctl_tests::rocks::{Files, TestRock, write_files};
use serde_json::Value;

use super::rest::Curl;

/// It renames a file and adds a module, so a packer that ignored it would get another digest.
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

/// The sources of the plugin x, laid out as [`ROCKSPEC`] says.
fn sources(rockspec: &str) -> Files {
    let plugin = TestRock::plugin("x", "2.0.0-1", &[], None)
        .files
        .into_iter();
    let mut files: Files = plugin
        .map(|(path, bytes)| (path.replace("kong/plugins/x", "src"), bytes))
        .collect();
    files.push(("other/file.lua".into(), b"return 1".into()));
    files.push(("kong-plugin-x-2.0.0-1.rockspec".into(), rockspec.into()));
    files
}

fn zip(dir: &Path, name: &str, files: &Files) -> PathBuf {
    std::fs::write(dir.join(name), source_rock(files).unwrap()).unwrap();
    dir.join(name)
}

fn tar_gz(dir: &Path, name: &str, files: &Files) -> PathBuf {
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

#[test]
fn an_import_gives_the_digest_of_kctl_or_an_error() {
    let cluster = Cluster::start(1, 1);
    let curl = Curl::new(&cluster, &cluster.leader(), Some("operator"));
    let dir = cluster.temp();
    let same_as_kctl = |file: &Path| {
        let (status, imported) = curl.import(
            file,
            &format!("?filename={}", file.file_name().unwrap().display()),
        );
        assert_eq!(status, 200, "{file:?}: {imported}");
        let file = file.to_str().unwrap();
        let rock = dir.join("packed.rock");
        let packed = cluster.json(&[
            "plugin",
            "pack",
            file,
            "--no-lint",
            "--file",
            rock.to_str().unwrap(),
        ]);
        for field in ["plugin", "version", "digest"] {
            assert_eq!(imported[field], packed[field], "{file}");
        }
        imported
    };
    let warns = |imported: &Value, words: &str| imported["warnings"].to_string().contains(words);

    let imported = same_as_kctl(&tar_gz(dir, "repository", &sources(ROCKSPEC)));
    assert_eq!(imported["version"], "2.0.0");
    assert!(warns(&imported, "not linted"), "{imported}");
    assert!(
        warns(&imported, "not packed: lua-resty-thing ~> 1"),
        "{imported}"
    );
    assert!(!warns(&imported, "lua >= 5.1"), "{imported}");
    assert_eq!(
        same_as_kctl(&zip(dir, "repository.zip", &sources(ROCKSPEC)))["stored"],
        false
    );
    same_as_kctl(&TestRock::plugin("source", "1.0.0-1", &[], None).publish(&dir.join("server")));

    // Larger than a gRPC message may be by default.
    let mut bare = sources("")[..2].to_vec();
    bare.push(("spec/data".into(), vec![0; 5 << 20]));
    let bare = zip(dir, "kong-plugin-named-1.0.0.zip", &bare);
    assert_eq!(same_as_kctl(&bare)["plugin"], "named");
    assert!(warns(&curl.import(&bare, "").1, "the name x was guessed"));
    let chosen = curl.import(&bare, "?plugin=chosen&version=7.0").1;
    assert_eq!(
        (chosen["plugin"].as_str(), chosen["version"].as_str()),
        (Some("chosen"), Some("7.0"))
    );

    let computed = ROCKSPEC.replace("\"x\"", "(\"X\"):lower()");
    let mut built = TestRock::plugin("x", "2.0.0-1", &[], None).files;
    built.extend(
        ["kong/plugins/x/renamed.lua", "helper.lua"].map(|path| (path.into(), b"return 1".into())),
    );
    built
        .iter_mut()
        .for_each(|(path, _)| path.insert_str(0, "lua/"));
    built.extend([
        sources(&computed).remove(3),
        ("rock_manifest".into(), b"rock_manifest = {}".into()),
    ]);
    assert!(warns(
        &same_as_kctl(&zip(dir, "built.all.rock", &built)),
        "needs Lua to evaluate line 2"
    ));

    for rockspec in [
        computed,
        format!("{ROCKSPEC} build.modules.more = 'other/file.lua'"),
        format!("{ROCKSPEC} if true then build = {{}} end"),
        ROCKSPEC.replace("renamed", "\\x72enamed"),
        ROCKSPEC.replace("  helper =", "  helper = 'src/schema.lua', helper ="),
        format!("local a = 'a' {} {ROCKSPEC}", "a = a .. a ".repeat(64)),
        format!("local a = {{}} {} {ROCKSPEC}", "a = {a} ".repeat(10_000)),
        format!("local a = {}", "{".repeat(100_000)),
    ] {
        let (status, fault) = curl.import(&zip(dir, "unread.zip", &sources(&rockspec)), "");
        assert_eq!(
            (status, fault["code"].as_str()),
            (400, Some("ROCKSPEC_UNREAD")),
            "{rockspec:.900}: {fault}"
        );
    }
    let (status, fault) = curl.import(&dir.join("repository/other/file.lua"), "");
    assert_eq!(
        (status, fault["code"].as_str()),
        (400, Some("NOT_AN_ARCHIVE"))
    );
}
