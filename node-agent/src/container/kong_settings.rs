//! Kong's settings in a container: the user's kong.conf, if there is one, and `KONG_…` variables.
//!
//! The agent changes settings by editing kong.conf, but a variable would override its edit. So
//! `kctl node-agent run` takes three steps:
//!
//! 1. It copies kong.conf, and moves the variables that kctl may have to change into the copy.
//! 2. It lets kctl edit the copy. The agent runs without the moved variables.
//! 3. It starts Kong with the user's own command and file, and passes the edited values as
//!    variables ([`KongSettings::start_variables`]).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kctl_conf_editor::kong_conf::{KongConf, servers};
use kctl_kong::environment::{self, Variables};
use kctl_kong::installation::locate;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::nginx::NginxSetting;

use crate::boot_gate::to_fault;

const HEADER: &[u8] =
    b"# Written by `kctl node-agent run` at every start, from kong.conf and KONG_... variables.\n";
/// The settings that every plugin changes.
pub const EDITED: [&str; 2] = ["plugins", "lua_package_path"];

#[derive(Debug)]
pub struct KongSettings {
    /// The user's file, with the values of the moved variables.
    conf: KongConf,
    variables: Variables,
    /// The names of the variables whose values have moved into `conf`.
    moved: BTreeSet<String>,
}

impl KongSettings {
    /// Reads the file `conf`, or else Kong's default file.
    ///
    /// # Errors
    /// `CONF_MISSING`, `CONF_UNREADABLE`, `CONFIG_INVALID`, and those of [`Self::new`].
    pub fn read(conf: Option<PathBuf>, variables: &Variables) -> Result<Self, Fault> {
        let text = match conf.or_else(find_default_conf) {
            Some(path) => read(&path)?,
            None => Vec::new(),
        };

        // A variable such as `KONG_PLUGINS_FILE` names a file with the value. Read only the files
        // of the settings that kctl needs before Kong starts; Kong's entrypoint reads the others.
        let mut variables = variables.clone();
        for name in EDITED
            .into_iter()
            .chain(["prefix"])
            .map(environment::variable)
        {
            if let Some(value) = super::settings::value_or_file(&variables, &name)? {
                variables.insert(name, value);
            }
        }
        Self::new(&text, variables)
    }

    /// Parses the `text` of kong.conf, and moves the variables that kctl may change into it.
    ///
    /// # Errors
    /// `CONF_UNPARSABLE`, `CONF_TOO_LARGE`, `UNMANAGED_VALUE`.
    pub fn new(text: &[u8], variables: Variables) -> Result<Self, Fault> {
        let mut conf = KongConf::parse(&[HEADER, text].concat()).map_err(to_fault)?;
        let mut moved = list_always_moved_variables();
        for (name, value) in &variables {
            let Some(key) = name.strip_prefix("KONG_").map(str::to_lowercase) else {
                continue;
            };
            if value.trim().is_empty() {
                continue;
            }
            if EDITED.contains(&key.as_str()) {
                // Every plugin needs these settings edited, so the value must move. Join its lines:
                // a variable may have several, as from a YAML block scalar, but kong.conf may not.
                let line: String = value.lines().map(str::trim).collect();
                conf = conf.with_value(&key, &line).map_err(to_fault)?;
            } else if may_be_changed_for_plugin(&key) {
                let Ok(updated_conf) = conf.with_value(&key, value) else {
                    // kong.conf cannot express this value, so it stays a variable.
                    continue;
                };
                conf = updated_conf;
                moved.insert(name.clone());
            }
        }
        Ok(Self {
            conf,
            variables,
            moved,
        })
    }

    /// The value of the variable for the setting `key`, unless it is empty.
    pub fn variable(&self, key: &str) -> Option<String> {
        self.variables
            .get(&environment::variable(key))
            .filter(|value| !value.is_empty())
            .cloned()
    }

    /// The value in effect.
    pub fn get(&self, key: &str) -> Option<String> {
        self.variable(key)
            .or_else(|| self.conf.get(key).filter(|value| !value.is_empty()))
    }

    /// The copy of kong.conf, without kctl's plugins.
    pub fn conf_text(&self) -> &[u8] {
        self.conf.text()
    }

