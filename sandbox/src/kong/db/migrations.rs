//! Tracks the migrations of plugins as Kong does: which have run, and which wait for their second part.
//!
//! Their SQL is not run: the store has no tables.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use mlua::{Lua, Table};

use super::{Data, Store};
use crate::kong::conf::Conf;
use crate::kong::lua::paths;
use crate::kong::raw;

/// Kong's own migrations after the base. The stand-in has none, but this module on the Lua path plays an upgrade of Kong.
const CORE: &str = "kong.db.migrations.core";

/// Names by plugin.
pub type Names = BTreeMap<String, Vec<String>>;

/// How far a datastore is with the migrations of the listed plugins.
#[derive(Debug, Default)]
pub struct State {
    pub executed: Names,
    pub pending: Names,
    pub new: Names,
    /// The new migrations that have a second part.
    torn_down: Names,
}

impl State {
    /// # Errors
    /// That the database is down, or that a plugin's list does not load.
    pub fn of(conf: &Conf, store: &Store) -> Result<Self, String> {
        let data = store.read().map_err(|_| super::UNREACHABLE)?;
        let path = paths::command_line(conf).path;
        let lua = raw::lua();
        let mut state = Self::default();
        let plugins = conf
            .loaded_plugins()
            .into_iter()
            .map(|name| (format!("kong.plugins.{name}.migrations"), name));
        for (namespace, plugin) in plugins.chain([(CORE.to_owned(), "core".to_owned())]) {
            let Some(list) = find(&path, &namespace) else {
                continue;
            };
            let known =
                |names: &Names, name: &String| names.get(&plugin).is_some_and(|n| n.contains(name));
            for name in load::<Vec<String>>(&lua, &list)? {
                let kind = if known(&data.migrations.executed, &name) {
                    &mut state.executed
                } else if known(&data.migrations.pending, &name) {
                    &mut state.pending
                } else {
                    let module = format!("{namespace}.{name}");
                    let file = find(&path, &module)
                        .ok_or_else(|| format!("module '{module}' not found"))?;
                    let steps: Option<Table> = load::<Table>(&lua, &file)?
                        .get("postgres")
                        .unwrap_or_default();
                    if steps.is_some_and(|s| s.contains_key("teardown").unwrap_or_default()) {
                        state
                            .torn_down
                            .entry(plugin.clone())
                            .or_default()
                            .push(name.clone());
                    }
                    &mut state.new
                };
                kind.entry(plugin.clone()).or_default().push(name);
            }
        }
        Ok(state)
    }

    /// Runs the new migrations. Returns the names of those that wait for their second part.
    pub fn up(&self, data: &mut Data) -> Names {
        let waits = |plugin: &String, name: &String| {
            self.torn_down.get(plugin).is_some_and(|n| n.contains(name))
        };
        for (plugin, names) in &self.new {
            for name in names {
                let migrations = &mut data.migrations;
                let kind = if waits(plugin, name) {
                    &mut migrations.pending
                } else {
                    &mut migrations.executed
                };
                kind.entry(plugin.clone()).or_default().push(name.clone());
            }
        }
        self.torn_down.clone()
    }

    /// Runs the second parts.
    pub fn finish(&self, data: &mut Data) {
        for (plugin, names) in &self.pending {
            data.migrations.pending.remove(plugin);
            data.migrations
                .executed
                .entry(plugin.clone())
                .or_default()
                .extend(names.iter().cloned());
        }
    }
}

fn find(path: &str, module: &str) -> Option<PathBuf> {
    let name = module.replace('.', "/");
    path.split(';')
        .map(|entry| PathBuf::from(entry.replace('?', &name)))
        .find(|file| file.is_file())
}

fn load<T: mlua::FromLuaMulti>(lua: &Lua, file: &std::path::Path) -> Result<T, String> {
    let text = fs::read(file).map_err(|error| error.to_string())?;
    lua.load(text)
        .set_name(format!("@{}", file.display()))
        .eval()
        .map_err(|error| error.to_string())
}
