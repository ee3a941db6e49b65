//! Lock files, which pin each rock to a checksum, and bundles, which hold locked rocks for offline
//! use. Also rockspecs whose sources kctl must fetch from an archive or from git.
//!
//! A [`Home`] is a working directory whose rocks server is the folder `server`. Its
//! `packed_versions` runs `kctl plugin pack`, and returns `PLUGIN_VERSION, MODULE VERSION, …`. The
//! usual test plugin, `guard`, needs the library `middle`, which needs `bottom`.

use kctl_package::rock::{md5, write_source_rock};
use kctl_protocol::digest::Digest;
use kctl_tests::output::assert_contains;
use kctl_tests::rocks::{TestRock, WebServer, publish, write_files};

use super::{
    GUARD_VERSIONS, Home, assert_fails_with, bottom_library, guard_plugin, guard_with_libraries,
    middle_library,
};

#[test]
fn a_lock_reproduces_the_same_rocks_or_the_error_names_the_lock() {
    let home = Home::with_rocks(&guard_with_libraries());
    let server = home.path("server");
    let digest = Digest::of(&std::fs::read(server.join("bottom-0.3-1.src.rock")).unwrap()).hex();

    // The first run writes the lock, and prints a row for each rock.
    let first = home.kctl_plugin("pack kong-plugin-guard --lock my.lock");
    let row = first
        .stderr
        .lines()
        .find(|line| line.contains(&digest))
        .unwrap()
        .split_whitespace();
    assert_eq!(
        Vec::from_iter(row),
        [
            "bottom",
            "0.3-1",
            &format!("file://{}", server.display()),
            "MIT",
            &digest
        ]
    );

    // Newer rocks are used only without the lock.
    TestRock::library("middle", "2.2-1", &[]).publish(&server);
    TestRock::plugin("guard", "1.1.0-1", &["middle"], None).publish(&server);
    assert_eq!(
        home.packed_versions("kong-plugin-guard"),
        "1.1.0, middle 2.2-1"
    );

    // Without a configured server, kctl uses the one in the lock.
    home.configure("");
    assert_eq!(
        home.packed_versions("kong-plugin-guard --lock my.lock"),
        GUARD_VERSIONS
    );

    // Another request, or other bytes on the server, fail and leave the lock unchanged.
    let lock = std::fs::read(home.path("my.lock")).unwrap();
    for line in [
        "kong-plugin-guard 1.1.0",
        "other",
        "kong-plugin-guard --provided bottom",
    ] {
        assert_fails_with(
            &home.kctl_plugin(&format!("pack {line} --lock my.lock")),
            &["LOCK_MISMATCH", "my.lock"],
        );
    }

    TestRock::library("bottom", "0.3-1", &["lua"]).publish(&server);
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard --lock my.lock"),
        &["SHA256_MISMATCH", "my.lock", &digest],
    );
    assert_eq!(std::fs::read(home.path("my.lock")).unwrap(), lock);
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard --lock config.toml"),
        &["config.toml cannot be read"],
    );
}

#[test]
fn a_lock_or_bundle_is_valid_for_the_arguments_that_wrote_it() {
    let home = Home::with_rocks(&guard_with_libraries());
    let guard = guard_plugin();
    TestRock::library("penlight", "1.14.0-1", &[]).publish(&home.path("server"));
    write_files(
        &home.path("local"),
        &[guard.files.clone(), vec![guard.rockspec()]].concat(),
    );

    assert_fails_with(
        &home.kctl_plugin("pack ./absent --lock a.lock"),
        &["SOURCE_UNREADABLE"],
    );

    // Kong ships `penlight`, so it is not packed. The bundle and the lock must still be valid.
    home.kctl_plugin("bundle kong-plugin-guard penlight --file x.tar --lock a.lock")
        .ok();
    assert_eq!(home.packed_versions("x.tar"), GUARD_VERSIONS);
    assert_eq!(
        home.packed_versions("kong-plugin-guard penlight --lock a.lock"),
        GUARD_VERSIONS
    );

    // The first run writes the lock, and the second one checks it.
    home.configure("");
    for _ in 0..2 {
        assert_eq!(home.packed_versions("local --lock b.lock"), "1.0.0");
    }
}