    /// Names of the variables that the copy replaces.
    pub fn moved_variables(&self) -> &BTreeSet<String> {
        &self.moved
    }

    /// The variables that give Kong the values of the edited `copy`. The caller must unset those
    /// with the value `None`.
    ///
    /// # Errors
    /// Those of reading the file.
    pub fn start_variables(&self, copy: &Path) -> Result<Vec<(String, Option<String>)>, Fault> {
        let edited = KongConf::parse(&read(copy)?).map_err(to_fault)?;

        let mut variables = Vec::new();
        for key in list_keys_set_by_kctl(&edited) {
            variables.push((environment::variable(&key), edited.get(&key)));
        }
        // Unset `KONG_…_FILE`, because the values above include the content of these files.
        for key in EDITED {
            variables.push((format!("{}_FILE", environment::variable(key)), None));
        }
        Ok(variables)
    }
}

fn find_default_conf() -> Option<PathBuf> {
    let path = locate::conf();
    path.exists().then_some(path)
}

/// The variables of the [`EDITED`] settings, which the agent must never get. So they count as moved
/// even if they are empty or not set.
fn list_always_moved_variables() -> BTreeSet<String> {
    let mut moved = BTreeSet::new();
    for key in EDITED {
        let name = environment::variable(key);
        moved.insert(format!("{name}_FILE"));
        moved.insert(name);
    }
    moved
}

/// The [`EDITED`] keys, and those that kctl has added for nginx and for the servers of Go plugins.
fn list_keys_set_by_kctl(edited: &KongConf) -> Vec<String> {
    let mut keys = Vec::from(EDITED.map(str::to_owned));
    keys.extend(edited.own_nginx_keys());
    let has_servers = !edited.own_servers().is_empty();
    for key in edited.to_map().into_keys() {
        // The list of all plugin servers is the user's, until kctl adds a server to it.
        let is_edited_server_list = has_servers && key == servers::NAMES;
        if servers::is_own_key(&key) || is_edited_server_list {
            keys.push(key);
        }
    }
    keys
}

/// Whether a plugin may need kctl to change the setting with this key: an injected nginx directive,
/// or a setting of the servers of Go plugins.
fn may_be_changed_for_plugin(key: &str) -> bool {
    // The value is arbitrary: only the key is tested.
    NginxSetting::new(key, "on").is_ok() || key.starts_with("pluginserver_")
}

fn read(path: &Path) -> Result<Vec<u8>, Fault> {
    kctl_net::file::read(path, kctl_conf_editor::kong_conf::MAX_BYTES as u64).map_err(|error| {
        let code = match error.kind() {
            ErrorKind::NotFound => Code::CONF_MISSING,
            ErrorKind::FileTooLarge => {
                return Fault::at_path(Code::CONF_TOO_LARGE, path, error).hint("check the path");
            }
            _ => Code::CONF_UNREADABLE,
        };
        Fault::new(code, format!("cannot read {}: {error}", path.display()))
            .hint("mount the file so that the container's user can read it")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_that_kctl_may_change_move_into_the_copy() {
        let variables = [
            ("KONG_PLUGINS", "bundled,\n  mine\n"),
            ("KONG_LUA_PACKAGE_PATH", ""),
            ("KONG_NGINX_HTTP_LUA_SHARED_DICT", "a#b 1m"),
            // kong.conf cannot hold a value of two lines, so this one stays a variable.
            ("KONG_NGINX_PROXY_ADD_HEADER", "a 1;\nadd_header b 2"),
            ("KONG_PG_PASSWORD", "secret"),
        ];
        let variables = variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        let settings = KongSettings::new(
            b"plugins = off\nlua_package_path = /x\n[section]",
            variables,
        )
        .unwrap();

        let copy = KongConf::parse(settings.conf_text()).unwrap().to_map();
        let copy: Vec<_> = copy
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        assert_eq!(
            copy,
            [
                "lua_package_path=/x",
                "nginx_http_lua_shared_dict=a#b 1m",
                "plugins=bundled,mine"
            ]
        );
        assert!(
            settings
                .moved_variables()
                .contains("KONG_NGINX_HTTP_LUA_SHARED_DICT")
        );
        assert!(
            !settings
                .moved_variables()
                .contains("KONG_NGINX_PROXY_ADD_HEADER")
        );
    }
}
