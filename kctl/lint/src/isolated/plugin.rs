//! Checks a plugin: loads its Lua in a VM that simulates Kong, and scans its source text.
//!
//! `lua/judge.lua` checks the plugin's and Kong's modules strictly (`KnownKong` lists Kong's), and
//! replaces all other modules with stubs. The simulation shares Lua code with the *stand-in*,
//! kctl's imitation of Kong for tests. So a change of `kctl_sandbox::kong::prelude` can change lint
//! results.
//!
//! The Lua scripts get one table, `host`, through which they read the job and send their results.
//!
//! This file runs in the linter's child process. A `sink` sends each message to the parent, and the
//! *budget* is the number of instructions that Lua may still execute.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use kctl_shared::codes::Code;
use mlua::{FromLuaMulti, Function, Lua, StdLib, Table, Value as LuaValue};

use super::LineSink;
use super::vm::{self, Budget};
use crate::job::{ChildMessage, FileHeader, PluginJob, RawFinding};
use crate::scan::Sources;
use crate::slips::{self, Facts};
use crate::target::KongTarget;

/// Limit for each loaded module. Plugins need some thousands.
const MAX_INSTRUCTIONS: u64 = 20_000_000;

const BOOT: &str = include_str!("../lua/boot.lua");
const META: &str = include_str!("../lua/meta.lua");
const JUDGE: &str = include_str!("../lua/judge.lua");
pub const INSPECT: &str = include_str!("../lua/inspect.lua");
pub const VALUES: &str = include_str!("../lua/values.lua");
/// The linter's own modules. All others are shared with the stand-in Kong.
const OWN_MODULES: [(&str, &str); 6] = [
    ("facts", include_str!("../lua/facts.lua")),
    ("describing", include_str!("../lua/describing.lua")),
    ("checks", include_str!("../lua/checks.lua")),
    ("doubt", include_str!("../lua/doubt.lua")),
    ("libraries", include_str!("../lua/libraries.lua")),
    ("typedefs", include_str!("../lua/typedefs.lua")),
];

/// The VM after it has loaded the plugin, with what the scan of the sources wants to know.
struct LoadedVm {
    /// The other fields are valid only while this lives.
    _lua: Lua,
    /// Returns whether Kong includes a module.
    kong_includes: Function,
    /// Its keys are the files whose main chunk ran to its end.
    executed_files: Table,
    /// The table of `lua/facts.lua`, if judge.lua ran to its end.
    facts: Option<Table>,
}

/// Reports all findings about the plugin.
pub fn check(job: &PluginJob, files: Vec<Vec<u8>>, sink: LineSink) {
    let sources = Sources::new(job, &files);
    let needed_files: BTreeSet<String> = sources
        .needed_files()
        .into_iter()
        .map(str::to_owned)
        .collect();

    // First load the plugin. Remember the missing modules, so that the scan does not report them
    // again.
    let missing_modules = Rc::new(RefCell::new(BTreeSet::new()));
    let loading_sink =
        create_loading_sink(Rc::clone(&sink), needed_files, Rc::clone(&missing_modules));

    let vm = match run(JUDGE, &sources, job, &files, &loading_sink) {
        Ok(vm) => vm,
        Err(error) => return sink(crash_message(&error)),
    };

    // Then scan the source text, which also covers the code that loading did not run.
    let kong_includes = |module: &str| vm.kong_includes.call::<bool>(module).unwrap_or(false);
    let has_run = |file: &str| vm.executed_files.contains_key(file).unwrap_or(false);
    for finding in sources.collect_findings(&kong_includes, &has_run) {
        let was_reported_by_loading =
            matches!(finding.rule, Code::MODULE_NOT_PACKAGED | Code::MODULE_GONE)
                && finding
                    .module
                    .as_ref()
                    .is_some_and(|module| missing_modules.borrow().contains(module));
        if !was_reported_by_loading {
            sink(ChildMessage::Found(finding));
        }
    }

    // The verdict is complete, so the parent does not blame the plugin for a later crash. Only
    // warnings about *slips*, such as misspelt names, follow.
    sink(ChildMessage::Judged);
    if let Some(Ok(facts)) = vm.facts.as_ref().map(read_facts) {
        for finding in slips::find(job, &files, &sources, &facts, &has_run) {
            sink(ChildMessage::Found(finding));
        }
    }
}

fn read_facts(table: &Table) -> mlua::Result<Facts> {
    Ok(Facts {
        valid_files: table.get("valid_files")?,
        globals: table.get("globals")?,
        fields: table.get("fields")?,
    })
}

