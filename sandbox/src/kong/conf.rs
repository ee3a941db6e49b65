//! Computes Kong's configuration as its command line does.
//!
//! The defaults are overridden by the file, then by `KONG_*` variables, then by arguments. The
//! result is validated, and completed with the settings that Kong derives from others.
//!
//! This is part of the stand-in, kctl's imitation of Kong. Settings and defaults are those of the
//! [`version`] that it simulates.

mod certificates;
mod defaults;
pub mod grammar;
mod json;
pub mod listen;
mod roles;
mod validation;
pub mod yaml;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub use defaults::{SettingKind, bundled};
use listen::ListenSetting;

use super::version;

/// Where `kong` looks when no `-c` is given.
pub const DEFAULT_FILES: [&str; 2] = ["/etc/kong/kong.conf", "/etc/kong.conf"];

/// Whether this stand-in is installed as the machine's Kong, and not run from a build directory or
/// a development cluster. Only then may it read [`DEFAULT_FILES`], which may be a real Kong's.
pub fn is_installed() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    let program = Path::new(&program);
    // A bare name such as `kong` means that the program was found through `PATH`.
    let was_found_in_path = program.components().count() == 1;
    program.starts_with("/usr") || was_found_in_path
}

/// Where a configuration's text comes from.
#[derive(Debug, Default)]
pub struct ConfSources<'a> {
    /// Text of the configuration file.
    pub text: Option<&'a str>,
    /// Whether `KONG_*` variables of this process count; the running master ignores them.
    pub reads_environment: bool,
    /// Value of `-p`.
    pub prefix: Option<&'a Path>,
}

/// The text of each setting, by its name in `kong.conf`.
type Settings = BTreeMap<String, String>;

/// A complete configuration.
#[derive(Debug, Clone)]
pub struct EffectiveConf {
    values: Settings,
    /// Listeners by setting: `proxy_listen`, `admin_listen`, `status_listen`, …
    listeners: BTreeMap<&'static str, Vec<ListenSetting>>,
}

const LISTEN_SETTINGS: [&str; 6] = [
    "proxy_listen",
    "admin_listen",
    "status_listen",
    "stream_listen",
    "cluster_listen",
    "admin_gui_listen",
];

impl EffectiveConf {
    /// Merges the sources. The error is the list of Kong's complaints, one line each.
    pub fn load(sources: &ConfSources<'_>) -> Result<Self, Vec<String>> {
        let mut values = default_settings();
        if let Some(text) = sources.text {
            for (key, value) in grammar::parse(text) {
                set_if_known(&mut values, key, value);
            }
        }
        if sources.reads_environment {
            for (key, value) in std::env::vars() {
                let Some(key) = key.strip_prefix("KONG_") else {
                    continue;
                };
                set_if_known(&mut values, key.to_ascii_lowercase(), value);
            }
        }
        if let Some(prefix) = sources.prefix {
            values.insert("prefix".to_owned(), prefix.display().to_string());
        }
        Self::complete(values)
    }

    /// Reads the YAML file of a Kong before 0.9, which ignores variables and arguments.
    pub fn from_yaml(text: &str) -> Result<Self, Vec<String>> {
        let mut values = default_settings();
        values.extend(yaml::parse(text).map_err(|error| vec![error])?);
        Self::complete(values)
    }

