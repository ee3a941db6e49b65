//! Runs plugins in a LuaJIT for the stand-in, kctl's imitation of Kong.
//!
//! An [`Engine`] is one VM. It loads the prelude (`lua/prelude/*.lua`), which imitates `ngx`, the
//! PDK and Kong's plugin loader. The prelude calls back into Rust through the [`host`] functions,
//! which share the state in [`LuaHost`].
//!
//! Request phases run as coroutines, so that `ngx.sleep` yields to Rust and blocks no worker.

mod coroutine;
mod dao;
mod entities;
mod entry_points;
pub mod host;
mod host_state;
pub mod json;
pub mod paths;
mod sources;

use std::rc::Rc;

use mlua::{Function, Lua, Table, Thread};
use serde_json::Value;

use crate::kong::conf::bundled;
use crate::kong::db::Data;
use crate::kong::raw;

pub(crate) use coroutine::{CoroutineEnd, run_to_end};
pub use dao::{Refusal, transform_config, validate_entity};
pub use entities::EntityInput;
pub use host_state::{LuaHost, VmPhase};
pub use sources::{KONG_LUA, find as source};

/// A VM with Kong's prelude.
#[derive(Debug)]
pub struct Engine {
    lua: Lua,
    host: Rc<LuaHost>,
    /// Compiles a file of the prelude, given its name.
    load_source: Function,
}

/// A plugin that a VM has loaded.
#[derive(Debug)]
pub struct LoadedPlugin {
    pub name: String,
    /// The handler's `VERSION`, as Kong normalises it; empty if it has no valid one.
    pub version: String,
    pub priority: f64,
}

impl Engine {
    /// Starts a VM. `search` are the module search paths as nginx or the command line would have
    /// them.
    pub fn new(host: Rc<LuaHost>, search: &paths::SearchPaths) -> mlua::Result<Self> {
        let lua = raw::lua();
        let functions = host::functions(&lua, &host)?;
        let load_source = lua.create_function(|lua, name: String| {
            let Some((chunk, text)) = sources::find(&name) else {
                return Err(mlua::Error::runtime(format!("no source '{name}'")));
            };
            lua.load(text).set_name(chunk).into_function()
        })?;

        // `boot.lua` sets up the rest of the prelude.
        let options = lua.create_table()?;
        options.set("path", search.path.as_str())?;
        options.set("cpath", search.cpath.as_str())?;
        options.set("user_path", search.user_path.as_str())?;
        options.set("bundled", bundled().collect::<Vec<_>>())?;
        let boot: Function = load_source.call("boot")?;
        boot.call::<()>((functions, &load_source, options))?;
        Ok(Self {
            lua,
            host,
            load_source,
        })
    }

    /// The Rust state behind the VM.
    pub fn host(&self) -> &Rc<LuaHost> {
        &self.host
    }

    /// The VM itself.
    pub fn lua(&self) -> &Lua {
        &self.lua
    }

    /// Looks up a function of the prelude's `runtime.lua`, which runs the plugins' phases.
    fn runtime_function(&self, name: &str) -> mlua::Result<Function> {
        let require: Function = self.lua.globals().get("require")?;
        require.call::<Table>("kong.standin.runtime")?.get(name)
    }

    /// Lists the loaded plugins.
    pub fn loaded_plugins(&self) -> mlua::Result<Vec<LoadedPlugin>> {
        let list: Vec<Table> = self.call("available", ())?;
        list.into_iter()
            .map(|entry| {
                // Kong before 3.0 also loads a handler without a valid VERSION.
                let version: Option<String> = entry.get("version")?;
                Ok(LoadedPlugin {
                    name: entry.get("name")?,
                    version: version.unwrap_or_default(),
                    priority: entry.get("priority")?,
                })
            })
            .collect()
    }

    /// Runs every plugin's `init_worker`. If one throws, returns Kong's message about the first.
    pub fn init_worker(&self) -> mlua::Result<Option<String>> {
        self.call("init_worker", ())
    }

    /// Rebuilds the plugins iterator, Kong's table of the plugins that run for a request.
    pub fn build_iterator(&self, data: &Data) -> mlua::Result<()> {
        let plugins: Value = data.all("plugins").cloned().collect();
        self.call("build_iterator", json::to_lua(&self.lua, &plugins)?)
    }

    /// Calls a function of the prelude's `runtime.lua`.
    pub fn call<R: mlua::FromLuaMulti>(
        &self,
        name: &str,
        args: impl mlua::IntoLuaMulti,
    ) -> mlua::Result<R> {
        self.runtime_function(name)?.call(args)
    }

    /// Makes a coroutine that will run a function of `runtime.lua`.
    pub fn coroutine(&self, name: &str) -> mlua::Result<Thread> {
        self.lua.create_thread(self.runtime_function(name)?)
    }
}
