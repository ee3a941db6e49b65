//! Which dependencies a release gets, and how kctl explains that no choice of versions fits.
//!
//! A [`Home`] is a working directory whose rocks server is the folder `server`. Its
//! `packed_versions` runs `kctl plugin pack`, and returns `PLUGIN_VERSION, MODULE VERSION, …`. The
//! usual test plugin, `guard`, needs the library `middle`, which needs `bottom`.

use kctl_package::rock::write_source_rock;
use kctl_tests::output::assert_contains;
use kctl_tests::rocks::{TestRock, publish, write_files};

use super::{
    GUARD_VERSIONS, Home, assert_fails_with, guard_plugin, guard_with_libraries, middle_library,
};

/// `right` needs `shared` 1.x, but the newest `left` needs 2.x. Version 1.0 of the plugin can fall
/// back to the older `left`; version 2.0 cannot.
#[test]
fn the_solver_backtracks_and_a_conflict_names_both_chains() {
    let home = Home::with_rocks(&[
        TestRock::plugin("guard", "1.0-1", &["left", "right"], None),
        TestRock::plugin("guard", "2.0-1", &["left >= 2", "right"], None),
        TestRock::library("left", "1-1", &["shared < 2"]),
        TestRock::library("left", "2-1", &["shared >= 2"]),
        TestRock::library("right", "1-1", &["shared ~> 1"]),
        TestRock::library("shared", "1.5-1", &[]),
        TestRock::library("shared", "2.0-1", &[]),
        TestRock::library("shared", "scm-1", &[]),
    ]);

    assert_eq!(
        home.packed_versions("kong-plugin-guard 1.0"),
        "1.0, left 1-1, right 1-1, shared 1.5-1"
    );
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &[
            "DEPENDENCY_CONFLICT",
            "kong-plugin-guard 2.0-1 → left 2-1 needs shared >= 2",
            "kong-plugin-guard 2.0-1 → right 1-1 needs shared ~> 1",
        ],
    );
}

/// Kong 3.1 ships version 3 of `lua-resty-session`, and Kong 3.9, the default, ships version 4.
#[test]
fn libraries_that_kong_ships_are_checked_but_never_packed() {
    let home = Home::with_rocks(&[
        TestRock::plugin(
            "oidc",
            "1.0-1",
            &["openidc", "lua-cjson >= 2.1", "kong >= 2.8"],
            None,
        ),
        TestRock::library("openidc", "1.7-1", &["lua-resty-session <= 3.10"]),
        TestRock::library("lua-resty-session", "3.10-1", &[]),
    ]);

    let expected_parts = [
        "→ openidc 1.7-1 needs lua-resty-session <= 3.10, but Kong 3.9 has lua-resty-session 4.0.5",
    ];
    assert_fails_with(&home.kctl_plugin("pack kong-plugin-oidc"), &expected_parts);
    assert_eq!(
        home.packed_versions("kong-plugin-oidc --kong 3.1"),
        "1.0, openidc 1.7-1"
    );

    // With a newer library on the server, each Kong gets the version that fits it.
    TestRock::library("openidc", "1.8-1", &["lua-resty-session >= 4"])
        .publish(&home.path("server"));
    assert_eq!(
        home.packed_versions("kong-plugin-oidc"),
        "1.0, openidc 1.8-1"
    );
    assert_eq!(
        home.packed_versions("kong-plugin-oidc --kong 3.1"),
        "1.0, openidc 1.7-1"
    );
}

