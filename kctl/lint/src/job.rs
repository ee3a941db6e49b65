//! The protocol between kctl and its child process that runs untrusted Lua: one [`Job`] goes in,
//! and a [`ChildMessage`] comes out on each line.

use kctl_package::lua::Require;
use kctl_package::{KnownKong, RockspecGlobals};
use kctl_protocol::codes::Code;
use serde::{Deserialize, Serialize};

use super::target::KongTarget;

/// The first line on the child's standard input; the bytes of all files follow, in order.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Job {
    /// Lints the plugin.
    Plugin(PluginJob),
    /// Loads handler and schema, and describes them.
    Inspect(PluginJob),
    /// Loads the schema, and validates configurations with it.
    Validate(PluginJob),
    /// Runs the rockspec with this file name.
    Rockspec(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PluginJob {
    pub plugin: String,
    pub kong: KongTarget,
    /// The modules and bundled plugins of that Kong.
    #[serde(rename = "known")]
    pub kong_contents: KnownKong,
    pub files: Vec<FileHeader>,
    /// Modules in the user's sources that were not packed into the release: (module, file).
    #[serde(rename = "beside")]
    pub unpacked_modules: Vec<(String, String)>,
    /// Shared dictionaries that the plugin asks nginx to create, in its kctl.toml.
    pub dicts: Vec<String>,
    /// For [`Job::Validate`]: the JSON of each plugin entity.
    pub configs: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileHeader {
    /// The path in the release, such as `kong/plugins/x/handler.lua`.
    #[serde(rename = "key")]
    pub path: String,
    /// The path in the user's sources, which messages show.
    #[serde(rename = "chunk")]
    pub users_path: String,
    pub size: usize,
}

/// One line on the child's standard output.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChildMessage {
    /// The module that is loaded next. If the child dies, this module is the cause. An empty
    /// name says that no module is being loaded.
    Loading(String),
    Found(RawFinding),
    /// A module from outside the release, without which loading fails.
    Needs(String),
    /// The priority of the handler.
    Priority(Option<f64>),
    /// The result of [`Job::Inspect`] or [`Job::Validate`], as JSON.
    Inspected(String),
    /// The values of a rockspec, or the code and message of its error.
    Rockspec(Result<RockspecGlobals, (Code, String)>),
    /// The checks of loading are complete. Only the search for likely typos follows. It
    /// runs none of the plugin's code, so if the child dies now, the plugin is not the cause.
    Judged,
    /// The last line of a complete output.
    Done,
}

/// A finding as the checks report it, before the user's options change its severity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawFinding {
    pub rule: Code,
    /// A file's [`FileHeader::path`] or [`FileHeader::users_path`]; empty for the whole plugin.
    pub file: String,
    /// From 1; 0 if unknown.
    pub line: u32,
    pub message: String,
    /// The required module, if the scan of the sources made the finding for a `require`.
    pub module: Option<String>,
}

impl RawFinding {
    /// A finding without a line.
    pub fn new(rule: Code, file: &str, message: String) -> Self {
        Self {
            rule,
            file: file.to_owned(),
            line: 0,
            message,
            module: None,
        }
    }

    /// A finding of the scan of the sources.
    pub fn at_line(rule: Code, file: &str, line: usize, message: String) -> Self {
        Self {
            line: u32::try_from(line).unwrap_or(0),
            ..Self::new(rule, file, message)
        }
    }

    pub fn of_require(rule: Code, file: &str, require: &Require, message: String) -> Self {
        Self {
            module: require.module.clone(),
            ..Self::at_line(rule, file, require.line, message)
        }
    }
}
