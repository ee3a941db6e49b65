//! The Rust functions with which the stand-in's Lua code reads entities from the datastore.

use mlua::{Lua, Result, Value as LuaValue};
use serde_json::Value;

use super::HostModule;
use crate::kong::lua::host_state::LuaHost;
use crate::kong::lua::json;

pub(super) fn register(module: &HostModule<'_>) -> Result<()> {
    module.define("db_select", select_by_key)?;
    module.define("db_find", find_by_field)?;
    module.define("db_list", list)
}

/// Returns the entity whose id or name is `key`.
fn select_by_key(
    lua: &Lua,
    host: &LuaHost,
    (kind, key): (String, Option<String>),
) -> Result<Option<LuaValue>> {
    let data = host.store.read().map_err(mlua::Error::external)?;
    let entity = key.and_then(|key| data.find(&kind, &key));
    entity.map(|entity| json::to_lua(lua, entity)).transpose()
}

/// Returns the first entity whose `field` has this value.
fn find_by_field(
    lua: &Lua,
    host: &LuaHost,
    (kind, field, value): (String, String, String),
) -> Result<Option<LuaValue>> {
    let data = host.store.read().map_err(mlua::Error::external)?;
    let entity = data.all(&kind).find(|entity| entity[&field] == value);
    entity.map(|entity| json::to_lua(lua, entity)).transpose()
}

fn list(lua: &Lua, host: &LuaHost, kind: String) -> Result<LuaValue> {
    let data = host.store.read().map_err(mlua::Error::external)?;
    let rows: Vec<Value> = data.all(&kind).cloned().collect();
    json::to_lua(lua, &Value::Array(rows))
}
