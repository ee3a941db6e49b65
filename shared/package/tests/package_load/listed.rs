//! A rockspec that lists a plugin's handler decides the plugin's name, files and version, whichever
//! path is given.
//!
//! Each test writes a repository with a plugin, usually `mark`. A file is a pair of path and text.

use std::os::unix::fs::symlink;
use std::path::Path;

use kctl_package::{LoadOptions, Package, load};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::fixtures::{Lua, plugins_in, write_tree};

/// Makes [`handler`] leave out its field `VERSION`.
const NO_VERSION: &str = "";

/// The code of a handler with this version.
fn handler(version: &str) -> String {
    let version = if version.is_empty() {
        String::new()
    } else {
        format!(", VERSION = '{version}'")
    };
    format!("return {{ PRIORITY = 7{version} }}\n")
}

/// The file name and text of a rockspec. `stem` is `NAME-VERSION`, and `build` is a Lua table.
fn spec(stem: &str, build: &str) -> (String, String) {
    let (package, version) = stem.rsplit_once('-').unwrap();
    let head =
        format!("package = '{package}' version = '{version}-1' source = {{ url = 'git://x' }}");
    (
        format!("{stem}-1.rockspec"),
        format!("{head}\nbuild = {build}\n"),
    )
}

/// A rockspec that lists handler and schema of `plugin` in `folder`.
fn rockspec_listing(stem: &str, plugin: &str, folder: &str) -> (String, String) {
    let module = |part: &str| format!("['kong.plugins.{plugin}.{part}'] = '{folder}/{part}.lua'");
    spec(
        stem,
        &format!(
            "{{ type = 'builtin', modules = {{ {}, {} }} }}",
            module("handler"),
            module("schema")
        ),
    )
}

/// Handler and schema in a folder.
fn plugin(folder: &str, version: &str) -> [(String, String); 2] {
    let schema = "return { name = 'any', fields = {} }".to_owned();
    [
        (format!("{folder}/handler.lua"), handler(version)),
        (format!("{folder}/schema.lua"), schema),
    ]
}

fn write(root: &Path, files: impl IntoIterator<Item = (String, String)>) {
    write_tree(
        root,
        &files
            .into_iter()
            .map(|(path, text)| (path, text.into_bytes()))
            .collect::<Vec<_>>(),
    );
}

fn in_folder(folder: &str, (name, text): (String, String)) -> (String, String) {
    (format!("{folder}/{name}"), text)
}

fn read(path: &Path) -> Result<Package, Fault> {
    load(path, &LoadOptions::default(), &Lua)
}

/// `NAME VERSION`, or the code of the error.
fn load_summary(path: &Path) -> String {
    read(path).map_or_else(
        |e| e.code.to_string(),
        |p| format!("{} {}", p.plugin, p.version),
    )
}

#[test]
fn a_rockspec_decides_the_files() {
    // The ways to list the files in `src`. The last omits the schema, which is packed anyway.
    for build in [
        "{ modules = { ['kong.plugins.mark.handler'] = 'src/handler.lua', \
         ['kong.plugins.mark.schema'] = 'src/schema.lua' } }",
        "{ modules = { ['kong.plugins.mark.handler'] = { 'src/handler.lua' }, \
         ['kong.plugins.mark.schema'] = { sources = 'src/schema.lua' } } }",
        "{ type = 'none', install = { lua = { ['kong.plugins.mark.handler'] = 'src/handler.lua', \
         ['kong.plugins.mark.schema'] = './src/schema.lua' } } }",
        "{ modules = { ['kong.plugins.mark.handler'] = 'src/handler.lua' } }",
    ] {
        let dir = tempfile::tempdir().unwrap();
        // The versions tell the two copies apart.
        write(dir.path(), plugin("kong/plugins/mark", "1.0.0"));
        write(dir.path(), plugin("src", "2.0.0"));
        let (name, text) = spec("mark-2.0.0", build);
        write(dir.path(), [(name.clone(), text)]);
        for source in [dir.path().to_owned(), dir.path().join(name)] {
            assert_eq!(load_summary(&source), "mark 2.0.0", "{build}");
            assert_eq!(read(&source).unwrap().files.len(), 2, "{build}");
        }
    }
}

