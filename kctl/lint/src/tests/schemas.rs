//! Kong's verdicts on schemas, and on the tables, endpoints and migrations of a plugin.

use super::*;

/// A schema whose `config` has these fields.
fn schema_with_config(fields: &str) -> String {
    format!(
        "local typedefs = require 'kong.db.schema.typedefs' \
         return {{ name = 'p', fields = {{ \
         {{ consumer = typedefs.no_consumer }}, \
         {{ protocols = typedefs.protocols_http }}, \
         {{ config = {{ type = 'record', fields = {{ {fields} }} }} }} }} }}"
    )
}

#[test]
fn valid_config_fields_are_accepted() {
    for fields in [
        "",
        "{ a = { type = 'string', required = true, default = 'x', len_min = 0 } }",
        "{ a = typedefs.url { required = true } }, { b = typedefs.header_name }, \
         { c = typedefs.port { default = 80 } }",
        "{ a = { type = 'array', elements = { type = 'string', one_of = { 'x', 'y' } }, \
         default = { 'x' } } }",
        "{ a = { type = 'map', keys = { type = 'string' }, values = { type = 'number' }, \
         default = { x = 1 } } }",
        "{ a = { type = 'record', fields = { { b = { type = 'integer', gt = 0, \
         default = 5 } } } } }",
        "{ a = { type = 'number', between = { 0, 10 }, default = 3 } }",
        "{ a = { type = 'string', match = '^x', custom_validator = function() return true end } }",
        "{ a = { type = 'set', elements = { type = 'integer' } } }",
        "{ a = { type = 'string', referenceable = true, encrypted = true, \
         description = 'ten letters or more' } }",
    ] {
        assert_eq!(
            schema_errors("3.9", &schema_with_config(fields)),
            NONE,
            "{fields}"
        );
    }
}

#[test]
fn invalid_config_fields_are_errors() {
    for fields in [
        "a = { type = 'string' }",
        "{ a = { type = 'string' }, b = { type = 'string' } }",
        "{ a = { type = 'text' } }",
        "{ a = {} }",
        "{ a = 'string' }",
        "{ 'a' }",
        "{ a = { type = 'string', enum = { 'x' } } }",
        "{ a = { type = 'string', required = 'yes' } }",
        "{ a = { type = 'array' } }",
        "{ a = { type = 'map', keys = { type = 'string' } } }",
        "{ a = { type = 'record' } }",
        "{ a = { type = 'boolean', one_of = { true } } }",
        "{ a = { type = 'string', default = 1 } }",
        "{ a = { type = 'string', one_of = { 'x' }, default = 'y' } }",
        "{ a = { type = 'integer', default = 1.5 } }",
        "{ a = { type = 'array', elements = { type = 'string' }, default = 'x' } }",
        "{ a = { type = 'string', default = '' } }",
        "{ a = { type = 'number', between = { 1 } } }",
        "{ a = { type = 'string', description = 'short' } }",
        "{ a = { type = 'record', fields = { b = { type = 'string' } } } }",
        "{ a = { type = 'string', err = '' } }",
    ] {
        assert_eq!(
            schema_errors("3.9", &schema_with_config(fields)),
            ["SCHEMA_INVALID"],
            "{fields}"
        );
    }
}

#[test]
fn a_schema_must_have_the_form_that_its_kong_accepts() {
    for (kong, text, expected) in [
        // The format from before Kong 1.0, which Kong 2 still converts.
        (
            "3.9",
            "return { no_consumer = true, fields = { a = { type = 'string' } } }",
            "SCHEMA_OLD",
        ),
        ("3.9", "return { fields = {} }", "SCHEMA_OLD"),
        (
            "2.8",
            "return { no_consumer = true, fields = { a = { type = 'string', \
             func = function() end } } }",
            NO_FINDING,
        ),
        (
            "2.8",
            "return { fields = { a = { type = 'text' } } }",
            "SCHEMA_INVALID",
        ),
        // The structure of the current format.
        (
            "3.9",
            "return { name = 'p', no_consumer = true, \
             fields = { { config = { type = 'record', fields = {} } } } }",
            "SCHEMA_INVALID",
        ),
        (
            "3.9",
            "return { name = 'p', fields = { { mine = { type = 'string' } } } }",
            "SCHEMA_INVALID",
        ),
        (
            "3.9",
            "return { name = 'p', fields = { { config = { type = 'string' } } } }",
            "SCHEMA_INVALID",
        ),
        (
            "3.9",
            "return { name = 'p', fields = { { config = { type = 'record', fields = {} } } }, \
             entity_checks = { { nonsense = {} } } }",
            "SCHEMA_INVALID",
        ),
        (
            "3.9",
            "return { name = 'p', fields = {}, \
             entity_checks = { { at_least_one_of = { 'config.a' } } } }",
            NO_FINDING,
        ),
        ("3.9", "return { name = 'p' }", "SCHEMA_INVALID"),
        (
            "3.9",
            "return { fields = { { config = { type = 'record', fields = {} } } } }",
            "SCHEMA_INVALID",
        ),
        // Fields from libraries that the linter cannot see are no errors.
        (
            "3.9",
            "return { name = 'p', fields = { { config = { type = 'record', fields = { \
             { a = { type = 'string', default = require('some.lib').text } }, \
             { b = { type = 'string', default = require('kong.constants').HEADERS.CONSUMER_ID } }, \
             require('some.lib').field, { c = require('some.lib').typed } } } } } }",
            NO_FINDING,
        ),
        (
            "3.9",
            "local t = require('cjson').decode(require('some.lib').text()) \
             return { name = 'p', fields = { { config = { type = 'record', \
             fields = t.fields } } } }",
            NO_FINDING,
        ),
        ("3.9", "return 1", "SCHEMA_INVALID"),
        ("3.9", "local x = {}", "SCHEMA_INVALID"),
        // `run_on` exists only in old versions.
        (
            "3.9",
            "return { name = 'p', fields = { \
             { run_on = require('kong.db.schema.typedefs').run_on_first } } }",
            "LOAD_ERROR",
        ),
        (
            "1.5",
            "return { name = 'p', fields = { \
             { run_on = require('kong.db.schema.typedefs').run_on_first } } }",
            NO_FINDING,
        ),
    ] {
        assert_eq!(
            schema_errors(kong, text),
            as_list(expected),
            "{kong}: {text}"
        );
    }
}

