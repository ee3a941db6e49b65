//! Builds `host`, the table through which the linter's Lua scripts read their job and send results.
//!
//! This runs in the linter's child process. A `sink` sends each message to the parent, and a
//! [`Budget`] limits the instructions of Lua. The stand-in is kctl's imitation of Kong for tests.

use std::collections::HashMap;
use std::rc::Rc;

use kctl_protocol::codes::Code;
use mlua::{FromLuaMulti, Function, Lua, Table, Value as LuaValue};

use super::finding_message;
use crate::isolated::MessageSink;
use crate::isolated::vm::{self, Budget};
use crate::job::{ChildMessage, FileHeader, PluginJob};
use crate::scan::PluginTexts;
use crate::target::KongTarget;

/// The linter's own modules. All others are shared with the stand-in Kong.
const OWN_MODULES: [(&str, &str); 6] = [
    ("facts", include_str!("../../lua/facts.lua")),
    ("describing", include_str!("../../lua/describing.lua")),
    ("checks", include_str!("../../lua/checks.lua")),
    ("doubt", include_str!("../../lua/doubt.lua")),
    ("libraries", include_str!("../../lua/libraries.lua")),
    ("typedefs", include_str!("../../lua/typedefs.lua")),
];

pub(super) fn create_host(
    lua: &Lua,
    sources: &PluginTexts<'_>,
    job: &PluginJob,
    files: &[Vec<u8>],
    sink: &MessageSink,
    budget: &Rc<Budget>,
) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    describe_job(lua, &host, job)?;
    add_file_access(lua, &host, job, files)?;
    add_reporting(lua, &host, sink)?;
    add_guards(lua, &host, budget)?;
    // `host.always_requires(file, module)` tells whether running the file always loads the module.
    let unconditional = sources.unconditional_requires();
    let always_requires = move |_: &Lua, pair: (String, String)| Ok(unconditional.contains(&pair));
    host.set("always_requires", lua.create_function(always_requires)?)?;
    Ok(host)
}

/// Tells Lua about the plugin and the version of Kong.
fn describe_job(lua: &Lua, host: &Table, job: &PluginJob) -> mlua::Result<()> {
    let kong = lua.create_table()?;
    kong.set("major", job.kong.major)?;
    kong.set("minor", job.kong.minor)?;
    kong.set("number", job.kong.number())?;
    kong.set("is_known", knows_rules_of_kong(job))?;
    host.set("kong", kong)?;
    host.set("plugin", job.plugin.as_str())?;
    host.set("configs", job.configs.clone())?;
    host.set("null", LuaValue::NULL)?;

    let lua_files = job
        .files
        .iter()
        .map(|file| file.path.as_str())
        .filter(|path| path.ends_with(".lua"));
    host.set("files", lua_files.collect::<Vec<_>>())?;

    // `host.provides(module)` and `host.bundled(plugin)` tell what comes with this Kong.
    let kong_contents = job.kong_contents.clone();
    host.set(
        "provides",
        lua.create_function(move |_, name: String| Ok(kong_contents.has_module(&name)))?,
    )?;
    let kong_contents = job.kong_contents.clone();
    host.set(
        "bundled",
        lua.create_function(move |_, name: String| Ok(kong_contents.bundles(&name)))?,
    )?;
    host.set(
        "json_decode",
        lua.create_function(|lua, text: String| {
            let value: serde_json::Value =
                serde_json::from_str(&text).map_err(mlua::Error::external)?;
            kctl_stand_in::kong::prelude::json::to_lua(lua, &value)
        })?,
    )
}

/// Whether the linter knows the rules of this Kong. Later versions and Enterprise have more.
fn knows_rules_of_kong(job: &PluginJob) -> bool {
    // Enterprise has four numbers, as in 3.4.3.5.
    let is_open_source = job.kong_contents.version.split('.').count() <= 3;
    is_open_source && job.kong.number() <= KongTarget::default().number()
}

