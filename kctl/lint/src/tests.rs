//! Checks tables of small plugins, modelled on real ones, against Kong's verdicts.
//!
//! The plugin is always called `p`. Most tables have the version of Kong, Lua source, and the
//! expected code. [`NO_FINDING`] stands in for the code if the linter must report nothing.

mod doubt;
mod modules;
mod schemas;
mod typos;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use kctl_package::KnownKong;

use super::isolated;
use super::job::{ChildMessage, FileHeader, Job, PluginJob, RawFinding};
use super::rules::{self, Severity};
use super::target::KongTarget;

const SCHEMA: &str =
    "return { name = 'p', fields = { { config = { type = 'record', fields = {} } } } }";
/// Its priority differs from those of all bundled plugins.
const HANDLER: &str = "return { PRIORITY = 7001, VERSION = '1.0.0' }";
const NO_FINDING: &str = "";
/// An empty list of codes.
const NONE: [&str; 0] = [];

/// Lints a plugin whose `files` are given as (path, source). This runs in the test's process; the
/// limits of the child process are tested through the executable.
fn lint(kong: &str, files: &[(&str, &str)]) -> Vec<RawFinding> {
    let headers = files.iter().map(|(path, text)| FileHeader {
        path: format!("kong/plugins/p/{path}"),
        users_path: format!("src/{path}"),
        size: text.len(),
    });
    let job = Job::Plugin(PluginJob {
        configs: Vec::new(),
        plugin: "p".into(),
        kong: KongTarget::parse(kong).unwrap(),
        kong_contents: KnownKong::new(kong, Arc::default()).unwrap(),
        files: headers.collect(),
        // A module in the user's sources that was not packed, and a dictionary of the plugin's own.
        unpacked_modules: vec![("resty.beside".into(), "lib/resty/beside.lua".into())],
        dicts: vec!["declared".into()],
    });
    let bytes: String = files.iter().map(|(_, text)| *text).collect();

    let findings = Rc::new(RefCell::new(Vec::new()));
    let collector = Rc::clone(&findings);
    let sink = Rc::new(move |message| {
        if let ChildMessage::Found(finding) = message {
            collector.borrow_mut().push(finding);
        }
    });
    isolated::run_job(&job, bytes.as_bytes(), sink);
    findings.take()
}

/// The codes of the findings with at least this severity.
fn lint_codes(kong: &str, files: &[(&str, &str)], least: Severity) -> Vec<String> {
    lint(kong, files)
        .iter()
        .filter(|f| rules::find(&f.rule).is_some_and(|rule| rule.severity >= least))
        .map(|f| f.rule.to_string())
        .collect()
}

/// Turns the expected code of a table row into a list.
fn as_list(code: &str) -> Vec<&str> {
    if code.is_empty() { vec![] } else { vec![code] }
}

/// The errors of a handler with a valid schema.
fn handler_errors(kong: &str, text: &str) -> Vec<String> {
    lint_codes(
        kong,
        &[("handler.lua", text), ("schema.lua", SCHEMA)],
        Severity::Error,
    )
}

/// The errors of a schema with a valid handler.
fn schema_errors(kong: &str, text: &str) -> Vec<String> {
    lint_codes(
        kong,
        &[("handler.lua", HANDLER), ("schema.lua", text)],
        Severity::Error,
    )
}

