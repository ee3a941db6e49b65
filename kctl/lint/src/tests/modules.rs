//! Optional and compiled modules.

use super::*;

fn list_warnings(code: &str) -> Vec<String> {
    let handler = format!("{code} {HANDLER}");
    let files = [
        ("handler.lua", handler.as_str()),
        ("schema.lua", SCHEMA),
        ("c/fast.so", "\x7fELF"),
    ];
    lint_codes("3.9", &files, Severity::Warning)
}

#[test]
fn a_module_that_the_file_tries_first_is_optional() {
    for attempt in [
        "local ok = pcall(require, 'fast')",
        "local ok = xpcall(require, debug.traceback, 'fast')",
        "local ok = xpcall(require, function(e) return e, 1 end, 'fast')",
        "local ok = pcall(function() return require 'fast' end)",
        "local function try() require 'fast' end local ok = pcall(try)",
        "local function has(name) return (pcall(require, name)) end local ok = has('fast')",
        "local ok for _, name in ipairs { 'fast' } do ok = pcall(require, name) end",
    ] {
        let code = format!("{attempt} local json = ok and require('fast') or require('cjson')");
        assert_eq!(list_warnings(&code), NONE, "{attempt}");
    }
}

#[test]
fn a_module_that_the_file_does_not_try_first_is_a_dependency() {
    for code in [
        "pcall(require, 'other') require 'fast'",
        "require 'fast' pcall(require, 'fast')",
        "local function has(name) return pcall(require, name) end has('other') require('fast')",
        "local function try() require 'fast' end pcall(try) try()",
    ] {
        assert_eq!(list_warnings(code), ["DEPENDENCY"], "{code}");
    }
}

#[test]
fn a_packed_library_is_a_module() {
    assert_eq!(
        list_warnings("require('kong.plugins.p.c.fast').start()"),
        NONE
    );
    assert_eq!(
        list_warnings("require 'kong.plugins.p.c.slow'"),
        ["MODULE_NOT_FOUND"]
    );
}
