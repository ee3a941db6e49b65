//! File format, reload and tests of each Kong version: a pure function of the answer of
//! `kong version`.
//!
//! Every rule here comes from Kong's sources at its tags. An unknown version is an error, because a
//! guess could write a file that Kong cannot read.

mod version;

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::name::BUNDLED;
use kctl_protocol::spec::Failure;

pub use version::KongVersion;

use super::kong_conf::{Comments, Lists, Style};

/// The format of a node's configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grammar {
    /// `key = value` lines (0.9 and later).
    Conf(Style),
    /// YAML (before 0.9), with the key that lists plugins.
    Yml(YmlKey),
}

impl Default for Grammar {
    fn default() -> Self {
        Self::Conf(Style::default())
    }
}

/// The key that lists plugins in a kong.yml.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum YmlKey {
    /// 0.6 to 0.8: plugins in addition to those that come with Kong.
    CustomPlugins,
    /// Up to 0.5: all plugins, including Kong's own.
    PluginsAvailable,
}

impl YmlKey {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::CustomPlugins => "custom_plugins",
            Self::PluginsAvailable => "plugins_available",
        }
    }
}

/// How a changed file reaches the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadMethod {
    /// `kong prepare`, then `kong reload`: no request is lost.
    Reload,
    /// Only `kong restart`: no command renders the file again while Kong runs.
    Restart,
}

/// How a list of plugins can be tested before the running Kong changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreflightSupport {
    /// `kong config parse`, and a Kong without database in a scratch prefix.
    ParseAndBoot,
    /// A Kong in a scratch prefix, on the node's own database, which it only reads.
    BootOnDatabase,
    /// Not at all: a second Kong would disturb the cluster, because it would join it or migrate its
    /// database.
    None,
}

/// The features of one Kong version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dialect {
    pub version: KongVersion,
    pub grammar: Grammar,
    pub reload_method: ReloadMethod,
    pub preflight_support: PreflightSupport,
    /// The file in the prefix to which Kong writes the settings in force; none before 0.9, where
    /// nginx reads the node's own file.
    pub prepared_file: Option<&'static str>,
    /// The `_format_version` for an empty declarative configuration.
    pub format_version: &'static str,
    /// The plugins that `bundled` stands for. At first these are those of open-source Kong. A
    /// caller that can ask the node's Kong replaces them.
    pub bundled: Arc<BTreeSet<String>>,
    /// Where Lua searches besides `lua_package_path`: at first [`ROCKS_LUA_PATH`]. A caller that
    /// can ask the node's Kong replaces it.
    pub default_lua_path: Arc<str>,
}

/// LuaRocks installs modules there by default, and every LuaJIT searches there.
const ROCKS_LUA_PATH: &str = "/usr/local/share/lua/5.1/?.lua;/usr/local/share/lua/5.1/?/init.lua";

impl Default for Dialect {
    /// The newest known version, for a node whose version is not known yet.
    fn default() -> Self {
        Self::for_version(KongVersion::new(3, 9, 1))
    }
}

impl Dialect {
    /// The dialect for an answer of `kong version`.
    ///
    /// # Errors
    /// `KONG_VERSION_UNKNOWN` when the answer names no version, or one that is newer than this
    /// program; `KONG_VERSION_UNSUPPORTED` for versions that kctl cannot manage.
    pub fn of(version_output: &str) -> Result<Self, Failure> {
        let version = KongVersion::parse(version_output)?;
        if let Some(reason) = unsupported_reason(version) {
            return Err(Failure::new(
                Code::KONG_VERSION_UNSUPPORTED,
                format!("Kong {version} {reason}"),
            ));
        }
        Ok(Self::for_version(version))
    }

    /// Only the file format, to edit a file by hand. Also for versions that kctl cannot manage.
    ///
    /// # Errors
    /// `KONG_VERSION_UNKNOWN`.
    pub fn grammar_of(version_output: &str) -> Result<Grammar, Failure> {
        Ok(Self::for_version(KongVersion::parse(version_output)?).grammar)
    }

