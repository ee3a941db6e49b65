//! The Rust functions behind the stand-in's `cjson`, `ngx.md5`, base64 and `ngx.re`.

use mlua::{Lua, LuaString, Result, Table, Value as LuaValue};
use regex::{Captures, Regex, RegexBuilder};
use serde_json::Value;

use super::HostModule;
use crate::kong::encoding;
use crate::kong::lua::host_state::LuaHost;
use crate::kong::lua::json;

pub(super) fn register(module: &HostModule<'_>) -> Result<()> {
    module.define("json_encode", |lua, _, value: LuaValue| {
        Ok(json::from_lua(lua, &value)?.to_string())
    })?;
    module.define("json_decode", |lua, _, text: LuaString| {
        let value: Value =
            serde_json::from_slice(&text.as_bytes()).map_err(mlua::Error::external)?;
        json::to_lua(lua, &value)
    })?;
    module.define("md5", |_, _, text: LuaString| {
        Ok(encoding::md5(&text.as_bytes()))
    })?;
    module.define("encode_base64", |_, _, text: LuaString| {
        Ok(encoding::base64(&text.as_bytes()))
    })?;
    module.define("decode_base64", |lua, _, text: String| {
        encoding::base64_decode(&text)
            .map(|bytes| lua.create_string(bytes))
            .transpose()
    })?;
    module.define("re_match", find_match)?;
    module.define("re_sub", substitute)
}

/// Returns the captures of the first match, and its first and last position, counted from 1.
fn find_match(
    lua: &Lua,
    host: &LuaHost,
    (subject, pattern, options): (String, String, String),
) -> Result<(LuaValue, LuaValue, LuaValue)> {
    let regex = compile(host, &pattern, &options)?;
    let Some(captures) = regex.captures(&subject) else {
        return Ok((LuaValue::Nil, LuaValue::Nil, LuaValue::Nil));
    };
    let table = captures_table(lua, &regex, &captures)?;
    let range = captures
        .get(0)
        .map(|whole| whole.range())
        .unwrap_or_default();
    // Lua counts from 1 and includes the end, so Rust's `0..3` is 1 to 3.
    let first = lua_integer(range.start + 1);
    let last = lua_integer(range.end);
    Ok((LuaValue::Table(table), first, last))
}

fn lua_integer(number: usize) -> LuaValue {
    LuaValue::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Replaces the first match, or `all` of them. `replace` is a template or a Lua function. Returns
/// the new text and the number of replacements.
fn substitute(
    lua: &Lua,
    host: &LuaHost,
    (subject, pattern, replace, options, all): (String, String, LuaValue, String, bool),
) -> Result<(String, i32)> {
    let regex = compile(host, &pattern, &options)?;
    let mut count = 0;
    // A replacer cannot fail, so an error is kept until the end.
    let mut failure = None;
    let replacer = |captures: &Captures<'_>| {
        count += 1;
        replacement(lua, &regex, &replace, captures).unwrap_or_else(|error| {
            failure = Some(error);
            String::new()
        })
    };
    // For `replacen`, 0 means no limit.
    let limit = if all { 0 } else { 1 };
    let result = regex.replacen(&subject, limit, replacer).into_owned();
    match failure {
        Some(error) => Err(error),
        None => Ok((result, count)),
    }
}

/// Compiles a pattern with the option letters of `ngx.re`, or takes it from the cache.
fn compile(host: &LuaHost, pattern: &str, options: &str) -> Result<Regex> {
    let key = format!("{options}/{pattern}");
    if let Some(regex) = host.regexes.borrow().get(&key) {
        return Ok(regex.clone());
    }
    let regex = RegexBuilder::new(pattern)
        .case_insensitive(options.contains('i'))
        .multi_line(options.contains('m'))
        .dot_matches_new_line(options.contains('s'))
        .ignore_whitespace(options.contains('x'))
        .build()
        .map_err(|error| mlua::Error::runtime(error.to_string()))?;
    host.regexes.borrow_mut().insert(key, regex.clone());
    Ok(regex)
}

/// The captures by position and by name. A group that did not match is `false` at its position, as
/// in `ngx.re`, and has no entry under its name.
fn captures_table(lua: &Lua, regex: &Regex, captures: &Captures<'_>) -> Result<Table> {
    let table = lua.create_table()?;
    for (index, capture) in captures.iter().enumerate() {
        match capture {
            Some(capture) => table.raw_set(index, capture.as_str())?,
            None => table.raw_set(index, false)?,
        }
    }
    for name in regex.capture_names().flatten() {
        if let Some(capture) = captures.name(name) {
            table.raw_set(name, capture.as_str())?;
        }
    }
    Ok(table)
}

/// The text for one match. `replace` is a function, or a template with `$1` and `$$`.
fn replacement(
    lua: &Lua,
    regex: &Regex,
    replace: &LuaValue,
    captures: &Captures<'_>,
) -> Result<String> {
    match replace {
        LuaValue::Function(function) => function.call(captures_table(lua, regex, captures)?),
        LuaValue::String(template) => Ok(expand_template(&template.to_string_lossy(), captures)),
        other => Err(mlua::Error::runtime(format!(
            "bad replacement of type {}",
            other.type_name()
        ))),
    }
}

/// Replaces `$0` to `$9` by their captures, and `$$` by a dollar sign.
fn expand_template(template: &str, captures: &Captures<'_>) -> String {
    let mut out = String::new();
    let mut chars = template.chars().peekable();
    while let Some(c) = chars.next() {
        match (c, chars.peek().copied()) {
            ('$', Some('$')) => {
                chars.next();
                out.push('$');
            }
            ('$', Some(digit)) if digit.is_ascii_digit() => {
                chars.next();
                let index = digit.to_digit(10).unwrap_or_default() as usize;
                out.push_str(captures.get(index).map_or("", |capture| capture.as_str()));
            }
            (other, _) => out.push(other),
        }
    }
    out
}
