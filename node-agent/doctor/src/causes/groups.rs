//! Names the groups of the doctor's codes that are treated alike as causes or as effects.

use kctl_protocol::codes::Code;

/// Kong's executable is unusable.
pub const EXECUTABLE: &[Code] = &[
    Code::KONG_NOT_FOUND,
    Code::KONG_NOT_RUNNABLE,
    Code::KONG_HANGS,
    Code::KONG_VERSION_UNKNOWN,
    Code::KONG_VERSION_UNSUPPORTED,
];
/// Kong cannot use its prefix, the directory for its runtime files.
pub const PREFIX: &[Code] = &[
    Code::DISK_FULL,
    Code::PREFIX_NOT_WRITABLE,
    Code::PREFIX_UNREADABLE,
];
/// kong.conf as a whole is unusable.
pub const CONF_FILE: &[Code] = &[
    Code::CONF_MISSING,
    Code::CONF_NOT_A_FILE,
    Code::CONF_UNREADABLE,
    Code::CONF_EMPTY,
    Code::CONF_TOO_LARGE,
    Code::CONF_UNPARSABLE,
    Code::CONF_UTF16,
    Code::CONF_IS_NGINX,
    Code::CONF_YAML_UNSAFE,
    Code::PREFIX_DIFFERS,
];
/// Kong cannot use its database.
pub const DATABASE: &[Code] = &[Code::DATABASE_UNREACHABLE, Code::DATABASE_NEEDS_BOOTSTRAP];
/// Kong reads a line of kong.conf differently than the user meant.
pub const CONF_LINES: &[Code] = &[
    Code::CONF_SECTION,
    Code::CONF_KEY_UNKNOWN,
    Code::PLUGINS_QUOTED,
    Code::PLUGINS_MALFORMED,
    Code::CONF_KEY_TWICE,
    Code::PLUGINS_EMPTY,
    Code::PLUGINS_OFF,
];
/// A plugin does not load.
pub const LOAD_ERRORS: &[Code] = &[
    Code::FILE_IS_FOLDER,
    Code::PLUGIN_ELSEWHERE,
    Code::PLUGIN_MISNAMED,
    Code::NO_HANDLER,
    Code::NO_SCHEMA,
    Code::MISSING_DEPENDENCY,
    Code::PLUGIN_SYNTAX_ERROR,
    Code::BAD_SCHEMA,
    Code::BAD_PRIORITY,
    Code::BAD_VERSION,
    Code::PREFLIGHT_FAILED,
    Code::INIT_WORKER_FAILED,
    Code::ADMIN_API_BROKEN,
];
/// Kong does not start, reload or become ready. These findings do not say why.
pub const GENERAL_SYMPTOMS: &[Code] = &[
    Code::RELOAD_NOT_TAKEN,
    Code::STALE_ITERATOR,
    Code::NOT_READY,
    Code::RESTART_WOULD_FAIL,
    Code::KONG_DOWN,
];
/// An edit of kong.conf still awaits `kong prepare`, or the reload after that.
pub const STUCK_CHANGE: &[Code] = &[Code::CONF_NOT_PREPARED, Code::PREPARED_NOT_RELOADED];
pub const MISSING_FILES: &[Code] = &[Code::NO_HANDLER, Code::NO_SCHEMA];
/// A plugin's files exist, but are unreadable or not as they were installed.
pub const DAMAGED_FILES: &[Code] = &[
    Code::FILES_UNREADABLE,
    Code::LINK_DANGLING,
    Code::FILES_CHANGED,
];
/// The errors that result if Kong misreads a plugin's name or path in kong.conf.
pub const PLUGIN_NOT_FOUND: &[Code] = &[
    Code::NO_HANDLER,
    Code::NO_SCHEMA,
    Code::IN_USE_NOT_ENABLED,
    Code::DECLARATIVE_CONFIG_INVALID,
];
