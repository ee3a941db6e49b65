//! Misspelt names and undefined globals.

use kctl_protocol::codes::Code;

use super::*;

const FIELDS: &str = "
    local function record(name)
      return { type = 'record', fields = { { [name] = { type = 'string' } } } }
    end
    return { name = 'p', fields = { { config = { type = 'record', fields = {
      { header = { type = 'string' } },
      { route_ids = { type = 'array', elements = { type = 'string' } } },
      { names = { type = 'string' } },
      { redis = record('host') },
      { cluster = record('hosts') },
      { rules = { type = 'array', elements = record('path') } },
      { limits = { type = 'map', keys = { type = 'string' }, values = record('minute') } },
    } } } } }";
const HELPER: &str = "return { run = function(_, options)\n return options.heder end }";

/// The warnings for `code` in line 2 of a handler `H`.
fn find_warnings(code: &str) -> Vec<RawFinding> {
    let handler = format!("local H = {{ PRIORITY = 7001, VERSION = '1.0.0' }}\n{code}\nreturn H");
    let files = [
        ("handler.lua", handler.as_str()),
        ("schema.lua", FIELDS),
        ("helper.lua", HELPER),
        ("unused_spec.lua", "describe('p')"),
    ];
    let mut findings = lint("3.9", &files);
    findings.retain(|finding| rules::find(&finding.rule).unwrap().severity >= Severity::Warning);
    findings
}

fn in_access(code: &str) -> String {
    format!("function H:access(c) {code} end")
}

fn assert_typo(code: &str, rule: Code, ending: &str) {
    let findings = find_warnings(code);
    let [finding] = &findings[..] else {
        panic!("{code}: {findings:#?}");
    };
    assert_eq!(finding.rule, rule, "{code}");
    assert_eq!(finding.line, 2, "{code}");
    assert!(finding.message.ends_with(ending), "{code}: {finding:?}");
}

#[test]
fn a_near_miss_of_a_phase_names_the_phase() {
    for (code, ending) in [
        ("function H:acess() end", "access?"),
        ("function H:init() end", "init_worker?"),
        ("H.headerFilter = function() end", "header_filter?"),
        ("local function f() end H['logs'] = f", "log?"),
        (
            "H = { PRIORITY = 7001, VERSION = '1', rewirte = function() end }",
            "rewrite?",
        ),
    ] {
        assert_typo(code, Code::PHASE_MISSPELT, ending);
    }
}

#[test]
fn a_near_miss_in_the_pdk_names_the_member() {
    for (code, ending) in [
        ("kong.respnse.exit(401)", "kong.response?"),
        ("kong.service.request.set_heder('a', 'b')", ".set_header?"),
        (
            "local kong = kong local r = kong.request r.getHeader('a')",
            ".get_header?",
        ),
        ("kong.log.warning('a')", "kong.log.warn?"),
        (
            "kong.request.set_header('a', 'b')",
            "kong.service.request.set_header?",
        ),
        ("kong.tracing.get_active_span()", ".active_span?"),
        ("kong.ctx.shard.a = 1", "kong.ctx.shared?"),
        ("kong.exit(401)", "kong.response.exit?"),
        ("kong.request.get_ip()", "kong.client.get_ip?"),
        ("kong.response.remove_header('a')", ".clear_header?"),
    ] {
        assert_typo(&in_access(code), Code::PDK_MISSPELT, ending);
    }
}

#[test]
fn a_near_miss_of_a_field_names_the_field() {
    for (code, ending) in [
        ("return c.heder", "header?"),
        ("return c.redis_host", "redis.host?"),
        ("return c.name", "names?"),
        (
            "local all = { one = function(a) return a.heder end } all[c.header](c)",
            "header?",
        ),
        (
            "require('kong.tools.queue').enqueue({}, function(a) return a.heder end, c, 1)",
            "header?",
        ),
        ("return c['heder']", "header?"),
        ("local r = c.redis or {} return r.hots", "host?"),
        (
            "for _, rule in ipairs(c.rules) do print(rule.paht) end",
            "path?",
        ),
        ("return c.limits.any.minutes", "minute?"),
        ("require('kong.plugins.p.helper').run(1, c)", "header?"),
        (
            "ngx.timer.at(0, function(_, a) return a.heder end, c)",
            "header?",
        ),
        ("pcall(function(a) return a.heder end, c)", "header?"),
        (
            "end function H:configure(all) return all[1].heder",
            "header?",
        ),
    ] {
        assert_typo(&in_access(code), Code::FIELD_MISSPELT, ending);
    }
}

#[test]
fn an_undefined_global_is_reported_once() {
    for (code, ending) in [
        ("return missing, missing", "missing is not defined"),
        ("if missing then return end", "missing is not defined"),
        ("local value = 1 return valeu", "value?"),
        ("return tostirng(1)", "tostring?"),
        ("if err then print(err) end", "err is not defined"),
        ("do local body end return body", "in scope here"),
        ("if c then local body else return body end", "in scope here"),
        ("for index = 1, index do end", "in scope here"),
        ("local again = function() again() end", "in scope here"),
    ] {
        assert_typo(&in_access(code), Code::GLOBAL_UNDEFINED, ending);
    }
}