#[test]
fn a_handler_gets_the_error_that_its_kong_would_report() {
    for (kong, text, expected) in [
        // PRIORITY and VERSION, which Kong requires since 3.0.
        ("3.9", HANDLER, NO_FINDING),
        (
            "3.9",
            "return { PRIORITY = 1, VERSION = 'v1.2' }",
            NO_FINDING,
        ),
        (
            "3.9",
            "return { PRIORITY = -5, VERSION = '1.2.3-1' }",
            NO_FINDING,
        ),
        (
            "3.9",
            "local H = {} H.PRIORITY, H.VERSION = 1, '1' \
             function H:access() error('no') end return H",
            NO_FINDING,
        ),
        (
            "3.9",
            "return { PRIORITY = 1.5, VERSION = '1' }",
            "PRIORITY_INVALID",
        ),
        (
            "3.9",
            "return { PRIORITY = 'high', VERSION = '1' }",
            "PRIORITY_INVALID",
        ),
        (
            "3.9",
            "return { PRIORITY = 0/0, VERSION = '1' }",
            "PRIORITY_INVALID",
        ),
        ("3.9", "return { VERSION = '1' }", "PRIORITY_INVALID"),
        ("3.9", "return { PRIORITY = 1 }", "HANDLER_VERSION_INVALID"),
        (
            "3.9",
            "return { PRIORITY = 1, VERSION = '1.2.3.4' }",
            "HANDLER_VERSION_INVALID",
        ),
        (
            "3.9",
            "return { PRIORITY = 1, VERSION = 1 }",
            "HANDLER_VERSION_INVALID",
        ),
        ("2.8", "return { PRIORITY = 1 }", NO_FINDING),
        ("2.8", "return {}", NO_FINDING),
        ("2.8", "return { PRIORITY = 'high' }", "PRIORITY_INVALID"),
        // Files that do not compile, throw, or return no table.
        ("3.9", "local H = { VERSION = '1' }", "HANDLER_INVALID"),
        ("3.9", "return 'handler'", "HANDLER_INVALID"),
        (
            "3.9",
            "return { PRIORITY = 1, VERSION = '1'",
            "SYNTAX_ERROR",
        ),
        ("3.9", "end = 1", "SYNTAX_ERROR"),
        ("3.9", "error('boom')", "LOAD_ERROR"),
        ("3.9", "error({ code = 1 })", "LOAD_ERROR"),
        ("3.9", "local x = nil return x.y", "LOAD_ERROR"),
        // While Kong loads a plugin, there is no request, timer or cache; dictionaries exist.
        (
            "3.9",
            "local h = ngx.req.get_headers() return {}",
            "LOAD_ERROR",
        ),
        (
            "3.9",
            "local h = kong.request.get_header('x') return {}",
            "LOAD_ERROR",
        ),
        (
            "3.9",
            "ngx.timer.at(0, function() end) return {}",
            "LOAD_ERROR",
        ),
        (
            "3.9",
            "return ngx.shared.mine:get('x') or { PRIORITY = 1, VERSION = '1' }",
            NO_FINDING,
        ),
        ("3.9", "kong.cache:get('x') return {}", "LOAD_ERROR"),
        // Code that would hang or end Kong.
        ("3.9", "while true do end", "LOAD_ENDLESS"),
        ("3.9", "while true do pcall(error) end", "LOAD_ENDLESS"),
        ("3.9", "os.exit(0)", "OS_EXIT"),
        ("3.9", "pcall(os.exit) return {}", "OS_EXIT"),
        // Missing modules, and a module that requires itself.
        (
            "3.9",
            "require 'kong.plugins.p.gone' return {}",
            "MODULE_NOT_FOUND",
        ),
        (
            "3.9",
            "require 'kong.singletons' return {}",
            "MODULE_NOT_FOUND",
        ),
        ("2.8", "require 'kong.singletons' return {}", NO_FINDING),
        (
            "3.9",
            "require 'kong.plugins.p.handler' return {}",
            "LOAD_ERROR",
        ),
        // `response` excludes `body_filter`.
        (
            "3.9",
            "local H = { PRIORITY = 1, VERSION = '1' } \
             function H:response() end function H:body_filter() end return H",
            "PHASES_CONFLICT",
        ),
        // Unusual ways to write a handler.
        (
            "3.9",
            "return setmetatable({ VERSION = '1' }, { __index = { PRIORITY = 3 } })",
            NO_FINDING,
        ),
        (
            "3.9",
            "return { PRIORITY = math.huge, VERSION = '1' }",
            "PRIORITY_INVALID",
        ),
        (
            "3.9",
            "#!/usr/bin/lua\nreturn { PRIORITY = 1, VERSION = '1' }",
            NO_FINDING,
        ),
        (
            "3.9",
            "return { PRIORITY = tonumber(5ULL), VERSION = '1' }",
            NO_FINDING,
        ),
    ] {
        assert_eq!(
            handler_errors(kong, text),
            as_list(expected),
            "{kong}: {text}"
        );
    }
}

