//! Kinds of servers, their credentials and their cache; `search`, `versions` and `push`.
//!
//! A [`Home`] is a working directory whose rocks server is the folder `server`. Its
//! `packed_versions` runs `kctl plugin pack`, and returns `PLUGIN_VERSION, MODULE VERSION, …`. The
//! usual test plugin, `guard`, needs the library `middle`, which needs `bottom`.

use kctl_tests::rocks::{TestRock, WebServer};

use super::{GUARD_VERSIONS, Home, assert_fails_with, bottom_library, guard_with_libraries};

fn guard(version: &str) -> TestRock {
    TestRock::plugin("guard", version, &[], None)
}

#[test]
fn a_name_means_the_newest_release_and_a_near_miss_is_only_suggested() {
    let home =
        Home::with_rocks(&["1.9.0-1", "1.10.0-1", "1.10.0-2", "2.0rc1-1", "scm-1"].map(guard));

    assert_eq!(home.packed_versions("kong-plugin-guard"), "1.10.0-2");
    assert_eq!(home.packed_versions("kong-plugin-guard 1.9.0"), "1.9.0");
    assert_eq!(home.packed_versions("Kong-Plugin-Guard@1.10.0-1"), "1.10.0");
    assert_eq!(home.packed_versions("kong-plugin-guard 2.0rc1"), "2.0rc1");

    assert_fails_with(
        &home.kctl_plugin("pack guard"),
        &["ROCK_NOT_FOUND", "did you mean kong-plugin-guard?"],
    );
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-gaurd"),
        &["did you mean kong-plugin-guard?"],
    );
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard 1.9"),
        &["ROCK_NOT_FOUND", "1.9.0-1"],
    );
    assert_fails_with(
        &home.kctl_plugin("pack ./kong-plugin-guard"),
        &["SOURCE_UNREADABLE"],
    );
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard.rock"),
        &["SOURCE_UNREADABLE"],
    );

    assert_eq!(
        home.kctl_plugin("search GUA -o name").ok(),
        "kong-plugin-guard\n"
    );
    let versions = home
        .kctl_plugin("versions kong-plugin-guard -o name")
        .ok()
        .replace("kong-plugin-guard@", "");
    assert_eq!(versions, "1.10.0-2\n1.10.0-1\n1.9.0-1\n2.0rc1-1\nscm-1\n");

    // A local directory with the same name takes precedence.
    let local = kctl_tests::plugins::working(&home.path(""), "guard", "0.1.0");
    std::fs::rename(local, home.path("kong-plugin-guard")).unwrap();
    assert_eq!(home.packed_versions("kong-plugin-guard"), "0.1.0");
}

#[test]
fn kctl_and_luarocks_read_each_others_servers() {
    let home = Home::with_rocks(&guard_with_libraries());
    if !home.has_program("luarocks") {
        return;
    }

    // kctl reads a manifest that LuaRocks wrote.
    let modern = TestRock::plugin("modern", "1.0-1", &["lua >= 5.3"], None);
    let (file, rockspec) = modern.rockspec();
    modern.publish(&home.path("server"));
    std::fs::write(home.path("server").join(file), rockspec).unwrap();
    std::fs::remove_file(home.path("server/manifest-5.1.json")).unwrap();
    home.run("luarocks-admin", "make_manifest server").ok();

    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-modern"),
        &["needs lua >= 5.3, but Kong 3.9 has lua 5.1"],
    );
    assert_eq!(
        home.packed_versions("kong-plugin-modern --provided lua"),
        "1.0"
    );

    // The first server decides the version, although its rock is not for Lua 5.1.
    TestRock::plugin("modern", "9.0-1", &[], None).publish(&home.path("public"));
    assert_eq!(
        home.packed_versions(
            "kong-plugin-modern --provided lua --rocks-server server --rocks-server public"
        ),
        "1.0"
    );

    // LuaRocks' manifest does not list this version, but kctl finds it by its exact name.
    guard("0.9.0-1").publish(&home.path("server"));
    assert_eq!(home.packed_versions("kong-plugin-guard@0.9.0-1"), "0.9.0");

    // LuaRocks reads a server that `kctl plugin push` wrote.
    home.kctl_plugin("push packed.rock --to new").ok();
    home.kctl_plugin("push packed.rock server/bottom-0.3-1.src.rock --to new")
        .ok();
    home.run(
        "luarocks",
        "install kong-plugin-guard --tree tree --only-server new",
    )
    .ok();
    assert_eq!(
        home.packed_versions("kong-plugin-guard bottom --rocks-server new"),
        "0.9.0, bottom 0.3-1"
    );

    // A push cannot replace a version with other content.
    home.kctl_plugin("pack kong-plugin-guard --as-version 0.9.0 --file other.rock")
        .ok();
    assert_fails_with(
        &home.kctl_plugin("push other.rock --to new"),
        &["VERSION_CONFLICT"],
    );
}

