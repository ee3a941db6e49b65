//! Checks rockspecs that are given as already evaluated globals, so no Lua runs here.

use kctl_protocol::fault::Fault;

use super::*;

fn text(s: &str) -> RockspecValue {
    RockspecValue::Text(s.into())
}

fn table(fields: &[(&str, RockspecValue)]) -> RockspecValue {
    RockspecValue::Table(
        fields
            .iter()
            .map(|(k, v)| (Key::Name((*k).into()), v.clone()))
            .collect(),
    )
}

fn list(items: &[&str]) -> RockspecValue {
    RockspecValue::Table(
        (1..)
            .zip(items)
            .map(|(at, v)| (Key::Index(at), text(v)))
            .collect(),
    )
}

/// A valid rockspec with some globals replaced or added; `None` removes one.
fn globals(changes: &[(&str, Option<RockspecValue>)]) -> RockspecGlobals {
    let mut globals = vec![
        ("package".to_owned(), text("kong-plugin-x")),
        ("version".to_owned(), text("1.0.0-1")),
        ("source".to_owned(), table(&[("url", text("git://x"))])),
        ("build".to_owned(), table(&[("modules", table(&[]))])),
    ];
    for (name, value) in changes {
        globals.retain(|(n, _)| n != name);
        globals.extend(value.clone().map(|v| ((*name).to_owned(), v)));
    }
    RockspecGlobals {
        globals,
        undefined: Vec::new(),
    }
}

fn read(changes: &[(&str, Option<RockspecValue>)]) -> Result<Rockspec, Fault> {
    Rockspec::of("", "kong-plugin-x-1.0.0-1", &globals(changes))
}

#[test]
fn rockspecs_that_luarocks_rejects_are_rejected() {
    let cases: &[(&str, Option<RockspecValue>)] = &[
        ("package", None),
        ("version", None),
        ("source", None),
        ("build", None),
        ("package", Some(RockspecValue::Number(1.0))),
        ("version", Some(text("1.0.0"))),
        ("version", Some(text("1_0-1"))),
        ("source", Some(text("git://x"))),
        ("source", Some(table(&[]))),
        (
            "source",
            Some(table(&[("url", text("git://x")), ("commit", text("abc"))])),
        ),
        ("dependancies", Some(list(&["lua"]))),
        ("dependencies", Some(text("lua >= 5.1"))),
        (
            "dependencies",
            Some(RockspecValue::Table(vec![(
                Key::Index(1),
                RockspecValue::Bool(true),
            )])),
        ),
        ("description", Some(table(&[("author", text("x"))]))),
        ("build", Some(text("builtin"))),
        ("build", Some(table(&[("copy_directories", text("doc"))]))),
        ("build_dependencies", Some(list(&["x"]))),
        ("rockspec_format", Some(text("9.0"))),
        ("rockspec_format", Some(RockspecValue::Number(3.0))),
    ];
    for (field, value) in cases {
        let error = read(&[(field, value.clone())]).unwrap_err();
        assert_eq!(error.code, Code::ROCKSPEC_INVALID, "{field}: {value:?}");
        assert!(!error.hint.is_empty());
    }
}

#[test]
fn reading_an_undefined_variable_is_rejected() {
    let undefined = RockspecGlobals {
        undefined: vec!["os".into()],
        ..globals(&[])
    };
    assert_eq!(
        Rockspec::of("", "kong-plugin-x-1.0.0-1", &undefined)
            .unwrap_err()
            .code,
        Code::ROCKSPEC_INVALID
    );
}

#[test]
fn format_3_has_more_fields_and_needs_no_build() {
    for format in ["3.0", "3.1"] {
        let changes = [
            ("rockspec_format", Some(text(format))),
            ("build_dependencies", Some(list(&["x"]))),
            ("build", None),
            ("description", Some(table(&[("labels", list(&["kong"]))]))),
        ];
        read(&changes).unwrap();
    }
}

#[test]
fn build_commands_and_hooks_are_refused() {
    for kind in ["make", "cmake", "command", "rust-mlua"] {
        let spec = read(&[("build", Some(table(&[("type", text(kind))])))]).unwrap();
        assert_eq!(
            spec.commands_error.unwrap().code,
            Code::ROCKSPEC_BUILD_TYPE,
            "{kind}"
        );
    }
    let hook = table(&[("post_install", text("touch /tmp/x"))]);
    assert_eq!(
        read(&[("hooks", Some(hook))])
            .unwrap()
            .commands_error
            .unwrap()
            .code,
        Code::ROCKSPEC_HOOKS
    );
}

