//! JSON values to Lua and back, with Kong's conventions: `null` is `ngx.null`, arrays carry a
//! metatable.

use mlua::{Lua, Result, Table, Value as LuaValue};
use serde_json::{Map, Number, Value};

/// Registry name of the metatable that marks a table as an array.
const ARRAY_MT: &str = "kong.standin.array_mt";

/// Tables nested deeper than this do not become JSON.
const MAX_DEPTH: usize = 64;

/// A table with a higher key becomes an object. As a list, `{[1e9] = 1}` would fill the memory with
/// nulls.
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
        LuaValue::Table(table) => convert_table(table, array_marker, depth)?,
        other => {
            return Err(mlua::Error::runtime(format!(
                "Cannot serialise {}: type not supported",
                other.type_name()
            )));
        }
    })
}

/// A table becomes a list if it is marked as an array or has only positions as keys.
fn convert_table(table: &Table, array_marker: &Table, depth: usize) -> Result<Value> {
    let is_marked = table.metatable().is_some_and(|meta| meta == *array_marker);
    if is_marked {
        return convert_list(table, table.raw_len(), array_marker, depth);
    }
    match list_length(table)? {
        Some(length) => convert_list(table, length, array_marker, depth),
        None => convert_object(table, array_marker, depth),
    }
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

/// The length of a table as a list, including gaps: 3 for `{[1] = "a", [3] = "c"}`. `None` if the
/// table is empty, or has a key that is not a position.
fn list_length(table: &Table) -> Result<Option<usize>> {
    let mut length = 0;
    for pair in table.pairs::<LuaValue, LuaValue>() {
        let (key, _) = pair?;
        match as_position(&key) {
            Some(position) => length = position.max(length),
            None => return Ok(None),
        }
    }
    Ok((length > 0).then_some(length))
}

/// The key as a position in a list: a whole number from 1 to [`MAX_LIST_LENGTH`].
fn as_position(key: &LuaValue) -> Option<usize> {
    let position = match key {
        LuaValue::Integer(integer) => usize::try_from(*integer).ok()?,
        LuaValue::Number(number) => usize::try_from(to_number(*number).as_u64()?).ok()?,
        _ => return None,
    };
    (1..=MAX_LIST_LENGTH)
        .contains(&position)
        .then_some(position)
}

/// Integral doubles are integers in JSON, as cjson prints them.
pub fn to_number(number: f64) -> Number {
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
