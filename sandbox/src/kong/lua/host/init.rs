//! The Rust functions that the stand-in's Lua code calls during `Kong.init` and
//! `kong config parse`.
//!
//! The stand-in is kctl's imitation of Kong. [`LuaHost`] is the Rust state behind one Lua VM.

use mlua::{Lua, Result, Value as LuaValue};
use serde_json::{Value, json};

use super::HostModule;
use crate::kong::db::migrations::MigrationState;
use crate::kong::db::{
    Data, EntityError, ParseError, ParsedConfig, UNREACHABLE, parse_declarative,
};
use crate::kong::log;
use crate::kong::lua::dao::{Refusal, transform_config, validate_entity};
use crate::kong::lua::host_state::LuaHost;
use crate::kong::lua::json;

/// Lua's convention for a result: `true`, or `nil` and a message.
type LuaStatus = (Option<bool>, Option<String>);

/// Lua's `ok, err, is_thrown`: a [`LuaStatus`], and whether Kong throws the error instead of
/// returning it.
type ParseStatus = (Option<bool>, Option<String>, bool);

const LUA_OK: LuaStatus = (Some(true), None);
const PARSE_OK: ParseStatus = (Some(true), None, false);

pub(super) fn register(module: &HostModule<'_>) -> Result<()> {
    module.define("configuration", |lua, host, ()| configuration(lua, host))?;
    module.define("connect_database", |_, host, ()| Ok(connect_database(host)))?;
    module.define("new_migrations", |_, host, ()| has_new_migrations(host))?;
    module.define("check_plugins_in_use", |_, host, ()| {
        check_plugins_in_use(host)
    })?;
    module.define("load_declarative", |lua, host, ()| {
        Ok(load_declarative(lua, host))
    })?;
    module.define("initialised", |_, host, ()| {
        announce_debug_token(host);
        Ok(())
    })?;
    module.define("parse_file", |lua, host, ()| Ok(parse_file(lua, host)))
}

fn configuration(lua: &Lua, host: &LuaHost) -> Result<LuaValue> {
    let conf = json!({
        "kong": host.conf_json,
        "database": host.conf.text("database"),
        "loaded_plugins": host.conf.loaded_plugins(),
        "strategy": host.conf.text("database"),
    });
    json::to_lua(lua, &conf)
}

fn connect_database(host: &LuaHost) -> LuaStatus {
    if host.store.is_database_down() {
        return lua_failure(UNREACHABLE.to_owned());
    }
    LUA_OK
}

fn has_new_migrations(host: &LuaHost) -> Result<bool> {
    if !host.store.is_database() {
        return Ok(false);
    }
    let state = MigrationState::of(&host.conf, &host.store).map_err(mlua::Error::runtime)?;
    Ok(!state.new.is_empty())
}

/// Checks that the node loads every plugin that is configured in the datastore.
fn check_plugins_in_use(host: &LuaHost) -> Result<LuaStatus> {
    let data = host.store.read().map_err(mlua::Error::external)?;
    match data.unloaded_plugin_error(&host.conf.loaded_plugins()) {
        Some(error) => Ok(lua_failure(error)),
        None => Ok(LUA_OK),
    }
}

/// Logs the token for request debugging, as Kong does at the end of a successful init. Keeps it for
/// the master, which writes it to a file.
fn announce_debug_token(host: &LuaHost) {
    let token = host
        .conf
        .get("request_debug_token")
        .map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned);
    log::write(
        "notice",
        // The text, including the Lua position, imitates that of a real Kong.
        &format!(
            "[lua] init.lua:794: init(): [request-debug] token for request debugging: {token}"
        ),
    );
    *host.debug_token.borrow_mut() = Some(token);
}

/// Validates the file of `kong config parse`. Only the VM of that command has one.
fn parse_file(lua: &Lua, host: &LuaHost) -> ParseStatus {
    let Some(path) = &host.parse_file else {
        return PARSE_OK;
    };
    let Ok(text) = std::fs::read_to_string(path) else {
        let message = format!("{}: No such file or directory", path.display());
        return parse_failure(*ParseError::plain(message));
    };
    match parse_config(lua, &text) {
        Ok(_) => PARSE_OK,
        Err(error) => parse_failure(*error),
    }
}

/// Reads the node's declarative configuration. The master stores it once init has succeeded.
fn load_declarative(lua: &Lua, host: &LuaHost) -> ParseStatus {
    match read_declarative(lua, host) {
        Ok(data) => {
            *host.parsed_declarative.borrow_mut() = data;
            PARSE_OK
        }
        Err(error) => parse_failure(*error),
    }
}

fn lua_failure(message: String) -> LuaStatus {
    (None, Some(message))
}

fn parse_failure(error: ParseError) -> ParseStatus {
    (None, Some(error.text), error.is_thrown)
}

/// The configuration of a node without a database, when its settings name one.
fn read_declarative(
    lua: &Lua,
    host: &LuaHost,
) -> std::result::Result<Option<Data>, Box<ParseError>> {
    let (name, text) = if let Some(path) = host.conf.get("declarative_config") {
        let text = std::fs::read_to_string(path).map_err(|_| {
            ParseError::plain(format!("{path}:\n{path}: No such file or directory"))
        })?;
        (path, text)
    } else if let Some(text) = host.conf.get("declarative_config_string") {
        ("(string)", text.to_owned())
    } else {
        return Ok(None);
    };
    let parsed = parse_config(lua, &text).map_err(|mut error| {
        // Kong names the source before a validation error, but not when its own code crashes.
        if !error.is_thrown {
            error.text = format!("{name}:\n{}", error.text);
        }
        error
    })?;
    transform_config(lua, parsed).map(Some)
}

/// Reads a declarative configuration with the schemas this VM has loaded.
pub fn parse_config(lua: &Lua, text: &str) -> std::result::Result<ParsedConfig, Box<ParseError>> {
    let mut validate = |kind: &str, value: &Value| {
        // Unlike the fields of a form, the values of a file have their types already.
        let are_values_text = false;
        validate_entity(lua, kind, value, are_values_text).map_err(|refusal| match refusal {
            Refusal::Fields(errors) | Refusal::Unresolved(errors) => EntityError::Fields(errors),
            Refusal::Thrown(error) => EntityError::Thrown(error),
        })
    };
    parse_declarative(text, &mut validate)
}