#[test]
fn a_dependency_that_cannot_be_packed_is_named() {
    let library_with_file = |name, file: &str| TestRock {
        files: vec![(file.into(), format!("return {name:?}").into_bytes())],
        ..TestRock::library(name, "1-1", &[])
    };
    let home = Home::with_rocks(&[
        TestRock::plugin("guard", "1-1", &["zlib"], None),
        TestRock::plugin("guard", "2-1", &["one", "two"], None),
        TestRock::plugin("guard", "3-1", &["kong-plugin-base"], None),
        TestRock::plugin("guard", "4-1", &["absent"], None),
        TestRock::plugin("guard", "5-1", &["one ^1.2"], None),
        TestRock::plugin("base", "1-1", &[], None),
        library_with_file("zlib", "zlib.c"),
        library_with_file("one", "json.lua"),
        library_with_file("two", "json.lua"),
    ]);

    // Each version of the plugin has another unusable dependency.
    for (version, expected_parts) in [
        (
            1,
            [
                "NATIVE_NOT_ALLOWED",
                "1-1 → zlib 1-1 needs a build",
                "luarocks install zlib 1-1",
            ],
        ),
        (
            2,
            [
                "MODULE_CONFLICT",
                "in one-1-1.src.rock",
                "in two-1-1.src.rock",
            ],
        ),
        (
            3,
            [
                "NOT_A_DEPENDENCY",
                "3-1 → kong-plugin-base 1-1",
                "the plugin base",
            ],
        ),
        (4, ["ROCK_NOT_FOUND", "4-1 needs absent", "--rocks-server"]),
        (5, ["ROCKSPEC_INVALID", "kong-plugin-guard 5-1", "one ^1.2"]),
    ] {
        assert_fails_with(
            &home.kctl_plugin(&format!("pack kong-plugin-guard {version}")),
            &expected_parts,
        );
    }
    assert_eq!(
        home.packed_versions("kong-plugin-guard 1 --provided zlib"),
        "1"
    );
}

#[test]
fn a_local_plugin_gets_its_dependencies_only_from_a_named_server() {
    let home = Home::with_rocks(&guard_with_libraries());
    let guard = guard_plugin();
    write_files(
        &home.path("local"),
        &[guard.files.clone(), vec![guard.rockspec()]].concat(),
    );
    let local_rock = TestRock::library("middle", "2.9-1", &["bottom"]).publish(&home.path("own"));

    assert_eq!(home.packed_versions("local"), GUARD_VERSIONS);
    assert_eq!(
        home.packed_versions("server/kong-plugin-guard-1.0.0-1.src.rock"),
        GUARD_VERSIONS
    );
    assert_eq!(
        home.packed_versions(&format!("local {}", local_rock.display())),
        "1.0.0, bottom 0.3-1, middle 2.9-1"
    );

    // Without a configured server, kctl only warns about the dependency.
    home.configure("");
    let output = home.kctl_plugin("pack local");
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("not packed middle"), "{output:?}");
    assert!(!output.stdout.contains("middle.lua"), "{output:?}");
}

#[test]
fn the_rockspec_of_the_server_overrides_those_in_the_sources() {
    let home = Home::with_rocks(&[middle_library()]);
    let guard = guard_plugin();
    // The archive inside the rock has a newer rockspec, with a dependency that does not exist.
    let (newer_rockspec, text) = TestRock::plugin("guard", "9.0-1", &["absent"], None).rockspec();
    let archive = write_source_rock(
        &[
            guard.sources(),
            vec![(format!("sources/{newer_rockspec}"), text)],
        ]
        .concat(),
    )
    .unwrap();
    let rock = write_source_rock(&[guard.rockspec(), ("v1.zip".into(), archive)]).unwrap();
    publish(
        &home.path("server"),
        "kong-plugin-guard-1.0.0-1.src.rock",
        &rock,
    );

    // This rockspec lists no modules, but names the directory that has them.
    let rockspec = "rockspec_format = '3.0' package = 'bottom' version = '0.3-1' source = { url \
        = 'x', dir = 'all/bottom' }";
    let files = [
        ("bottom-0.3-1.rockspec", rockspec),
        ("all/bottom/src/bottom.lua", "return \"0.3-1\""),
        ("all/other.lua", ""),
    ];
    let rock = write_source_rock(&files.map(|(path, text)| (path.into(), text.into()))).unwrap();
    publish(&home.path("server"), "bottom-0.3-1.src.rock", &rock);

    assert_eq!(home.packed_versions("kong-plugin-guard"), GUARD_VERSIONS);
}