#[test]
fn a_rockspec_decides_the_name() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), plugin("kong/plugins/mark", "0.3.0"));
    write(
        dir.path(),
        [
            ("kong/plugins/mark/more/data.json".into(), "{}".into()),
            ("acme/util.lua".into(), String::new()),
        ],
    );
    write(
        dir.path(),
        [(
            "kong/plugins/mark/access.lua".into(),
            "require 'acme.util'".into(),
        )],
    );
    write(
        dir.path(),
        [rockspec_listing(
            "acme-mark-0.3.0",
            "acme-mark",
            "kong/plugins/mark",
        )],
    );

    // The whole folder is packed under the rockspec's name, with `acme.util` as an extra module.
    let package = read(dir.path()).unwrap();
    assert_eq!(package.plugin.as_str(), "acme-mark");
    assert_eq!(package.files.len(), 4);
    assert_eq!(package.extras.len(), 1);

    // The directory's own name can still be requested.
    let named = LoadOptions {
        name: Some("mark".parse().unwrap()),
        ..Default::default()
    };
    assert_eq!(
        load(dir.path(), &named, &Lua).unwrap().plugin.as_str(),
        "mark"
    );
    let without_rockspec = LoadOptions {
        ignore_rockspec: true,
        ..Default::default()
    };
    assert_eq!(
        load(dir.path(), &without_rockspec, &Lua)
            .unwrap()
            .plugin
            .as_str(),
        "mark"
    );
}

#[test]
fn a_given_rockspec_selects_its_own_plugin() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    // Two plugins, each with a current rockspec and an older one in a folder.
    for name in ["mark", "audit"] {
        write(root, plugin(&format!("kong/plugins/{name}"), "0.3.0"));
        let folder = format!("kong/plugins/{name}");
        write(
            root,
            [rockspec_listing(&format!("{name}-1.0.0"), name, &folder)],
        );
        write(
            root,
            [in_folder(
                "packaging/rockspecs",
                rockspec_listing(&format!("{name}-0.9.0"), name, &folder),
            )],
        );
    }

    assert_eq!(load_summary(root), "MULTIPLE_PLUGINS");
    assert_eq!(
        load_summary(&root.join("mark-1.0.0-1.rockspec")),
        "mark 1.0.0"
    );
    assert_eq!(
        load_summary(&root.join("audit-1.0.0-1.rockspec")),
        "audit 1.0.0"
    );
    assert_eq!(
        load_summary(&root.join("packaging/rockspecs/mark-0.9.0-1.rockspec")),
        "mark 0.9.0"
    );

    // A given rockspec without a plugin does not fall back on the other plugins.
    write(
        root,
        [spec(
            "library-1.0.0",
            "{ modules = { library = 'library.lua' } }",
        )],
    );
    write(root, [rockspec_listing("gone-1.0.0", "gone", "src")]);
    assert_eq!(
        load_summary(&root.join("library-1.0.0-1.rockspec")),
        "NO_PLUGIN_FOUND"
    );
    assert_eq!(
        load_summary(&root.join("gone-1.0.0-1.rockspec")),
        "ROCKSPEC_MODULE_MISSING"
    );
}

#[test]
fn modules_are_found_if_a_rockspec_lists_none() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), plugin("kong/plugins/mark", "1.0.0"));
    write(dir.path(), plugin("src/kong/plugins/mark", "2.0.0"));
    let (name, text) = spec("mark-2.0.0", "{ type = 'builtin' }");
    let file = format!("rockspecs/{name}");
    write(
        dir.path(),
        [(file.clone(), format!("rockspec_format = '3.0'\n{text}"))],
    );
    // Format 3.0 searches for modules below `src`, so that copy of the plugin is packed.
    assert_eq!(load_summary(dir.path()), "mark 2.0.0");
    assert_eq!(load_summary(&dir.path().join(file)), "mark 2.0.0");
}

