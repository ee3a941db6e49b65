//! The two ways in which the simulated Kong loads its plugins: nginx's init phase, and the command
//! `kong config parse`.
//!
//! kctl parses Kong's errors, so tracebacks must look like those of a real Kong. That is why the
//! embedded Lua files run under the names and line numbers of Kong's own code. Each entry point is
//! wrapped in Lua code that catches an error and returns its message, or `nil` after a success.

use mlua::Function;

use super::{Engine, sources};

/// Runs a Lua chunk in a coroutine, and returns its error with a traceback. The `gsub` removes this
/// wrapper's own frames, which the traceback of a real nginx would not have.
const RUN_WITH_TRACEBACK: &str = r#"
local main = ...
local failure
local co = coroutine.create(function()
  local ok = xpcall(main, function(err) failure = debug.traceback(tostring(err), 2) end)
end)
coroutine.resume(co)
return failure and (failure:gsub("\n\t%[C%]: in function 'xpcall'\n\tguard:%d+: in function <guard:%d+>", ""))
"#;

/// Runs `kong config parse` through the same Lua frames as Kong's command line: an nginx worker
/// calls the inline script of OpenResty's `resty` tool, which calls the command. Returns the error
/// without its leading `FILE:LINE:`.
const CONFIG_PARSE: &str = "\
local load_source, worker = ...
local failure
local function on_error(err)
  failure = tostring(err):match('^.-:.-: (.*)$') or tostring(err)
end
local run_command = load_source('cmd_init')()
local inline_script = load_source('command_line')(run_command, on_error)
local co = coroutine.create(worker(inline_script))
local ok, err = coroutine.resume(co)
if not ok and not failure then failure = tostring(err) end
return failure";

/// The message of the error that a wrapper has caught, if there was one.
type CaughtError = Option<String>;

impl Engine {
    /// Runs Kong's init phase. The error is the text that nginx prints after `init_by_lua error: `.
    pub fn init_by_lua(&self) -> Result<(), String> {
        flatten_failure(self.call_init_wrapper())
    }

    fn call_init_wrapper(&self) -> mlua::Result<CaughtError> {
        // Tracebacks name the line of `init_by_lua_block` in nginx-kong.conf. The prometheus plugin
        // adds a shared dictionary, which moves the block down by a line.
        let has_prometheus = self.host.conf.has_plugin("prometheus");
        let line = if has_prometheus { 44 } else { 43 };
        let (_, text) = sources::find("init_by_lua").unwrap_or_default();
        let main = self.compile(&format!("=init_by_lua(nginx-kong.conf:{line})"), &text)?;

        // The wrapper recognises its own frames by the name `guard`.
        let wrapper = self.compile("=guard", RUN_WITH_TRACEBACK)?;
        wrapper.call(main)
    }

    /// Runs `kong config parse`; the error is what the command prints after `Error: `.
    pub fn config_parse(&self) -> Result<(), String> {
        flatten_failure(self.call_config_parse_wrapper())
    }

    fn call_config_parse_wrapper(&self) -> mlua::Result<CaughtError> {
        let wrapper = self.lua.load(CONFIG_PARSE).into_function()?;

        // The name is `=init_worker_by_lua(nginx.conf:NNN)`, where `NNN` stands for the line.
        let (chunk_name, text) = sources::find("cmd_worker").unwrap_or_default();
        // The real command generates another nginx.conf without a database, which moves the line.
        let has_database = self.host.conf.has_database();
        let line = if has_database { "154" } else { "158" };
        let worker = self.compile(&chunk_name.replace("NNN", line), &text)?;
        wrapper.call((&self.load_source, worker))
    }

    /// Compiles Lua code under the name that tracebacks show for it.
    fn compile(&self, chunk_name: &str, text: &str) -> mlua::Result<Function> {
        self.lua.load(text).set_name(chunk_name).into_function()
    }
}

/// Treats an error that a wrapper has caught like an error of the VM.
fn flatten_failure(result: mlua::Result<CaughtError>) -> Result<(), String> {
    match result {
        Ok(None) => Ok(()),
        Ok(Some(message)) => Err(message),
        Err(error) => Err(error.to_string()),
    }
}