    /// Reads a file for [`ConfSources::text`]; the error is Kong's.
    pub fn read_file(path: &Path) -> Result<String, String> {
        std::fs::read_to_string(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => format!("no file at: {}", path.display()),
            _ => format!("could not read {}: {error}", path.display()),
        })
    }

    /// Validates the merged settings and adds the derived ones. Collects all errors, as Kong does.
    fn complete(mut values: Settings) -> Result<Self, Vec<String>> {
        let mut errors = Vec::new();
        validation::drop_empty_values(&mut values);
        validation::normalize_values(&mut values, &mut errors);
        validation::check_choices(&values, &mut errors);
        roles::apply(&mut values, &mut errors);
        derive_paths(&mut values);
        let listeners = parse_listeners(&mut values, &mut errors);
        resolve_aliases(&mut values);

        if errors.is_empty() {
            Ok(Self { values, listeners })
        } else {
            Err(errors)
        }
    }

    /// A setting's text; lists are comma joined, booleans `true` or `false`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// A setting's text, empty when it has none.
    pub fn text(&self, key: &str) -> &str {
        self.get(key).unwrap_or_default()
    }

    /// A numeric setting.
    pub fn number(&self, key: &str) -> f64 {
        self.text(key).parse().unwrap_or_default()
    }

    /// Drops a setting.
    pub fn remove(&mut self, key: &str) {
        self.values.remove(key);
    }

    /// The prefix directory.
    pub fn prefix(&self) -> PathBuf {
        PathBuf::from(self.text("prefix"))
    }

    /// Whether a datastore is shared with other nodes (`database = postgres`).
    pub fn has_database(&self) -> bool {
        self.text("database") == "postgres"
    }

    /// The addresses of one of the `*_listen` settings.
    pub fn listeners(&self, key: &str) -> &[ListenSetting] {
        self.listeners.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether the plugin is among [`Self::loaded_plugins`].
    pub fn has_plugin(&self, plugin: &str) -> bool {
        self.loaded_plugins().iter().any(|name| name == plugin)
    }

    /// The items of the settings that list plugins: names, `bundled` and `off`. If `off` is the
    /// first item of `plugins`, Kong ignores that whole setting.
    fn plugin_items(&self) -> Vec<String> {
        let mut items = if version::is_at_least(0, 14, 0) {
            grammar::items(self.text("plugins"))
        } else if version::is_at_least(0, 6, 0) {
            // These versions have no setting `plugins`, and always load the bundled plugins.
            vec!["bundled".to_owned()]
        } else {
            // These load only `plugins_available`, which `yaml::parse` stores as `custom_plugins`.
            Vec::new()
        };
        if items.first().is_some_and(|item| item == "off") {
            items.clear();
        }
        if !version::is_at_least(1, 0, 0) {
            items.extend(grammar::items(self.text("custom_plugins")));
        }

        items
    }

    /// The plugins that Kong loads, with `bundled` expanded and without duplicates.
    pub fn loaded_plugins(&self) -> Vec<String> {
        let mut names = Vec::new();
        for item in self.plugin_items() {
            let expanded: Vec<String> = match item.as_str() {
                "off" => Vec::new(),
                "bundled" => bundled().map(str::to_owned).collect(),
                _ => vec![item],
            };
            for name in expanded {
                if !names.contains(&name) {
                    names.push(name);
                }
            }
        }
        names
    }

    /// The body of `.kong_env`: every setting that has a value.
    pub fn settings(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

/// Makes the prefix absolute, and adds the paths below it.
fn derive_paths(values: &mut Settings) {
    let prefix = values.get("prefix").map(PathBuf::from).unwrap_or_default();
    let prefix = std::path::absolute(&prefix).unwrap_or(prefix);
    let prefix = prefix.display().to_string();
    values.insert("prefix".to_owned(), prefix.clone());
    // In these paths, `{}` stands for the prefix.
    for (key, path) in defaults::DERIVED_PATHS {
        values.insert((*key).to_owned(), path.replace("{}", &prefix));
    }
}

/// Parses the `*_listen` settings, and derives `*_ssl_enabled` from them.
fn parse_listeners(
    values: &mut Settings,
    errors: &mut Vec<String>,
) -> BTreeMap<&'static str, Vec<ListenSetting>> {
    let mut by_setting = BTreeMap::new();
    for key in LISTEN_SETTINGS {
        match listen::parse(key, values.get(key).map_or("off", String::as_str)) {
            Ok(listeners) => {
                // Kong has no `cluster_ssl_enabled`: that listener always uses TLS.
                if key != "cluster_listen" {
                    let has_ssl = listeners.iter().any(|listener| listener.ssl);
                    values.insert(ssl_enabled_key(key), has_ssl.to_string());
                }
                by_setting.insert(key, listeners);
            }
            Err(error) => errors.push(error),
        }
    }
    by_setting
}

/// The setting that says whether a server uses TLS: `admin_ssl_enabled` for `admin_listen`.
fn ssl_enabled_key(listen_key: &str) -> String {
    match listen_key {
        "stream_listen" => "stream_proxy_ssl_enabled".to_owned(),
        _ => listen_key.replace("_listen", "_ssl_enabled"),
    }
}

/// Fills unset `nginx_main_*` settings from their aliases.
fn resolve_aliases(values: &mut Settings) {
    for (key, alias) in [
        ("nginx_main_worker_processes", "nginx_worker_processes"),
        ("nginx_main_daemon", "nginx_daemon"),
        ("nginx_main_user", "nginx_user"),
    ] {
        if let Some(value) = values.get(alias).cloned() {
            values.entry(key.to_owned()).or_insert(value);
        }
    }
}

/// Stores a setting. Kong ignores unknown keys, except in the families whose names users choose.
fn set_if_known(values: &mut Settings, key: String, value: String) {
    let is_dynamic = ["nginx_", "pluginserver_", "vault_"]
        .iter()
        .any(|family| key.starts_with(family));
    if is_dynamic || kind(&key).is_some() {
        values.insert(key, value);
    }
}

/// The defaults of all settings that the simulated version knows.
fn default_settings() -> Settings {
    let mut values: Settings = defaults::DEFAULTS
        .iter()
        .filter(|(key, ..)| kind(key).is_some())
        .map(|(key, _, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    // The table has the defaults of the newest version. Older ones differ in these.
    if !version::is_at_least(3, 6, 0) {
        values.insert("status_listen".to_owned(), "off".to_owned());
    }
    if !version::is_at_least(0, 11, 1) {
        values.insert(
            "lua_package_path".to_owned(),
            "?/init.lua;./kong/?.lua".to_owned(),
        );
    }
    if !version::is_at_least(3, 0, 0) {
        values.insert("admin_gui_listen".to_owned(), "off".to_owned());
    }
    values
}

/// The type of a setting. `None` if the simulated version does not know it.
fn kind(key: &str) -> Option<SettingKind> {
    match key {
        "plugins" if !version::is_at_least(0, 14, 0) => None,
        "custom_plugins" if version::is_at_least(1, 0, 0) => None,
        "custom_plugins" => Some(SettingKind::List),
        _ if defaults::ENTERPRISE_SETTINGS.contains(&key) => {
            version::is_enterprise().then_some(SettingKind::Text)
        }
        _ => kind_in_newest_version(key),
    }
}

fn kind_in_newest_version(key: &str) -> Option<SettingKind> {
    if let Some((_, kind, _)) = defaults::DEFAULTS.iter().find(|(name, ..)| *name == key) {
        return Some(*kind);
    }
    let (_, kind) = defaults::OPTIONAL.iter().find(|(name, _)| *name == key)?;
    Some(*kind)
}
