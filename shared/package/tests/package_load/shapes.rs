//! Valid plugins in every form of archive and directory: which files, name and version each gives.
//!
//! A *bare* plugin is one outside any `kong/plugins`. `w/` is an archive's wrapping directory.

use std::fs;

use kctl_package::{LoadOptions, Package, hash_tree, load};
use kctl_protocol::codes::Code;

use crate::fixtures::{HANDLER, Lua, Member, SCHEMA, Tar, load_bytes, probe, write_tree, zip};

const ROCKSPEC: &str = r#"
    local plugin_name = "probe"
    package = "kong-plugin-" .. plugin_name
    version = "2.0.0-1"
    source = { url = "git://example.com/probe" }
    build = { type = "builtin", modules = {
      ["kong.plugins." .. plugin_name .. ".handler"] = "src/handler.lua",
      ["kong.plugins.probe.schema"] = "src/schema.lua",
      ["kong.plugins.probe.sub.x"] = "src/sub/x.lua",
    } }
"#;

/// A rockspec with only the mandatory fields.
fn minimal_rockspec(package: &str, version: &str) -> String {
    format!(
        "package = {package:?}\nversion = {version:?}\nsource = {{ url = \"git://x\" }}\n\
         build = {{}}\n"
    )
}

fn paths(package: &Package) -> Vec<&str> {
    package
        .files
        .iter()
        .map(|f| f.entry.path.as_str())
        .collect()
}

fn tar(files: &[(&str, &str)]) -> Vec<u8> {
    files
        .iter()
        .fold(Tar::default(), |t, (path, bytes)| {
            t.file(path.as_bytes(), bytes.as_bytes())
        })
        .tgz()
}

/// Every case has the plugin `probe` with the same three files.
#[test]
fn every_archive_layout_gives_the_same_release() {
    let tgz_below = |prefix: &str| Tar::of(&probe(prefix)).tgz();
    let rock = |prefix: &str, extra: Vec<Member>| {
        let files = probe(prefix);
        zip(&files
            .iter()
            .map(|(path, bytes)| Member::deflated(path.as_bytes(), bytes))
            .chain(extra)
            .collect::<Vec<_>>())
    };
    let spec = |dir: &str| {
        Member::stored(
            format!("{dir}kong-plugin-probe-2.0.0-1.rockspec").as_bytes(),
            ROCKSPEC.as_bytes(),
        )
    };
    let inner = Tar::of(&probe("kong-plugin-probe-2.0.0/kong/plugins/probe/")).tgz();
    let inner_src = Tar::of(&probe("w/src/")).tgz();

    // Description, file name, archive.
    let cases: Vec<(&str, &str, Vec<u8>)> = vec![
        (
            "the canonical tree",
            "x.tar.gz",
            tgz_below("kong/plugins/probe/"),
        ),
        (
            "not named as what it is",
            "x.zip",
            tgz_below("kong/plugins/probe/"),
        ),
        (
            "uncompressed",
            "x",
            Tar::of(&probe("kong/plugins/probe/")).end(),
        ),
        (
            "wrapped",
            "x.tgz",
            tgz_below("probe-1.0/kong/plugins/probe/"),
        ),
        (
            "below src",
            "x.tgz",
            tgz_below("probe-1.0/src/kong/plugins/probe/"),
        ),
        (
            "a LuaRocks tree",
            "x.tgz",
            tgz_below("w/share/lua/5.1/kong/plugins/probe/"),
        ),
        (
            "wrapped in `test`",
            "x.tgz",
            tgz_below("test/kong/plugins/probe/"),
        ),
        ("bare at the root", "x.tgz", tgz_below("")),
        ("bare and wrapped", "x.tgz", tgz_below("w/")),
        ("bare in `test`", "x.tgz", tgz_below("test/")),
        ("bare below src", "x.tgz", tgz_below("w/src/")),
        ("plain zip", "x.zip", rock("kong/plugins/probe/", vec![])),
        (
            "binary rock",
            "kong-plugin-probe-2.0.0-1.all.rock",
            rock("lua/kong/plugins/probe/", vec![spec("")]),
        ),
        (
            "source rock with sources",
            "p.src.rock",
            rock("w/src/", vec![spec(""), spec("w/")]),
        ),
        (
            "source rock with an archive",
            "p.src.rock",
            zip(&[spec(""), Member::stored(b"s.tar.gz", &inner)]),
        ),
        (
            "source rock, renamed modules",
            "p.src.rock",
            zip(&[spec(""), Member::stored(b"s.tar.gz", &inner_src)]),
        ),
        (
            "one archive in another",
            "x.tgz",
            Tar::default().file(b"s/p.zip", &rock("", vec![])).tgz(),
        ),
    ];

    let digest = load_bytes(
        "x.tgz",
        &tgz_below("kong/plugins/probe/"),
        &LoadOptions::default(),
    )
    .unwrap()
    .digest();
    for (case, file, bytes) in cases {
        let package = load_bytes(file, &bytes, &LoadOptions::default())
            .unwrap_or_else(|e| panic!("{case}: {}: {e}", e.code));
        // The handler says 1.2.0, the rockspec that lists it 2.0.0.
        let version = if case.contains("rock") {
            "2.0.0"
        } else {
            "1.2.0"
        };
        assert_eq!(package.plugin.as_str(), "probe", "{case}");
        assert_eq!(package.version, version, "{case}");
        assert_eq!(package.digest(), digest, "{case}: {:?}", paths(&package));
    }
}

