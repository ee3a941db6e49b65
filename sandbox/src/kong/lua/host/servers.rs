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
    let is_cli = host.phase.get() == VmPhase::Cli;
    // This copies a bug of Kong's command line: the lookup crashes if no server is configured, and
    // always since 3.9.
    if is_cli && (servers.is_empty() || version::is_at_least(3, 9, 0)) {
        let error = "attempt to index upvalue 'kong' (a nil value)";
        return Ok((LuaValue::Nil, Some(error.to_owned())));
    }
    // The command line has no error log.
    if !is_cli {
        log_loading(servers.len());
    }
    Ok(match plugin_servers::describe(&servers, &plugin) {
        Ok(Some(description)) => (json::to_lua(lua, &description)?, None),
        Ok(None) => (LuaValue::Nil, None),
        Err(error) => (LuaValue::Nil, Some(error)),
    })
}

/// Writes the lines that a real Kong logs when it asks its servers for their plugins.
fn log_loading(server_count: usize) {
    log::write(
        "notice",
        "[kong] process.lua:90 [pluginserver] loading external plugins info",
    );
    let message = format!("loaded #{server_count} external plugins info");
    log::write(
        "notice",
        &format!("[kong] process.lua:101 [pluginserver] {message}"),
    );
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
