//! Extracts the actual message from Kong's error output, and maps it to an error code.

use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;

use crate::{phrases, secrets};

/// In a message, kctl's own words stand before this and Kong's after it.
pub const QUOTE_PREFIX: &str = "Kong said: ";

/// Markers right before the actual message; the last one in the text wins.
const START_MARKERS: [&str; 6] = [
    phrases::INIT_ERROR,
    phrases::INIT_WORKER_ERROR,
    phrases::CAUGHT_INIT_WORKER_ERROR,
    "runtime error: ",
    "nginx: [emerg] ",
    // Before 0.9.
    "Startup error: ",
];

/// Markers right after the actual message; the first one in the text wins.
const END_MARKERS: [&str; 3] = [
    "\nstack traceback:",
    "\n\n  Run with --v",
    "; this node must be restarted",
];

/// Parts of the paths of Kong's and OpenResty's own Lua files.
const CORE_PATHS: [&str; 7] = [
    "/kong/init.lua",
    "/kong/cmd/",
    "/kong/tools/",
    "/kong/db/",
    "/kong/api/",
    "/kong/runloop/",
    "/resty/core/",
];

/// The actual error message on one line, without the places in Kong's own files, the traceback and
/// the list of searched paths. For this text, it is `no plugin found`:
///
/// ```text
/// Error: /k/kong/cmd/start.lua:99: init_by_lua error: /k/kong/init.lua:708: no plugin found
/// stack traceback: …
/// ```
pub fn extract_message(text: &str) -> KongText {
    let mut text = cut_between_markers(text).trim();
    while let Some(rest) = strip_core_position(text) {
        text = rest;
    }
    let lines = text.lines().map(str::trim).filter(|line| !is_noise(line));
    Vec::from_iter(lines).join(" ").into()
}

fn cut_between_markers(text: &str) -> &str {
    // Only the attempts before this line name the address and the reason.
    let giving_up = format!("\nnginx: [emerg] {}", phrases::GAVE_UP_BINDING);
    let text = text
        .split_once(&giving_up)
        .map_or(text, |(attempts, _)| attempts);
    let start = START_MARKERS
        .iter()
        .filter_map(|marker| text.rfind(marker).map(|i| i + marker.len()))
        .max();
    let text = match start {
        Some(start) => &text[start..],
        None => after_error(text),
    };
    let end = END_MARKERS
        .iter()
        .filter_map(|mark| text.find(mark))
        .min()
        .unwrap_or(text.len());
    &text[..end]
}

/// Masks `message`, and marks it as Kong's own. Nothing may be appended to the result.
pub fn quote(message: &KongText) -> String {
    format!("{QUOTE_PREFIX}{}", secrets::mask(message))
}

/// Reverses [`quote`]: returns Kong's words, and whatever follows them in `message`.
pub fn find_quotation(message: &str) -> Option<&str> {
    message
        .split_once(QUOTE_PREFIX)
        .map(|(_, quotation)| quotation)
}

/// The text after the last `Error: ` at the beginning of a line.
fn after_error(text: &str) -> &str {
    match text.rsplit_once("\nError: ") {
        Some((_, rest)) => rest,
        None => text.trim_prefix("Error: "),
    }
}

/// Cuts `…/kong/tools/module.lua:29: ` off the front; a plugin's own file and line are part of what
/// Kong says.
fn strip_core_position(text: &str) -> Option<&str> {
    let (place, rest) = text.split_once(": ")?;
    let (file, line) = place.rsplit_once(':')?;
    let is_line_number = line.bytes().all(|b| b.is_ascii_digit());
    (is_line_number && is_core_file(file)).then_some(rest)
}

fn is_core_file(path: &str) -> bool {
    let is_lua_file = path.ends_with(".lua") && !path.contains(char::is_whitespace);
    if !is_lua_file || path.contains("kong/plugins/") {
        return false;
    }
    CORE_PATHS.iter().any(|part| path.contains(part))
}

/// Whether a line only lists a path that Lua searched, or reports progress or a warning.
fn is_noise(line: &str) -> bool {
    let is_searched_path =
        line.starts_with("no field package.preload") || line.starts_with("no file '");
    // "Kong st" begins both "Kong started" and "Kong stopped".
    let is_progress = line.starts_with(phrases::CREATING_PREFIX) || line.starts_with("Kong st");
    // Such as `2026/11/21 00:42:05 [warn] …`.
    let is_warning = line.starts_with("20") && line.contains("[warn]");
    line.is_empty() || is_searched_path || is_progress || is_warning
}

