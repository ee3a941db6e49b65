//! Handles the nginx directives that `nginx_<block>_<directive>` settings inject.
//!
//! The stand-in, our imitation of Kong, runs no nginx. It rejects unknown directives as `nginx -t`
//! would, and imitates two: `lua_shared_dict`, and an `if` that requires a request header.

use std::path::Path;
use std::time::Duration;

use crate::kong::conf::EffectiveConf;
use crate::kong::template;

/// The blocks of nginx.conf that take injected directives.
const BLOCKS: [&str; 13] = [
    "main",
    "events",
    "http",
    "proxy",
    "upstream",
    "admin",
    "status",
    "location",
    "debug",
    "stream",
    "sproxy",
    "supstream",
    "wasm",
];

/// Prefixes of the directives nginx, OpenResty and Kong's modules know.
const KNOWN_PREFIXES: &[&str] = &[
    "absolute_redirect",
    "accept_mutex",
    "access_log",
    "add_header",
    "aio",
    "allow",
    "auth_",
    "autoindex",
    "brotli",
    "charset",
    "chunked_transfer_encoding",
    "client_",
    "connection_pool_size",
    "daemon",
    "debug_",
    "default_type",
    "deny",
    "directio",
    "disable_symlinks",
    "env",
    "error_",
    "etag",
    "expires",
    "fastcgi_",
    "grpc_",
    "gzip",
    "hash",
    "http2_",
    "http3",
    "if_modified_since",
    "ignore_invalid_headers",
    "include",
    "init_",
    "ip_hash",
    "keepalive",
    "large_client_header_buffers",
    "least_conn",
    "limit_",
    "lingering_",
    "listen",
    "lmdb_",
    "load_module",
    "lock_file",
    "log_",
    "lua_",
    "map_",
    "master_process",
    "max_ranges",
    "memcached_",
    "merge_slashes",
    "multi_accept",
    "open_",
    "output_buffers",
    "pcre_jit",
    "pid",
    "port_in_redirect",
    "postpone_output",
    "proxy_",
    "quic_",
    "random",
    "read_ahead",
    "real_ip_",
    "recursive_error_pages",
    "request_pool_size",
    "reset_timedout_connection",
    "resolver",
    "root",
    "satisfy",
    "scgi_",
    "send_",
    "sendfile",
    "server_",
    "set_real_ip_from",
    "shm_kv",
    "ssl_",
    "stub_status",
    "subrequest_",
    "tcp_",
    "thread_pool",
    "timer_resolution",
    "try_files",
    "types",
    "underscores_in_headers",
    "use",
    "user",
    "uwsgi_",
    "variables_",
    "worker_",
    "working_directory",
    "zone",
    "socket_",
    "tls_",
    "max_wasm",
    "wasm",
    "v8_",
    "wasmtime_",
    "wasmer_",
    "backtraces",
    "compiler",
    "flag",
    "cache_config",
];

/// Names of the shared dictionaries that `nginx_http_lua_shared_dict` and a custom template create.
///
/// The setting can define several, as in `first 1m; lua_shared_dict second 1m`.
pub fn shared_dicts(conf: &EffectiveConf) -> Vec<String> {
    let directives = format!(
        "lua_shared_dict {}",
        conf.text("nginx_http_lua_shared_dict")
    );
    directives
        .split(';')
        .filter_map(|directive| directive.trim().strip_prefix("lua_shared_dict "))
        .filter_map(|arguments| arguments.split_whitespace().next())
        .map(str::to_owned)
        .chain(template::shared_dicts(conf))
        .collect()
}

/// Checks the injected directives. Fails with the message of `nginx -t` for an unknown directive or
/// a missing include. The line number in the message is fixed.
pub fn check(conf: &EffectiveConf) -> Result<(), String> {
    for (key, value) in conf.settings() {
        let Some(rest) = key.strip_prefix("nginx_") else {
            continue;
        };
        let Some((block, directive)) = rest.split_once('_') else {
            continue;
        };
        // A setting such as `nginx_worker_processes` is Kong's own, and injects nothing.
        if !BLOCKS.contains(&block) {
            continue;
        }
        if !KNOWN_PREFIXES
            .iter()
            .any(|known| directive.starts_with(known))
        {
            return Err(format!(
                "unknown directive \"{directive}\" in {}/nginx-kong.conf:94",
                conf.text("prefix")
            ));
        }
        if directive == "include" && is_missing_file(value) {
            return Err(format!(
                "open() \"{value}\" failed (2: No such file or directory)"
            ));
        }
    }
    Ok(())
}

/// Whether the argument of an `include` is one absolute path that does not exist.
fn is_missing_file(argument: &str) -> bool {
    let file = Path::new(argument);
    // `*` makes it a pattern, and `;` starts another directive.
    file.is_absolute() && !argument.contains(['*', ';']) && !file.exists()
}

/// Whether a request passes an injected `if ($http_NAME != VALUE) { return 403; }` of the server
/// `block`.
pub fn is_request_allowed(conf: &EffectiveConf, block: &str, headers: &http::HeaderMap) -> bool {
    let family = format!("nginx_{block}_");
    conf.settings()
        .filter(|(key, _)| key.starts_with(&family))
        .filter_map(|(_, value)| required_header(value))
        .all(|(name, expected)| {
            headers
                .get(name.replace('_', "-"))
                .is_some_and(|actual| actual == expected)
        })
}

/// Extracts the name and the value from `if ($http_NAME != VALUE)`.
fn required_header(directives: &str) -> Option<(&str, &str)> {
    let (_, rest) = directives.split_once("if ($http_")?;
    let (condition, _) = rest.split_once(')')?;
    condition.split_once(" != ")
}

/// The single-quoted argument of the first such directive in the text of an nginx configuration.
pub fn quoted_argument(nginx_conf: &str, directive: &str) -> Option<String> {
    let line = nginx_conf
        .lines()
        .find(|line| line.trim_start().starts_with(directive))?;
    let (_, rest) = line.split_once('\'')?;
    rest.rsplit_once('\'').map(|(value, _)| value.to_owned())
}

/// nginx's time notation: `3s`, `500ms`, `2m`, plain seconds.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let unit_start = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let number: u64 = text[..unit_start].parse().ok()?;
    match &text[unit_start..] {
        "ms" => Some(Duration::from_millis(number)),
        "" | "s" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_secs(number * 60)),
        "h" => Some(Duration::from_secs(number * 3600)),
        _ => None,
    }
}
