//! The user's choices for packing a plugin.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use crate::KnownKong;
use crate::error::{packing_error, parse_plugin_name};
use crate::version::is_version;

/// How to load a package.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// Chooses among several plugins; names a plugin that has no name of its own.
    pub name: Option<PluginName>,
    /// Overrides what the code and the rock say.
    pub version: Option<String>,
    /// Pack compiled libraries (`.so`) instead of rejecting them.
    pub allow_native: bool,
    /// Ignore rockspecs and take the files that are there.
    pub ignore_rockspec: bool,
    /// Also pack modules that have the name of one of Kong's own, and so replace it.
    pub allow_shadow: bool,
    /// The caller will rename the plugin, so it may have the name of a bundled one.
    pub will_rename: bool,
    /// Replace the arguments in the `kctl-server.toml` of a plugin in Go.
    pub server_args: Option<Vec<String>>,
    /// The Kongs that will load the plugin; empty if they are unknown.
    pub kongs: Vec<KnownKong>,
}

impl LoadOptions {
    /// Checks the syntax of the given version.
    ///
    /// # Errors
    /// `VERSION_INVALID`.
    pub fn check(&self) -> Result<(), Fault> {
        match self.version.as_ref().filter(|version| !is_version(version)) {
            None => Ok(()),
            Some(version) => Err(packing_error(
                Code::VERSION_INVALID,
                format!("{version:?} is not a valid version"),
            )),
        }
    }

    /// Parses the name that the sources give their plugin. With `will_rename`, it may be that of a
    /// plugin that comes with Kong, which only `parse_original` accepts.
    ///
    /// # Errors
    /// Those of [`parse_plugin_name`].
    pub fn parse_name(&self, name: &str) -> Result<PluginName, Fault> {
        match PluginName::parse_original(name) {
            Ok(original) if self.will_rename => Ok(original),
            _ => parse_plugin_name(name),
        }
    }
}