/// Lets Lua read and compile the plugin's files and the linter's own.
fn add_file_access(
    lua: &Lua,
    host: &Table,
    job: &PluginJob,
    files: &[Vec<u8>],
) -> mlua::Result<()> {
    // `host.file(path)` returns the source and its name for messages, or two nils.
    let mut files_by_path: HashMap<String, (mlua::LuaString, String)> = HashMap::new();
    for (header, bytes) in job.files.iter().zip(files) {
        let source = lua.create_string(bytes)?;
        files_by_path.insert(header.path.clone(), (source, name_for_lua_messages(header)));
    }
    let find_file = move |_: &Lua, path: String| Ok(files_by_path.get(&path).cloned().unzip());
    host.set("file", lua.create_function(find_file)?)?;
    // `host.prelude(name)` compiles a module of the linter or of the stand-in.
    host.set(
        "prelude",
        lua.create_function(|lua, name: String| load_builtin(lua, &name))?,
    )?;

    // `host.compile(text, name)` returns a function, or nil and the error's message.
    let compile = |lua: &Lua, (text, name): (mlua::LuaString, String)| {
        Ok(vm::compile(lua, &text.as_bytes(), &name))
    };
    host.set("compile", lua.create_function(compile)?)
}

/// The name of a file for Lua, short enough that Lua's messages do not cut it.
fn name_for_lua_messages(header: &FileHeader) -> String {
    // LuaJIT's messages have room for about 60 bytes of a name.
    const MAX_LENGTH: usize = 55;
    let short = if header.users_path.len() <= MAX_LENGTH {
        &header.users_path
    } else {
        header.path.rsplit('/').next().unwrap_or("")
    };
    // A leading `@` tells Lua that this is the name of a file.
    format!("@{short}")
}

/// Compiles a module of the linter (`own:NAME`) or of the stand-in Kong.
pub(super) fn load_builtin(lua: &Lua, name: &str) -> mlua::Result<Function> {
    if let Some(own) = name.strip_prefix("own:") {
        let (_, text) = OWN_MODULES
            .iter()
            .find(|(n, _)| *n == own)
            .ok_or_else(|| mlua::Error::runtime("no source"))?;
        return lua.load(*text).set_name(format!("={own}")).into_function();
    }
    let (chunk, text) = kctl_stand_in::kong::prelude::source(name)
        .ok_or_else(|| mlua::Error::runtime("no source"))?;
    lua.load(text).set_name(chunk).into_function()
}

/// Gives Lua the functions with which it sends its results.
fn add_reporting(lua: &Lua, host: &Table, sink: &MessageSink) -> mlua::Result<()> {
    // `host.found(rule, file, line, message)` reports a violation of a lint rule.
    let finding = |(rule, file, line, message): (String, String, u32, mlua::LuaString)| {
        finding_message(Code::parse(&rule), &file, line, message.to_string_lossy())
    };
    host.set("found", create_sender(lua, sink, finding)?)?;

    // `host.handler(priority, version)` gets two fields of handler.lua, and sends the priority.
    let handler =
        |(priority, _version): (Option<f64>, Option<String>)| ChildMessage::Priority(priority);
    host.set("handler", create_sender(lua, sink, handler)?)?;

    // `host.inspected(json)` sends the result of a job that describes a plugin or validates values.
    let inspected = |json: mlua::LuaString| ChildMessage::Inspected(json.to_string_lossy());
    host.set("inspected", create_sender(lua, sink, inspected)?)?;

    // Lua calls `host.foreign` for a module that neither the plugin nor Kong has. The parent
    // hears of it only if the plugin cannot do without it.
    let needs_sink = Rc::clone(sink);
    host.set(
        "foreign",
        lua.create_function(move |_, (name, optional): (String, bool)| {
            if !optional {
                needs_sink(ChildMessage::Needs(name));
            }
            Ok(())
        })?,
    )
}

/// Lets the linter's scripts notice when the plugin's code runs for too long or throws.
fn add_guards(lua: &Lua, host: &Table, budget: &Rc<Budget>) -> mlua::Result<()> {
    let shared_budget = Rc::clone(budget);
    host.set(
        "exhausted",
        lua.create_function(move |_, ()| Ok(shared_budget.is_spent()))?,
    )?;

    // `host.guarded` is the original `pcall`, taken before boot.lua replaces it.
    let original_pcall = lua
        .load("local pcall = pcall return function(...) return pcall(...) end")
        .eval::<Function>()?;
    host.set("guarded", original_pcall)
}

/// Creates a Lua function that turns its arguments into a message, and sends that.
pub(super) fn create_sender<A: FromLuaMulti>(
    lua: &Lua,
    sink: &MessageSink,
    to_message: impl Fn(A) -> ChildMessage + 'static,
) -> mlua::Result<Function> {
    let sink = Rc::clone(sink);
    lua.create_function(move |_, arguments| {
        sink(to_message(arguments));
        Ok(())
    })
}