/// Wraps `sink` for the findings that arise while the plugin loads. The wrapper makes a syntax
/// error in one of the `needed_files` fatal, and adds each module that Lua did not find to
/// `missing_modules`.
fn create_loading_sink(
    sink: LineSink,
    needed_files: BTreeSet<String>,
    missing_modules: Rc<RefCell<BTreeSet<String>>>,
) -> LineSink {
    Rc::new(move |mut message: ChildMessage| {
        if let ChildMessage::Found(finding) = &mut message {
            // Loading did not reach this file, but the scan knows that a request would.
            if finding.rule == Code::SYNTAX_ERROR_UNUSED && needed_files.contains(&finding.file) {
                finding.rule = Code::SYNTAX_ERROR;
            }
            if let Some(module) = parse_lua_missing_module(&finding.message) {
                missing_modules.borrow_mut().insert(module);
            }
        }
        sink(message);
    })
}

/// Reads the name from Lua's standard error `module 'NAME' not found`.
fn parse_lua_missing_module(message: &str) -> Option<String> {
    let module = message.strip_prefix("module '")?.split('\'').next()?;
    Some(module.replace('/', "."))
}

/// Describes the plugin with [`INSPECT`] or [`VALUES`].
pub fn inspect(script: &str, job: &PluginJob, files: &[Vec<u8>], sink: &LineSink) {
    if let Err(e) = run(script, &Sources::new(job, files), job, files, sink) {
        sink(crash_message(&e));
    }
}

/// Sets up the simulated Kong, and runs `script`, which loads the plugin.
fn run(
    script: &str,
    sources: &Sources<'_>,
    job: &PluginJob,
    files: &[Vec<u8>],
    sink: &LineSink,
) -> mlua::Result<LoadedVm> {
    let libraries =
        StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::BIT | StdLib::PACKAGE | StdLib::OS;
    let (lua, budget) = vm::new(libraries)?;

    // Give Lua its interface to Rust.
    let host = lua.create_table()?;
    add_facts(&lua, &host, job)?;
    add_file_access(&lua, &host, job, files)?;
    add_reporting(&lua, &host, sink, &budget)?;
    // `host.always_requires(file, module)` tells whether running the file always loads the module.
    let unconditional = sources.unconditional_requires();
    let always_requires = move |_: &Lua, pair: (String, String)| Ok(unconditional.contains(&pair));
    host.set("always_requires", lua.create_function(always_requires)?)?;

    // boot.lua builds Kong's environment, and meta.lua the checks of schemas. `doubt` tracks
    // whether the plugin has used something simulated, so that an error may be the linter's own.
    let compile = |source: &str, name: &str| {
        lua.load(source)
            .set_name(format!("={name}"))
            .into_function()
    };
    budget.renew(MAX_INSTRUCTIONS);
    let environment: Table = compile(BOOT, "boot")?.call(&host)?;
    let validators: LuaValue = load_builtin(&lua, "validators")?.call("validators")?;
    let version: Table = load_builtin(&lua, "version")?.call("version")?;
    let meta: Table =
        compile(META, "meta")?.call((&host, environment.get::<Table>("doubt")?, validators))?;

    // Each module of the plugin gets a new budget of instructions.
    let module_budget = Rc::clone(&budget);
    let loading = move |module: String| {
        module_budget.renew(MAX_INSTRUCTIONS);
        ChildMessage::Loading(module)
    };
    host.set("loading", create_sender(&lua, sink, loading)?)?;

    // The script catches the plugin's errors. An error that arrives here is the linter's own.
    let outcome = compile(script, "judge")?.call::<()>((
        &host,
        &environment,
        meta,
        version.get::<Function>("clean")?,
    ));
    if let Err(error) = outcome {
        sink(script_failure_message(&error));
    }

    // The scan still calls `kong_includes`, which must not run out of instructions.
    budget.renew(u64::MAX);
    Ok(LoadedVm {
        kong_includes: environment.get("listed")?,
        executed_files: environment.get("ran")?,
        facts: environment.get("facts")?,
        _lua: lua,
    })
}

