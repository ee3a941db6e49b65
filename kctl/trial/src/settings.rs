//! Selects the settings that the Kong of `kctl plugin try` takes from the user's `KONG_*`
//! variables, and suggests the setting that would avoid an error. Pure.

use kctl_kong::conf::inheritance::key_of;
use kctl_kong::environment::Environment;
use kctl_kong::phrases;

/// Beginnings of the settings that decide how Kong treats a request, and that name no file, port or
/// plugin. A node's scratch Kong inherits more. But the variables of a shell may be meant for
/// another Kong, whose certificates and modules are not on this machine.
const TAKEN_PREFIXES: [&str; 10] = [
    "untrusted_lua",
    ROUTER_FLAVOR,
    "trusted_ips",
    "real_ip_",
    "headers",
    "port_maps",
    "lua_max_",
    "error_default_type",
    "allow_debug_header",
    "tracing_",
];
const ROUTER_FLAVOR: &str = "router_flavor";

/// The plugins that run code from their configuration in Kong's sandbox.
const FUNCTION_PLUGINS: [&str; 2] = ["pre-function", "post-function"];

pub fn select(mut variables: Environment, has_deck_files: bool) -> Environment {
    variables.retain(|name, _| key_of(name).is_some_and(|key| is_taken(&key, has_deck_files)));
    variables
}

fn is_taken(key: &str, has_deck_files: bool) -> bool {
    // Without decK files, the only route is kctl's own. It has a path, which the router flavor
    // `expressions` rejects before Kong 3.7.
    let is_needed = has_deck_files || key != ROUTER_FLAVOR;
    is_needed && TAKEN_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// The hint for an `error` of `plugin` that Kong's sandbox may have caused.
pub fn suggest_for_error(plugin: &str, error: &str) -> Option<String> {
    let (key, value) = if error.contains(phrases::NOT_IN_SANDBOX) {
        ("untrusted_lua_sandbox_requires", "MODULE,…")
    } else if error.contains(phrases::UNTRUSTED_LUA_OFF) {
        ("untrusted_lua", "sandbox")
    } else if FUNCTION_PLUGINS.contains(&plugin) && error.contains(phrases::OF_GLOBAL) {
        ("untrusted_lua_sandbox_environment", "NAME,…")
    } else {
        return None;
    };
    Some(suggest(key, value))
}

/// The hint for an entity that Kong has rejected with `reason`, if another setting would accept it.
pub fn suggest_for_rejection(reason: &str) -> Option<String> {
    reason
        .contains(phrases::EXPRESSION_UNKNOWN)
        .then(|| suggest(ROUTER_FLAVOR, "expressions"))
}

fn suggest(key: &str, value: &str) -> String {
    let variable = key.to_uppercase();
    format!(
        "if your gateway sets {key}, set it here too: KONG_{variable}={value} kctl plugin try …"
    )
}