#[test]
fn every_directory_around_the_plugin_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    write_tree(dir.path(), &probe("repo/kong/plugins/probe/"));
    write_tree(
        dir.path(),
        &[
            ("repo/spec/kong/plugins/dummy/handler.lua".into(), vec![]),
            ("repo/.git/kong/plugins/hidden/handler.lua".into(), vec![]),
            (
                "repo/lua_modules/share/lua/5.1/kong/plugins/dep/handler.lua".into(),
                vec![],
            ),
            ("repo/kong/plugins/probe/.luacheckrc".into(), vec![]),
            ("repo/kong/plugins/probe/data.json".into(), b"{}".to_vec()),
            ("repo/README.md".into(), vec![]),
        ],
    );
    let around = [
        "repo",
        "repo/kong",
        "repo/kong/plugins",
        "repo/kong/plugins/probe",
    ];
    let packages =
        around.map(|d| load(&dir.path().join(d), &LoadOptions::default(), &Lua).unwrap());
    for package in &packages {
        assert_eq!(
            paths(package),
            ["data.json", "handler.lua", "schema.lua", "sub/x.lua"]
        );
        assert_eq!(package.digest(), packages[0].digest());
    }
    let link = dir.path().join("link");
    std::os::unix::fs::symlink("repo", &link).unwrap();
    assert_eq!(
        load(&link, &LoadOptions::default(), &Lua).unwrap(),
        packages[0]
    );
}

#[test]
fn other_files_in_a_bare_directory_are_left_out_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("kong-plugin-probe");
    write_tree(&root, &probe(""));
    for (path, text) in [
        ("README.md", ""),
        ("LICENSE", ""),
        ("data.json", "{}"),
        ("spec/x_spec.lua", ""),
        (".luacheckrc", ""),
    ] {
        write_tree(&root, &[(path.into(), text.into())]);
    }
    let package = load(&root, &LoadOptions::default(), &Lua).unwrap();
    assert_eq!(package.plugin.as_str(), "probe");
    assert_eq!(paths(&package), ["handler.lua", "schema.lua", "sub/x.lua"]);
    assert_eq!(package.left_out, ["data.json"]);
}

#[test]
fn lua_outside_the_plugin_is_left_out_and_reported() {
    let mut files = probe("lua/kong/plugins/probe/");
    files.push(("lua/resty/probe.lua".into(), vec![]));
    let package = load_bytes("x.tgz", &Tar::of(&files).tgz(), &LoadOptions::default()).unwrap();
    assert_eq!(paths(&package), ["handler.lua", "schema.lua", "sub/x.lua"]);
    assert_eq!(package.left_out, ["lua/resty/probe.lua"]);
}

#[test]
fn plugins_that_kong_will_reject_are_packed() {
    for files in [
        &[("kong/plugins/probe/handler.lua", "return {")][..],
        &[("kong/plugins/probe/schema.lua", "return nil")],
        &[(
            "kong/plugins/probe/handler/init.lua",
            "return { VERSION = '1.2.3.4' }",
        )],
        &[("handler.lua", "")],
    ] {
        let options = LoadOptions {
            name: None,
            ..Default::default()
        };
        assert!(
            load_bytes("kong-plugin-probe.tgz", &tar(files), &options).is_ok(),
            "{files:?}"
        );
    }
}

