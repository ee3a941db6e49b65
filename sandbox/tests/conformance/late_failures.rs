//! Plugins that load and fail later: in init_worker, in the Admin API, in a request.
//!
//! The plugin under test is called `broken`. In commands and logs, placeholders such as
//! `<LUA_PATH>` stand for the node's paths.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use crate::node::{GOLDEN_SCHEMA, NO_ANSWER, Node};
use crate::skip::skip;

/// A handler with these functions of `H`. They start at line 2, which the error messages name.
fn handler(functions: &str) -> String {
    format!("local H = {{ PRIORITY = 10, VERSION = \"1.0.0\" }}\n{functions}\nreturn H\n")
}

/// Writes the plugin `broken` and lists it in kong.conf. Does not reload.
fn add_plugin(node: &Node, functions: &str, other_modules: &[(&str, &str)]) {
    let handler = handler(functions);
    let mut modules = vec![("handler", handler.as_str()), ("schema", GOLDEN_SCHEMA)];
    modules.extend(other_modules);
    node.write_plugin("broken", &modules);
    node.set_conf("plugins", "bundled,golden,broken");
}

/// An `api.lua` with one route.
const HELLO_API: &str = r#"return {
  ["/golden-hello"] = {
    GET = function() return kong.response.exit(200, { hello = "golden" }) end,
  },
}
"#;

#[test]
fn a_throwing_init_worker_leaves_only_log_lines() {
    Node::on_each_datastore(|node| {
        let init_worker = r#"function H:init_worker() error("boom in init_worker") end"#;
        add_plugin(node, init_worker, &[]);
        node.reload_and_wait();
        assert_eq!(node.kong("health -p <PREFIX>").code, 0);
        assert_eq!(node.readiness().status, 200);

        let cause = "failed to execute the \"init_worker\" handler for plugin \"broken\": \
                         <LUA_PATH>/kong/plugins/broken/handler.lua:2: boom in init_worker";
        let init_error = format!(
            "init_worker(): worker initialization error: {cause}; this node must be restarted, \
             context: init_worker_by_lua*"
        );
        node.wait_until("both workers have complained", || {
            node.log().matches(&init_error).count() >= 2
        });
        assert!(node.has_loaded("broken"), "it is listed all the same");

        // Kong serves requests all the same, and logs an alert for each.
        let alert = format!(
            "unsafe request processing due to earlier initialization errors; this node must be \
             restarted ({cause})"
        );
        node.wait_until("requests are called unsafe", || {
            node.get("/").status == 200 && node.log().contains(&alert)
        });
        assert_eq!(node.proxy("/a").status, 200);

        let output = node.kong("restart -c <CONF> -p <PREFIX>");
        assert_eq!(output.code, 0);
        assert_eq!(output.stdout, "Kong stopped\nKong started\n");
    });
}

#[test]
fn a_throwing_api_takes_the_whole_admin_api_down() {
    Node::on_each_datastore(|node| {
        add_plugin(node, "", &[("api", "error(\"boom in api.lua\")\n")]);
        node.reload_and_wait();
        for path in ["/", "/status", "/plugins/enabled"] {
            let answer = node.get(path);
            assert_eq!(answer.status, 500, "{path}");
            assert_eq!(answer.headers["content-type"], "text/html; charset=UTF-8");
            assert!(
                answer
                    .body
                    .contains("<title>500 Internal Server Error</title>"),
                "{}",
                answer.body
            );
        }
        assert_eq!(
            node.readiness().status,
            200,
            "readiness does not look at the Admin API"
        );
        assert_eq!(node.proxy("/a").status, 200);

        let log = node.log();
        assert!(log.contains(
            "lua entry thread aborted: runtime error: <KONG_LUA>/kong/tools/module.lua:29: error \
             loading module 'kong.plugins.broken.api':\n\
             <LUA_PATH>/kong/plugins/broken/api.lua:1: boom in api.lua\n"
        ), "{log}");
        node.wait_until("later requests find the module half loaded", || {
            node.get("/");
            node.log().contains(
                "<OPENRESTY>/lualib/resty/core/base.lua:80: loop or previous error loading module \
                 'kong.api'",
            )
        });
    });
}