/// The error code for a list of plugins that does not load, from Kong's message; `fallback` for
/// unknown messages.
pub fn load_failure_code(message: &KongText, fallback: Code) -> Code {
    let contains = |part: &str| message.contains(part);
    if contains(phrases::IN_USE_NOT_ENABLED) || contains(phrases::LEGACY_IN_USE_NOT_ENABLED) {
        Code::IN_USE_NOT_ENABLED
    } else if contains(phrases::BAD_PRIORITY) {
        Code::BAD_PRIORITY
    } else if contains(phrases::BAD_VERSION) {
        Code::BAD_VERSION
    } else if contains(phrases::NO_HANDLER) || contains(phrases::LEGACY_NO_HANDLER) {
        Code::NO_HANDLER
    } else if contains(phrases::NO_SCHEMA) || contains(phrases::LEGACY_NO_SCHEMA) {
        Code::NO_SCHEMA
    } else if contains("module '") && contains("' not found") {
        Code::MISSING_DEPENDENCY
    } else if contains(phrases::MODULE_DOES_NOT_LOAD) && contains("' from file '") {
        Code::PLUGIN_SYNTAX_ERROR
    } else if contains(phrases::SCHEMA_VIOLATION)
        || contains(phrases::BAD_SCHEMA)
        || contains(phrases::BAD_ENTITY_SCHEMA)
        || contains(phrases::BAD_DAOS)
    {
        Code::BAD_SCHEMA
    } else if contains(phrases::NEEDS_MIGRATIONS) {
        Code::MIGRATIONS_PENDING
    } else if is_about_database(message) {
        Code::DATABASE_UNREACHABLE
    } else {
        fallback
    }
}

/// Whether Kong could not talk to its database, so that no plugin is the cause.
pub fn is_about_database(message: &KongText) -> bool {
    message.contains(phrases::POSTGRES_ERROR)
        || message.contains(phrases::POSTGRES_VERSION_UNKNOWN)
        || message.contains(phrases::DATABASE_UNREACHABLE)
}

/// Whether Kong Enterprise asks for a licence. A plugin's own error about a licence does not count.
pub fn is_about_licence(message: &str) -> bool {
    let message = message.to_lowercase();
    let mentions_licence = message
        .split_whitespace()
        .any(|word| word.trim_end_matches([':', ',', '.', ';', ')']) == "license");
    let plugin_markers = [
        "kong/plugins/",
        "kong.plugins.",
        "plugin '",
        "plugin \"",
        phrases::IN_CONFIG,
    ];
    message.contains(phrases::ENTERPRISE_ONLY)
        || (mentions_licence && !plugin_markers.iter().any(|mark| message.contains(mark)))
}

