//! The Rust functions with which the stand-in's Lua code finds and calls external plugins, which
//! run in plugin servers. Each returns a value and an error message, as is usual in Lua.

use mlua::{Lua, Result, Value as LuaValue};

use super::HostModule;
use crate::kong::lua::host_state::{LuaHost, VmPhase};
use crate::kong::lua::json;
use crate::kong::{log, plugin_servers, version};

pub(super) fn register(module: &HostModule<'_>) -> Result<()> {
    module.define("external_plugin", find_external_plugin)?;
    module.define("call_plugin_server", call_plugin_server)
}

/// Returns the description of `plugin`, or `nil` if no server has it.
fn find_external_plugin(
    lua: &Lua,
    host: &LuaHost,
    plugin: String,
) -> Result<(LuaValue, Option<String>)> {
    let servers = plugin_servers::configured_servers(&host.conf);
    if host.phase.get() != VmPhase::Cli {
        log::write(
            "notice",
            "[kong] process.lua:90 [pluginserver] loading external plugins info",
        );
        let message = format!("loaded #{} external plugins info", servers.len());
        log::write(
            "notice",
            &format!("[kong] process.lua:101 [pluginserver] {message}"),
        );
    } else if servers.is_empty() || version::since(3, 9, 0) {
        // Kong's command line fails with this Lua error when it looks for an external plugin.
        return Ok((
            LuaValue::Nil,
            Some("attempt to index upvalue 'kong' (a nil value)".to_owned()),
        ));
    }

    Ok(match plugin_servers::describe(&servers, &plugin) {
        Ok(Some(description)) => (json::to_lua(lua, &description)?, None),
        Ok(None) => (LuaValue::Nil, None),
        Err(error) => (LuaValue::Nil, Some(error)),
    })
}

/// Passes a request to a server. Returns the status if the plugin ends the request.
fn call_plugin_server(
    lua: &Lua,
    _: &LuaHost,
    (socket, request): (String, LuaValue),
) -> Result<(Option<u16>, Option<String>)> {
    let request = json::from_lua(lua, &request)?;
    Ok(match plugin_servers::call(&socket, &request) {
        Ok(status) => (status, None),
        Err(error) => (None, Some(error.to_string())),
    })
}