#[test]
fn a_rockspec_is_followed_to_an_archive() {
    let home = Home::with_rocks(&[middle_library(), bottom_library()]);
    let web = WebServer::start(&home.path("server"), None);
    let mut guard = guard_plugin();
    let archive = write_source_rock(&guard.sources()).unwrap();
    publish(&home.path("server"), "v1.zip", &archive);

    // Writes the rockspec with these `source` fields to `server` and `downloads`. Returns its file
    // name.
    let mut publish_with_source = |source: String| {
        guard.source = source;
        let (file, text) = guard.rockspec();
        write_files(&home.path("downloads"), &[guard.rockspec()]);
        publish(&home.path("server"), &file, &text);
        file
    };

    // A wrong checksum is rejected, and so is a remote rockspec that names a local file.
    publish_with_source(format!(
        "url = '{}/v1.zip', md5 = '{}'",
        web.url,
        md5(b"other")
    ));
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &["SHA256_MISMATCH", "MD5"],
    );

    publish_with_source(format!(
        "url = 'file://{}'",
        home.path("server/v1.zip").display()
    ));
    assert_fails_with(
        &home.kctl_plugin(&format!(
            "pack kong-plugin-guard --rocks-server {}",
            web.url
        )),
        &["is a local file"],
    );

    // A URL that leads to a web page, or to any other file than an archive, is rejected.
    let file = publish_with_source(format!("url = '{}/login'", web.url));
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &[
            &file,
            "source.url",
            "web page",
            &format!("git+{}/login", web.url),
        ],
    );

    publish_with_source(format!("url = '{}/manifest-5.1.json'", web.url));
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &["NOT_AN_ARCHIVE", &file, "source.url"],
    );

    // A downloaded rockspec uses its URL, not the unrelated sources that lie beside it.
    let file = publish_with_source(format!("url = '{}/v1.zip'", web.url));
    let unrelated_plugin = TestRock::plugin("guard", "0.1-1", &[], None);
    write_files(
        &home.path("downloads/other-project"),
        &unrelated_plugin.files,
    );
    assert_eq!(
        home.packed_versions(&format!("downloads/{file}")),
        GUARD_VERSIONS
    );
    assert_contains(
        &home.kctl_plugin(&format!("pack downloads/{file}")).stderr,
        "/v1.zip",
    );
    assert_eq!(
        home.packed_versions(&format!("{}/{file}", web.url)),
        GUARD_VERSIONS
    );
    assert_eq!(
        home.packed_versions("kong-plugin-guard --lock my.lock"),
        GUARD_VERSIONS
    );

    // The lock covers the archive too.
    publish(&home.path("server"), "v1.zip", &[archive, vec![0]].concat());
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard --lock my.lock"),
        &["SHA256_MISMATCH", "v1.zip", "my.lock"],
    );
}

#[test]
fn a_lock_keeps_the_commit_of_a_tag_and_a_bundle_needs_no_server() {
    let home = Home::with_rocks(&[guard_plugin(), middle_library()]);
    if !home.has_program("git") || !home.has_program("luarocks") {
        return;
    }

    // The library `bottom` comes from the tag `v1` of a git repository.
    let commit = |version: &str| {
        write_files(
            &home.path("bottom"),
            &TestRock::library("bottom", version, &[]).files,
        );
        for line in [
            "init",
            "add .",
            "-c user.name=a -c user.email=a@b commit -m a",
            "tag -f v1",
        ] {
            home.run("git", &format!("-C bottom {line}")).ok();
        }
    };
    commit("0.3-1");
    let source = format!(
        "url = 'git+file://{}', tag = 'v1'",
        home.path("bottom").display()
    );
    let (file, text) = TestRock {
        source,
        ..bottom_library()
    }
    .rockspec();
    publish(&home.path("server"), &file, &text);

    // Lock the rock, then move its tag.
    assert_eq!(
        home.packed_versions("kong-plugin-guard --lock my.lock"),
        GUARD_VERSIONS
    );

    commit("moved");
    assert_eq!(
        home.packed_versions("kong-plugin-guard"),
        "1.0.0, bottom moved, middle 2.1-1"
    );

    // Bundles of one lock are reproducible.
    for file in ["a.tar", "b.tar", "c.tar.gz"] {
        home.kctl_plugin(&format!(
            "bundle kong-plugin-guard 1.0.0 --lock my.lock --file {file}"
        ))
        .ok();
    }
    let bundle = std::fs::read(home.path("a.tar")).unwrap();
    assert_eq!(bundle, std::fs::read(home.path("b.tar")).unwrap());

    // Without the server and the repository, kctl and LuaRocks both install from the bundle.
    for name in ["server", "bottom"] {
        std::fs::remove_dir_all(home.path(name)).unwrap();
    }
    assert_eq!(home.packed_versions("a.tar"), GUARD_VERSIONS);
    assert_eq!(
        home.packed_versions("c.tar.gz --lock my.lock"),
        GUARD_VERSIONS
    );

    home.run("tar", "-xf a.tar --one-top-level=unpacked").ok();
    let install = format!(
        "install kong-plugin-guard --tree tree --only-server {}",
        home.path("unpacked").display()
    );
    home.run("luarocks", &install).ok();
    let rock_list = home.run("luarocks", "list --porcelain --tree tree").ok();
    assert_eq!(rock_list.lines().count(), 3, "{rock_list}");

    // A changed rock in a bundle is detected.
    TestRock::library("middle", "2.1-1", &[]).publish(&home.path("unpacked"));
    home.run("tar", "-cf changed.tar -C unpacked .").ok();
    assert_fails_with(
        &home.kctl_plugin("pack changed.tar"),
        &["SHA256_MISMATCH", "the lock in changed.tar"],
    );
}