#[test]
fn daos_and_api_get_the_error_that_their_kong_would_report() {
    let entity = "{ name = 'things', primary_key = { 'id' }, fields = { \
        { id = { type = 'string', uuid = true, auto = true } }, \
        { consumer = { type = 'foreign', reference = 'consumers' } } } }";
    for (kong, file, text, expected) in [
        (
            "3.9",
            "daos.lua",
            format!("return {{ {entity} }}"),
            NO_FINDING,
        ),
        (
            "3.9",
            "daos.lua",
            format!("return {{ things = {entity} }}"),
            "DAOS_INVALID",
        ),
        (
            "2.8",
            "daos.lua",
            format!("return {{ things = {entity} }}"),
            NO_FINDING,
        ),
        (
            "3.9",
            "daos.lua",
            "return { { name = 'x', fields = {} } }".into(),
            "DAOS_INVALID",
        ),
        (
            "3.9",
            "daos.lua",
            format!(
                "return {{ {} }}",
                entity.replace("'consumers'", "'of_another_plugin'")
            ),
            NO_FINDING,
        ),
        ("3.9", "daos.lua", "return {}".into(), NO_FINDING),
        ("3.9", "daos.lua", "return 5".into(), "DAOS_INVALID"),
        (
            "3.9",
            "api.lua",
            "return { ['/things'] = { GET = function() end } }".into(),
            NO_FINDING,
        ),
        (
            "3.9",
            "api.lua",
            "local crud = require 'kong.api.crud_helpers' return {}".into(),
            "MODULE_NOT_FOUND",
        ),
        ("3.9", "api.lua", "error('x')".into(), "LOAD_ERROR"),
        (
            "3.9",
            "api.lua",
            "kong.cache:get('x') return {}".into(),
            NO_FINDING,
        ),
        (
            "3.9",
            "migrations/postgres.lua",
            "return { { name = '2016', up = '' } }".into(),
            NO_FINDING,
        ),
        (
            "3.9",
            "api.lua",
            "local host = ngx.var.host return {}".into(),
            NO_FINDING,
        ),
        ("3.9", "migrations/init.lua", "return {}".into(), NO_FINDING),
    ] {
        let files = [
            ("handler.lua", HANDLER),
            ("schema.lua", SCHEMA),
            (file, text.as_str()),
        ];
        assert_eq!(
            lint_codes(kong, &files, Severity::Error),
            as_list(expected),
            "{kong} {file}: {text}"
        );
    }
}

#[test]
fn invalid_migrations_are_only_warnings() {
    for (kong, step, expected) in [
        (
            "3.9",
            "return { postgres = { up = 'select 1' } }",
            NO_FINDING,
        ),
        (
            "3.9",
            "return { postgres = { up = '' }, cassandra = { up = '' } }",
            "MIGRATIONS_INVALID",
        ),
        (
            "3.3",
            "return { postgres = { up = '' }, cassandra = { up = '' } }",
            NO_FINDING,
        ),
        (
            "3.9",
            "return { postgres = { up = 1 } }",
            "MIGRATIONS_INVALID",
        ),
        (
            "3.9",
            "return { { name = 'x', up = '' } }",
            "MIGRATIONS_INVALID",
        ),
        ("3.9", "return {", "MIGRATIONS_INVALID"),
        ("3.9", "require 'kong.singletons'", "MIGRATIONS_INVALID"),
    ] {
        let files = [
            ("handler.lua", HANDLER),
            ("schema.lua", SCHEMA),
            ("migrations/init.lua", "return { '000_base' }"),
            ("migrations/000_base.lua", step),
        ];
        assert_eq!(
            lint_codes(kong, &files, Severity::Warning),
            as_list(expected),
            "{kong}: {step}"
        );
        assert_eq!(
            lint_codes(kong, &files, Severity::Error),
            NONE,
            "Kong loads it without a database: {step}"
        );
    }
}
