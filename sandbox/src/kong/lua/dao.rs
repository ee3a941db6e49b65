//! Calls `dao.lua`, the stand-in's imitation of Kong's data access layer.

use std::collections::BTreeMap;

use mlua::{Function, Lua, Table, Value as LuaValue};
use serde_json::Value;

use super::json;
use crate::kong::db::{Data, ParseError, ParsedConfig};

/// Why an entity was refused.
#[derive(Debug)]
pub enum Refusal {
    /// Errors by field.
    Fields(Value),
    /// References by name that nothing matches, by field.
    Unresolved(Value),
    /// The schema code itself threw.
    Thrown(String),
}

/// A function of `dao.lua`.
pub(super) fn dao_function(lua: &Lua, name: &str) -> mlua::Result<Function> {
    let require: Function = lua.globals().get("require")?;
    require.call::<Table>("kong.standin.dao")?.get(name)
}

/// Validates an entity of a `kind`, such as `plugins`, and adds its defaults. It does not read the
/// datastore. With `is_form`, all values are text, which the schema must convert.
pub fn validate_entity(
    lua: &Lua,
    kind: &str,
    value: &Value,
    is_form: bool,
) -> Result<Value, Refusal> {
    let call = || dao_function(lua, "validate")?.call((kind, json::to_lua(lua, value)?, is_form));
    convert_result(lua, call())
}

/// Gives the entities of a declarative configuration the form in which Kong stores them.
pub fn transform_config(lua: &Lua, mut config: ParsedConfig) -> Result<Data, Box<ParseError>> {
    let plugins = config.data.entities.get_mut("plugins");
    for plugin in plugins
        .filter(|_| !config.is_transformed)
        .into_iter()
        .flat_map(BTreeMap::values_mut)
    {
        *plugin =
            transform_plugin(lua, plugin).map_err(|error| ParseError::thrown(error.to_string()))?;
    }
    Ok(config.data)
}

fn transform_plugin(lua: &Lua, plugin: &Value) -> mlua::Result<Value> {
    let stored = dao_function(lua, "transform")?.call(json::to_lua(lua, plugin)?)?;
    json::from_lua(lua, &stored)
}

/// Converts what `dao.lua` returns: the entity, or else `nil`, the errors by field, and a flag if
/// these errors are unresolved references.
pub(super) fn convert_result(
    lua: &Lua,
    result: mlua::Result<(LuaValue, LuaValue, Option<bool>)>,
) -> Result<Value, Refusal> {
    let thrown = |error: mlua::Error| Refusal::Thrown(error.to_string());
    match result.map_err(thrown)? {
        (LuaValue::Nil, errors, unresolved) => {
            let errors = json::from_lua(lua, &errors).map_err(thrown)?;
            Err(if unresolved.is_some() {
                Refusal::Unresolved(errors)
            } else {
                Refusal::Fields(errors)
            })
        }
        (entity, ..) => json::from_lua(lua, &entity).map_err(thrown),
    }
}
