//! The Rust functions that the stand-in's Lua code calls, as the module `kong.standin.host`.

mod datastore;
mod init;
mod process;
mod servers;
mod sockets;
mod text;

use std::rc::Rc;
use std::time::UNIX_EPOCH;

use mlua::{FromLuaMulti, IntoLuaMulti, Lua, Result, Table, Value as LuaValue};

use super::host_state::{LuaHost, VmPhase};
use super::json;

pub use init::parse_config;
pub use process::{hostname, request_log_context};

/// The Lua module while its functions are registered.
struct HostModule<'a> {
    lua: &'a Lua,
    host: &'a Rc<LuaHost>,
    table: &'a Table,
}

impl HostModule<'_> {
    /// Adds a function, which is called with the VM, the host's state and the Lua arguments.
    fn define<A: FromLuaMulti, R: IntoLuaMulti>(
        &self,
        name: &str,
        function: impl Fn(&Lua, &LuaHost, A) -> Result<R> + 'static,
    ) -> Result<()> {
        let host = Rc::clone(self.host);
        let function = self
            .lua
            .create_function(move |lua, args| function(lua, &host, args))?;
        self.table.set(name, function)
    }
}

/// Builds the module's table, with its constants and functions. `host` is the Rust state behind
/// the VM.
pub fn functions(lua: &Lua, host: &Rc<LuaHost>) -> Result<Table> {
    let table = lua.create_table()?;
    // The value of `ngx.null`.
    table.set("null", LuaValue::NULL)?;
    let version = crate::kong::version::simulated();
    table.set("version", version.to_string())?;
    table.set("version_num", version.number())?;
    table.set(
        "version_parts",
        [version.major, version.minor, version.patch],
    )?;
    // The metatable that marks a table as a JSON array.
    table.set("array_mt", json::array_metatable(lua)?)?;
    table.set("in_cli", host.phase.get() == VmPhase::Cli)?;

    let module = HostModule {
        lua,
        host,
        table: &table,
    };
    process::register(&module)?;
    text::register(&module)?;
    datastore::register(&module)?;
    init::register(&module)?;
    servers::register(&module)?;
    sockets::register(&module)?;
    Ok(table)
}

/// Seconds since 1970.
fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}