    /// The key that lists plugins, for messages.
    pub fn plugins_key(&self) -> &'static str {
        match self.grammar {
            Grammar::Conf(style) => style.lists.key_for_new_names(),
            Grammar::Yml(key) => key.as_str(),
        }
    }

    /// Whether the plugin comes with this Kong.
    pub fn bundles(&self, plugin: &str) -> bool {
        self.bundled.contains(plugin)
    }

    /// All entries that Lua searches with this `lua_package_path`, each once. `;;` stands for the
    /// default ones, which also come last.
    pub fn expand_lua_path(&self, lua_package_path: &str) -> String {
        let defaults = format!(";{};", self.default_lua_path);
        let expanded = lua_package_path.replace(";;", &defaults) + &defaults;
        // Empty entries count as seen, so they are dropped too.
        let mut seen = BTreeSet::from([""]);
        let entries = expanded.split(';').filter(|entry| seen.insert(entry));
        Vec::from_iter(entries).join(";")
    }

    /// A list with `bundled` replaced by the names of the plugins that come with this Kong.
    pub fn expand_bundled(&self, names: &[String]) -> BTreeSet<String> {
        let mut plugins: BTreeSet<String> = names.iter().cloned().collect();
        if plugins.remove("bundled") {
            plugins.extend(self.bundled.iter().cloned());
        }
        plugins
    }

    /// Whether the exit code of `kong migrations list` shows pending migrations.
    pub fn can_list_migrations(&self) -> bool {
        self.version >= KongVersion::new(1, 0, 0)
    }

    /// Whether this Kong reads `daos.lua`, schemas and handlers only in the form of 3.0.
    pub fn is_3_or_later(&self) -> bool {
        self.version >= KongVersion::new(3, 0, 0)
    }

    /// Whether this Kong passes `nginx_<block>_<directive>` settings to nginx.
    pub fn can_inject_directives(&self) -> bool {
        self.version >= KongVersion::new(0, 15, 0)
    }

    fn for_version(version: KongVersion) -> Self {
        let since = |major, minor, patch| version >= KongVersion::new(major, minor, patch);
        let bundled = BUNDLED
            .iter()
            .filter(|(_, first_version)| *first_version <= version.major_minor());
        Self {
            version,
            bundled: Arc::new(bundled.map(|(name, _)| (*name).to_owned()).collect()),
            default_lua_path: ROCKS_LUA_PATH.into(),
            grammar: grammar(version),
            reload_method: if since(0, 11, 0) {
                ReloadMethod::Reload
            } else {
                ReloadMethod::Restart
            },
            preflight_support: if since(1, 1, 0) {
                PreflightSupport::ParseAndBoot
            } else if since(0, 11, 0) {
                PreflightSupport::BootOnDatabase
            } else {
                PreflightSupport::None
            },
            prepared_file: if since(0, 10, 0) {
                Some(".kong_env")
            } else if since(0, 9, 0) {
                Some("kong.conf")
            } else {
                None
            },
            format_version: if since(3, 0, 0) { "3.0" } else { "1.1" },
        }
    }
}

fn grammar(version: KongVersion) -> Grammar {
    let since = |major, minor, patch| version >= KongVersion::new(major, minor, patch);
    if !since(0, 6, 0) {
        return Grammar::Yml(YmlKey::PluginsAvailable);
    }
    if !since(0, 9, 0) {
        return Grammar::Yml(YmlKey::CustomPlugins);
    }
    let lists = if since(1, 0, 0) {
        Lists::Plugins
    } else if since(0, 14, 0) {
        Lists::PluginsAndCustom
    } else {
        Lists::Custom
    };
    // Versions differ in which `#` begins a comment, and in what they cut off with it.
    let comments = if since(3, 2, 0) {
        Comments::Unescaped
    } else if since(0, 10, 4) {
        Comments::WithCharacterBefore
    } else if since(0, 9, 1) {
        Comments::First
    } else {
        Comments::FirstButNotInLists
    };
    // Kong's default for `lua_package_path`.
    let lua_path = if since(0, 11, 1) {
        "./?.lua;./?/init.lua;"
    } else {
        "?/init.lua;./kong/?.lua"
    };
    Grammar::Conf(Style {
        lists,
        comments,
        lua_path,
    })
}

fn unsupported_reason(version: KongVersion) -> Option<&'static str> {
    let loses_custom_plugins = KongVersion::new(0, 9, 0)..KongVersion::new(0, 9, 7);
    if version < KongVersion::new(0, 5, 0) {
        Some("is not supported; the oldest supported version is 0.5")
    } else if loses_custom_plugins.contains(&version) {
        Some(
            "loses `custom_plugins` on the way to nginx and never loads custom plugins; \
             upgrade to 0.9.7 or later",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
