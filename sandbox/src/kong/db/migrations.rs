//! Tracks the migrations of plugins as Kong does. Their SQL is not run: the store has no tables.
//!
//! A migration is new until `kong migrations up` runs it. If it has a second part, the teardown, it
//! is then pending until `kong migrations finish`. After that it is executed.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use mlua::{Lua, Table};

use super::{Data, DatastoreHandle};
use crate::kong::conf::{EffectiveConf, bundled};
use crate::kong::lua::paths;
use crate::kong::raw;

/// The module that lists Kong's own migrations. The stand-in has none, but a test can put this
/// module on the Lua path to simulate an upgrade of Kong.
const CORE: &str = "kong.db.migrations.core";

/// The names of migrations, by plugin.
pub type Names = BTreeMap<String, Vec<String>>;

/// How far a datastore is with the migrations of the listed plugins.
#[derive(Debug, Default)]
pub struct MigrationState {
    pub executed: Names,
    pub pending: Names,
    pub new: Names,
    /// The new migrations that have a second part.
    new_with_teardown: Names,
}

impl MigrationState {
    /// Compares the migrations on the Lua path with those that the datastore has recorded.
    ///
    /// # Errors
    /// The database is down, or a plugin's list does not load.
    pub fn of(conf: &EffectiveConf, store: &DatastoreHandle) -> Result<Self, String> {
        let data = store.read().map_err(|_| super::UNREACHABLE)?;
        let search = paths::command_line(conf);
        // Most nodes have no migrations, and then need no VM.
        let lua = LazyCell::new(raw::lua);
        let mut state = Self::default();
        let bundled: BTreeSet<&str> = bundled().collect();
        for (plugin, list_module) in list_modules(conf) {
            // The stand-in and its bundled plugins have no migrations, and must not find those of a
            // real Kong on this machine. So only the user's own `lua_package_path` is searched.
            let list_path = if list_module == CORE || bundled.contains(plugin.as_str()) {
                &search.user_path
            } else {
                &search.path
            };
            let Some(list_file) = find_module(list_path, &list_module) else {
                continue;
            };
            for name in load::<Vec<String>>(&lua, &list_file)? {
                if contains(&data.migrations.executed, &plugin, &name) {
                    add(&mut state.executed, &plugin, &name);
                } else if contains(&data.migrations.pending, &plugin, &name) {
                    add(&mut state.pending, &plugin, &name);
                } else {
                    add(&mut state.new, &plugin, &name);
                    if has_teardown(&lua, &search.path, &format!("{list_module}.{name}"))? {
                        add(&mut state.new_with_teardown, &plugin, &name);
                    }
                }
            }
        }
        Ok(state)
    }

    /// Marks each new migration as executed, or as pending if it has a teardown. Returns the
    /// pending ones.
    pub fn up(&self, data: &mut Data) -> Names {
        for (plugin, names) in &self.new {
            for name in names {
                if contains(&self.new_with_teardown, plugin, name) {
                    add(&mut data.migrations.pending, plugin, name);
                } else {
                    add(&mut data.migrations.executed, plugin, name);
                }
            }
        }
        self.new_with_teardown.clone()
    }

    /// Marks the pending migrations as executed.
    pub fn finish(&self, data: &mut Data) {
        for (plugin, names) in &self.pending {
            // A migration that the plugin no longer lists stays pending.
            if let Some(pending) = data.migrations.pending.get_mut(plugin) {
                pending.retain(|name| !names.contains(name));
            }
            data.migrations
                .executed
                .entry(plugin.clone())
                .or_default()
                .extend(names.iter().cloned());
        }
    }
}

/// Each loaded plugin, with the Lua module that returns the names of its migrations. Kong itself
/// comes last, as the plugin `core`. A single migration is the module `<that module>.<name>`.
fn list_modules(conf: &EffectiveConf) -> Vec<(String, String)> {
    let mut modules = Vec::new();
    for plugin in conf.loaded_plugins() {
        let module = format!("kong.plugins.{plugin}.migrations");
        modules.push((plugin, module));
    }
    modules.push(("core".to_owned(), CORE.to_owned()));
    modules
}

fn contains(names: &Names, plugin: &str, name: &String) -> bool {
    names.get(plugin).is_some_and(|list| list.contains(name))
}

fn add(names: &mut Names, plugin: &str, name: &str) {
    names
        .entry(plugin.to_owned())
        .or_default()
        .push(name.to_owned());
}

fn has_teardown(lua: &Lua, path: &str, module: &str) -> Result<bool, String> {
    let file = find_module(path, module).ok_or_else(|| format!("module '{module}' not found"))?;
    let migration: Table = load(lua, &file)?;
    let steps: Option<Table> = migration.get("postgres").unwrap_or_default();
    Ok(steps.is_some_and(|steps| steps.contains_key("teardown").unwrap_or_default()))
}

/// Finds the file of a module on a Lua search path.
fn find_module(path: &str, module: &str) -> Option<PathBuf> {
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