#[test]
fn the_fields_in_a_misspelt_phase_are_checked() {
    let findings = find_warnings("function H:acess(conf) return conf.heder end");
    let rules: Vec<_> = findings.into_iter().map(|finding| finding.rule).collect();
    assert_eq!(rules, [Code::PHASE_MISSPELT, Code::FIELD_MISSPELT]);
}

/// The typo beside each piece proves that the linter has understood the file.
#[test]
fn correct_code_gets_no_warning() {
    for code in [
        "self:logs() end function H:logs()",
        "end function H:_log()",
        "H.logs = {}",
        "end function H:init_worker() end function H:init()",
        "local cjson = cjson or require 'cjson'",
        "if _UNIT_TEST or type(tracer) == 'table' then return end",
        "local function f(a) return a.headers end local _, b = pcall(print) f(c) f(b)",
        "require 'socket.http' return ltn12.sink",
        "local kong = { respnse = 1 } return kong.respnse",
        "return kong.db.anything, kong.ctx.shared.heder, kong.websocket, kong.request.get_id",
        "c.headers = {} return c.headers",
        "return c.route_id, c.unrelated, c.header:lower()",
        "c = require('cjson').decode('{}') return c.headers",
        "local function f(c) return c.headers end",
        "local function f(a) return a.host or a.hosts end f(c.redis) f(c.cluster)",
        "repeat local done = true until done",
        "local function again() again() end",
        "_G.one = 1 rawset(_G, 'two', 2) return one, two, _G.three",
        "if tracer then tracer.start() end",
        "return jit, bit, ndk, coroutine, unpack, newproxy, getfenv, debug, _VERSION, utf8",
        "goto done; print 'a' ::done:: while c do break end",
        "return require(c.header)",
        "return .5, 1e-3, 0x1p4, -#c, { [1] = 2; key = [[end]], 3 }",
        "return 'a \\z\n b', 'a \\\r\n b'",
    ] {
        let code = in_access(&format!("print(missing) {code}"));
        assert_typo(&code, Code::GLOBAL_UNDEFINED, "missing is not defined");
    }
}

#[test]
fn fields_that_only_a_node_may_have_are_not_reported() {
    let handler =
        "return { PRIORITY = 7001, VERSION = '1', log = function(_, c) return c.hosts end }";
    for addition in [
        "if os.getenv('CLUSTER') then fields[2] = { hosts = { type = 'string' } } end",
        "for i, f in ipairs(require('kong.plugins.acl.schema').fields) do fields[i + 1] = f end",
    ] {
        let schema = format!(
            "local fields = {{ {{ host = {{ type = 'string' }} }} }} {addition} {}",
            SCHEMA.replace("{}", "fields")
        );
        let files = [("handler.lua", handler), ("schema.lua", &schema)];
        assert_eq!(
            lint_codes("3.9", &files, Severity::Warning),
            NONE,
            "{addition}"
        );
    }
}

#[test]
fn a_phase_with_the_configuration_in_another_parameter_is_reported() {
    for (code, ending) in [
        ("function H.access(conf) end", "(self, conf)"),
        (
            "H.log = function(pluginConf, ...) end",
            "(self, pluginConf)",
        ),
        (
            "H['rewrite'] = function(c) if c.header then end end",
            "(self, c)",
        ),
        (
            "local function f(a) return a.header end function H.log(c) f(c) end",
            "(self, c)",
        ),
        ("local function f(cfg) end H.response = f", "(self, cfg)"),
        (
            "H = { PRIORITY = 7001, VERSION = '1', log = function(conf) end }",
            "(self, conf)",
        ),
        (
            "setmetatable(H, { __index = { log = function(conf) end } })",
            "(self, conf)",
        ),
        ("function H.configure(configs) end", "(self, configs)"),
        ("function H:access(self, c) end", "the colon adds self"),
        ("function H:access(_, conf) end", "the colon adds self"),
    ] {
        assert_typo(code, Code::PHASE_PARAMETERS, ending);
    }
}

#[test]
fn a_phase_that_works_without_a_colon_is_not_reported() {
    for code in [
        "function H.access(self, conf) end function H.log(_, c) return c.header end",
        "function H.access() end function H.log(_conf) end function H.rewrite(...) end",
        "function H.init_worker(conf) end function H.check(conf) end",
        "H.header = 'a' function H.access(me) return me.header, me.VERSION end",
        "function H:access(conf, options) end",
        "function H:access(c, options) return c.header end",
        "local other = {} function other.access(conf) end",
        "function H.log(conf) end local f = H.log function H:log(c) f(c) end",
        "function H.log(conf) end for _, p in ipairs { 'log' } do \
         local f = H[p] H[p] = function(_, c) f(c) end end",
    ] {
        assert!(find_warnings(code).is_empty(), "{code}");
    }
}
