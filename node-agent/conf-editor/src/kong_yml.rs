//! Lossless editor for the YAML configuration of Kong before 0.9: one list of names, and one line
//! of the nginx configuration that the file carries.
//!
//! YAML has too many notations for the same value to edit all of them. The editor works on lines.
//! Before and after the edit, it compares them with the result of a YAML parser. If they differ, it
//! returns an error and leaves the file to the user.
//!
//! ```text
//! custom_plugins:
//!   - my-auth
//! nginx: |
//!   http {
//!     lua_package_path ';;';
//!   }
//! ```

mod items;
mod lines;
mod nginx;

use std::collections::BTreeSet;
use std::path::PathBuf;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, serde_yaml};

use super::kong_conf::{ConfChange, MARK, MAX_BYTES, ManagedLuaPath, too_large};
use crate::dialect::YmlKey;
use lines::ListNotation;

/// A kong.yml as Kong reads it.
#[derive(Clone, Debug)]
pub struct KongYml {
    text: String,
    key: YmlKey,
    values: Map<String, Value>,
}

impl KongYml {
    /// Parses a file whose list of plugins is under `key`.
    ///
    /// # Errors
    /// `CONF_TOO_LARGE`, `CONF_UNPARSABLE`; `CONF_YAML_UNSAFE` for notations that cannot be edited
    /// line by line.
    pub fn parse(text: &[u8], key: YmlKey) -> Result<Self, Failure> {
        if text.len() > MAX_BYTES {
            return Err(too_large());
        }
        let text = std::str::from_utf8(text).map_err(|_| {
            Failure::new(
                Code::CONF_UNPARSABLE,
                "the file is not UTF-8 text, which YAML requires",
            )
        })?;
        lines::check(text)?;
        let options = serde_yaml! {
            duplicate_keys: DuplicateKeyPolicy::Error,
            with_snippet: false,
        };
        let value: Value = serde_saphyr::from_str_with_options(text, options).map_err(|error| {
            Failure::new(
                Code::CONF_UNPARSABLE,
                format!("the file is not valid YAML: {error}"),
            )
        })?;
        let values = match value {
            Value::Object(values) => values,
            Value::Null => Map::new(),
            _ => return Err(unsafe_yaml("the file is not a list of `key: value` lines")),
        };
        Ok(Self {
            text: text.to_owned(),
            key,
            values,
        })
    }

    /// The text of a setting, unless it is a list or a mapping.
    pub fn get(&self, key: &str) -> Option<String> {
        match self.values.get(key)? {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            Value::Bool(flag) => Some(flag.to_string()),
            _ => None,
        }
    }

    /// Names of the plugins as Kong reads them; `bundled` first where Kong always adds the plugins
    /// that come with it.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE` when the value is no list of names.
    pub fn plugins(&self) -> Result<Vec<String>, Failure> {
        let mut names = match self.key {
            YmlKey::CustomPlugins => vec!["bundled".to_owned()],
            YmlKey::PluginsAvailable => Vec::new(),
        };
        names.extend(self.listed_names()?);
        Ok(names)
    }

    /// Names in the list itself.
    fn listed_names(&self) -> Result<Vec<String>, Failure> {
        let key = self.key.as_str();
        let unmanaged = || {
            let message = format!(
                "the value of `{key}` must be a list of names; write one `- name` per line"
            );
            Failure::new(Code::UNMANAGED_VALUE, message)
        };
        match self.values.get(key) {
            None | Some(Value::Null) => Ok(Vec::new()),
            Some(Value::Array(items)) => items
                .iter()
                .map(|item| item.as_str().map(str::to_owned).ok_or_else(unmanaged))
                .collect(),
            Some(_) => Err(unmanaged()),
        }
    }

    /// The directory from which Kong loads kctl's plugins, if the nginx configuration's
    /// `lua_package_path` has one.
    pub fn link_dir(&self, managed_path: &ManagedLuaPath) -> Option<PathBuf> {
        managed_path.link_dir_in(&self.lua_path())
    }

