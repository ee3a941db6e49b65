//! Checks a plugin: loads its Lua in a VM that simulates Kong, and scans its source text.
//!
//! `lua/judge.lua` reports a missing module of the plugin or of Kong. Any other missing module is
//! replaced by a stub. The simulation shares Lua code with the stand-in, kctl's imitation of Kong
//! for tests. So a change of `kctl_stand_in::kong::prelude` can change lint results.
//!
//! The Lua scripts get one table, `host`, through which they read the job and send their results.
//!
//! This file runs in the linter's child process. A `sink` sends each message to the parent, and a
//! `Budget` limits the instructions of Lua.

mod host;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use kctl_protocol::codes::Code;
use kctl_protocol::text::abbreviate;
use mlua::{Function, Lua, StdLib, Table, Value as LuaValue};

use self::host::{create_host, create_sender, load_builtin};
use super::MessageSink;
use super::vm;
use crate::job::{ChildMessage, PluginJob, RawFinding};
use crate::scan::PluginTexts;
use crate::typos::{self, LoadFacts};

/// Lua instructions that loading one module may take. A typical module needs a few thousand.
const MAX_INSTRUCTIONS: u64 = 20_000_000;

/// Builds the simulated Kong.
const BOOT: &str = include_str!("../lua/boot.lua");
/// Builds Kong's checks of a schema.
const META: &str = include_str!("../lua/meta.lua");
/// Loads the plugin, and reports what Kong would reject.
const JUDGE: &str = include_str!("../lua/judge.lua");
/// Loads the plugin, and describes its handler and schema.
pub const INSPECT: &str = include_str!("../lua/inspect.lua");
/// Loads the schema, and validates the job's configurations.
pub const VALUES: &str = include_str!("../lua/values.lua");

/// The VM after it has loaded the plugin, with the results that later checks need.
struct LoadedVm {
    /// The other fields are valid only while this lives.
    _lua: Lua,
    /// Returns whether Kong includes a module.
    kong_includes: Function,
    /// Its keys are the files whose main chunk ran to its end.
    executed_files: Table,
    /// For the search for typos: the files that compile, the globals, and the schema's fields.
    /// `None` unless judge.lua ran to its end.
    facts: Option<Table>,
}

/// Reports all findings about the plugin.
pub fn check(job: &PluginJob, files: Vec<Vec<u8>>, sink: MessageSink) {
    let sources = PluginTexts::new(job, &files);
    // These are the files that the plugin cannot work without, even if loading does not run them.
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
        if !repeats_missing_module(&finding, &missing_modules.borrow()) {
            sink(ChildMessage::Found(finding));
        }
    }

    // The verdict is complete, so the parent does not blame the plugin for a later crash. Only
    // warnings about likely typos follow.
    sink(ChildMessage::Judged);
    if let Some(table) = &vm.facts
        && let Ok(facts) = read_facts(table)
    {
        for finding in typos::find(job, &files, &sources, &facts, &has_run) {
            sink(ChildMessage::Found(finding));
        }
    }
}

/// Whether a finding of the scan is about a module that loading has reported as missing already.
fn repeats_missing_module(finding: &RawFinding, missing_modules: &BTreeSet<String>) -> bool {
    let Some(module) = &finding.module else {
        return false;
    };
    matches!(finding.rule, Code::MODULE_NOT_PACKAGED | Code::MODULE_GONE)
        && missing_modules.contains(module)
}

fn read_facts(table: &Table) -> mlua::Result<LoadFacts> {
    Ok(LoadFacts {
        valid_files: table.get("valid_files")?,
        globals: table.get("globals")?,
        fields: table.get("fields")?,
    })
}

/// Wraps `sink` for the findings that arise while the plugin loads. The wrapper makes a syntax
/// error in one of the `needed_files` fatal, and adds each module that Lua did not find to
/// `missing_modules`.
fn create_loading_sink(
    sink: MessageSink,
    needed_files: BTreeSet<String>,
    missing_modules: Rc<RefCell<BTreeSet<String>>>,
) -> MessageSink {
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

/// Loads the plugin without linting it. The `script` is [`INSPECT`] or [`VALUES`].
pub fn inspect(script: &str, job: &PluginJob, files: &[Vec<u8>], sink: &MessageSink) {
    if let Err(e) = run(script, &PluginTexts::new(job, files), job, files, sink) {
        sink(crash_message(&e));
    }
}

/// Sets up the simulated Kong, and runs `script`, which loads the plugin.
fn run(
    script: &str,
    sources: &PluginTexts<'_>,
    job: &PluginJob,
    files: &[Vec<u8>],
    sink: &MessageSink,
) -> mlua::Result<LoadedVm> {
    let libraries =
        StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::BIT | StdLib::PACKAGE | StdLib::OS;
    let (lua, budget) = vm::new(libraries)?;
    let host = create_host(&lua, sources, job, files, sink, &budget)?;

    budget.renew(MAX_INSTRUCTIONS);
    let SimulatedKong {
        environment,
        schema_checks,
        version_module,
    } = simulate_kong(&lua, &host)?;

    // Each module of the plugin gets a new budget of instructions.
    let module_budget = Rc::clone(&budget);
    let loading = move |module: String| {
        module_budget.renew(MAX_INSTRUCTIONS);
        ChildMessage::Loading(module)
    };
    host.set("loading", create_sender(&lua, sink, loading)?)?;

    // The script catches the plugin's errors. An error that arrives here is the linter's own.
    let main = compile(&lua, script, "judge")?;
    let normalize_version: Function = version_module.get("clean")?;
    let outcome = main.call::<()>((&host, &environment, schema_checks, normalize_version));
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

/// The Lua tables that a script works with.
struct SimulatedKong {
    /// What Kong offers a plugin, and a record of what the plugin did there.
    environment: Table,
    schema_checks: Table,
    /// Parses version strings.
    version_module: Table,
}

fn simulate_kong(lua: &Lua, host: &Table) -> mlua::Result<SimulatedKong> {
    let environment: Table = compile(lua, BOOT, "boot")?.call(host)?;
    // These two modules are the stand-in's. As with `require`, each gets its name as an argument.
    let validators: LuaValue = load_builtin(lua, "validators")?.call("validators")?;
    let version_module: Table = load_builtin(lua, "version")?.call("version")?;

    let build_schema_checks = compile(lua, META, "meta")?;
    // Records that the plugin has used a stub. The stub may cause a later error, so that error is
    // only a warning.
    let stub_tracker: Table = environment.get("doubt")?;
    let schema_checks: Table = build_schema_checks.call((host, stub_tracker, validators))?;
    Ok(SimulatedKong {
        environment,
        schema_checks,
        version_module,
    })
}

fn compile(lua: &Lua, source: &str, name: &str) -> mlua::Result<Function> {
    lua.load(source)
        .set_name(format!("={name}"))
        .into_function()
}

fn finding_message(rule: Code, file: &str, line: u32, message: String) -> ChildMessage {
    const MAX_CHARS: usize = 600;

    ChildMessage::Found(RawFinding {
        line,
        ..RawFinding::new(rule, file, abbreviate(message, MAX_CHARS))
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
