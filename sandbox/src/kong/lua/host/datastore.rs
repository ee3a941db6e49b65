//! Host functions for plugins that read from the datastore.

use std::rc::Rc;

use mlua::{Lua, Result, Table};
use serde_json::Value;

use crate::kong::lua::{Host, json};

/// Registers functions that read entities.
pub fn register(lua: &Lua, host: &Rc<Host>, table: &Table) -> Result<()> {
    let it = Rc::clone(host);
    table.set(
        "db_select",
        lua.create_function(move |lua, (kind, key): (String, Option<String>)| {
            let data = it.store.read().map_err(mlua::Error::external)?;
            key.and_then(|key| data.find(&kind, &key).cloned())
                .map(|entity| json::to_lua(lua, &entity))
                .transpose()
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "db_find",
        lua.create_function(
            move |lua, (kind, field, wanted): (String, String, String)| {
                let data = it.store.read().map_err(mlua::Error::external)?;
                let found = data
                    .all(&kind)
                    .find(|entity| entity[&field].as_str() == Some(&wanted));
                found.map(|entity| json::to_lua(lua, entity)).transpose()
            },
        )?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "db_list",
        lua.create_function(move |lua, kind: String| {
            let data = it.store.read().map_err(mlua::Error::external)?;
            let rows: Vec<Value> = data.all(&kind).cloned().collect();
            json::to_lua(lua, &Value::Array(rows))
        })?,
    )
}
