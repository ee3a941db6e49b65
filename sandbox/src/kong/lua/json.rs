//! JSON values to Lua and back, with Kong's conventions: `null` is `ngx.null`, arrays carry a
//! metatable.

use mlua::{Lua, Result, Table, Value as LuaValue};
use serde_json::{Map, Number, Value};

/// Registry name of the metatable that marks a table as an array.
const ARRAY_MT: &str = "kong.standin.array_mt";

/// Tables nested deeper than this do not become JSON.
const MAX_DEPTH: usize = 64;

/// A list with a higher position becomes an object, so that a gap cannot fill the memory.
const MAX_LIST_LENGTH: usize = 32_768;

/// The metatable that marks arrays; made on first use.
pub fn array_metatable(lua: &Lua) -> Result<Table> {
    if let Ok(table) = lua.named_registry_value::<Table>(ARRAY_MT) {
        return Ok(table);
    }
    let table = lua.create_table()?;
    lua.set_named_registry_value(ARRAY_MT, &table)?;
    Ok(table)
}

/// A JSON value as Lua sees it.
pub fn to_lua(lua: &Lua, value: &Value) -> Result<LuaValue> {
    Ok(match value {
        Value::Null => LuaValue::NULL,
        Value::Bool(flag) => LuaValue::Boolean(*flag),
        Value::Number(number) => LuaValue::Number(number.as_f64().unwrap_or_default()),
        Value::String(text) => LuaValue::String(lua.create_string(text)?),
        Value::Array(items) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                table.raw_push(to_lua(lua, item)?)?;
            }
            table.set_metatable(Some(array_metatable(lua)?))?;
            LuaValue::Table(table)
        }
        Value::Object(entries) => {
            let table = lua.create_table_with_capacity(0, entries.len())?;
            for (key, item) in entries {
                table.raw_set(key.as_str(), to_lua(lua, item)?)?;
            }
            LuaValue::Table(table)
        }
    })
}

/// A Lua value as JSON. Functions and userdata have no JSON form and are an error.
pub fn from_lua(lua: &Lua, value: &LuaValue) -> Result<Value> {
    let array_marker = array_metatable(lua)?;
    convert(value, &array_marker, 0)
}

fn convert(value: &LuaValue, array_marker: &Table, depth: usize) -> Result<Value> {
    if depth > MAX_DEPTH {
        return Err(mlua::Error::runtime("Cannot serialise, excessive depth"));
    }
    Ok(match value {
        // `ngx.null` is a light userdata.
        LuaValue::Nil | LuaValue::LightUserData(_) => Value::Null,
        LuaValue::Boolean(flag) => Value::Bool(*flag),
        LuaValue::Integer(integer) => Value::Number((*integer).into()),
        LuaValue::Number(number) => Value::Number(to_number(*number)),
        LuaValue::String(text) => Value::String(text.to_string_lossy()),
        LuaValue::Table(table) => {
            let is_array = table.metatable().is_some_and(|meta| meta == *array_marker);
            let length = if is_array {
                Some(table.raw_len())
            } else {
                list_length(table)?
            };
            match length {
                Some(length) => convert_list(table, length, array_marker, depth)?,
                None => convert_object(table, array_marker, depth)?,
            }
        }
        other => {
            return Err(mlua::Error::runtime(format!(
                "Cannot serialise {}: type not supported",
                other.type_name()
            )));
        }
    })
}

fn convert_list(table: &Table, length: usize, array_marker: &Table, depth: usize) -> Result<Value> {
    let mut items = Vec::with_capacity(length);
    for index in 1..=length {
        items.push(convert(&table.raw_get(index)?, array_marker, depth + 1)?);
    }
    Ok(Value::Array(items))
}

fn convert_object(table: &Table, array_marker: &Table, depth: usize) -> Result<Value> {
    let mut entries = Map::new();
    for pair in table.pairs::<LuaValue, LuaValue>() {
        let (key, item) = pair?;
        let key = match key {
            LuaValue::String(text) => text.to_string_lossy(),
            LuaValue::Integer(integer) => integer.to_string(),
            LuaValue::Number(number) => number.to_string(),
            other => {
                return Err(mlua::Error::runtime(format!(
                    "Cannot serialise {}: table key must be a number or string",
                    other.type_name()
                )));
            }
        };
        entries.insert(key, convert(&item, array_marker, depth + 1)?);
    }
    Ok(Value::Object(entries))
}

/// The highest position in a table that has only positions as keys, as in a list with gaps. An
/// empty table is no list.
fn list_length(table: &Table) -> Result<Option<usize>> {
    let mut length = None;
    for pair in table.pairs::<LuaValue, LuaValue>() {
        let position = match pair?.0 {
            LuaValue::Integer(key) => usize::try_from(key).ok(),
            LuaValue::Number(key) => to_number(key)
                .as_u64()
                .and_then(|key| usize::try_from(key).ok()),
            _ => None,
        };
        let Some(position) = position.filter(|position| (1..=MAX_LIST_LENGTH).contains(position))
        else {
            return Ok(None);
        };
        length = length.max(Some(position));
    }
    Ok(length)
}

/// Integral doubles are integers in JSON, as cjson prints them.
fn to_number(number: f64) -> Number {
    /// 2^53: a double represents every integer below it.
    const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
    if number.fract() == 0.0 && number.abs() < MAX_EXACT_INTEGER {
        // The bounds make the conversion exact.
        #[allow(clippy::cast_possible_truncation)]
        return Number::from(number as i64);
    }
    // JSON has no NaN and no infinity; they become 0.
    Number::from_f64(number).unwrap_or_else(|| Number::from(0))
}