/// A missing file, command or variable that nodes may have is no error of the plugin, however its
/// code handles that.
#[test]
fn files_commands_and_variables_of_nodes_are_warnings() {
    for (text, needs) in [
        (
            "local key = assert(io.open('/etc/x.key')):read('*a')",
            "the file /etc/x.key",
        ),
        (
            "local f = io.open('/etc/x.key') local key = f:read('*a') f:close()",
            "the file /etc/x.key",
        ),
        (
            "local f = io.open('/etc/x.key') if not f then error('no key') end",
            "the file /etc/x.key",
        ),
        (
            "local t = {} for line in io.lines('/etc/x.list') do t[#t + 1] = line end",
            "the file /etc/x.list",
        ),
        (
            "local c = require('cjson').decode(assert(io.open('/etc/x.json')):read('*a')) \
             local h = c.a.b",
            "the file /etc/x.json",
        ),
        (
            "local settings = dofile('/etc/x.lua')",
            "the file /etc/x.lua",
        ),
        (
            "local key = os.getenv('X_KEY') or error('X_KEY is not set')",
            "the environment variable X_KEY",
        ),
        (
            "local name = io.popen('hostname'):read('*l')",
            "the command hostname",
        ),
        ("require('kong.plugins.p.key')", "the file /etc/x.key"),
    ] {
        let handler = format!("{text} return {{ PRIORITY = 7001, VERSION = '1.0.0' }}");
        let key = "return assert(io.open('/etc/x.key')):read('*a')";
        let files = [
            ("handler.lua", handler.as_str()),
            ("schema.lua", SCHEMA),
            ("key.lua", key),
        ];
        assert_eq!(lint_codes("3.9", &files, Severity::Error), NONE, "{text}");
        let findings = lint("3.9", &files);
        let messages: Vec<_> = findings
            .iter()
            .filter(|f| f.rule.as_str() == "LOAD_NEEDS_NODE")
            .map(|f| f.message.as_str())
            .collect();
        assert_eq!(messages.len(), 1, "{text}: {findings:?}");
        assert!(messages[0].contains(needs), "{text}: {findings:?}");
    }
}

#[test]
fn a_plugin_that_needs_a_file_of_the_node_is_still_checked() {
    let text = "local f = assert(io.open('/x')) return { PRIORITY = 'high', VERSION = '1' }";
    let findings = lint("3.9", &[("handler.lua", text), ("schema.lua", SCHEMA)]);
    assert!(
        findings
            .iter()
            .any(|f| f.message.starts_with("PRIORITY is")),
        "{findings:?}"
    );
}

#[test]
fn base_plugin_can_be_extended_only_before_kong_3() {
    let class = "local Base = require 'kong.plugins.base_plugin' local H = Base:extend()\n\
        function H:new() H.super.new(self, 'p') end \
        function H:access(conf) H.super.access(self) end\n\
        H.PRIORITY = 1000 return H";
    assert_eq!(handler_errors("3.9", class), ["BASE_PLUGIN_GONE"]);
    assert_eq!(handler_errors("2.8", class), NONE);
    assert_eq!(handler_errors("0.14", class), NONE);

    let with_fallback = "local ok, Base = pcall(require, 'kong.plugins.base_plugin')\n\
        local H = ok and Base:extend() or {} H.PRIORITY, H.VERSION = 1, '1.0' return H";
    assert_eq!(handler_errors("3.9", with_fallback), NONE);
    assert_eq!(handler_errors("2.8", with_fallback), NONE);

    let throwing_constructor = "local H = require('kong.plugins.base_plugin'):extend() \
        function H:new() error('x') end return H";
    assert_eq!(handler_errors("2.8", throwing_constructor), ["LOAD_ERROR"]);
}

