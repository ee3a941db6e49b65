//! Renders the nginx configuration of the simulated Kong, whenever a command prepares the prefix.
//!
//! No real nginx reads these files. The simulated master takes its Lua search paths and access logs
//! from them, and most other lines only imitate a real Kong.

use std::fs;
use std::io;
use std::path::Path;

use crate::kong::conf::EffectiveConf;
use crate::kong::lua::paths;
use crate::kong::{access_log, version};

/// Writes nginx's files. `custom_conf` is a rendered template, which replaces `nginx.conf`.
pub fn write(conf: &EffectiveConf, prefix: &Path, custom_conf: Option<String>) -> io::Result<()> {
    let main_conf = custom_conf.unwrap_or_else(|| render_main_conf(conf));
    fs::write(prefix.join("nginx.conf"), main_conf)?;
    fs::write(prefix.join("nginx-kong.conf"), render_http_conf(conf))?;
    fs::write(
        prefix.join("nginx-inject.conf"),
        injected_directives(conf, "main"),
    )?;
    // A real prefix has these files too, but the stand-in needs nothing in them.
    for name in [
        "nginx-kong-inject.conf",
        "nginx-kong-stream-inject.conf",
        "nginx-kong-stream.conf",
        "nginx-kong-gui-include.conf",
    ] {
        fs::write(prefix.join(name), "")?;
    }
    Ok(())
}

/// Renders the directives that `nginx_BLOCK_*` settings inject, one a line.
fn injected_directives(conf: &EffectiveConf, block: &str) -> String {
    let family = format!("nginx_{block}_");
    conf.settings()
        .filter_map(|(key, value)| {
            let directive = key.strip_prefix(&family)?;
            Some(format!("{directive} {value};\n"))
        })
        .collect()
}

fn listen_directives(conf: &EffectiveConf, setting: &str) -> String {
    conf.listeners(setting)
        .iter()
        .map(|listener| format!("    listen {};\n", listener.text))
        .collect()
}

/// Renders `nginx.conf`.
fn render_main_conf(conf: &EffectiveConf) -> String {
    // Indent each directive, but not the closing brace that follows the last one.
    let events = injected_directives(conf, "events").replace('\n', "\n    ");
    format!(
        "\
pid pids/nginx.pid;

include 'nginx-inject.conf';

lmdb_environment_path {lmdb_path};
lmdb_map_size {lmdb_size};

events {{
    # injected nginx_events_* directives
    {events}}}

http {{
    include 'nginx-kong.conf';
}}
",
        lmdb_path = conf.text("lmdb_environment_path"),
        lmdb_size = conf.text("lmdb_map_size"),
        events = events.trim_end_matches("    "),
    )
}

/// The parts of the nginx configuration that declare the proxy's access log.
struct ProxyLog {
    /// Kong's own `log_format` directive; empty before Kong 3.5.
    format: String,
    /// The arguments of `access_log`.
    arguments: String,
}

/// Since 3.5, Kong logs in a format with the request's id, unless the user has chosen a format.
fn render_proxy_log(conf: &EffectiveConf) -> ProxyLog {
    let mut arguments = conf.text("proxy_access_log").to_owned();
    if !version::is_at_least(3, 5, 0) {
        return ProxyLog {
            format: String::new(),
            arguments,
        };
    }
    // The setting is a file and an optional format, as in `logs/access.log combined`.
    let has_own_format = arguments.contains(char::is_whitespace);
    if arguments != "off" && !has_own_format {
        arguments += " kong_log_format";
    }
    let format = format!(
        "log_format kong_log_format '{} '\n    'kong_request_id: \"$kong_request_id\"';\n",
        access_log::COMBINED
    );
    ProxyLog { format, arguments }
}

/// Renders `nginx-kong.conf`, the content of the `http` block.
fn render_http_conf(conf: &EffectiveConf) -> String {
    let ProxyLog {
        format: log_format,
        arguments: proxy_log,
    } = render_proxy_log(conf);
    let prometheus_dict = if conf.has_plugin("prometheus") {
        "lua_shared_dict prometheus_metrics 5m;\n"
    } else {
        ""
    };
    format!(
        "\
server_tokens off;

error_log {error_log} {log_level};

lua_package_path       '{lua_path}';
lua_package_cpath      '{lua_cpath}';
lua_socket_pool_size   {pool_size};
lua_shared_dict kong 5m;
{prometheus_dict}
# injected nginx_http_* directives
{http_directives}
init_by_lua_block {{
    Kong = require 'kong'
    Kong.init()
}}

{log_format}
server {{
    server_name kong;
{proxy_listen}
    access_log {proxy_log};

    # injected nginx_proxy_* directives
{proxy_directives}}}

server {{
    server_name kong_admin;
{admin_listen}
    access_log {admin_log};
}}

server {{
    server_name kong_status;
{status_listen}
    access_log {status_log};
}}
",
        admin_log = conf.text("admin_access_log"),
        status_log = conf.text("status_access_log"),
        error_log = conf.text("proxy_error_log"),
        log_level = conf.text("log_level"),
        lua_path = paths::rendered_path(conf),
        lua_cpath = paths::rendered_cpath(conf),
        pool_size = conf.text("lua_socket_pool_size"),
        proxy_listen = listen_directives(conf, "proxy_listen"),
        admin_listen = listen_directives(conf, "admin_listen"),
        status_listen = listen_directives(conf, "status_listen"),
        http_directives = injected_directives(conf, "http"),
        proxy_directives = injected_directives(conf, "proxy"),
    )
}
