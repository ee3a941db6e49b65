//! Checks a plugin: loads its Lua in a VM that simulates Kong, and scans its source text.
//!
//! `lua/judge.lua` checks the plugin's and Kong's modules strictly (`KnownKong` lists Kong's), and
//! replaces all other modules with stubs. Part of the simulated Kong is the stand-in's Lua
//! (`kctl_sandbox::kong::prelude`), so a change there can change lint results.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use kctl_shared::codes::Code;
use mlua::{FromLuaMulti, Function, Lua, StdLib, Table, Value as LuaValue};

use super::super::job::{ChildMessage, PluginJob, RawFinding};
use super::super::scan::Sources;
use super::super::target::KongTarget;
use super::LineSink;
use super::vm::{self, Budget};

/// Limit for each loaded module. Plugins need some thousands.
const INSTRUCTIONS: u64 = 20_000_000;

const BOOT: &str = include_str!("../lua/boot.lua");
const META: &str = include_str!("../lua/meta.lua");
const JUDGE: &str = include_str!("../lua/judge.lua");
const INSPECT: &str = include_str!("../lua/inspect.lua");
/// The linter's own modules. All others are shared with the stand-in Kong.
const OWN: [(&str, &str); 4] = [
    ("checks", include_str!("../lua/checks.lua")),
    ("doubt", include_str!("../lua/doubt.lua")),
    ("libraries", include_str!("../lua/libraries.lua")),
    ("typedefs", include_str!("../lua/typedefs.lua")),
];

/// Reports all findings about the plugin.
pub fn judge(job: &PluginJob, files: Vec<Vec<u8>>, say: LineSink) {
    let sources = Sources::new(job, &files);
    let needed: BTreeSet<String> = sources.needed().into_iter().map(str::to_owned).collect();

    let missing = Rc::new(RefCell::new(BTreeSet::new()));
    let noted: LineSink = Rc::new({
        let missing = Rc::clone(&missing);
        let say = Rc::clone(&say);
        move |mut line| {
            if let ChildMessage::Found(raw) = &mut line {
                if raw.rule == Code::SYNTAX_ERROR_UNUSED && needed.contains(&raw.file) {
                    raw.rule = Code::SYNTAX_ERROR;
                }
                if let Some(module) = raw
                    .message
                    .strip_prefix("module '")
                    .and_then(|m| m.split('\'').next())
                {
                    missing.borrow_mut().insert(module.replace('/', "."));
                }
            }
            say(line);
        }
    });

    match run(JUDGE, &sources, job, &files, &noted) {
        Ok((_lua, listed, ran)) => {
            let listed = |name: &str| listed.call::<bool>(name).unwrap_or(false);
            let ran = |file: &str| ran.contains_key(file).unwrap_or(false);
            // Loading has already reported these missing modules.
            let told = |raw: &RawFinding| {
                matches!(raw.rule, Code::MODULE_NOT_PACKAGED | Code::MODULE_GONE)
                    && missing
                        .borrow()
                        .iter()
                        .any(|m| raw.message.starts_with(&format!("{m} ")))
            };
            sources
                .findings(&listed, &ran)
                .into_iter()
                .filter(|raw| !told(raw))
                .for_each(|raw| say(ChildMessage::Found(raw)));
        }
        Err(e) => say(crashed(&e)),
    }
}

/// Describes the plugin's handler and schema.
pub fn inspect(job: &PluginJob, files: &[Vec<u8>], say: &LineSink) {
    if let Err(e) = run(INSPECT, &Sources::new(job, files), job, files, say) {
        say(crashed(&e));
    }
}