/// Tells Lua about the plugin and the version of Kong.
fn add_facts(lua: &Lua, host: &Table, job: &PluginJob) -> mlua::Result<()> {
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
        .map(|f| f.key.as_str())
        .filter(|k| k.ends_with(".lua"));
    host.set("files", lua_files.collect::<Vec<_>>())?;

    // `host.provides(module)` and `host.bundled(plugin)` tell what comes with this Kong.
    let known = job.known.clone();
    host.set(
        "provides",
        lua.create_function(move |_, name: String| Ok(known.has_module(&name)))?,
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

/// Whether the linter knows the rules of this Kong. Later versions and Enterprise have more.
fn knows_rules_of_kong(job: &PluginJob) -> bool {
    // Enterprise has four numbers, as in 3.4.3.5.
    let is_open_source = job.known.version.split('.').count() <= 3;
    is_open_source && job.kong.number() <= KongTarget::default().number()
}

/// Lets Lua read and compile the plugin's files and the linter's own.
fn add_file_access(
    lua: &Lua,
    host: &Table,
    job: &PluginJob,
    files: &[Vec<u8>],
) -> mlua::Result<()> {
    // `host.file(path)` returns the source and its name for messages, or nil.
    let mut files_by_key: HashMap<String, (mlua::LuaString, String)> = HashMap::new();
    for (header, bytes) in job.files.iter().zip(files) {
        let source = lua.create_string(bytes)?;
        files_by_key.insert(header.key.clone(), (source, name_for_lua_messages(header)));
    }
    host.set(
        "file",
        lua.create_function(move |_, key: String| Ok(files_by_key.get(&key).cloned().unzip()))?,
    )?;
    host.set(
        "prelude",
        lua.create_function(|lua, name: String| load_builtin(lua, &name))?,
    )?;

    // Lua gets an error as nil and the message.
    let compile = |lua: &Lua, (text, name): (mlua::LuaString, String)| {
        Ok(vm::compile(lua, &text.as_bytes(), &name))
    };
    host.set("compile", lua.create_function(compile)?)
}

/// The name of a file for Lua, short enough that Lua's messages do not cut it.
fn name_for_lua_messages(header: &FileHeader) -> String {
    const MAX_LENGTH: usize = 55;
    let short = if header.chunk.len() <= MAX_LENGTH {
        &header.chunk
    } else {
        header.key.rsplit('/').next().unwrap_or("")
    };
    format!("@{short}")
}

/// Compiles a module of the linter (`own:NAME`) or of the stand-in Kong.
fn load_builtin(lua: &Lua, name: &str) -> mlua::Result<Function> {
    if let Some(own) = name.strip_prefix("own:") {
        let (_, text) = OWN_MODULES
            .iter()
            .find(|(n, _)| *n == own)
            .ok_or_else(|| mlua::Error::runtime("no source"))?;
        return lua.load(*text).set_name(format!("={own}")).into_function();
    }
    let (chunk, text) = kctl_sandbox::kong::prelude::source(name)
        .ok_or_else(|| mlua::Error::runtime("no source"))?;
    lua.load(text).set_name(chunk).into_function()
}

/// Gives Lua the functions with which it sends its results.
fn add_reporting(
    lua: &Lua,
    host: &Table,
    sink: &LineSink,
    budget: &Rc<Budget>,
) -> mlua::Result<()> {
    let finding = |(rule, file, line, message): (String, String, u32, mlua::LuaString)| {
        finding_message(Code::parse(&rule), &file, line, message.to_string_lossy())
    };
    host.set("found", create_sender(lua, sink, finding)?)?;

    let handler =
        |(priority, _version): (Option<f64>, Option<String>)| ChildMessage::Priority(priority);
    host.set("handler", create_sender(lua, sink, handler)?)?;

    let inspected = |json: mlua::LuaString| ChildMessage::Inspected(json.to_string_lossy());
    host.set("inspected", create_sender(lua, sink, inspected)?)?;

    let shared_budget = Rc::clone(budget);
    host.set(
        "exhausted",
        lua.create_function(move |_, ()| Ok(shared_budget.is_spent()))?,
    )?;

    // Lua calls `host.foreign` for a module that neither the plugin nor Kong has.
    let needs_sink = Rc::clone(sink);
    host.set(
        "foreign",
        lua.create_function(move |_, (name, optional): (String, bool)| {
            if !optional {
                needs_sink(ChildMessage::Needs(name));
            }
            Ok(())
        })?,
    )?;

    // The original `pcall`, taken before boot.lua replaces it.
    let original_pcall = lua
        .load("local pcall = pcall return function(...) return pcall(...) end")
        .eval::<Function>()?;
    host.set("guarded", original_pcall)
}

/// Creates a Lua function that turns its arguments into a message, and sends that.
fn create_sender<A: FromLuaMulti>(
    lua: &Lua,
    sink: &LineSink,
    to_message: impl Fn(A) -> ChildMessage + 'static,
) -> mlua::Result<Function> {
    let sink = Rc::clone(sink);
    lua.create_function(move |_, arguments| {
        sink(to_message(arguments));
        Ok(())
    })
}

fn finding_message(rule: Code, file: &str, line: u32, message: String) -> ChildMessage {
    const MAX_CHARS: usize = 600;
    let cut: String = message.chars().take(MAX_CHARS).collect();
    let message = if cut.len() < message.len() {
        format!("{cut}…")
    } else {
        cut
    };
    ChildMessage::Found(RawFinding {
        line,
        ..RawFinding::new(rule, file, message)
    })
}

/// A finding about the whole plugin, which has neither a file nor a line.
fn plugin_finding_message(rule: Code, message: String) -> ChildMessage {
    finding_message(rule, "", 0, message)
}

/// The finding for an error that ended the linter's own script.
fn script_failure_message(error: &mlua::Error) -> ChildMessage {
    let rule = match error {
        mlua::Error::MemoryError(_) => Code::LOAD_CRASHED,
        _ => Code::LOAD_UNCERTAIN,
    };
    plugin_finding_message(rule, format!("the linter failed: {}", first_line(error)))
}

/// The finding for an error in setting up the simulated Kong.
fn crash_message(error: &mlua::Error) -> ChildMessage {
    plugin_finding_message(
        Code::LOAD_CRASHED,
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