#[test]
fn an_api_module_adds_routes_to_the_admin_api() {
    let node = Node::dbless();
    assert_eq!(node.get("/golden-hello").status, 404);

    add_plugin(&node, "", &[("api", HELLO_API)]);
    node.reload_and_wait();
    assert_eq!(node.get("/golden-hello").body, r#"{"hello":"golden"}"#);
    assert_eq!(node.post("/golden-hello", "{}").status, 405);
}

#[test]
fn a_throwing_access_phase_answers_500_and_is_logged() {
    let database = tempfile::tempdir().unwrap();
    let node = Node::database(database.path());
    let access = r#"function H:access() error("boom in access") end"#;
    add_plugin(&node, access, &[]);
    node.configure_plugin(r#"{"name":"broken"}"#);
    node.wait_until("the plugin acts", || node.proxy("/a").status == 500);
    assert!(node.log().contains(
        "[broken] <LUA_PATH>/kong/plugins/broken/handler.lua:2: boom in access, client: "
    ));
}

#[test]
fn a_plugin_can_answer_and_change_what_goes_upstream() {
    let database = tempfile::tempdir().unwrap();
    let node = Node::database(database.path());
    let phases = r#"
function H:access(conf)
  kong.ctx.plugin.seen = kong.request.get_header("x-in")
  if kong.request.get_query_arg("stop") then
    return kong.response.exit(403, { message = "stopped by " .. conf.value }, { ["X-Stop"] = "yes" })
  end
  ngx.sleep(0.01)
end
function H:header_filter() kong.response.set_header("X-Seen", kong.ctx.plugin.seen or "nothing") end
function H:body_filter() ngx.arg[1] = (ngx.arg[1] or ""):upper() end
"#;
    add_plugin(&node, phases, &[]);
    node.configure_plugin(r#"{"name":"broken","config":{"value":"me"}}"#);
    // The route answers "slow done", which `body_filter` turns into upper case.
    node.wait_until("the plugin acts", || node.proxy("/a").body == "SLOW DONE");
    assert_eq!(node.proxy("/a").headers["x-seen"], "nothing");

    let stopped = node.proxy("/a?stop=1");
    assert_eq!(stopped.status, 403);
    assert_eq!(stopped.headers["x-stop"], "yes");
    assert_eq!(stopped.body, r#"{"MESSAGE":"STOPPED BY ME"}"#);
}

#[test]
fn files_that_only_root_can_read_load_in_the_master_and_fail_in_workers() {
    if !rustix::process::geteuid().is_root() {
        return skip("without root, the master cannot read the files either");
    }
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    let header_filter = r#"function H:header_filter() require("kong.plugins.broken.lazy") end"#;
    add_plugin(
        &node,
        header_filter,
        &[("lazy", "return {}\n"), ("api", HELLO_API)],
    );

    // The master loads the handler as root. The workers load the other modules later, and cannot.
    let plugin = node.lua_dir().join("kong/plugins/broken");
    fs::set_permissions(&plugin, Permissions::from_mode(0o700)).unwrap();
    node.reload_and_wait();
    assert!(node.has_loaded("broken"), "every proof of a load passes");
    assert_eq!(
        node.get("/golden-hello").status,
        404,
        "the routes are silently absent"
    );
    node.create("/plugins", r#"{"name":"broken"}"#);
    node.wait_until("requests break off", || {
        node.proxy("/a").status == NO_ANSWER
    });
    assert!(
        node.log()
            .contains("module 'kong.plugins.broken.lazy' not found:")
    );

    // Making the files readable is not enough. A worker loads the Admin API's routes only once, so
    // the worker that answered 404 above keeps doing so until a reload.
    fs::set_permissions(&plugin, Permissions::from_mode(0o755)).unwrap();
    // Any worker may answer, so ask until that one does.
    node.wait_until("the one that loaded them answers", || {
        node.get("/golden-hello").status == 404
    });
    node.reload_and_wait();
    assert_eq!(node.get("/golden-hello").status, 200);
    assert_eq!(node.proxy("/a").status, 200);
}
