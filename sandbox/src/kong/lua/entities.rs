//! Validates entities and fills in their defaults, with the schemas that a VM has loaded.
//!
//! `dao.lua`, the stand-in's imitation of Kong's data access layer, does the work. These functions
//! convert between JSON and Lua, and store nothing. A `kind` is a collection, such as `plugins`.

use mlua::Value as LuaValue;
use serde_json::Value;

use super::dao::{Refusal, convert_result, dao_function};
use super::{Engine, json};

/// The body of a request that writes an entity.
#[derive(Debug)]
pub struct EntityInput<'a> {
    pub value: &'a Value,
    /// Whether the body was a form, whose values are all text that the schema must convert.
    pub is_form: bool,
    /// Whether the URL has the entity's name instead of its id. Kong's checks depend on that.
    pub by_name: bool,
}

impl Engine {
    /// Converts stored entities to the shape of the currently loaded schemas.
    pub fn apply_current_schemas(
        &self,
        kind: &str,
        stored: Vec<Value>,
    ) -> mlua::Result<Vec<Value>> {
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

    /// Validates a new entity, and adds its defaults.
    pub fn validate_insert(&self, kind: &str, input: &EntityInput<'_>) -> Result<Value, Refusal> {
        self.validate_write(kind, input, "insert")
    }

    /// Like [`Self::validate_insert`], for an entity that may replace another.
    pub fn validate_upsert(&self, kind: &str, input: &EntityInput<'_>) -> Result<Value, Refusal> {
        self.validate_write(kind, input, "upsert")
    }

    /// The Lua function `insert` serves both writes. `context` says which: `insert` or `upsert`.
    fn validate_write(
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
                input.is_form,
                context,
                input.by_name,
            ))
        };
        convert_result(&self.lua, call())
    }

    /// Applies a patch to the `stored` entity, and validates the result.
    pub fn validate_update(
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
                input.is_form,
                input.by_name,
            ))
        };
        convert_result(&self.lua, call())
    }

    /// A schema as the Admin API shows it. `category` is `plugins`, `entities` for Kong's own, or
    /// `configs` for a plugin's configuration alone.
    pub fn schema(&self, category: &str, name: &str) -> mlua::Result<Option<Value>> {
        let schema: LuaValue = dao_function(&self.lua, "schema")?.call((category, name))?;
        if schema.is_nil() {
            Ok(None)
        } else {
            json::from_lua(&self.lua, &schema).map(Some)
        }
    }
}