#[test]
fn a_library_is_packed_as_luarocks_installs_it_or_kctl_says_what_differs() {
    let home = Home::with_rocks(&[TestRock::plugin("guard", "1-1", &["odd"], None)]);
    let publish_with_build = |build: &str| {
        let rockspec = format!(
            "package = 'odd' version = '1-1' source = {{ url = 'x' }} build = {{ {build} }}"
        );
        let files = [
            ("odd-1-1.rockspec", &*rockspec),
            ("x/a.lua", "return \"a\""),
            ("x/lua/b.lua", "return \"b\""),
            ("x/d.json", ""),
        ];
        let rock =
            write_source_rock(&files.map(|(path, text)| (path.into(), text.into()))).unwrap();
        publish(&home.path("server"), "odd-1-1.src.rock", &rock);
    };

    // Both Lua files are packed, and kctl names the data file that it leaves out. In place of a
    // version, each of these modules returns its own name.
    publish_with_build(
        "type = 'none', copy_directories = { 'lua' }, \
         install = { lua = { 'a.lua', ['odd.d'] = 'd.json' } }",
    );
    assert_eq!(home.packed_versions("kong-plugin-guard"), "1, a a, b b");
    assert_contains(
        &home.kctl_plugin("pack kong-plugin-guard").stderr,
        "left out   d.json of odd 1-1",
    );

    // Patches need a real build.
    publish_with_build(
        "type = 'builtin', modules = { a = 'a.lua' }, patches = { ['fix.diff'] = '' }",
    );
    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &["odd 1-1 needs a build", "build.patches"],
    );
}

#[test]
fn a_library_may_come_before_its_plugin() {
    let home = Home::with_rocks(&guard_with_libraries());
    for line in [
        "bottom middle kong-plugin-guard",
        "server/bottom-0.3-1.src.rock server/kong-plugin-guard-1.0.0-1.src.rock",
        "server/middle-2.1-1.src.rock bottom kong-plugin-guard",
    ] {
        assert_eq!(home.packed_versions(line), GUARD_VERSIONS, "{line}");
    }
    assert_fails_with(
        &home.kctl_plugin("pack bottom middle"),
        &["NO_PLUGIN_FOUND", "bottom-0.3-1.src.rock"],
    );

    // A file named handler.lua does not make a library a plugin.
    let mut lookalike = TestRock::library("events", "1-1", &[]);
    let (module_path, _) = &mut lookalike.files[0];
    *module_path = "events/handler.lua".into();
    lookalike.publish(&home.path("server"));
    let versions = home.packed_versions("server/events-1-1.src.rock kong-plugin-guard");
    assert_eq!(
        versions,
        "1.0.0, bottom 0.3-1, events/handler 1-1, middle 2.1-1"
    );
}

#[test]
fn a_development_version_is_used_only_if_the_command_names_it() {
    let home = Home::with_rocks(&[
        guard_plugin(),
        middle_library(),
        TestRock::library("bottom", "scm-1", &[]),
    ]);
    let expected = "1.0.0, bottom scm-1, middle 2.1-1";

    assert_fails_with(
        &home.kctl_plugin("pack kong-plugin-guard"),
        &["ROCK_NOT_FOUND", "add bottom@scm-1"],
    );
    assert_eq!(
        home.packed_versions("kong-plugin-guard bottom@scm-1"),
        expected
    );
    home.kctl_plugin("bundle kong-plugin-guard bottom@scm-1 --file x.tar")
        .ok();
    assert_eq!(home.packed_versions("x.tar"), expected);
}

/// Folders such as `specs` and `t` usually hold tests. Their files are packed only if the rockspec
/// lists them. The "version" of these extra modules is `x`.
#[test]
fn listed_modules_are_packed_whatever_their_folders_are_called() {
    let mut library = TestRock::library("kit", "1-1", &[]);
    library
        .files
        .extend(["kit/specs/a.lua", "t/b.lua"].map(|path| (path.into(), b"return \"x\"".to_vec())));
    let home = Home::with_rocks(&[
        TestRock::plugin("guard", "1.0-1", &["kit"], Some("kit.specs.a")),
        library.clone(),
    ]);
    let unlisted = ("kit/tests/c.lua".to_owned(), Vec::new());
    write_files(
        &home.path("local"),
        &[library.files.clone(), vec![library.rockspec(), unlisted]].concat(),
    );
    let expected = "1.0, kit 1-1, kit/specs/a x, t/b x";

    assert_eq!(home.packed_versions("kong-plugin-guard ./local"), expected);
    assert_eq!(home.packed_versions("kong-plugin-guard"), expected);
    assert_eq!(home.packed_versions("packed.rock"), expected);
}
