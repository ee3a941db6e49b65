//! Prints the extra lines of `--v` and `--vv`, each with its time and level.

use std::path::Path;

use serde_json::Value;

use super::args::Args;
use crate::kong::conf::EffectiveConf;
use crate::kong::{log, version};

/// Prints a line if `--v` or `--vv` is given.
pub fn verbose(args: &Args, line: impl FnOnce() -> String) {
    if args.verbose {
        println!("{} [verbose] {}", log::timestamp(), line());
    }
}

/// Prints a line if `--vv` is given.
pub fn debug(args: &Args, line: impl FnOnce() -> String) {
    if args.debug {
        println!("{} [debug] {}", log::timestamp(), line());
    }
}

/// Prints the versions.
pub fn print_versions(args: &Args) {
    verbose(args, || format!("Kong: {}", version::simulated()));
    // The stand-in has none of these components, so their versions are fixed.
    for line in [
        "ngx_lua: 10026",
        "nginx: 1025003",
        "Lua: LuaJIT 2.1-20231117",
    ] {
        debug(args, || line.to_owned());
    }
}

/// Prints where the configuration is read from.
pub fn print_source(args: &Args, file: &Path) {
    verbose(args, || {
        format!("reading config file at {}", file.display())
    });
    debug(args, || "reading environment variables".to_owned());
}

/// Prints the resulting configuration.
pub fn print_configuration(args: &Args, conf: &EffectiveConf) {
    verbose(args, || {
        format!("prefix in use: {}", conf.prefix().display())
    });
    if !args.debug {
        return;
    }
    let Value::Object(settings) = conf.to_json() else {
        return;
    };
    for (key, value) in settings.iter().filter(|(key, _)| is_setting(key)) {
        debug(args, || format!("{key} = {}", to_lua_literal(value)));
    }
}

/// Whether the key is a setting, and not a value that Kong derives from several settings later.
fn is_setting(key: &str) -> bool {
    let derived_suffixes = ["_listeners", "_directives", "_ssl_enabled"];
    let derived_keys = [
        "enabled_headers",
        "enabled_headers_upstream",
        "loaded_plugins",
        "loaded_vaults",
        "pluginservers",
    ];
    !derived_suffixes.iter().any(|end| key.ends_with(end)) && !derived_keys.contains(&key)
}

/// Formats a value as a Lua literal on one line, as Kong does.
fn to_lua_literal(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{text:?}"),
        Value::Array(items) => format!(
            "{{{}}}",
            items
                .iter()
                .map(to_lua_literal)
                .collect::<Vec<_>>()
                .join(",")
        ),
        // `to_json` encodes an empty list as an object.
        Value::Object(_) => "{}".to_owned(),
        other => other.to_string(),
    }
}
