//! Host functions for `Kong.init` and `kong config parse`.

use std::rc::Rc;

use mlua::{Lua, Result, Table};
use serde_json::{Value, json};

use crate::kong::db::migrations::State;
use crate::kong::db::{Data, EntityError, ParseError, UNREACHABLE, parse_declarative};
use crate::kong::log;
use crate::kong::lua::{Host, Refusal, complete, json};

/// Registers these functions.
pub fn register(lua: &Lua, host: &Rc<Host>, table: &Table) -> Result<()> {
    let it = Rc::clone(host);
    table.set(
        "configuration",
        lua.create_function(move |lua, ()| {
            let conf = json!({
                "kong": it.conf.to_json(), "database": it.conf.text("database"),
                "loaded_plugins": it.conf.loaded_plugins(), "strategy": it.conf.text("database"),
            });
            json::to_lua(lua, &conf)
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "connect_database",
        lua.create_function(move |_, ()| {
            let up = !it.store.is_shared() || it.store.reachable();
            Ok(if up {
                (Some(true), None)
            } else {
                (None, Some(UNREACHABLE))
            })
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "new_migrations",
        lua.create_function(move |_, ()| {
            if !it.store.is_shared() {
                return Ok(false);
            }
            let state = State::of(&it.conf, &it.store).map_err(mlua::Error::runtime)?;
            Ok(!state.new.is_empty())
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "check_plugins_in_use",
        lua.create_function(move |_, ()| {
            let data = it.store.read().map_err(mlua::Error::external)?;
            Ok((true, data.in_use_but_not_enabled(&it.conf.loaded_plugins()))).map(
                |(ok, complaint)| {
                    if complaint.is_some() {
                        (None, complaint)
                    } else {
                        (Some(ok), None)
                    }
                },
            )
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "load_declarative",
        lua.create_function(move |lua, ()| match load_declarative(lua, &it) {
            Ok(data) => {
                *it.declared.borrow_mut() = data;
                Ok((Some(true), None, false))
            }
            Err(error) => Ok((None, Some(error.text), error.is_thrown)),
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "initialised",
        lua.create_function(move |_, ()| {
            let token = it
                .conf
                .get("request_debug_token")
                .map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned);
            log::write(
                "notice",
                &format!("[lua] init.lua:794: init(): [request-debug] token for request debugging: {token}"),
            );
            *it.debug_token.borrow_mut() = Some(token);
            Ok(())
        })?,
    )?;
    let it = Rc::clone(host);
    table.set(
        "parse_file",
        lua.create_function(move |lua, ()| {
            let Some(path) = &it.parse_file else {
                return Ok((Some(true), None, false));
            };
            let text = match std::fs::read_to_string(path) {
                Ok(text) => text,
                Err(_) => {
                    return Ok((
                        None,
                        Some(format!("{}: No such file or directory", path.display())),
                        false,
                    ));
                }
            };
            match parse_with(lua, &text) {
                Ok(_) => Ok((Some(true), None, false)),
                Err(error) => Ok((None, Some(error.text), error.is_thrown)),
            }
        })?,
    )
}

/// The configuration of a node without a database, when its settings name one.
fn load_declarative(lua: &Lua, host: &Host) -> std::result::Result<Option<Data>, Box<ParseError>> {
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
    parse_with(lua, &text).map(Some).map_err(|mut error| {
        if !error.is_thrown {
            error.text = format!("{name}:\n{}", error.text);
        }
        error
    })
}

/// Reads a declarative configuration with the schemas this VM has loaded.
pub fn parse_with(lua: &Lua, text: &str) -> std::result::Result<Data, Box<ParseError>> {
    let mut validate = |kind: &str, value: &Value| {
        complete(lua, kind, value, false).map_err(|refusal| match refusal {
            Refusal::Fields(errors) | Refusal::Unresolved(errors) => EntityError::Fields(errors),
            Refusal::Thrown(error) => EntityError::Thrown(error),
        })
    };
    parse_declarative(text, &mut validate)
}
