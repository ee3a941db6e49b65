//! Validates entities and fills in their defaults, with the schemas that a VM has loaded.
//!
//! `dao.lua`, the stand-in's imitation of Kong's data access layer, does the work. These functions
//! convert between JSON and Lua, and store nothing. A `kind` is a collection, such as `plugins`.

use mlua::{Function, Lua, Table, Value as LuaValue};
use serde_json::Value;

use super::{Engine, json};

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

/// The body of a request that writes an entity.
#[derive(Debug)]
pub struct EntityInput<'a> {
    pub value: &'a Value,
    /// Whether the body was a form, whose values are all text that the schema must convert.
    pub is_text: bool,
    /// Whether the path has the entity's name instead of its id.
    pub by_name: bool,
}

/// A function of `dao.lua`.
fn dao_function(lua: &Lua, name: &str) -> mlua::Result<Function> {
    let require: Function = lua.globals().get("require")?;
    require.call::<Table>("kong.standin.dao")?.get(name)
}

/// Validates and completes an entity without a look at the datastore. `is_text` says that all
/// values came as text.
pub fn complete(lua: &Lua, kind: &str, value: &Value, is_text: bool) -> Result<Value, Refusal> {
    let call = || dao_function(lua, "validate")?.call((kind, json::to_lua(lua, value)?, is_text));
    convert_result(lua, call())
}

/// Converts what `dao.lua` returns: the entity, or else `nil`, the errors by field, and a flag if
/// these errors are unresolved references.
fn convert_result(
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

impl Engine {
    /// Converts stored entities to the shape of the currently loaded schemas.
    pub fn read(&self, kind: &str, stored: Vec<Value>) -> mlua::Result<Vec<Value>> {
        // Only the schemas of plugins can change after an entity was stored.
        if kind != "plugins" || stored.is_empty() {
            return Ok(stored);
        }
        let rows = json::to_lua(&self.lua, &Value::Array(stored))?;
        let rows: Vec<LuaValue> = dao_function(&self.lua, "read_all")?.call((kind, rows))?;
        rows.iter()
            .map(|row| json::from_lua(&self.lua, row))
            .collect()
    }

    /// Validates and completes a new entity.
    pub fn insert(&self, kind: &str, input: &EntityInput<'_>) -> Result<Value, Refusal> {
        self.complete_for_write(kind, input, "insert")
    }

    /// Validates and completes an entity that replaces another, if there is one.
    pub fn upsert(&self, kind: &str, input: &EntityInput<'_>) -> Result<Value, Refusal> {
        self.complete_for_write(kind, input, "upsert")
    }

    /// `context` is Kong's name for the write: `insert` or `upsert`.
    fn complete_for_write(
        &self,
        kind: &str,
        input: &EntityInput<'_>,
        context: &str,
    ) -> Result<Value, Refusal> {
        let call = || {
            let value = json::to_lua(&self.lua, input.value)?;
            dao_function(&self.lua, "insert")?.call((
                kind,
                value,
                input.is_text,
                context,
                input.by_name,
            ))
        };
        convert_result(&self.lua, call())
    }

    /// Applies a patch to the `stored` entity, and validates the result.
    pub fn update(
        &self,
        kind: &str,
        stored: &Value,
        input: &EntityInput<'_>,
    ) -> Result<Value, Refusal> {
        let call = || {
            let stored = json::to_lua(&self.lua, stored)?;
            let patch = json::to_lua(&self.lua, input.value)?;
            dao_function(&self.lua, "update")?.call((
                kind,
                stored,
                patch,
                input.is_text,
                input.by_name,
            ))
        };
        convert_result(&self.lua, call())
    }

    /// A schema as the Admin API shows it; `kind` is `plugins`, `entities`, or `configs` for a
    /// plugin's configuration alone.
    pub fn schema(&self, kind: &str, name: &str) -> mlua::Result<Option<Value>> {
        let schema: LuaValue = dao_function(&self.lua, "schema")?.call((kind, name))?;
        if schema.is_nil() {
            Ok(None)
        } else {
            json::from_lua(&self.lua, &schema).map(Some)
        }
    }
}
