//! Builds the source of the observer, the Lua module that records each call of a plugin inside a
//! rehearsal's Kong. The source is one text with all its Lua files and its settings.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::fd::RawFd;
use std::path::Path;

use kctl_protocol::name::PluginName;

const MAIN: &str = include_str!("../observer.lua");
/// Lua loads each of them with `require "kctl.NAME"`.
const PARTS: [(&str, &str); 26] = [
    ("bytecode", include_str!("bytecode.lua")),
    ("cache", include_str!("cache.lua")),
    ("calls", include_str!("calls.lua")),
    ("clock", include_str!("clock.lua")),
    ("connection", include_str!("connection.lua")),
    ("context", include_str!("context.lua")),
    ("control", include_str!("control.lua")),
    ("database", include_str!("database.lua")),
    ("dictionaries", include_str!("dictionaries.lua")),
    ("environment", include_str!("environment.lua")),
    ("files", include_str!("files.lua")),
    ("handlers", include_str!("handlers.lua")),
    ("json", include_str!("json.lua")),
    ("lines", include_str!("lines.lua")),
    ("loading", include_str!("loading.lua")),
    ("outputs", include_str!("outputs.lua")),
    ("records", include_str!("records.lua")),
    ("request", include_str!("request.lua")),
    ("response", include_str!("response.lua")),
    ("schemas", include_str!("schemas.lua")),
    ("services", include_str!("services.lua")),
    ("settings", include_str!("settings.lua")),
    ("sources", include_str!("sources.lua")),
    ("spy", include_str!("spy.lua")),
    ("startup", include_str!("startup.lua")),
    ("timers", include_str!("timers.lua")),
];

/// The table `SETUP`, which all Lua files of the observer see.
pub struct ObserverSetup<'a> {
    /// The Landlock rules with which Kong gives up its access to the node's files. `None` if Kong
    /// runs without a sandbox.
    pub ruleset: Option<RawFd>,
    /// The scratch directory.
    pub directory: &'a Path,
    /// The prefix of the node's Kong.
    pub node_prefix: &'a Path,
    /// The working directory of the node's Kong.
    pub node_directory: &'a Path,
    /// A file that exists once the agent reloads this Kong.
    pub reload_mark: &'a Path,
    /// A file that grows whenever Kong is denied the network.
    pub refusals: &'a Path,
    /// The socket that stands for every upstream.
    pub upstream: &'a Path,
    /// The socket that stands for every service that a plugin calls.
    pub service: &'a Path,
    /// A directory in which Kong's workers may write.
    pub temporary: &'a Path,
    /// The tested plugins, each with the names of its Lua modules if they are known.
    pub tested: &'a BTreeMap<PluginName, BTreeSet<String>>,
    /// The tested plugins whose sources and lines are recorded too.
    pub measured: &'a BTreeSet<String>,
    /// The environment variables that only the node's Kong has.
    pub withheld_variables: &'a BTreeSet<String>,
}

impl ObserverSetup<'_> {
    /// The text of the Lua module.
    pub fn render(&self) -> String {
        let parts = PARTS.map(|(name, text)| {
            format!("package.preload['kctl.{name}'] = function()\n{text}end\n")
        });
        let setup = self.render_setup();
        format!("local SETUP = {setup}\n{}{MAIN}", parts.concat())
    }

    fn render_setup(&self) -> String {
        let ruleset = self
            .ruleset
            .map_or("nil".into(), |ruleset| ruleset.to_string());
        let tested = self
            .tested
            .iter()
            .map(|(plugin, modules)| (plugin.as_str(), render_set(modules)));
        render_table([
            ("ruleset", ruleset),
            ("directory", quote(self.directory)),
            ("node_prefix", quote(self.node_prefix)),
            ("node_directory", quote(self.node_directory)),
            ("reload_mark", quote(self.reload_mark)),
            ("refusals", quote(self.refusals)),
            ("upstream", quote(self.upstream)),
            ("service", quote(self.service)),
            ("temporary", quote(self.temporary)),
            ("tested", render_table(tested)),
            ("measured", render_set(self.measured)),
            ("withheld_variables", render_set(self.withheld_variables)),
        ])
    }
}

fn render_set(names: &BTreeSet<String>) -> String {
    render_table(names.iter().map(|name| (name.as_str(), "true".to_owned())))
}

fn render_table<'a>(fields: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let fields = fields
        .into_iter()
        .map(|(key, value)| format!("[{}] = {value}", quote(key)));
    format!("{{ {} }}", Vec::from_iter(fields).join(", "))
}

/// Rust's ASCII escapes are valid in a Lua string too.
fn quote(text: impl AsRef<OsStr>) -> String {
    format!("'{}'", text.as_ref().as_encoded_bytes().escape_ascii())
}
