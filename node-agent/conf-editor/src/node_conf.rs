//! A node's configuration file, in the format that its Kong reads: kong.conf, or kong.yml before
//! Kong 0.9.
//!
//! kctl edits the list of plugins and the Lua path. Its own entries in that path lead to the *link
//! directory*, from which Kong loads the plugins that kctl manages. In a kong.conf, it may also add
//! lines of its own, such as the settings for nginx that a plugin needs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::Failure;

use super::kong_conf::{ConfChange, KongConf, ManagedLuaPath};
use super::kong_yml::KongYml;
use crate::dialect::Grammar;

#[derive(Clone, Debug)]
pub enum NodeConf {
    Conf(KongConf),
    Yml(KongYml),
}

impl NodeConf {
    /// Parses `text` in the format `grammar`.
    ///
    /// # Errors
    /// `CONF_TOO_LARGE`, `CONF_UNPARSABLE`, `CONF_YAML_UNSAFE`.
    pub fn parse(text: &[u8], grammar: Grammar) -> Result<Self, Failure> {
        Ok(match grammar {
            Grammar::Conf(style) => Self::Conf(KongConf::parse_as(text, style)?),
            Grammar::Yml(key) => Self::Yml(KongYml::parse(text, key)?),
        })
    }

    /// The kong.conf, if the file is one.
    pub fn as_conf(&self) -> Option<&KongConf> {
        match self {
            Self::Conf(conf) => Some(conf),
            Self::Yml(_) => None,
        }
    }

    /// A setting's text.
    pub fn get(&self, key: &str) -> Option<String> {
        match self {
            Self::Conf(conf) => conf.get(key),
            Self::Yml(yml) => yml.get(key),
        }
    }

    /// All settings, to compare them with those that `kong prepare` has rendered. Empty for a
    /// kong.yml, because such a Kong renders none.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        self.as_conf().map(KongConf::to_map).unwrap_or_default()
    }

    /// Names of the plugins that Kong would load, `bundled` for those that come with it.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE`.
    pub fn plugins(&self) -> Result<Vec<String>, Failure> {
        match self {
            Self::Conf(conf) => conf.plugins(),
            Self::Yml(yml) => yml.plugins(),
        }
    }

    /// kctl's link directory, if one is on the Lua path.
    pub fn link_dir(&self, managed_path: &ManagedLuaPath) -> Option<PathBuf> {
        match self {
            Self::Conf(conf) => conf.link_dir(managed_path),
            Self::Yml(yml) => yml.link_dir(managed_path),
        }
    }

    /// The Lua path without kctl's entries.
    pub fn users_lua_path(&self, managed_path: &ManagedLuaPath) -> String {
        match self {
            Self::Conf(conf) => conf.users_lua_path(managed_path),
            Self::Yml(yml) => yml.users_lua_path(managed_path),
        }
    }

    /// The settings that Kong passes to nginx; a kong.yml has none.
    pub fn nginx(&self) -> BTreeSet<NginxSetting> {
        self.as_conf().map(KongConf::nginx).unwrap_or_default()
    }

    /// The settings for nginx in the user's lines.
    pub fn users_nginx(&self) -> BTreeSet<NginxSetting> {
        self.as_conf()
            .map(KongConf::users_nginx)
            .unwrap_or_default()
    }

    /// Keys that kctl's own lines for nginx set.
    pub fn own_nginx_keys(&self) -> BTreeSet<String> {
        self.as_conf()
            .map(KongConf::own_nginx_keys)
            .unwrap_or_default()
    }

    /// The file with `change` applied. Every byte that `change` does not concern stays the same.
    ///
    /// # Errors
    /// As [`KongConf::edit`] and [`KongYml::edit`].
    pub fn edit(
        &self,
        change: &ConfChange,
        managed_path: &ManagedLuaPath,
    ) -> Result<Vec<u8>, Failure> {
        match self {
            Self::Conf(conf) => conf.edit(change, managed_path),
            // A kong.yml cannot hold `change.nginx`. Callers rule that out by Kong's version.
            Self::Yml(yml) => yml.edit(change, managed_path),
        }
    }
}