/// Runs a script that loads the plugin. Returns a function that tells whether Kong includes a module, and the set of files that ran.
fn run(
    script: &str,
    scanned: &Sources<'_>,
    job: &PluginJob,
    files: &[Vec<u8>],
    say: &LineSink,
) -> mlua::Result<(Lua, Function, Table)> {
    let libraries =
        StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::BIT | StdLib::PACKAGE | StdLib::OS;
    let (lua, budget) = vm::new(libraries)?;

    let host = lua.create_table()?;
    facts(&lua, &host, job)?;
    sources(&lua, &host, job, files)?;
    reports(&lua, &host, say, &budget)?;
    let unconditional = scanned.unconditional();
    let always_requires = move |_: &Lua, pair: (String, String)| Ok(unconditional.contains(&pair));
    host.set("always_requires", lua.create_function(always_requires)?)?;

    let chunk = |source: &str, name: &str| {
        lua.load(source)
            .set_name(format!("={name}"))
            .into_function()
    };
    budget.renew(INSTRUCTIONS);
    let around: Table = chunk(BOOT, "boot")?.call(&host)?;
    let validators: LuaValue = prelude(&lua, "validators")?.call("validators")?;
    let version: Table = prelude(&lua, "version")?.call("version")?;
    let meta: Table =
        chunk(META, "meta")?.call((&host, around.get::<Table>("doubt")?, validators))?;

    let renewed = Rc::clone(&budget);
    let loading = move |module: String| {
        renewed.renew(INSTRUCTIONS);
        ChildMessage::Loading(module)
    };
    host.set("loading", relay(&lua, say, loading)?)?;

    let ended = chunk(script, "judge")?.call::<()>((
        &host,
        &around,
        meta,
        version.get::<Function>("clean")?,
    ));
    if let Err(e) = ended {
        let message = first_line(&e);
        let rule = if matches!(e, mlua::Error::MemoryError(_)) {
            Code::LOAD_CRASHED
        } else {
            Code::LOAD_UNCERTAIN
        };
        say(found(rule, "", 0, format!("the linter failed: {message}")));
    }

    budget.renew(u64::MAX);
    Ok((lua, around.get("listed")?, around.get("ran")?))
}

fn facts(lua: &Lua, host: &Table, job: &PluginJob) -> mlua::Result<()> {
    let kong = lua.create_table()?;
    kong.set("major", job.kong.major)?;
    kong.set("minor", job.kong.minor)?;
    kong.set("number", job.kong.number())?;
    kong.set("is_known", is_known(job))?;
    host.set("kong", kong)?;
    host.set("plugin", job.plugin.as_str())?;
    host.set("null", LuaValue::NULL)?;
    let lua_files = job
        .files
        .iter()
        .map(|f| f.key.as_str())
        .filter(|k| k.ends_with(".lua"));
    host.set("files", lua_files.collect::<Vec<_>>())?;
    let known = job.known.clone();
    host.set(
        "provides",
        lua.create_function(move |_, name: String| Ok(known.has(&name)))?,
    )?;
    let known = job.known.clone();
    host.set(
        "bundled",
        lua.create_function(move |_, name: String| Ok(known.bundles(&name)))?,
    )?;
    host.set(
        "json_decode",
        lua.create_function(|lua, text: String| {
            let value: serde_json::Value =
                serde_json::from_str(&text).map_err(mlua::Error::external)?;
            kctl_sandbox::kong::prelude::json::to_lua(lua, &value)
        })?,
    )
}

/// Whether the linter knows the rules of this Kong. Later versions have more, and so has Enterprise with its four numbers.
fn is_known(job: &PluginJob) -> bool {
    job.known.version.split('.').count() <= 3 && job.kong.number() <= KongTarget::default().number()
}