#[test]
fn a_password_goes_only_to_its_server() {
    let home = Home::with_rocks(&guard_with_libraries());
    // The header holds `me:secret` in Base64.
    let private = WebServer::start(&home.path("server"), Some("Basic bWU6c2VjcmV0"));
    let store = WebServer::start(&home.path("store"), None);

    // The private server redirects one rock to a store, which must not see the password.
    let rock = "bottom-0.3-1.src.rock";
    bottom_library().publish(&home.path("store"));
    std::fs::write(
        home.path(&format!("server/{rock}.redirect")),
        format!("{}/moved", store.url),
    )
    .unwrap();
    std::fs::write(home.path("store/moved.redirect"), format!("/{rock}")).unwrap();

    // A server that denies access is not skipped.
    home.configure(&format!("servers = ['{}', 'server']", private.url));
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &["answers 401", "[rocks.credentials]"],
    );

    // A password in the URL is rejected, and not printed.
    let in_url = home.kctl_plugin(&format!(
        "search x --rocks-server {}",
        private.url.replace("//", "//me:secret@")
    ));
    assert!(in_url.stderr.contains("ADDRESS_INVALID"), "{in_url:?}");
    assert!(!in_url.stderr.contains("secret"), "{in_url:?}");

    std::fs::write(home.path("password"), "me:secret\r\n").unwrap();
    home.configure(&format!(
        "servers = ['{0}']\ncredentials.'{0}' = 'password'",
        private.url
    ));
    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);

    let store_requests = store.take_requests();
    assert_eq!(store_requests.len(), 2);
    assert!(
        store_requests
            .iter()
            .all(|request| request.authorization.is_none())
    );
}

#[test]
fn a_cached_manifest_is_used_until_it_changes() {
    let home = Home::with_rocks(&[guard("1.0.0-1")]);
    let web = WebServer::start(&home.path("server"), None);
    let pack_newest =
        || home.packed_versions(&format!("kong-plugin-guard --rocks-server {}/", web.url));
    let manifest_status = || {
        let requests = web.take_requests();
        let request = requests.iter().find(|r| r.path == "manifest-5.1.json");
        request.unwrap().status
    };

    assert_eq!(pack_newest(), "1.0.0");
    assert_eq!(manifest_status(), 200);

    assert_eq!(pack_newest(), "1.0.0");
    assert_eq!(manifest_status(), 304);

    guard("1.1.0-1").publish(&home.path("server"));
    assert_eq!(pack_newest(), "1.1.0");
    assert_eq!(manifest_status(), 200);
}

#[test]
fn the_first_server_with_a_rock_decides_its_version_and_later_ones_are_mirrors() {
    let home = Home::with_rocks(&[guard("1.0.0-1")]);
    for version in ["1.0.0-1", "99.0-1"] {
        guard(version).publish(&home.path("public"));
    }

    // Nothing listens on port 1.
    home.configure("servers = ['http://127.0.0.1:1', 'server', 'public']");

    let output = home.kctl_plugin("pack kong-plugin-guard");
    assert!(output.stdout.contains("guard 1.0.0"), "{output:?}");
    assert!(
        output.stderr.contains("skipped    http://127.0.0.1:1"),
        "{output:?}"
    );
    assert!(output.stderr.contains("public, up to 99.0-1"), "{output:?}");
    assert_eq!(home.packed_versions("kong-plugin-guard 99.0"), "99.0");
    assert_fails_with(
        &home.kctl_plugin("pack other"),
        &["DOWNLOAD_FAILED", "127.0.0.1:1"],
    );

    // If the file is missing, the mirror supplies the same version.
    std::fs::remove_file(home.path("server/kong-plugin-guard-1.0.0-1.src.rock")).unwrap();
    assert_eq!(home.packed_versions("kong-plugin-guard"), "1.0.0");
    std::fs::write(home.path("server/manifest-5.1.json"), "<html>").unwrap();
    assert_fails_with(
        &home.kctl_plugin("search guard --rocks-server server"),
        &["manifest-5.1.json is no manifest"],
    );
}
