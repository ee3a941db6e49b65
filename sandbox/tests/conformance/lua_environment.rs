//! What a plugin's Lua code can use: at the top level of its handler, and while it serves requests.

use rustix::process::Signal;

use crate::node::{Datastore, EMPTY_CONFIG, Node, send_signal};

/// Whether each way of loading a plugin accepts a statement at the top level of its handler.
struct Verdicts {
    /// `kong config parse`.
    parse: bool,
    start: bool,
    reload: bool,
}

/// Statements, grouped by how a real Kong treats them.
const STATEMENTS: &[(Verdicts, &[&str])] = &[
    (
        Verdicts {
            parse: true,
            start: true,
            reload: true,
        },
        &[
            "local v = ngx.shared.nosuch and 1",
            "ngx.sleep(0.001)",
            r#"assert(kong.configuration.role == "traditional")"#,
            r#"local f = io.popen("true"):close()"#,
            r#"require("ffi").cdef[[ int standin_nothing(void); ]]"#,
            r#"local http = require "resty.http" local c = http.new()"#,
            r#"local u = require "kong.tools.utils""#,
            r#"kong.log.notice("hello")"#,
            "local id = ngx.worker.id()",
            "local id = assert(kong.node.get_id())",
            "golden_global = 1",
            "local cjson = require \"cjson.safe\" \
             assert(cjson.decode(cjson.encode({ a = { 1 } })).a[1] == 1)",
            "assert(ngx.re.match(\"a1\", [[\\d]])[0] == \"1\")",
        ],
    ),
    (
        Verdicts {
            parse: false,
            start: false,
            reload: false,
        },
        &[
            "kong.timer:at(0, function() end)",
            r#"kong.cache:get("k", nil, function() return 1 end)"#,
            r#"assert(kong.configuration.database == "postgres")"#,
            r#"assert(os.getenv("STANDIN_UNSET"))"#,
            r#"require("ffi").load("standin-no-such-library")"#,
            r#"require "nosuch""#,
            r#"require "kong.plugins.broken.util""#,
            r#"require "kong.singletons""#,
            "local h = ngx.var.host",
            "local h = ngx.req.get_headers()",
            r#"kong.response.set_header("X", "y")"#,
            r#"local B = require("kong.plugins.base_plugin"):extend()"#,
        ],
    ),
    // The master's init phase has no timers.
    (
        Verdicts {
            parse: true,
            start: false,
            reload: false,
        },
        &["assert(ngx.timer.at(0, function() end))"],
    ),
    // The command line has no datastore.
    (
        Verdicts {
            parse: false,
            start: true,
            reload: true,
        },
        &[
            "local dao = kong.db.plugins",
            "for p in kong.db.plugins:each() do break end",
        ],
    ),
    // The worker id is 0 in a master's first init, and nil in a reload.
    (
        Verdicts {
            parse: true,
            start: true,
            reload: false,
        },
        &[r#"local id = "w" .. ngx.worker.id()"#],
    ),
];

fn handler(statement: &str) -> String {
    format!("local H = {{ PRIORITY = 10, VERSION = \"1.0.0\" }}\n{statement}\nreturn H\n")
}

#[test]
fn top_level_statements_pass_and_fail_as_in_kong() {
    let node = Node::dbless();
    for (expected, statements) in STATEMENTS {
        for statement in *statements {
            assert_verdicts(&node, statement, expected);
        }
    }
}

/// Loads a plugin with this statement in all three ways, and then takes it out of the node again.
fn assert_verdicts(node: &Node, statement: &str, expected: &Verdicts) {
    node.write_handler("broken", &handler(statement));
    node.set_conf("plugins", "bundled,golden,broken");
    let output = node.parse_empty_config();
    assert_eq!(
        output.code == 0,
        expected.parse,
        "parse of {statement}: {output:?}"
    );

    let scratch = Node::new(&Datastore::Declarative(EMPTY_CONFIG));
    scratch.write_handler("broken", &handler(statement));
    scratch.set_conf("plugins", "broken");
    let output = scratch.kong("start -c <CONF>");
    assert_eq!(
        output.code == 0,
        expected.start,
        "boot of {statement}: {output:?}"
    );

    if expected.reload {
        node.reload_and_wait();
    } else {
        let log = node.reload_expecting_refusal();
        assert!(
            log.contains("error loading module 'kong.plugins.broken.handler':\n"),
            "{statement}: {log}"
        );
    }
    node.set_conf("plugins", "bundled,golden");
    node.reload_and_wait();
}

#[test]
fn exit_at_top_level_ends_the_master_and_leaves_the_workers() {
    let node = Node::dbless();
    let old = node.workers();
    node.write_handler("broken", &handler("os.exit(0)"));
    node.set_conf("plugins", "bundled,golden,broken");
    assert_eq!(node.parse_empty_config().code, 0);

    let master = node.master_pid().unwrap();
    node.reload();
    node.wait_until("the master is gone", || {
        !std::path::Path::new(&format!("/proc/{master}")).exists()
    });
    assert_eq!(node.get("/status").status, 200, "the old workers live on");
    assert_eq!(node.readiness().status, 503);

    // Without a master, dropping the node would not find these workers.
    for pid in old.keys() {
        let _ = send_signal(*pid, Signal::KILL);
    }
}

#[test]
fn a_lazy_require_finds_what_is_on_disk_at_that_moment() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    let lazy = r#"local H = { PRIORITY = 10, VERSION = "1.0.0" }
function H:access() kong.response.exit(200, require("kong.plugins.broken.late").text) end
return H
"#;
    node.write_handler("broken", lazy);
    node.set_conf("plugins", "bundled,golden,broken");
    node.configure_plugin(r#"{"name":"broken"}"#);
    node.wait_until("the plugin acts", || node.proxy("/a").status == 500);
    assert!(
        node.log()
            .contains("module 'kong.plugins.broken.late' not found:"),
        "{}",
        node.log()
    );

    std::fs::write(
        node.lua_dir().join("kong/plugins/broken/late.lua"),
        "return { text = \"late\" }\n",
    )
    .unwrap();
    assert_eq!(node.proxy("/a").body, "late");
}

/// A typical plugin: typedefs with overrides, checks over fields, modules of Kong and OpenResty.
const USUAL_HANDLER: &str = r#"local cjson = require "cjson.safe"
local lock = require "resty.lock"
local constants = require "kong.constants"
local split = require("kong.tools.string").split
local fmt, null = string.format, ngx.null

local Usual = { PRIORITY = 1005, VERSION = "0.3.1-2" }

function Usual:init_worker()
  kong.cache:get("usual", nil, function() return 1 end)
  ngx.timer.at(0, function(premature) if not premature then ngx.shared.kong:set("usual", "ticked") end end)
end

function Usual:access(conf)
  local guard = lock:new("kong_locks")
  kong.log.debug("header is ", conf.request_header, " ", constants.HEADERS.CONSUMER_ID)
  kong.service.request.set_header(conf.request_header, fmt("%s-%d", #split("a,b", ","), conf.ttl))
  kong.ctx.shared.note = cjson.encode({ path = kong.request.get_path(), none = null })
  local hits = ngx.shared.kong:incr("hits", 1, 0)
  if hits < 0 then return kong.response.error(429) end
  local body = ngx.re.gsub(kong.request.get_raw_query(), [[(\w+)=(\w+)]], "$2:$1", "jo")
  kong.response.set_header("X-Query", body)
end

function Usual:header_filter(conf)
  kong.response.add_header(conf.response_header, kong.ctx.shared.note)
  kong.response.set_header("X-Tick", ngx.shared.kong:get("usual") or "not yet")
end

function Usual:log() kong.log.serialize() end

return Usual
"#;

const USUAL_SCHEMA: &str = r#"local typedefs = require "kong.db.schema.typedefs"
local PLUGIN_NAME = "usual"
return {
  name = PLUGIN_NAME,
  fields = {
    { consumer = typedefs.no_consumer },
    { protocols = typedefs.protocols_http },
    { config = { type = "record", fields = {
        { request_header = typedefs.header_name { required = true, default = "Hello-World" } },
        { response_header = typedefs.header_name { required = true, default = "Bye-World" } },
        { ttl = { type = "integer", default = 600, required = true, gt = 0 } },
        { url = typedefs.url },
        { limits = { type = "map", keys = { type = "string" }, values = { type = "number" } } },
        { inner = { type = "record", fields = { { on = { type = "boolean", default = true } } } } },
        { hosts = { type = "array", elements = { type = "string", match = "^[%w.]+$" }, default = { "a.b" } } },
      }, entity_checks = {
        { at_least_one_of = { "request_header", "response_header" } },
        { distinct = { "request_header", "response_header" } },
      } } },
  },
}
"#;

#[test]
fn a_typical_plugin_loads_validates_and_runs() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.write_plugin(
        "usual",
        &[("handler", USUAL_HANDLER), ("schema", USUAL_SCHEMA)],
    );
    node.set_conf("plugins", "bundled,golden,usual");

    // The schema fills in its defaults.
    let entity =
        node.configure_plugin(r#"{"name":"usual","config":{"limits":{"a":1.5},"inner":{}}}"#);
    assert_eq!(
        entity["config"],
        serde_json::json!({
            "request_header": "Hello-World",
            "response_header": "Bye-World",
            "ttl": 600,
            "url": null,
            "limits": {"a": 1.5},
            "inner": {"on": true},
            "hosts": ["a.b"],
        })
    );

    // The handler's phases and its timer run.
    node.wait_until("the timer has ticked in the answering worker", || {
        node.proxy("/a")
            .headers
            .get("x-tick")
            .is_some_and(|tick| tick == "ticked")
    });
    let answer = node.proxy("/a?k=v&n=1");
    assert_eq!(answer.headers["x-query"], "v:k&1:n");
    let note: serde_json::Value = serde_json::from_str(&answer.headers["bye-world"]).unwrap();
    assert_eq!(note, serde_json::json!({"path": "/a", "none": null}));
    assert_eq!(
        node.get("/").json()["plugins"]["available_on_server"]["usual"]["version"],
        "0.3.1"
    );

    // The schema rejects invalid values with Kong's messages.
    for (config, message) in [
        (
            r#"{"ttl":0}"#,
            "schema violation (config.ttl: value must be greater than 0)",
        ),
        (
            r#"{"url":"nothing"}"#,
            "schema violation (config.url: missing host in url)",
        ),
        (
            r#"{"request_header":"a b"}"#,
            "schema violation (config.request_header: bad header name 'a b', allowed characters \
             are A-Z, a-z, 0-9, '_', and '-')",
        ),
        (
            r#"{"hosts":["ok","b d"]}"#,
            "schema violation (config.hosts: {\n  [2] = \"invalid value: b d\"\n})",
        ),
        (
            r#"{"inner":{"on":1}}"#,
            "schema violation (config.inner: {\n  on = \"expected a boolean\"\n})",
        ),
        (
            r#"{"request_header":"x","response_header":"x"}"#,
            "schema violation (config.@entity: {\n  \
             \"values of these fields must be distinct: 'request_header', 'response_header'\"\n\
             })",
        ),
    ] {
        let refused = node.post(
            "/schemas/plugins/validate",
            &format!(r#"{{"name":"usual","config":{config}}}"#),
        );
        assert_eq!(refused.status, 400, "{refused:?}");
        assert_eq!(
            refused.json()["message"].as_str(),
            Some(message),
            "{refused:?}"
        );
    }
    let refused = node.post(
        "/plugins",
        r#"{"name":"usual","consumer":{"id":"11111111-1111-4111-8111-111111111111"}}"#,
    );
    assert_eq!(
        refused.json()["message"],
        "schema violation (consumer: value must be null)"
    );
}