/// Whether Kong or nginx could not open a port or a file. Kong reports a key that it may not read
/// like a damaged one.
pub fn may_lack_rights(message: &str) -> bool {
    [
        phrases::PERMISSION_DENIED,
        phrases::KEY_UNUSABLE,
        phrases::CERTIFICATE_UNUSABLE,
    ]
    .iter()
    .any(|part| message.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extract_message(text: &str) -> String {
        super::extract_message(text).expose().to_owned()
    }

    #[test]
    fn a_failed_bind_keeps_its_address_and_reason() {
        let cause = "bind() to 127.0.0.1:8001 failed (98: Address already in use)";
        let output = format!(
            "Error: /k/kong/cmd/start.lua:99: nginx: [emerg] {cause}\n\
             nginx: [emerg] {cause}\n\
             nginx: [emerg] still could not bind()\n"
        );
        assert_eq!(extract_message(&output), cause);
    }

    #[test]
    fn failed_starts_are_shown_without_a_traceback() {
        let stderr = "Error: /k/share/lua/5.1/kong/cmd/start.lua:99: nginx: [error] init_by_lua \
            error: /k/share/lua/5.1/kong/init.lua:708: error loading plugin schemas: on plugin \
            'broken': broken plugin is enabled but not installed;\nno plugin found\n\
            stack traceback:\n\t[C]: in function 'assert'\n\n\
            \n  Run with --v (verbose) or --vv (debug) for more details\n";
        let message = extract_message(stderr);
        assert_eq!(
            message,
            "error loading plugin schemas: on plugin 'broken': broken plugin is enabled but not \
             installed; no plugin found"
        );
        assert_eq!(
            load_failure_code(&message.as_str().into(), Code::PREFLIGHT_FAILED),
            Code::NO_HANDLER
        );
    }

    #[test]
    fn plugin_files_are_kept_and_searched_paths_are_cut() {
        let stderr = "Error: error loading module 'kong.plugins.broken.handler':\n\
            /x/kong/plugins/broken/handler.lua:1: module 'no.such.module' not found:\n\
            \tno field package.preload['no.such.module']\n\tno file '/x/no/such/module.lua'\n\
            stack traceback:\n\t[C]: in function 'require'\n";
        let message = extract_message(stderr);
        assert_eq!(
            message,
            "error loading module 'kong.plugins.broken.handler': \
             /x/kong/plugins/broken/handler.lua:1: module 'no.such.module' not found:"
        );
        assert_eq!(
            load_failure_code(&message.as_str().into(), Code::PREFLIGHT_FAILED),
            Code::MISSING_DEPENDENCY
        );
    }

    #[test]
    fn log_lines_are_cut_to_their_message() {
        let line = "2026/11/21 00:39:06 [crit] 4679#0: *1 [lua] init.lua:987: init_worker(): \
            worker initialization error: failed to execute the \"init_worker\" handler for \
            plugin \"broken\": /x/kong/plugins/broken/handler.lua:2: boom; \
            this node must be restarted, context: init_worker_by_lua*";
        assert_eq!(
            extract_message(line),
            "failed to execute the \"init_worker\" handler for plugin \"broken\": \
             /x/kong/plugins/broken/handler.lua:2: boom"
        );
        let line = "2026/11/21 02:27:23 [error] 12785#0: *2 lua entry thread aborted: runtime \
            error: /k/kong/tools/module.lua:29: error loading module 'kong.plugins.broken.api':\n\
            /x/kong/plugins/broken/api.lua:1: golden api boom\nstack traceback:\ncoroutine 0:";
        assert_eq!(
            extract_message(line),
            "error loading module 'kong.plugins.broken.api': /x/kong/plugins/broken/api.lua:1: \
             golden api boom"
        );
    }

    #[test]
    fn only_kongs_own_licence_counts() {
        for (message, expected) in [
            (
                "nginx: [alert] Error validating Kong license: license path environment variable \
                 not set",
                true,
            ),
            (
                "/schemas/plugins/validate answered 403 Forbidden: Enterprise license missing or \
                 expired",
                true,
            ),
            (
                "in 'name': 'key-auth-enc' is an enterprise only plugin",
                true,
            ),
            (
                "error loading module 'kong.plugins.paid.handler': license expired",
                false,
            ),
            ("in 'config': in 'key': a license is required", false),
            ("open() \"/etc/license/a.conf\" failed", false),
        ] {
            assert_eq!(is_about_licence(message), expected, "{message}");
        }
    }

    #[test]
    fn messages_map_to_codes() {
        for (message, code) in [
            (
                "on plugin 'x': no configuration schema found for plugin: x",
                Code::NO_SCHEMA,
            ),
            (
                "error loading module 'a' from file '/x': /x:3: ')' expected near 'return'",
                Code::PLUGIN_SYNTAX_ERROR,
            ),
            (
                "on plugin 'x': [off] schema violation (fields.1: {",
                Code::BAD_SCHEMA,
            ),
            (
                "Plugin \"x\" cannot be loaded because its PRIORITY field is not a valid integer \
                 number, got: \"nil\".",
                Code::BAD_PRIORITY,
            ),
            (
                "Plugin \"x\" cannot be loaded because its VERSION field does not follow the \
                 \"x.y.z\" format",
                Code::BAD_VERSION,
            ),
            (
                "error building initial plugins: x plugin is in use but not enabled",
                Code::IN_USE_NOT_ENABLED,
            ),
            (
                "[PostgreSQL error] failed to retrieve PostgreSQL server_version_num: connection \
                 refused",
                Code::DATABASE_UNREACHABLE,
            ),
            (
                "attempt to index local 'handler' (a boolean value)",
                Code::PREFLIGHT_FAILED,
            ),
        ] {
            assert_eq!(
                load_failure_code(&message.into(), Code::PREFLIGHT_FAILED),
                code,
                "{message}"
            );
        }
    }
}