#[test]
fn the_version_is_that_of_the_plugins_own_rockspec_for_every_path() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["mark", "audit"] {
        let folder = format!("kong/plugins/{name}");
        write(dir.path(), plugin(&format!("{name}/{folder}"), NO_VERSION));
        write(
            dir.path(),
            [in_folder(
                name,
                rockspec_listing(&format!("{name}-1.4.0"), name, &folder),
            )],
        );
        write(
            dir.path(),
            [in_folder(
                name,
                rockspec_listing(&format!("{name}-1.3.0"), name, &folder),
            )],
        );
    }

    let named = LoadOptions {
        name: Some("mark".parse().unwrap()),
        ..Default::default()
    };
    assert_eq!(load(dir.path(), &named, &Lua).unwrap().version, "1.4.0");
    for below in [
        "mark",
        "mark/kong",
        "mark/kong/plugins",
        "mark/kong/plugins/mark",
    ] {
        assert_eq!(
            load_summary(&dir.path().join(below)),
            "mark 1.4.0",
            "{below}"
        );
    }
}

#[test]
fn a_rockspec_above_a_folder_of_sources_decides_the_name() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), plugin("src", NO_VERSION));
    write(
        dir.path(),
        [rockspec_listing("acme-mark-1.4.0", "acme-mark", "src")],
    );
    assert_eq!(load_summary(&dir.path().join("src")), "acme-mark 1.4.0");
}

#[test]
fn rockspecs_of_others_do_not_decide_the_version() {
    let library = || spec("tally-7.2.0", "{ modules = { tally = 'lib/tally.lua' } }");
    for (case, foreign_rockspec) in [
        ("vendored", in_folder("vendor", library())),
        ("at the root", library()),
        (
            "another plugin's",
            in_folder("other", rockspec_listing("other-7.2.0", "other", "src")),
        ),
        (
            "open, but elsewhere",
            in_folder("other", spec("tally-7.2.0", "{}")),
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), plugin("ours/kong/plugins/mark", NO_VERSION));
        write(dir.path(), [foreign_rockspec]);
        let version = read(dir.path()).unwrap().version;
        // A plugin without any version gets `0.0.0-DIGEST`.
        assert!(version.starts_with("0.0.0-"), "{case}: {version}");
    }
}

/// Developers often raise only one of the two versions.
#[test]
fn the_newer_version_of_handler_and_rockspec_counts_unless_the_rockspec_is_given() {
    for (handler, rockspec, expected_version) in [
        ("0.0.1", "1.0.2", "1.0.2"),
        ("1.1.0", "1.0.2", "1.1.0"),
        ("1.0.2", "1.0.2", "1.0.2"),
        ("1.1.0", "scm", "1.1.0"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), plugin("kong/plugins/mark", handler));
        let (name, text) =
            rockspec_listing(&format!("mark-{rockspec}"), "mark", "kong/plugins/mark");
        write(dir.path(), [(name.clone(), text)]);
        assert_eq!(load_summary(dir.path()), format!("mark {expected_version}"));

        // A rockspec that is given as the path decides, unless it has the development version.
        let version_if_given = if rockspec == "scm" { handler } else { rockspec };
        assert_eq!(
            load_summary(&dir.path().join(name)),
            format!("mark {version_if_given}")
        );
    }
}

#[test]
fn a_folder_of_plugins_may_mix_layouts() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    write(root, plugin("plugins/trace/kong/plugins/trace", "1.0.0"));
    write(root, plugin("plugins/audit", "1.0.0"));
    write(root, plugin("plugins/kong-plugin-quota/src", "1.0.0"));
    write(root, plugin("plugins/mark/lua", "1.0.0"));
    write(
        root,
        [in_folder(
            "plugins/mark",
            rockspec_listing("mark-1.0.0", "acme-mark", "lua"),
        )],
    );
    let names = ["acme-mark", "audit", "quota", "trace"];
    assert_eq!(plugins_in(root), names);
    for name in names {
        let options = LoadOptions {
            name: Some(name.parse().unwrap()),
            ..Default::default()
        };
        let package = load(root, &options, &Lua).unwrap();
        assert_eq!(package.plugin.as_str(), name);
        assert_eq!(package.files.len(), 2);
        assert_eq!(package.left_out, [""; 0], "{name}");
    }
}

