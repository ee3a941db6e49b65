//! Checks that the linter reports an error only where Kong would certainly report it too.
//!
//! The linter only imitates `ngx`, `kong` and most libraries. If a plugin fails after using such an
//! imitation, the linter may be at fault, so the finding is the warning `LOAD_UNCERTAIN`.

use super::{HANDLER, NONE, SCHEMA, Severity, handler_errors, lint, lint_codes, schema_errors};

/// The warnings and errors of a handler with a valid schema and `more` files.
fn warnings(kong: &str, handler: &str, more: &[(&str, &str)]) -> Vec<String> {
    lint_codes(
        kong,
        &[&[("handler.lua", handler), ("schema.lua", SCHEMA)], more].concat(),
        Severity::Warning,
    )
}

#[test]
fn a_failure_after_using_an_imitation_is_only_a_warning() {
    for text in [
        "assert(require('resty.http')._VERSION == '0.17.2')",
        "if not next(require('kong.constants').PROTOCOLS) then error('none') end",
        "assert(pcall(require, 'acme.sdk'), 'install the SDK')",
        "assert(require('ffi').C.getpid() > 0)",
        "assert(ngx.crc32_short('a'))",
        "assert(ngx.re.match('a', 'a'))",
        "assert(kong.configuration.database == 'off')",
        "kong.configuration.remove_sensitive()",
        "assert(kong.version_num >= 3009001)",
        "kong.nginx.get_statistics()",
        "assert(package.loaded['kong.db'])",
        "assert(debug.getupvalue(require, 1))",
        "assert(string.dump(function() end):byte() == 27)",
        "assert(package.loadlib('libm.so.6', '*'))",
        "assert(require('pl.stringx').split('a b')[2])",
        "if require('version')(kong.version) <= 2 then require 'kong.plugins.base_plugin' end",
        "local Base = require('acme.kong').is_old() and require 'kong.plugins.base_plugin'",
        "require 'kong.acme.rock_of_the_node'",
        "for _ = 1, 1e8 do end",
        "local start = os.clock() while os.clock() < start + 100 do end",
        "do return { PRIORITY = tonumber(os.getenv('RANK')), VERSION = '1' } end",
        "do return { PRIORITY = 7001, VERSION = require('acme.sdk').version } end",
        "do return require('pl.tablex').update({}, require 'acme.base').x and {} end",
    ] {
        let findings = warnings("3.9", &format!("{text}\n{HANDLER}"), &[]);
        assert!(
            findings.contains(&"LOAD_UNCERTAIN".to_owned()),
            "{text}: {findings:?}"
        );
        assert_eq!(
            handler_errors("3.9", &format!("{text}\n{HANDLER}")),
            NONE,
            "{text}"
        );
    }
}

#[test]
fn certain_faults_stay_errors_beside_imitations() {
    for (text, expected) in [
        (
            "local http, log = require 'resty.http', kong.log \
             log.info('x') ngx.log(ngx.ERR, 'x') typo()",
            "LOAD_ERROR",
        ),
        (
            "local json = require('cjson.safe').new() kong.request.get_path()",
            "LOAD_ERROR",
        ),
        (
            "local cache = require('resty.lrucache').new(10) return { VERSION = '1' }",
            "PRIORITY_INVALID",
        ),
        (
            "return { VERSION = require('kong.meta').version }",
            "PRIORITY_INVALID",
        ),
        (
            "local x = os.getenv('X') local Base = require 'kong.plugins.base_plugin'",
            "BASE_PLUGIN_GONE",
        ),
        (
            "local x = ngx.now() require 'kong.tools.responses'",
            "MODULE_NOT_FOUND",
        ),
    ] {
        assert_eq!(handler_errors("3.9", text), [expected], "{text}");
    }

    // The handler's use of an imitation does not excuse an error in the schema.
    let uncertain_handler = format!("local started = ngx.now() {HANDLER}");
    let files = [
        ("handler.lua", uncertain_handler.as_str()),
        ("schema.lua", "return { name = 'p' }"),
    ];
    assert_eq!(
        lint_codes("3.9", &files, Severity::Error),
        ["SCHEMA_INVALID"]
    );
}

#[test]
fn requiring_an_uncertain_module_makes_a_failure_uncertain() {
    let uses = |text: &str| format!("local shared = require 'kong.plugins.p.shared' {text}");
    let handler = uses(HANDLER);
    let schema = uses("return { name = shared.name, fields = {} }");
    for shared in [
        "return { name = os.getenv('NAME') }",
        "assert(ngx.re.find('a', 'a'))",
    ] {
        let files = [
            ("handler.lua", handler.as_str()),
            ("schema.lua", &schema),
            ("shared.lua", shared),
        ];
        assert_eq!(lint_codes("3.9", &files, Severity::Error), NONE, "{shared}");
    }
}

#[test]
fn plugins_can_build_on_bundled_ones() {
    for copy in [
        "setmetatable({}, { __index = base })",
        "require('kong.tools.table').deep_copy(base)",
        "require('pl.tablex').deepcopy(base)",
        "kong.table.merge(base, {})",
    ] {
        let text = format!(
            "local base = require 'kong.plugins.acl.handler' \
             local H = {copy} H.PRIORITY = base.PRIORITY + 3 return H"
        );
        assert_eq!(warnings("3.9", &text, &[]), NONE, "{copy}");

        let text = format!(
            "local base = require 'kong.plugins.acl.schema' local S = {copy} S.name = 'p' \
             table.insert(S.fields[3].config.fields, {{ more = {{ type = 'string' }} }}) return S"
        );
        assert_eq!(schema_errors("3.9", &text), NONE, "{copy}");
    }
}