fn sources(lua: &Lua, host: &Table, job: &PluginJob, files: &[Vec<u8>]) -> mlua::Result<()> {
    let all: std::collections::HashMap<String, (mlua::LuaString, String)> = job
        .files
        .iter()
        .zip(files)
        .map(|(head, bytes)| {
            Ok((
                head.key.clone(),
                (lua.create_string(bytes)?, chunk_name(head)),
            ))
        })
        .collect::<mlua::Result<_>>()?;
    host.set(
        "file",
        lua.create_function(move |_, key: String| Ok(all.get(&key).cloned().unzip()))?,
    )?;
    host.set(
        "prelude",
        lua.create_function(|lua, name: String| prelude(lua, &name))?,
    )?;

    // Lua gets an error as nil and the message.
    let compile = |lua: &Lua, (text, name): (mlua::LuaString, String)| {
        Ok(vm::compile(lua, &text.as_bytes(), &name))
    };
    host.set("compile", lua.create_function(compile)?)
}

/// The name of a file for Lua, short enough that Lua's messages do not cut it.
fn chunk_name(head: &super::super::job::FileHeader) -> String {
    const MOST: usize = 55;
    let short = if head.chunk.len() <= MOST {
        &head.chunk
    } else {
        head.key.rsplit('/').next().unwrap_or("")
    };
    format!("@{short}")
}

fn prelude(lua: &Lua, name: &str) -> mlua::Result<Function> {
    if let Some(own) = name.strip_prefix("own:") {
        let (_, text) = OWN
            .iter()
            .find(|(n, _)| *n == own)
            .ok_or_else(|| mlua::Error::runtime("no source"))?;
        return lua.load(*text).set_name(format!("={own}")).into_function();
    }
    let (chunk, text) = kctl_sandbox::kong::prelude::source(name)
        .ok_or_else(|| mlua::Error::runtime("no source"))?;
    lua.load(text).set_name(chunk).into_function()
}

fn reports(lua: &Lua, host: &Table, say: &LineSink, budget: &Rc<Budget>) -> mlua::Result<()> {
    let finding = |(rule, file, line, message): (String, String, u32, mlua::LuaString)| {
        found(Code::parse(&rule), &file, line, message.to_string_lossy())
    };
    host.set("found", relay(lua, say, finding)?)?;

    let handler =
        |(priority, _version): (Option<f64>, Option<String>)| ChildMessage::Priority(priority);
    host.set("handler", relay(lua, say, handler)?)?;

    let inspected = |json: mlua::LuaString| ChildMessage::Inspected(json.to_string_lossy());
    host.set("inspected", relay(lua, say, inspected)?)?;

    let watched = Rc::clone(budget);
    host.set(
        "exhausted",
        lua.create_function(move |_, ()| Ok(watched.spent()))?,
    )?;

    let heard = Rc::clone(say);
    host.set(
        "foreign",
        lua.create_function(move |_, (name, optional): (String, bool)| {
            if !optional {
                heard(ChildMessage::Needs(name));
            }
            Ok(())
        })?,
    )?;

    let guarded = lua
        .load("local pcall = pcall return function(...) return pcall(...) end")
        .eval::<Function>()?;
    host.set("guarded", guarded)
}

/// A function for Lua that makes a line of its arguments.
fn relay<A: FromLuaMulti>(
    lua: &Lua,
    say: &LineSink,
    line: impl Fn(A) -> ChildMessage + 'static,
) -> mlua::Result<Function> {
    let say = Rc::clone(say);
    lua.create_function(move |_, arguments| {
        say(line(arguments));
        Ok(())
    })
}

fn found(rule: Code, file: &str, line: u32, message: String) -> ChildMessage {
    const MOST: usize = 600;
    let cut: String = message.chars().take(MOST).collect();
    let message = if cut.len() < message.len() {
        format!("{cut}…")
    } else {
        cut
    };
    ChildMessage::Found(RawFinding {
        rule,
        file: file.into(),
        line,
        message,
    })
}

fn crashed(error: &mlua::Error) -> ChildMessage {
    found(
        Code::LOAD_CRASHED,
        "",
        0,
        format!("Lua failed: {}", first_line(error)),
    )
}

fn first_line(error: &mlua::Error) -> String {
    error
        .to_string()
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned()
}