#[test]
fn examples_copies_and_parts_do_not_count_as_plugins() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    write(root, plugin("kong/plugins/mark", "1.0.0"));
    for other in ["examples/hello", "mark", "src", "kong/plugins/mark/sub"] {
        write(root, plugin(other, "1.0.0"));
    }
    // Beside another plugin, a folder needs both a handler and a schema.
    write(
        root,
        [
            ("web/handler.lua".into(), String::new()),
            ("tables/schema.lua".into(), String::new()),
        ],
    );
    symlink("kong/plugins/mark", root.join("latest")).unwrap();
    assert_eq!(load_summary(root), "mark 1.0.0");
}

#[test]
fn links_that_stay_inside_are_followed() {
    // The layout of a mounted Kubernetes ConfigMap.
    let dir = tempfile::tempdir().unwrap();
    let mounted = dir.path().join("mark");
    write(&mounted, plugin("..2026_01_02_03_04_05.678", "1.0.0"));
    write(
        &mounted,
        [("..2026_01_02_03_04_05.678/sub/x.lua".into(), String::new())],
    );
    symlink("..2026_01_02_03_04_05.678", mounted.join("..data")).unwrap();
    for name in ["handler.lua", "schema.lua", "sub"] {
        symlink(format!("..data/{name}"), mounted.join(name)).unwrap();
    }
    let package = read(&mounted).unwrap();
    // The name comes from the schema.
    assert_eq!(package.plugin.as_str(), "any");
    assert_eq!(package.files.len(), 3);
    assert_eq!(read(dir.path()).unwrap().digest(), package.digest());

    // A link from where Kong looks to the directory where the sources are developed.
    let repository = tempfile::tempdir().unwrap();
    write(repository.path(), plugin("src", "1.0.0"));
    std::fs::create_dir_all(repository.path().join("kong/plugins")).unwrap();
    symlink("../../src", repository.path().join("kong/plugins/mark")).unwrap();
    assert_eq!(load_summary(repository.path()), "mark 1.0.0");

    // A link that leaves the directory is rejected.
    symlink("/etc/hostname", mounted.join("out.lua")).unwrap();
    let error = read(&mounted).unwrap_err();
    assert_eq!(error.code, Code::LINK_NOT_ALLOWED);
    assert!(error.message.contains("out.lua"), "{error}");
    assert!(error.message.contains("/etc/hostname"), "{error}");
}

#[test]
fn a_raised_revision_is_part_of_the_version() {
    for (in_handler, in_rockspec, expected) in [
        ("2.1.0", "2.1.0-1", "mark 2.1.0"),
        ("2.1.0", "2.1.0-3", "mark 2.1.0-3"),
        ("2.1.0", "2.1-3", "mark 2.1.0-3"),
        ("2.1.0-1", "2.1.0-3", "mark 2.1.0-3"),
        (NO_VERSION, "2.1.0-3", "mark 2.1.0-3"),
        ("2.2.0", "2.1.0-3", "mark 2.2.0"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (name, text) = rockspec_listing("mark-9", "mark", "src");
        let rockspec = [name, text].map(|part| part.replace("9-1", in_rockspec));
        write(dir.path(), [rockspec.into()]);
        write(dir.path(), plugin("src", in_handler));
        assert_eq!(load_summary(dir.path()), expected);
        assert_eq!(load_summary(&dir.path().join("src")), expected);

        let rock = dir.path().join("packed.rock");
        let bytes = kctl_package::rock::write_rock(&read(dir.path()).unwrap()).unwrap();
        std::fs::write(&rock, bytes).unwrap();
        assert_eq!(load_summary(&rock), expected);
    }
}

#[test]
fn a_link_to_lua_that_the_rockspec_does_not_need_is_ignored() {
    let outside = tempfile::tempdir().unwrap();
    write(outside.path(), plugin("other", "1.0.0"));
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), plugin("src", "1.0.0"));
    write(dir.path(), [rockspec_listing("mark-1.0.0", "mark", "src")]);
    symlink(outside.path(), dir.path().join("src/for-the-editor")).unwrap();
    assert_eq!(load_summary(dir.path()), "mark 1.0.0");
}
