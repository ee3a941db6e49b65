//! Runs a rockspec as LuaRocks does: in an empty environment that only has the rockspec's own
//! assignments.

use kctl_package::{Key, RockspecGlobals, RockspecValue};
use kctl_protocol::codes::Code;
use mlua::{Lua, StdLib, Table, Value as LuaValue};

use super::vm;

/// The most Lua instructions that a rockspec may run. Even long ones need only a few thousand.
const MAX_INSTRUCTIONS: u64 = 5_000_000;
/// The most values that a rockspec may have, including those inside its tables.
const MAX_VALUES: usize = 20_000;
const MAX_DEPTH: usize = 16;
const MAX_STRING_BYTES: usize = 1 << 20;

/// Returns the globals that the rockspec assigns, and the undefined names that it reads.
///
/// # Errors
/// `ROCKSPEC_ENDLESS` if it exceeds a limit of time or size, and `ROCKSPEC_INVALID` otherwise.
pub fn evaluate_rockspec(name: &str, source: &[u8]) -> Result<RockspecGlobals, (Code, String)> {
    let invalid = |why: String| (Code::ROCKSPEC_INVALID, why);
    let endless = |why: &str| (Code::ROCKSPEC_ENDLESS, format!("{name}: {why}"));
    let internal = |e: mlua::Error| invalid(format!("{name}: {e}"));

    // The `budget` counts instructions, and stops code that does not end.
    let (lua, budget) = vm::new(StdLib::STRING).map_err(internal)?;
    // With a leading `=`, Lua shows the name unchanged in its messages.
    let chunk = vm::compile(&lua, source, &format!("={name}")).map_err(invalid)?;
    let undefined = lua.create_table().map_err(internal)?;
    let globals = create_environment(&lua, &undefined).map_err(internal)?;
    chunk.set_environment(globals.clone()).map_err(internal)?;

    budget.renew(MAX_INSTRUCTIONS);
    let outcome = chunk.call::<()>(());
    if budget.is_spent() {
        return Err(endless(&format!(
            "it does not end within {MAX_INSTRUCTIONS} instructions"
        )));
    }
    match outcome {
        Ok(()) => {}
        Err(mlua::Error::MemoryError(_)) => {
            return Err(endless(&format!(
                "it needs more than {} MiB",
                vm::MAX_MEMORY_BYTES >> 20
            )));
        }
        Err(e) => return Err(invalid(extract_lua_message(&e.to_string()))),
    }

    Ok(RockspecGlobals {
        globals: copy_globals(name, &globals)?,
        undefined: list_sorted_keys(&undefined).map_err(internal)?,
    })
}

/// Copies the globals of the rockspec `name` out of Lua, sorted by their names.
fn copy_globals(
    name: &str,
    globals: &Table,
) -> Result<Vec<(String, RockspecValue)>, (Code, String)> {
    let mut value_count = 0;
    let mut copies = Vec::new();
    for entry in globals.pairs::<LuaValue, LuaValue>() {
        let (key, value) = entry.map_err(|e| (Code::ROCKSPEC_INVALID, format!("{name}: {e}")))?;
        let Some(value) = convert_value(&value, 0, &mut value_count) else {
            let message = format!(
                "{name} may have {MAX_VALUES} values in {MAX_DEPTH} levels, and \
                 texts of {MAX_STRING_BYTES} bytes"
            );
            return Err((Code::ROCKSPEC_ENDLESS, message));
        };
        if let LuaValue::String(key) = key {
            copies.push((key.to_string_lossy(), value));
        }
    }
    copies.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(copies)
}

fn list_sorted_keys(table: &Table) -> mlua::Result<Vec<String>> {
    let mut keys = Vec::new();
    for entry in table.pairs::<mlua::LuaString, bool>() {
        let (key, _) = entry?;
        keys.push(key.to_string_lossy());
    }
    keys.sort();
    keys.truncate(MAX_VALUES);
    Ok(keys)
}

/// Creates an empty table of globals that records in `undefined` which missing names were read.
fn create_environment(lua: &Lua, undefined: &Table) -> mlua::Result<Table> {
    let record_name = lua.create_function({
        let undefined = undefined.clone();
        move |_, (_, key): (LuaValue, LuaValue)| {
            if let LuaValue::String(key) = key {
                undefined.raw_set(key, true)?;
            }
            Ok(LuaValue::Nil)
        }
    })?;
    let meta = lua.create_table()?;
    meta.raw_set("__index", record_name)?;
    // This field keeps Lua code from reading or replacing the metatable.
    meta.raw_set("__metatable", false)?;
    let globals = lua.create_table()?;
    globals.set_metatable(Some(meta))?;
    Ok(globals)
}