#[test]
fn the_file_name_must_match_the_package() {
    let of = |stem: &str| Rockspec::of("", stem, &globals(&[]));
    assert_eq!(of("kong-plugin-x-1.0.0-1").unwrap().warnings, []);
    assert_eq!(
        of("kong-plugin-x-0.9.0-1").unwrap().warnings[0].0,
        Code::ROCKSPEC_VERSION_MISMATCH
    );
    assert_eq!(
        of("kong-plugin-y-1.0.0-1").unwrap_err().code,
        Code::ROCKSPEC_NAME_MISMATCH
    );
}

/// The files of the plugin `x` with this `build`, each as "INSTALLED_PATH SOURCE".
fn modules(build: &[(&str, RockspecValue)]) -> Vec<String> {
    let spec = read(&[("build", Some(table(build)))]).unwrap();
    spec.files("x")
        .map(|(to, from)| format!("{to} {from}"))
        .collect()
}

#[test]
fn named_modules_are_read_from_modules_and_from_install() {
    let pairs = table(&[
        ("kong.plugins.x.handler", text("src/handler.lua")),
        ("kong/plugins/x/schema", text("./src/schema.lua")),
        ("kong.plugins.x.migrations", text("src/migrations/init.lua")),
        ("kong.plugins.x.fast", text("src/fast.c")),
        ("kong.plugins.xy.handler", text("src/xy.lua")),
        ("resty.other", text("lib/other.lua")),
    ]);
    let all = [
        "handler.lua src/handler.lua",
        "schema.lua ./src/schema.lua",
        "migrations/init.lua src/migrations/init.lua",
    ];
    assert_eq!(modules(&[("modules", pairs.clone())]), all);
    let install = table(&[("lua", pairs)]);
    assert_eq!(
        modules(&[("type", text("none")), ("install", install)]),
        all
    );
}

#[test]
fn modules_in_a_list_are_named_after_their_paths() {
    let listed = list(&[
        "kong/plugins/x/handler.lua",
        "lua/kong/plugins/x/sub/init.lua",
        "other.lua",
    ]);
    assert_eq!(
        modules(&[("modules", listed)]),
        [
            "handler.lua kong/plugins/x/handler.lua",
            "sub/init.lua lua/kong/plugins/x/sub/init.lua"
        ]
    );
}

#[test]
fn a_table_with_one_lua_source_is_a_module() {
    let sources = table(&[
        ("kong.plugins.x.handler", list(&["h.lua"])),
        (
            "kong.plugins.x.schema",
            table(&[("sources", text("s.lua"))]),
        ),
        ("kong.plugins.x.c", list(&["a.c", "b.c"])),
    ]);
    assert_eq!(
        modules(&[("modules", sources)]),
        ["handler.lua h.lua", "schema.lua s.lua"]
    );
}

#[test]
fn a_module_for_linux_replaces_the_general_one() {
    let general = table(&[("kong.plugins.x.handler", text("a.lua"))]);
    let linux = table(&[(
        "modules",
        table(&[("kong.plugins.x.handler", text("b.lua"))]),
    )]);
    let platforms = table(&[
        ("linux", linux),
        ("win32", table(&[("modules", table(&[]))])),
    ]);
    assert_eq!(
        modules(&[("modules", general), ("platforms", platforms)]),
        ["handler.lua b.lua"]
    );
}

#[test]
fn modules_that_are_no_table_are_ignored() {
    assert_eq!(modules(&[("modules", text("src"))]), [""; 0]);
}

#[test]
fn misplaced_fields_are_reported() {
    let build = table(&[("dependencies", list(&["lua-resty-http"]))]);
    assert_eq!(
        read(&[("build", Some(build))]).unwrap().warnings[0].0,
        Code::ROCKSPEC_MISPLACED
    );
}

#[test]
fn numbers_in_versions_are_compared_as_numbers() {
    for (newer, older) in [
        ("1.10.0-1", "1.9.0-1"),
        ("1.0-2", "1.0-1"),
        ("2-1", "1.9-9"),
    ] {
        assert!(version_key(newer) > version_key(older), "{newer} {older}");
    }
}
