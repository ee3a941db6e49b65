//! The words by which kctl recognizes what Kong, nginx and Lua say. They are no promised interface,
//! so check them for each new version of Kong. `LEGACY_` marks the wording of old versions.
//!
//! The parsers in [`crate::logs`] and [`crate::process`] keep the separators at which they take a
//! message apart.

/// Defines each phrase as a constant, and lists them in `ALL`.
macro_rules! phrases {
    ($($(#[$doc:meta])* $name:ident = $text:literal;)*) => {
        $($(#[$doc])* pub const $name: &str = $text;)*
        /// The masking of secrets leaves these phrases intact. Otherwise a secret such as `config`
        /// would be masked inside them, and kctl would no longer recognize them.
        pub(crate) const ALL: &[&str] = &[$($name),*];
    };
}

phrases! {
    // The list of plugins does not fit the configurations.

    /// Part of every complaint about a plugin that is missing from the setting `plugins`.
    NOT_ENABLED = "not enabled";
    /// The database has a configuration of such a plugin.
    IN_USE_NOT_ENABLED = "is in use but not enabled";
    PLUGIN_IN_USE_NOT_ENABLED = "plugin is in use but not enabled";
    LEGACY_IN_USE_NOT_ENABLED =
        "using a plugin that has not been enabled in the configuration";
    /// The declarative file has a configuration of such a plugin.
    DECLARED_NOT_ENABLED = "not enabled; add it to the 'plugins'";

    /// A request has only some of the fields that a transformation takes. Their names follow.
    FIELDS_NEEDED_TOGETHER = "all or none of these fields must be set: ";

    // A plugin does not load.

    PLUGINS_DO_NOT_LOAD = "error loading plugin schemas";
    MODULE_DOES_NOT_LOAD = "error loading module '";
    PLUGIN_MODULE_DOES_NOT_LOAD = "error loading module 'kong.plugins.";
    /// Lua's error for a module that has failed before. It lacks the cause.
    MODULE_FAILED_BEFORE = "loop or previous error";
    /// Lua finds a module but cannot read it, for example because it is a folder.
    MODULE_UNREADABLE = "cannot read";
    OUT_OF_MEMORY = "not enough memory";
    NO_HANDLER = "plugin is enabled but not installed";
    LEGACY_NO_HANDLER =
        "enabled in the configuration but it is not installed on the system";
    NO_SCHEMA = "no configuration schema found for plugin";
    LEGACY_NO_SCHEMA = "Cannot find the schema for the following plugin";
    BAD_PRIORITY = "PRIORITY field is not";
    BAD_VERSION = "VERSION field does not";
    SCHEMA_VIOLATION = "schema violation";
    BAD_SCHEMA = "error initializing schema";
    BAD_ENTITY_SCHEMA = "schema of custom plugin entity";
    BAD_DAOS = "non-array daos definition";
    ENTERPRISE_ONLY = "is an enterprise only plugin";
    /// This and the next are in the errors about a plugin server that does not describe its plugins.
    EXTERNAL_PLUGIN = "external plugin";
    PLUGIN_INFO = "plugin info";

    // Kong checks a declarative configuration.

    PARSE_SUCCESSFUL = "parse successful";
    /// The number of a rejected entity follows this, counted from 1.
    IN_ENTRY = "in entry ";
    /// It follows that number if the entity is a plugin. The rejected fields come next.
    OF_PLUGINS = " of 'plugins':";
    /// A route has an expression, and `router_flavor` is not `expressions`.
    EXPRESSION_UNKNOWN = "in 'expression': unknown field";
    /// The error is inside a plugin's `config`.
    IN_CONFIG = "in 'config'";

    // The reasons of `/status/ready`.

    /// A Kong without a database has no configuration, or an empty one.
    NO_CONFIGURATION = "no configuration available";
    /// Lasts a moment after a good reload, and stays after a rejected one.
    BUILD_INCOMPLETE = "not yet complete";
    DRAINING = "draining";
    NOT_READY_WITHOUT_DATABASE = "failed to connect to database";

    // The database and its migrations.

    POSTGRES_ERROR = "[PostgreSQL error]";
    POSTGRES_VERSION_UNKNOWN = "failed to retrieve PostgreSQL server_version_num";
    DATABASE_UNREACHABLE = "could not connect to database";
    NEEDS_MIGRATIONS = "New migrations available";
    NEW_MIGRATIONS_HEADING = "New migrations";
    PENDING_MIGRATIONS_HEADING = "Pending migrations";
    HAS_PENDING_MIGRATIONS = "has pending migrations";
    /// Another node holds the lock for migrations.
    MIGRATING_ELSEWHERE = "another node";
    MIGRATION_FAILED = "failed to run migration";

    // Kong's commands, and nginx's start.

    /// Begins a line of progress.
    CREATING_PREFIX = "prefix directory ";
    NGINX_NOT_RUNNING = "nginx not running";
    UNKNOWN_DIRECTIVE = "unknown directive";
    ADDRESS_IN_USE = "Address already in use";
    GAVE_UP_BINDING = "still could not bind";
    PERMISSION_DENIED = "Permission denied";
    KEY_UNUSABLE = "failed loading key";
    CERTIFICATE_UNUSABLE = "failed loading certificate";

    // The sandbox for code in configurations.

    NOT_IN_SANDBOX = "not allowed within sandbox";
    UNTRUSTED_LUA_OFF = "loading of untrusted Lua code disabled";
    /// As in "attempt to index global 'io' (a nil value)".
    OF_GLOBAL = " global '";

    // How entries of the error log begin.

    RELOAD_BEGINS = "reconfiguring";
    WORKERS_START = "start worker processes";
    INIT_ERROR = "init_by_lua error: ";
    INIT_WORKER_ERROR = "init_worker_by_lua error: ";
    CAUGHT_INIT_WORKER_ERROR = "worker initialization error: ";
    REQUEST_AFTER_FAILED_INIT =
        "unsafe request processing due to earlier initialization errors";
    RUNTIME_ERROR = "lua entry thread aborted: runtime error: ";
    STALE_ITERATOR = "could not rebuild plugins iterator";
    CONFIG_NOT_UPDATED = "[clustering] unable to update running config: ";
    /// It follows [`CONFIG_NOT_UPDATED`] if the configuration does not fit the data plane's schemas.
    BAD_CONFIG = "bad config received from control plane ";
    /// Each worker logs this notice when it takes a new configuration.
    CACHE_PURGED = "[DB cache] purging (local) cache";
    DNS_FAILED = "DNS resolution failed";
}

/// How the complaints about a field begin that quote only its schema.
pub const COMPLAINTS_WITHOUT_VALUE: [&str; 11] = [
    "unknown field",
    "required field missing",
    "expected a",
    "expected one of: ",
    "value must ",
    "value should be between ",
    "length must be ",
    "should start with: ",
    "at least one of these fields ",
    "exactly one of these fields ",
    "failed conditional validation ",
];

/// These go on with the field's value.
pub const COMPLAINTS_WITH_VALUE: [&str; 4] = [
    "invalid value: ",
    "invalid reference ",
    "not a valid regex: ",
    "uniqueness violation: ",
];

/// Postgres and Kong's DAO quote a value, the keys or the row of a plugin's own table with these.
pub const ROW_QUOTES: [&str; 4] = [
    "Key (",
    "Failing row contains",
    "invalid input ",
    " violation detected on '",
];

/// Postgres rejects the password, the user or the name of the database.
pub const LOGIN_ERRORS: [&str; 3] = ["password", "authentication", "does not exist"];