/// Copies a value out of Lua, and counts it and its nested values in `count`. `None` if it exceeds
/// a limit, as a table that contains itself always does.
fn convert_value(value: &LuaValue, depth: usize, count: &mut usize) -> Option<RockspecValue> {
    *count += 1;
    if depth > MAX_DEPTH || *count > MAX_VALUES {
        return None;
    }
    Some(match value {
        LuaValue::String(text) if text.as_bytes().len() > MAX_STRING_BYTES => return None,
        LuaValue::String(text) => RockspecValue::Text(text.to_string_lossy()),
        LuaValue::Integer(n) => RockspecValue::Number(*n as f64),
        LuaValue::Number(n) => RockspecValue::Number(*n),
        LuaValue::Boolean(b) => RockspecValue::Bool(*b),
        LuaValue::Table(table) => {
            let mut entries = Vec::new();
            for entry in table.pairs::<LuaValue, LuaValue>() {
                let (key, value) = entry.ok()?;
                let key = match key {
                    LuaValue::Integer(n) => Key::Index(n),
                    LuaValue::Number(n) => Key::Index(n as i64),
                    LuaValue::String(text) => Key::Name(text.to_string_lossy()),
                    // A table or function cannot be copied, so its type stands in.
                    other => Key::Name(other.type_name().to_owned()),
                };
                entries.push((key, convert_value(&value, depth + 1, count)?));
            }
            // Lua's order of named fields is random; sorting makes the result the same every time.
            entries.sort_by(|(a, _), (b, _)| a.cmp(b));
            RockspecValue::Table(entries)
        }
        other => RockspecValue::Other(other.type_name().to_owned()),
    })
}

fn extract_lua_message(text: &str) -> String {
    let line = text.lines().next().unwrap_or(text);
    line.trim_prefix("runtime error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rockspecs_can_compute_their_values() {
        let source = br#"#!/usr/bin/lua
            local name = "x"
            package = "kong-plugin-" .. name
            version = ("1.0.0-%d"):format(1)
            build = { modules = { ["kong.plugins." .. name .. ".handler"] = "h.lua", "listed" }, n = 1, yes = true }
        "#;
        let result = evaluate_rockspec("x.rockspec", source).unwrap();
        assert_eq!(
            result.get("package").and_then(RockspecValue::text),
            Some("kong-plugin-x")
        );
        assert_eq!(
            result.get("version").and_then(RockspecValue::text),
            Some("1.0.0-1")
        );
        let modules = result.get("build").and_then(|b| b.get("modules")).unwrap();
        let first = (Key::Index(1), RockspecValue::Text("listed".into()));
        assert_eq!(modules.table().unwrap()[0], first);
        assert_eq!(
            modules
                .get("kong.plugins.x.handler")
                .and_then(RockspecValue::text),
            Some("h.lua")
        );
        assert_eq!(result.undefined, [""; 0]);
        assert_eq!(
            evaluate_rockspec("x", b"x = os and 1").unwrap().undefined,
            ["os"]
        );
    }

    #[test]
    fn rockspecs_can_neither_escape_nor_run_endlessly() {
        for (source, code) in [
            (&b"os.execute('id')"[..], "ROCKSPEC_INVALID"),
            (b"require 'os'", "ROCKSPEC_INVALID"),
            (b"package = ", "ROCKSPEC_INVALID"),
            (b"\x1bLJ\x02", "ROCKSPEC_INVALID"),
            (b"error('x')", "ROCKSPEC_INVALID"),
            (b"while true do end", "ROCKSPEC_ENDLESS"),
            (b"repeat until false", "ROCKSPEC_ENDLESS"),
            (b"local function f() return f() end f()", "ROCKSPEC_ENDLESS"),
            (b"a = {} for i = 1, 1e9 do a[i] = i end", "ROCKSPEC_ENDLESS"),
            (b"a = ('x'):rep(1e9)", "ROCKSPEC_ENDLESS"),
            (b"a = 'x' while true do a = a .. a end", "ROCKSPEC_ENDLESS"),
            (b"a = {} a.a = a", "ROCKSPEC_ENDLESS"),
            (b"a = ('x'):rep(2e6)", "ROCKSPEC_ENDLESS"),
        ] {
            let source_text = String::from_utf8_lossy(source);
            let (actual_code, message) = evaluate_rockspec("x.rockspec", source).unwrap_err();
            assert_eq!(actual_code, Code::parse(code), "{source_text}: {message}");
            assert!(!message.contains('\n'), "{source_text}: {message}");
        }
    }
}