    /// `lua_package_path` without the entries that kctl has added.
    pub fn users_lua_path(&self, managed_path: &ManagedLuaPath) -> String {
        managed_path.strip_from(&self.lua_path())
    }

    fn lua_path(&self) -> String {
        let nginx_conf = self.values.get("nginx").and_then(Value::as_str);
        nginx_conf.and_then(nginx::lua_path).unwrap_or_default()
    }

    /// The file with `change` applied. Every byte outside the list and the path stays the same.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE`, `CONF_YAML_UNSAFE`, `LUA_DIR_UNUSABLE`, `LUA_PATH_NOT_FOUND`.
    pub fn edit(
        &self,
        change: &ConfChange,
        managed_path: &ManagedLuaPath,
    ) -> Result<Vec<u8>, Failure> {
        let with_names = self.reparse(self.with_names(change)?)?;
        let text = nginx::edit(&with_names.text, change.link_dir.as_deref(), managed_path)?;
        let edited = self.reparse(text)?;

        if !self.is_exact_edit(&edited, change, managed_path) {
            return Err(unsafe_yaml("the edit would change other settings as well"));
        }
        Ok(edited.text.into_bytes())
    }

    /// Whether a YAML parser reads `edited` as this file with `change`, and nothing else changed.
    fn is_exact_edit(
        &self,
        edited: &Self,
        change: &ConfChange,
        managed_path: &ManagedLuaPath,
    ) -> bool {
        let old_names = BTreeSet::from_iter(self.listed_names().unwrap_or_default());
        let new_names = BTreeSet::from_iter(edited.listed_names().unwrap_or_default());
        let kept_names = &old_names - &change.remove;
        let wanted_names = &kept_names | &change.add;
        let has_names = new_names == wanted_names;
        let has_lua_path = edited.link_dir(managed_path) == change.link_dir
            && edited.users_lua_path(managed_path) == self.users_lua_path(managed_path);
        let keeps_the_rest = edited.other_settings() == self.other_settings();
        has_names && has_lua_path && keeps_the_rest
    }

    /// Everything apart from the list of plugins and the Lua path.
    fn other_settings(&self) -> Map<String, Value> {
        let mut values = self.values.clone();
        values.remove(self.key.as_str());
        if let Some(Value::String(nginx)) = values.get_mut("nginx") {
            *nginx = nginx::without_lua_path(nginx);
        }
        values
    }

    /// Returns the text with the names of `change` added to and removed from the list of plugins.
    fn with_names(&self, change: &ConfChange) -> Result<String, Failure> {
        // A change of the Lua path alone must work even if the list of plugins is invalid.
        if change.add.is_empty() && change.remove.is_empty() {
            return Ok(self.text.clone());
        }
        let listed = self.listed_names()?;
        let add: Vec<&str> = change
            .add
            .iter()
            .map(String::as_str)
            .filter(|name| !listed.iter().any(|existing| existing == name))
            .collect();
        if add.is_empty() && !listed.iter().any(|name| change.remove.contains(name)) {
            return Ok(self.text.clone());
        }

        let key = self.key.as_str();
        let notation = lines::find(&self.text, key)?;
        // The line editor must see the same key and names as the YAML parser.
        let only_parser_sees_key =
            matches!(notation, ListNotation::Absent { .. }) && self.values.contains_key(key);
        if notation.names() != listed || only_parser_sees_key {
            let why = format!("`{key}` is written in a way that kctl cannot edit");
            return Err(unsafe_yaml(&why));
        }
        let text = items::edit(&self.text, key, &notation, &add, &change.remove);
        Ok(text)
    }

    fn reparse(&self, text: impl Into<String>) -> Result<Self, Failure> {
        Self::parse(text.into().as_bytes(), self.key)
            .map_err(|_| unsafe_yaml("the file could not be read after the edit"))
    }
}

fn unsafe_yaml(why: &str) -> Failure {
    let message =
        format!("{why}; edit the file by hand, or write the list with one `- name` per line");
    Failure::new(Code::CONF_YAML_UNSAFE, message)
}