#[test]
fn plugins_find_their_own_files() {
    for text in [
        "local f = assert(io.open(here .. 'data/words.txt')) \
         assert(f:read() == 'one' and f:read('*a') == 'two\\n')",
        "local n = 0 \
         for _ in io.lines(here .. './data/../data/words.txt') do n = n + 1 end \
         assert(n == 2)",
        "assert(dofile(here .. 'answer.lua') == 42)",
        "assert(loadfile(package.searchpath('kong.plugins.p.answer', package.path))() == 42)",
        "package.preload['kong.singletons'] = function() return 1 end \
         assert(require('kong.' .. 'singletons') == 1)",
    ] {
        let text =
            format!("local here = debug.getinfo(1).source:match('^@(.*/)') {text} {HANDLER}");
        let findings = warnings(
            "3.9",
            &text,
            &[
                ("data/words.txt", "one\ntwo\n"),
                ("answer.lua", "return 42"),
            ],
        );
        assert!(
            !findings.iter().any(|rule| rule.starts_with("LOAD_")),
            "{text}: {findings:?}"
        );
    }
}

#[test]
fn files_that_kong_does_not_need_cause_no_errors() {
    for file in ["daos.lua", "api.lua", "migrations/init.lua"] {
        let absent = "error(string.format(\"module '%s' not found\", ...))";
        assert_eq!(warnings("3.9", HANDLER, &[(file, absent)]), NONE, "{file}");
    }
    for text in [
        "pcall(require, NEW)",
        "if _VERSION == 'Lua 5.3' then require NEW end",
    ] {
        let text = format!("{} {HANDLER}", text.replace("NEW", "'kong.plugins.p.bits'"));
        assert_eq!(
            warnings("3.9", &text, &[("bits.lua", "return 1 << 2")]),
            ["SYNTAX_ERROR_UNUSED"],
            "{text}"
        );
    }
}

#[test]
fn unknown_kongs_may_have_more_modules_and_rules() {
    for text in [
        "require 'kong.tools.redis.v2' return { name = 'p', fields = {} }",
        "return { name = 'p', fields = { \
         { consumer_group = require('kong.db.schema.typedefs').no_consumer_group } } }",
        "return { name = 'p', fields = {}, supported_partials = {} }",
    ] {
        assert_eq!(schema_errors("3.9", text).len(), 1, "{text}");
        // Kong Enterprise, and a version after the newest that the linter knows.
        for kong in ["3.4.3.5", "3.10"] {
            assert_eq!(schema_errors(kong, text), NONE, "{kong}: {text}");
        }
    }
}

#[test]
fn entity_checks_must_name_fields_of_their_record() {
    // Every kind of check, with A and B for the fields that it names.
    let checks = [
        "at_least_one_of = { A, B }",
        "only_one_of = { A, B }",
        "distinct = { A, B }",
        "mutually_required = { A, B }",
        "mutually_exclusive = { A, B }",
        "mutually_exclusive_sets = { set1 = { A }, set2 = { B } }",
        "conditional = { if_field = A, if_match = {}, then_field = B, then_match = {} }",
        "conditional_at_least_one_of = { if_field = A, if_match = {}, \
         else_then_at_least_one_of = { B } }",
        "custom_entity_check = { field_sources = { A, B }, fn = print }",
    ];
    // Where the checks are in the schema, with a valid A and a valid B for that place.
    let places = [
        (
            "fields = { { config = { RECORD } } }, CHECKS",
            "'route.id'",
            "config.b",
        ),
        ("fields = { { config = { RECORD, CHECKS } } }", "'a'", "b"),
        (
            "fields = { { config = { type = 'record', fields = { { list = { type = 'array', \
             elements = { RECORD, CHECKS } } } } } } }",
            "'a'",
            "b",
        ),
    ];
    let record =
        "type = 'record', fields = { { a = { type = 'string' } }, { b = { type = 'string' } } }";

    for (check, (place, field_a, field_b)) in checks
        .iter()
        .flat_map(|check| places.map(|place| (check, place)))
    {
        // A valid B gives no finding; a field that the record lacks gives one.
        for (name, count) in [(field_b, 0), ("config.c", 1), ("b.c", 1)] {
            let check = check
                .replace('A', field_a)
                .replace('B', &format!("'{name}'"));
            let body = place
                .replace("RECORD", record)
                .replace("CHECKS", &format!("entity_checks = {{ {{ {check} }} }}"));
            let findings = lint(
                "3.9",
                &[
                    ("handler.lua", HANDLER),
                    ("schema.lua", &format!("return {{ name = 'p', {body} }}")),
                ],
            );
            assert_eq!(findings.len(), count, "{body}: {findings:?}");
            for finding in &findings {
                assert_eq!(finding.rule.as_str(), "SCHEMA_CHECK_FIELD", "{findings:?}");
                assert!(finding.message.contains(name), "{findings:?}");
            }
        }
    }
}
