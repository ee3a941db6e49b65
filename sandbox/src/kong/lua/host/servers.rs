//! Host functions for external plugins.

use std::rc::Rc;

use mlua::{Lua, Result, Table, Value as LuaValue};

use crate::kong::lua::{Host, Phase, json};
use crate::kong::{log, plugin_servers, version};

/// Registers these functions.
pub fn register(lua: &Lua, host: &Rc<Host>, table: &Table) -> Result<()> {
    let it = Rc::clone(host);
    table.set(
        "external_plugin",
        lua.create_function(move |lua, plugin: String| {
            let servers = plugin_servers::of(&it.conf);
            if it.phase.get() != Phase::Cli {
                log::write(
                    "notice",
                    "[kong] process.lua:90 [pluginserver] loading external plugins info",
                );
                let loaded = format!("loaded #{} external plugins info", servers.len());
                log::write(
                    "notice",
                    &format!("[kong] process.lua:101 [pluginserver] {loaded}"),
                );
            } else if servers.is_empty() || version::since(3, 9, 0) {
                return Ok((
                    LuaValue::Nil,
                    Some("attempt to index upvalue 'kong' (a nil value)".to_owned()),
                ));
            }

            Ok(match plugin_servers::describe(&servers, &plugin) {
                Ok(Some(found)) => (json::to_lua(lua, &found)?, None),
                verdict => (LuaValue::Nil, verdict.err()),
            })
        })?,
    )?;
    table.set(
        "call_plugin_server",
        lua.create_function(|lua, (socket, request): (String, LuaValue)| {
            Ok(
                match plugin_servers::call(&socket, &json::from_lua(lua, &request)?) {
                    Ok(status) => (status, None),
                    Err(error) => (None, Some(error.to_string())),
                },
            )
        })?,
    )
}