#[test]
fn modules_of_kong_work_and_foreign_ones_are_simulated() {
    let text = r#"
        local typedefs = require "kong.db.schema.typedefs"
        local cjson = require("cjson.safe").new()
        local http, lrucache = require "resty.http", require "resty.lrucache"
        local cache = assert(lrucache.new(200))
        local foreign = require("some.thing/else")
        local value = foreign.settings.limit * 2 + #foreign.list
        local client = foreign.new({ a = 1 }):connect() .. "x"
        for _, item in ipairs(foreign.items) do error("never") end
        for k, v in pairs(foreign) do error("never") end
        for line in foreign.lines() do local _ = line end
        local n = 0 while foreign.next() do n = n + 1 end
        local buffer, new_tab = require "string.buffer", require "table.new"
        local t = new_tab(4, 0)
        ngx.log(ngx.ERR, "loading ", ngx.now(), ngx.null, ngx.config.subsystem)
        kong.log.info("x") local log = kong.log.new and kong.log.new("x")
        local major = tonumber(kong.version:match("^%d+")) assert(major == 3 and kong.version_num >= 3009000)
        assert(require("kong.meta")._VERSION_TABLE.minor == 9)
        local bit, ffi = require "bit", require "ffi"
        ffi.cdef[[ int x(void); ]] local C = ffi.C
        local Class = require("pl.class")() function Class:_init() self.x = 1 end assert(Class().x == 1)
        assert(bit.band(6, 3) == 2 and ngx.HTTP_OK == 200 and #ngx.md5("x") == 32)
        local name = ... assert(name == "kong.plugins.p.handler")
        return { PRIORITY = 7001, VERSION = "1.0.0" }
    "#;
    assert_eq!(
        handler_errors("3.9", text),
        NONE,
        "{:?}",
        lint("3.9", &[("handler.lua", text), ("schema.lua", SCHEMA)])
    );
}

#[test]
fn a_module_that_kong_dropped_counts_only_where_the_plugin_cannot_avoid_it() {
    // Kong 3.8 replaced the module OLD by NEW.
    for (text, expected) in [
        ("require OLD", "MODULE_NOT_FOUND"),
        ("local function f() return require OLD end", "MODULE_GONE"),
        (
            "local function f(conf) if conf.trace then require OLD end end",
            "MODULE_GONE",
        ),
        (
            "local function f() require 'kong.plugins.p.old' end",
            "MODULE_GONE",
        ),
        (
            "local function f(name) require('kong.plugins.p.' .. name) end",
            "MODULE_GONE",
        ),
        (
            "pcall(function() end) for _ in pairs {} do end local function f() require OLD end",
            "MODULE_GONE",
        ),
        ("pcall(require, OLD)", "DEPENDENCY_OPTIONAL"),
        (
            "pcall(function() local old = require OLD end)",
            "DEPENDENCY_OPTIONAL",
        ),
        (
            "pcall(require, 'kong.plugins.p.old')",
            "DEPENDENCY_OPTIONAL",
        ),
        (
            "if kong.version_num < 3008000 then require 'kong.plugins.p.old' end",
            "DEPENDENCY_OPTIONAL",
        ),
        (
            "if kong.version_num < 3008000 then require OLD end",
            NO_FINDING,
        ),
        (
            "local function f() if not pcall(require, NEW) then require OLD end end",
            NO_FINDING,
        ),
    ] {
        let code = text.replace("OLD", "'kong.tracing.propagation'");
        let code = code.replace("NEW", "'kong.observability.tracing.propagation'");
        let handler = format!("{code}\n{HANDLER}");
        // Only the rows that require one of the plugin's own files get a real old.lua.
        let old = if text.contains("plugins.p.") {
            "require 'kong.tracing.propagation'"
        } else {
            ""
        };
        let codes_for = |kong| {
            let all = lint(
                kong,
                &[
                    ("handler.lua", &handler),
                    ("schema.lua", SCHEMA),
                    ("old.lua", old),
                ],
            );
            all.into_iter()
                .filter(|f| f.message.contains("kong.tracing."))
                .map(|f| f.rule.to_string())
                .collect::<String>()
        };
        assert_eq!(codes_for("3.4"), NO_FINDING, "{text}");
        assert_eq!(codes_for("3.9"), expected, "{text}");
    }
}

#[test]
fn newer_modules_are_missing_in_older_versions() {
    for (text, before, since, rule) in [
        ("require 'resty.aws.config'", "3.4", "3.5", "DEPENDENCY"),
        ("require 'resty.jwt'", "3.7", "3.8", "DEPENDENCY"),
        ("require 'resty.ada'", "3.8", "3.9", "DEPENDENCY"),
        ("local log = kong.telemetry.log", "3.7", "3.8", "LOAD_ERROR"),
    ] {
        let text = format!("{text} return {{ PRIORITY = 7001, VERSION = '1.0.0' }}");
        let is_reported = |kong| {
            let all = lint(kong, &[("handler.lua", &text), ("schema.lua", SCHEMA)]);
            all.iter().any(|f| f.rule.as_str() == rule)
        };
        assert!(is_reported(before), "{text}");
        assert!(!is_reported(since), "{text}");
    }
}

#[test]
fn plugins_cannot_reach_the_machine() {
    // Each line tries to leave the sandbox or to exhaust memory, and must fail while loading.
    for text in [
        "assert(io.open('/etc/passwd'))",
        "assert(package.loadlib)('libc.so.6', 'system')",
        "assert(loadfile('/etc/passwd'))",
        "dofile('/etc/passwd')",
        "local x = 1LL assert(package.loaded.ffi)",
        "local x = 1LL assert(not tostring(require('ffi').C):find('clib'), 'escaped') error('x')",
        "assert(loadstring('\\27LJ'))",
        "assert(string.dump)(function() end)",
        "assert(debug.getregistry()._LOADED)",
        "assert(os.getenv('HOME'))",
        "assert(type(require('jit.util').funcbc) == 'function')",
        "local s = ('x'):rep(1e9)",
        "local t = {} for i = 1, 1e9 do t[i] = ('x'):rep(1024) .. i end",
    ] {
        let findings = lint(
            "3.9",
            &[
                ("handler.lua", &format!("{text} return {HANDLER:?}")),
                ("schema.lua", SCHEMA),
            ],
        );
        assert!(
            findings
                .iter()
                .any(|f| f.rule.as_str().starts_with("LOAD_")),
            "{text}: {findings:?}"
        );
        assert!(
            !findings.iter().any(|f| f.message.contains("escaped")),
            "{text}: {findings:?}"
        );
    }
}

#[test]
fn the_scan_reports_each_problem_at_its_file_and_line() {
    // The text begins with a line break, so `local H` is line 2. A bundled plugin has priority 900.
    let text = r#"
        local H = { PRIORITY = 900, VERSION = "1.0.0" }
        function H:access(conf)
          require "kong.plugins.p.later"
          local there = require "kong.plugins.p.there"
          require "resty.unknown"
          pcall(require, "resty.maybe")
          require "resty.beside"
          require "kong.plugins.other.util"
          require "kong.plugins.jwt.jwt_parser"
          require "kong.singletons"
          require(conf.module)
          os.execute("id")
          os.exit(1)
          counter = 1
        end
        return H
    "#;
    let files = [
        ("handler.lua", text),
        ("schema.lua", SCHEMA),
        ("there.lua", "return {"),
        ("unused.lua", "return {"),
    ];
    let findings = lint("3.9", &files);
    for (rule, file, line) in [
        ("MODULE_NOT_PACKAGED", "handler.lua", 4),
        ("SYNTAX_ERROR", "there.lua", 1),
        ("SYNTAX_ERROR_UNUSED", "unused.lua", 1),
        ("DEPENDENCY", "handler.lua", 6),
        ("DEPENDENCY_OPTIONAL", "handler.lua", 7),
        ("MODULE_LEFT_OUT", "handler.lua", 8),
        ("OTHER_PLUGIN", "handler.lua", 9),
        ("BUNDLED_MODULE", "handler.lua", 10),
        ("MODULE_GONE", "handler.lua", 11),
        ("DYNAMIC_REQUIRE", "handler.lua", 12),
        ("RUNS_COMMANDS", "handler.lua", 13),
        ("OS_EXIT_CALL", "handler.lua", 14),
        ("GLOBAL_WRITTEN", "handler.lua", 15),
        ("PRIORITY_TAKEN", "handler.lua", 0),
    ] {
        let finding = findings
            .iter()
            .find(|f| f.rule.as_str() == rule)
            .unwrap_or_else(|| panic!("{rule}: {findings:#?}"));
        assert_eq!(finding.file.rsplit('/').next(), Some(file), "{finding:?}");
        assert_eq!(finding.line, line, "{finding:?}");
    }
}

/// OpenResty's LuaJIT accepts parts of Lua 5.2, but not what LuaJIT got later.
#[test]
fn the_grammar_is_that_of_openresty() {
    for (text, is_valid) in [
        ("for _ = 1, 2 do break local x end", true),
        ("local a; ;; local b", true),
        ("goto done ::done::", true),
        ("local t = table.pack(1, 2) assert(t.n == 2)", true),
        (
            "assert(#setmetatable({}, { __len = function() return 3 end }) == 3)",
            true,
        ),
        ("assert(string.rep('a', 2, ',') == 'a,a')", true),
        ("local a = 0x1p4 + 1LL + 0b11", true),
        ("local a = 5 & 2", false),
        ("local a = 5 | 2", false),
        ("local a = ~5", false),
        ("local a = 1 << 2", false),
        ("local a = 5 // 2", false),
        ("local a = true ? 1 : 2", false),
        ("local a = b?.c", false),
        ("local a = 1 a += 1", false),
        ("local a = 1 != 2", false),
        ("for _ = 1, 2 do continue end", false),
        ("const a = 1", false),
        ("local a <const> = 1", false),
        ("local a = |x| -> x", false),
    ] {
        let handler = format!("{text}\n{HANDLER}");
        let files = [("handler.lua", handler.as_str()), ("schema.lua", SCHEMA)];
        let expected: &[&str] = if is_valid { &[] } else { &["SYNTAX_ERROR"] };
        assert_eq!(
            lint_codes("3.9", &files, Severity::Error),
            expected,
            "{text}"
        );
    }
}

#[test]
fn any_input_gives_known_findings() {
    for text in [
        "",
        "\0\0\0",
        "\u{feff}return {}",
        "return",
        "--[==[",
        "\"",
        "return ...",
        "return (...)()",
    ] {
        let files = [
            ("handler.lua", text),
            ("schema.lua", text),
            ("daos.lua", text),
            ("api.lua", text),
            ("migrations/init.lua", text),
        ];
        for kong in ["0.14", "2.8", "3.9"] {
            let findings = lint(kong, &files);
            assert!(
                findings.iter().all(|f| rules::find(&f.rule).is_some()),
                "{text:?}: {findings:?}"
            );
        }
    }
}

#[test]
fn undeclared_dictionaries_are_reported() {
    for (kong, name, is_reported) in [
        ("3.9", "my_cache", true),
        ("3.9", "declared", false),
        ("3.9", "kong_db_cache", false),
        ("3.9", "kong_cassandra", true),
        ("2.8", "kong_cassandra", false),
    ] {
        let text = format!(
            "local dict = ngx.shared.{name}\n\
             dict:set('a', 1)\nreturn {{ PRIORITY = 7001, VERSION = '1.0.0' }}"
        );
        let files = [("handler.lua", text.as_str()), ("schema.lua", SCHEMA)];
        assert_eq!(
            handler_errors(kong, &text),
            NONE,
            "{kong} {name}: the node decides"
        );
        let findings = lint_codes(kong, &files, Severity::Warning);
        assert_eq!(
            findings.contains(&"SHARED_DICT_UNDECLARED".to_owned()),
            is_reported,
            "{kong} {name}: {findings:?}"
        );
    }
}
