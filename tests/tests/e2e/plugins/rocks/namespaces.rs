//! LuaRocks namespaces: `USER/ROCK` names the rock below `manifests/USER` of a server.
//!
//! A [`Home`] is a working directory whose rocks server is the folder `server`. Its
//! `packed_versions` runs `kctl plugin pack`, and returns `PLUGIN_VERSION, MODULE VERSION, …`.

use kctl_tests::output::assert_contains;
use kctl_tests::rocks::{TestRock, WebServer};

use super::{Home, assert_fails_with};

/// A server on which the version of a rock shows its namespace:
///
/// | Namespace | Plugin `guard` | Library `acl` |
/// |---|---|---|
/// | none | 9-1 | 9-1 |
/// | `alice` | 1-1, which needs `Alice/acl` | 1-1 |
/// | `bob` | | 2-1 |
fn home_with_namespaces() -> Home {
    let home = Home::with_rocks(&[
        TestRock::plugin("guard", "9-1", &[], None),
        TestRock::library("acl", "9-1", &[]),
    ]);
    TestRock::plugin("guard", "1-1", &["Alice/acl"], None)
        .publish(&home.path("server/manifests/alice"));
    TestRock::library("acl", "1-1", &[]).publish(&home.path("server/manifests/alice"));
    TestRock::library("acl", "2-1", &[]).publish(&home.path("server/manifests/bob"));
    home
}

#[test]
fn the_command_line_names_the_rock_of_a_user() {
    let home = home_with_namespaces();
    for rock_name in [
        "alice/kong-plugin-guard",
        "Alice/kong-plugin-guard 1",
        "alice/kong-plugin-guard@1-1",
    ] {
        assert_eq!(home.packed_versions(rock_name), "1, acl 1-1");
    }
    assert_eq!(
        home.packed_versions("kong-plugin-guard bob/acl"),
        "9, acl 2-1"
    );
    assert_eq!(
        home.packed_versions("alice/kong-plugin-guard --provided alice/acl"),
        "1"
    );
    assert_eq!(
        home.kctl_plugin("versions bob/acl -o name").ok(),
        "bob/acl@2-1\n"
    );
    assert_eq!(
        home.kctl_plugin("search alice/gua -o name").ok(),
        "alice/kong-plugin-guard\n"
    );

    for rock_name in [
        "bob/kong-plugin-guard",
        "carol/kong-plugin-guard",
        "alice/kong-plugin-guard@9-1",
    ] {
        assert_fails_with(
            &home.kctl_plugin(&format!("pack {rock_name}")),
            &["ROCK_NOT_FOUND", "/manifests/"],
        );
    }

    // A local directory with the same path takes precedence.
    let local = kctl_tests::plugins::working(&home.path(""), "guard", "0.1.0");
    std::fs::create_dir(home.path("alice")).unwrap();
    std::fs::rename(local, home.path("alice/kong-plugin-guard")).unwrap();
    assert_eq!(home.packed_versions("alice/kong-plugin-guard"), "0.1.0");
    home.configure("");
    assert_fails_with(
        &home.kctl_plugin("pack alice/kong-plugin-gaurd"),
        &["SOURCE_UNREADABLE"],
    );
}

#[test]
fn a_namespaced_dependency_wins_over_a_plain_one_and_two_namespaces_conflict() {
    let home = home_with_namespaces();
    for rock in [
        TestRock::plugin("audit", "1-1", &["acl", "middle < 2"], None),
        TestRock::plugin("audit", "2-1", &["alice/acl", "middle >= 2"], None),
        TestRock::plugin("audit", "3-1", &["alice/acl", "middle"], None),
        TestRock::plugin("audit", "4-1", &["alice/penlight"], None),
        TestRock::library("middle", "1-1", &["alice/acl"]),
        TestRock::library("middle", "2-1", &["bob/acl"]),
    ] {
        rock.publish(&home.path("server"));
    }

    // The plugin accepts any `acl`, so it gets Alice's, which `middle` needs.
    assert_eq!(
        home.packed_versions("kong-plugin-audit 1"),
        "1, acl 1-1, middle 1-1"
    );

    // The plugin needs Alice's `acl`, and `middle` 2 needs Bob's.
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-audit 2"),
        &["DEPENDENCY_CONFLICT", "needs alice/acl", "needs bob/acl"],
    );

    // The plugin accepts any `middle`, so kctl avoids that conflict with version 1.
    assert_eq!(
        home.packed_versions("kong-plugin-audit 3"),
        "3, acl 1-1, middle 1-1"
    );

    // Kong ships `penlight`, and kctl cannot tell from which namespace.
    assert_contains(
        &home.kctl_plugin("pack kong-plugin-audit 4").stderr,
        "cannot check that it is alice/penlight",
    );
}

#[test]
fn a_server_without_the_namespace_is_skipped_but_a_failing_one_is_not() {
    let home = home_with_namespaces();
    TestRock::library("other", "1-1", &[]).publish(&home.path("private"));
    let private = WebServer::start(&home.path("private"), None);
    home.configure(&format!("servers = ['{}', 'server']", private.url));
    assert_eq!(
        home.packed_versions("alice/kong-plugin-guard"),
        "1, acl 1-1"
    );

    for (ending, status) in [("", 404), ("alice/manifest-5.1.json", 403)] {
        private.fail(
            ending,
            &format!("HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n"),
        );
        assert_fails_with(
            &home.kctl_plugin("pack alice/kong-plugin-guard"),
            &["DOWNLOAD_FAILED", "does not go on"],
        );
    }
}

#[test]
fn locks_and_bundles_keep_the_namespace() {
    let home = home_with_namespaces();
    // The first run writes the lock, and the second one checks it.
    for _ in 0..2 {
        assert_eq!(
            home.packed_versions("alice/kong-plugin-guard --lock a.lock"),
            "1, acl 1-1"
        );
    }
    assert_fails_with(
        &home.kctl_plugin("pack bob/kong-plugin-guard --lock a.lock"),
        &["LOCK_MISMATCH", "alice/kong-plugin-guard"],
    );

    home.kctl_plugin("pack kong-plugin-guard --lock b.lock")
        .ok();
    assert_fails_with(
        &home.kctl_plugin("pack alice/kong-plugin-guard --lock b.lock"),
        &["LOCK_MISMATCH"],
    );

    // kctl 0.2 wrote no namespaces into its locks. Such a lock is still accepted.
    let server_flags = "--rocks-server server/manifests/alice --rocks-server server";
    home.kctl_plugin(&format!(
        "pack kong-plugin-guard {server_flags} --lock c.lock"
    ))
    .ok();
    let lock = std::fs::read_to_string(home.path("c.lock")).unwrap();
    assert!(lock.contains("namespace = \"alice\"\n"), "{lock}");

    std::fs::write(
        home.path("c.lock"),
        lock.replace("namespace = \"alice\"\n", ""),
    )
    .unwrap();
    assert_eq!(
        home.packed_versions(&format!("kong-plugin-guard {server_flags} --lock c.lock")),
        "1, acl 1-1"
    );

    // A bundle works without the server. Unpacked, it is a server with the same namespace.
    home.kctl_plugin("bundle alice/kong-plugin-guard --file x.tar")
        .ok();
    std::fs::remove_dir_all(home.path("server")).unwrap();
    assert_eq!(home.packed_versions("x.tar"), "1, acl 1-1");
    home.run("tar", "-xf x.tar --one-top-level=server").ok();
    assert_eq!(
        home.packed_versions("alice/kong-plugin-guard"),
        "1, acl 1-1"
    );
}
