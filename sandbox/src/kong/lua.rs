//! Runs plugins in a LuaJIT for the stand-in, kctl's imitation of Kong.
//!
//! An [`Engine`] is one VM. It loads the *prelude* (`lua/prelude/*.lua`), which imitates `ngx`, the
//! PDK and Kong's plugin loader. The prelude calls back into Rust through the [`host`] functions,
//! which share the state in [`Host`].
//!
//! kctl parses Kong's errors, so tracebacks must look like those of a real Kong. That is why chunks
//! of Lua get the file names and line numbers of Kong's own code.
//!
//! Request phases run as coroutines, so that `ngx.sleep` yields to Rust and blocks no worker.

mod coroutine;
mod dao;
mod entities;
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

pub use coroutine::{CoroutineStop, drive};
pub use dao::{Refusal, complete};
pub use entities::EntityInput;
pub use host_state::{Host, Phase};
pub use sources::{KONG_LUA, find as source};

/// Runs a Lua chunk in a coroutine, and returns its error with a traceback. The `gsub` removes this
/// wrapper's own frames, which the traceback of a real nginx would not have.
const RUN_WITH_TRACEBACK: &str = r#"
local main = ...
local failure
local co = coroutine.create(function()
  local ok = xpcall(main, function(err) failure = debug.traceback(tostring(err), 2) end)
end)
coroutine.resume(co)
return failure and (failure:gsub("\n\t%[C%]: in function 'xpcall'\n\tguard:%d+: in function <guard:%d+>", ""))
"#;

/// Runs `kong config parse` through the same Lua frames as Kong's command line. Returns its error
/// without the leading `FILE:LINE:`, or `nil`. Its arguments are the loader of the prelude's files
/// and the compiled `cmd_worker.lua`.
const CONFIG_PARSE: &str = "\
local load, worker = ...
local failure
local inline_gen = load('command_line')(load('cmd_init')(), function(err)
failure = tostring(err):match('^.-:.-: (.*)$') or tostring(err)
end)
local co = coroutine.create(worker(inline_gen))
local ok, err = coroutine.resume(co)
if not ok and not failure then failure = tostring(err) end
return failure";

/// A VM with Kong's prelude.
#[derive(Debug)]
pub struct Engine {
    lua: Lua,
    host: Rc<Host>,
    /// Compiles a file of the prelude, given its name.
    load_source: Function,
}

/// A plugin that a VM has loaded.
#[derive(Debug)]
pub struct LoadedPlugin {
    pub name: String,
    /// The handler's `VERSION`, as Kong normalises it.
    pub version: String,
    pub priority: f64,
}

impl Engine {
    /// Starts a VM. `search` are the module search paths as nginx or the command line would have
    /// them.
    pub fn new(host: Rc<Host>, search: &paths::SearchPaths) -> mlua::Result<Self> {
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

    /// The VM's host.
    pub fn host(&self) -> &Rc<Host> {
        &self.host
    }

    /// The VM itself.
    pub fn lua(&self) -> &Lua {
        &self.lua
    }

    /// Runs Kong's init phase. The error is the text that nginx prints after `init_by_lua error: `.
    pub fn init_by_lua(&self) -> Result<(), String> {
        // Tracebacks name the block's line in nginx-kong.conf. The prometheus plugin adds a shared
        // dictionary, which moves the block down by a line.
        let has_prometheus = self.host.conf.has_plugin("prometheus");
        let line = if has_prometheus { 44 } else { 43 };
        let run = || -> mlua::Result<Option<String>> {
            let (_, text) = sources::find("init_by_lua").unwrap_or_default();
            let main = self
                .lua
                .load(text)
                .set_name(format!("=init_by_lua(nginx-kong.conf:{line})"))
                .into_function()?;
            let guarded: Function = self
                .lua
                .load(RUN_WITH_TRACEBACK)
                .set_name("=guard")
                .into_function()?;
            guarded.call(main)
        };
        flatten_failure(run())
    }

    /// Runs `kong config parse`; the error is what the command prints after `Error: `.
    pub fn config_parse(&self) -> Result<(), String> {
        let run = || -> mlua::Result<Option<String>> {
            let guarded: Function = self.lua.load(CONFIG_PARSE).into_function()?;
            let (chunk, text) = sources::find("cmd_worker").unwrap_or_default();
            // The chunk's name has `NNN` in place of the line of nginx.conf that tracebacks name.
            let line = if self.host.conf.has_database() {
                "154"
            } else {
                "158"
            };
            let worker = self
                .lua
                .load(text)
                .set_name(chunk.replace("NNN", line))
                .into_function()?;
            guarded.call((&self.load_source, worker))
        };
        flatten_failure(run())
    }

    /// A function of the prelude's runtime.
    fn runtime(&self, name: &str) -> mlua::Result<Function> {
        let require: Function = self.lua.globals().get("require")?;
        require.call::<Table>("kong.standin.runtime")?.get(name)
    }

    /// Lists the loaded plugins.
    pub fn loaded_plugins(&self) -> mlua::Result<Vec<LoadedPlugin>> {
        let list: Vec<Table> = self.runtime("available")?.call(())?;
        list.into_iter()
            .map(|entry| {
                // The loader rejects a VERSION that cannot be normalised, such as `scm`.
                let version: Option<String> = entry.get("version")?;
                Ok(LoadedPlugin {
                    name: entry.get("name")?,
                    version: version.unwrap_or_default(),
                    priority: entry.get("priority")?,
                })
            })
            .collect()
    }

    /// Runs every plugin's init_worker; the text is Kong's complaint about the first that threw.
    pub fn init_worker(&self) -> mlua::Result<Option<String>> {
        self.runtime("init_worker")?.call(())
    }

    /// Rebuilds the plugins iterator from the datastore's rows.
    pub fn build_iterator(&self, data: &Data) -> mlua::Result<()> {
        let rows: Vec<Value> = data.all("plugins").cloned().collect();
        self.runtime("build_iterator")?
            .call(json::to_lua(&self.lua, &Value::Array(rows))?)
    }

    /// Calls a function of the prelude's `runtime.lua`.
    pub fn call<R: mlua::FromLuaMulti>(
        &self,
        name: &str,
        args: impl mlua::IntoLuaMulti,
    ) -> mlua::Result<R> {
        self.runtime(name)?.call(args)
    }

    /// A coroutine over a runtime function.
    pub fn coroutine(&self, name: &str) -> mlua::Result<Thread> {
        self.lua.create_thread(self.runtime(name)?)
    }
}

/// Treats the message that a guarded chunk returns like an error of the VM.
fn flatten_failure(result: mlua::Result<Option<String>>) -> Result<(), String> {
    match result {
        Ok(None) => Ok(()),
        Ok(Some(message)) => Err(message),
        Err(error) => Err(error.to_string()),
    }
}
