//! The words by which kctl recognizes what Kong, nginx and Lua say. They are no promised interface,
//! so check them for each new version of Kong. `LEGACY_` marks the wording of old versions.
//!
//! The parsers in [`crate::logs`] and [`crate::process`] keep the separators at which they take a
//! message apart.

// The list of plugins does not fit the configurations.

/// Part of every complaint about a plugin that is missing from the setting `plugins`.
pub const NOT_ENABLED: &str = "not enabled";
/// The database has a configuration of such a plugin.
pub const IN_USE_NOT_ENABLED: &str = "is in use but not enabled";
pub const PLUGIN_IN_USE_NOT_ENABLED: &str = "plugin is in use but not enabled";
pub const LEGACY_IN_USE_NOT_ENABLED: &str =
    "using a plugin that has not been enabled in the configuration";
/// The declarative file has a configuration of such a plugin.
pub const DECLARED_NOT_ENABLED: &str = "not enabled; add it to the 'plugins'";

// A plugin does not load.

pub const PLUGINS_DO_NOT_LOAD: &str = "error loading plugin schemas";
pub const MODULE_DOES_NOT_LOAD: &str = "error loading module '";
pub const PLUGIN_MODULE_DOES_NOT_LOAD: &str = "error loading module 'kong.plugins.";
/// Lua's error for a module that has failed before. It lacks the cause.
pub const MODULE_FAILED_BEFORE: &str = "loop or previous error";
/// Lua finds a module but cannot read it, for example because it is a folder.
pub const MODULE_UNREADABLE: &str = "cannot read";
pub const OUT_OF_MEMORY: &str = "not enough memory";
pub const NO_HANDLER: &str = "plugin is enabled but not installed";
pub const LEGACY_NO_HANDLER: &str =
    "enabled in the configuration but it is not installed on the system";
pub const NO_SCHEMA: &str = "no configuration schema found for plugin";
pub const LEGACY_NO_SCHEMA: &str = "Cannot find the schema for the following plugin";
pub const BAD_PRIORITY: &str = "PRIORITY field is not";
pub const BAD_VERSION: &str = "VERSION field does not";
pub const SCHEMA_VIOLATION: &str = "schema violation";
pub const BAD_SCHEMA: &str = "error initializing schema";
pub const BAD_ENTITY_SCHEMA: &str = "schema of custom plugin entity";
pub const BAD_DAOS: &str = "non-array daos definition";
pub const ENTERPRISE_ONLY: &str = "is an enterprise only plugin";
/// This and the next are in the errors about a plugin server that does not describe its plugins.
pub const EXTERNAL_PLUGIN: &str = "external plugin";
pub const PLUGIN_INFO: &str = "plugin info";

// Kong checks a declarative configuration.

pub const PARSE_SUCCESSFUL: &str = "parse successful";
/// The number of a rejected entity follows this, counted from 1.
pub const IN_ENTRY: &str = "in entry ";
/// It follows that number if the entity is a plugin. The rejected fields come next.
pub const OF_PLUGINS: &str = " of 'plugins':";
/// The error is inside a plugin's `config`.
pub const IN_CONFIG: &str = "in 'config'";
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

// The reasons of `/status/ready`.

/// A Kong without a database has no configuration, or an empty one.
pub const NO_CONFIGURATION: &str = "no configuration available";
/// Lasts a moment after a good reload, and stays after a rejected one.
pub const BUILD_INCOMPLETE: &str = "not yet complete";
pub const DRAINING: &str = "draining";
pub const NOT_READY_WITHOUT_DATABASE: &str = "failed to connect to database";

// The database and its migrations.

pub const POSTGRES_ERROR: &str = "[PostgreSQL error]";
pub const POSTGRES_VERSION_UNKNOWN: &str = "failed to retrieve PostgreSQL server_version_num";
pub const DATABASE_UNREACHABLE: &str = "could not connect to database";
/// Postgres rejects the password, the user or the name of the database.
pub const LOGIN_ERRORS: [&str; 3] = ["password", "authentication", "does not exist"];
pub const NEEDS_MIGRATIONS: &str = "New migrations available";
pub const NEW_MIGRATIONS_HEADING: &str = "New migrations";
pub const PENDING_MIGRATIONS_HEADING: &str = "Pending migrations";
pub const HAS_PENDING_MIGRATIONS: &str = "has pending migrations";
/// Another node holds the lock for migrations.
pub const MIGRATING_ELSEWHERE: &str = "another node";
pub const MIGRATION_FAILED: &str = "failed to run migration";

// Kong's commands, and nginx's start.

/// Begins a line of progress.
pub const CREATING_PREFIX: &str = "prefix directory ";
pub const NGINX_NOT_RUNNING: &str = "nginx not running";
pub const UNKNOWN_DIRECTIVE: &str = "unknown directive";
pub const ADDRESS_IN_USE: &str = "Address already in use";
pub const GAVE_UP_BINDING: &str = "still could not bind";
pub const PERMISSION_DENIED: &str = "Permission denied";
pub const KEY_UNUSABLE: &str = "failed loading key";
pub const CERTIFICATE_UNUSABLE: &str = "failed loading certificate";

// How entries of the error log begin.

pub const RELOAD_BEGINS: &str = "reconfiguring";
pub const WORKERS_START: &str = "start worker processes";
pub const INIT_ERROR: &str = "init_by_lua error: ";
pub const INIT_WORKER_ERROR: &str = "init_worker_by_lua error: ";
pub const CAUGHT_INIT_WORKER_ERROR: &str = "worker initialization error: ";
pub const REQUEST_AFTER_FAILED_INIT: &str =
    "unsafe request processing due to earlier initialization errors";
pub const RUNTIME_ERROR: &str = "lua entry thread aborted: runtime error: ";
pub const STALE_ITERATOR: &str = "could not rebuild plugins iterator";
pub const CONFIG_NOT_UPDATED: &str = "[clustering] unable to update running config: ";
/// It follows [`CONFIG_NOT_UPDATED`] if the configuration does not fit the data plane's schemas.
pub const BAD_CONFIG: &str = "bad config received from control plane ";
/// Each worker logs this notice when it takes a new configuration.
pub const CACHE_PURGED: &str = "[DB cache] purging (local) cache";
pub const DNS_FAILED: &str = "DNS resolution failed";