#[test]
fn the_version_comes_from_options_then_handler_then_rockspec() {
    let unversioned_handler = "return { PRIORITY = 1 }";
    let handler = "kong/plugins/probe/handler.lua";
    let spec = "kong-plugin-probe-2.0.0-1.rockspec";
    let older = "kong-plugin-probe-1.0.0-1.rockspec";
    let new = minimal_rockspec("kong-plugin-probe", "2.0.0-1");
    let old = minimal_rockspec("kong-plugin-probe", "1.0.0-1");
    let dev = minimal_rockspec("probe", "scm-1");
    let load = |files: &[(&str, &str)], version: Option<&str>| {
        let options = LoadOptions {
            version: version.map(Into::into),
            ..Default::default()
        };
        load_bytes("x.tgz", &tar(files), &options).unwrap().version
    };

    // These rockspecs list no modules, so the handler's version takes precedence.
    assert_eq!(load(&[(handler, HANDLER), (spec, &new)], Some("9")), "9");
    assert_eq!(load(&[(handler, HANDLER), (spec, &new)], None), "1.2.0");
    assert_eq!(
        load(&[(handler, unversioned_handler), (spec, &new)], None),
        "2.0.0"
    );
    // The rockspec nearest to the root counts.
    let below = format!("rockspecs/{older}");
    assert_eq!(
        load(
            &[(handler, unversioned_handler), (spec, &new), (&below, &old)],
            None
        ),
        "2.0.0"
    );

    // Without one clear version, it is generated from the digest.
    for files in [
        vec![(handler, unversioned_handler)],
        vec![(handler, unversioned_handler), (spec, &new), (older, &old)],
        vec![
            (handler, unversioned_handler),
            ("probe-scm-1.rockspec", &dev),
        ],
        vec![(handler, "return { VERSION = 'not a version' }")],
    ] {
        let version = load(&files, None);
        assert_eq!(version.len(), "0.0.0-ab12cd34".len(), "{version}");
        assert!(version.starts_with("0.0.0-"), "{version}");
    }

    // A rock's file name is the last resort.
    let rock = zip(&[Member::stored(
        format!("lua/{handler}").as_bytes(),
        unversioned_handler.as_bytes(),
    )]);
    let version = load_bytes("probe-3.1-2.all.rock", &rock, &LoadOptions::default())
        .unwrap()
        .version;
    assert_eq!(version, "3.1-2");
}

#[test]
fn one_of_several_plugins_can_be_named() {
    let mut files = probe("kong/plugins/probe/");
    files.extend(probe("kong/plugins/other/"));
    let tgz = Tar::of(&files).tgz();
    let options = LoadOptions {
        name: Some("other".parse().unwrap()),
        ..Default::default()
    };
    let other = load_bytes("x.tgz", &tgz, &options).unwrap();
    assert_eq!(other.plugin.as_str(), "other");
    assert_eq!(other.files.len(), 3);
    assert_eq!(other.left_out.len(), 0);

    let error = load_bytes("x.tgz", &tgz, &LoadOptions::default()).unwrap_err();
    assert!(
        error.message.contains("\"other\", \"probe\""),
        "{}",
        error.message
    );
    // The same files under two names are two releases: their artifacts differ.
    let options = LoadOptions {
        name: Some("probe".parse().unwrap()),
        ..Default::default()
    };
    assert_ne!(
        load_bytes("x.tgz", &tgz, &options).unwrap().digest(),
        other.digest()
    );
}

#[test]
fn files_that_a_rockspec_lists_must_exist() {
    let spec = "kong-plugin-probe-2.0.0-1.rockspec";
    let files = [
        ("src/handler.lua", HANDLER),
        ("src/schema.lua", SCHEMA),
        (spec, ROCKSPEC),
    ];
    let error = load_bytes("x.tgz", &tar(&files), &LoadOptions::default()).unwrap_err();
    assert_eq!(error.code, Code::ROCKSPEC_MODULE_MISSING);
    assert!(error.message.contains("src/sub/x.lua"), "{}", error.message);
}

#[test]
fn libraries_need_allow_native() {
    let mut files = probe("kong/plugins/probe/");
    files.push(("kong/plugins/probe/fast.so".into(), b"\x7fELF".to_vec()));
    let options = LoadOptions {
        allow_native: true,
        ..Default::default()
    };
    let package = load_bytes("x.tgz", &Tar::of(&files).tgz(), &options).unwrap();
    assert_eq!(
        paths(&package),
        ["fast.so", "handler.lua", "schema.lua", "sub/x.lua"]
    );
    // The option applies to packing only, not to reading an artifact.
    assert_eq!(
        Package::from_artifact(&package.to_artifact())
            .unwrap()
            .digest(),
        package.digest()
    );
}

#[test]
fn a_placed_tree_has_the_digest_of_its_release() {
    let dir = tempfile::tempdir().unwrap();
    let package = load_bytes(
        "x.tgz",
        &Tar::of(&probe("kong/plugins/probe/")).tgz(),
        &LoadOptions::default(),
    )
    .unwrap();
    let root = dir.path().join("kong/plugins/probe");
    let files: Vec<_> = package
        .files
        .iter()
        .map(|f| (f.entry.path.clone(), f.bytes.clone()))
        .collect();
    write_tree(&root, &files);
    let (digest, entries) = hash_tree(&root, &package.plugin).unwrap();
    assert_eq!(digest, package.digest());
    assert!(entries.iter().eq(package.files.iter().map(|f| &f.entry)));

    // On disk, even a dotfile changes the digest.
    fs::write(root.join(".extra"), "").unwrap();
    assert_ne!(hash_tree(&root, &package.plugin).unwrap().0, digest);
}
