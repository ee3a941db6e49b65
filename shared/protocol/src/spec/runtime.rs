//! What runs a release, and on which processors. Both follow from the release's files, so nothing
//! else stores them.

use serde::{Deserialize, Serialize};

use crate::digest::FileEntry;
use crate::name::PluginName;
use crate::version::kong_major_minor;
use crate::word_enum;

/// The file of a release in Go that tells Kong the plugin's name, version and schema.
pub const DUMP_FILE: &str = "kctl-dump.json";
/// The optional file of a release in Go with its server's arguments, priority and data files.
pub const SERVER_FILE: &str = "kctl-server.toml";

word_enum! {
    /// What runs a release. It decides the release's files, its settings in kong.conf, and how
    /// the agent verifies that Kong runs it.
    #[derive(Default, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    pub enum Runtime {
        /// Kong's workers load its modules.
        #[default]
        Lua = "lua",
        /// A plugin server beside Kong, built with go-pdk.
        Go = "go",
    }
}

impl Runtime {
    /// The runtime of a release with files of these paths.
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a String>) -> Self {
        if paths.into_iter().any(|path| path == DUMP_FILE) {
            Self::Go
        } else {
            Self::Lua
        }
    }

    pub fn is_lua(&self) -> bool {
        *self == Self::Lua
    }

    /// Whether this version of Kong skips the plugin while its server is down, and still serves the
    /// requests. Kong before 3.8 does so.
    pub fn is_skipped_when_down(self, kong: &str) -> bool {
        self == Self::Go && kong_major_minor(kong).is_some_and(|version| version < (3, 8))
    }
}

word_enum! {
    /// A processor that Kong runs on, by its name in Go.
    #[derive(PartialOrd, Ord)]
    pub enum Architecture {
        Amd64 = "amd64",
        Arm64 = "arm64",
    }
}

impl Architecture {
    /// The name of this machine's processor, which may be none of the known ones.
    pub fn native_name() -> &'static str {
        match std::env::consts::ARCH {
            "x86_64" => Self::Amd64.as_str(),
            "aarch64" => Self::Arm64.as_str(),
            other => other,
        }
    }

    pub fn native() -> Option<Self> {
        Self::parse(Self::native_name())
    }

    /// The path of its executable in a release. go-pdk takes the plugin's name from that of the
    /// file.
    pub fn executable(self, plugin: &PluginName) -> String {
        Self::executable_for(self.as_str(), plugin)
    }

    /// The same by the name of an architecture.
    pub fn executable_for(name: &str, plugin: &PluginName) -> String {
        format!("linux-{name}/{plugin}")
    }

    /// The architecture whose executable has this path in a release.
    pub fn of_executable(plugin: &PluginName, path: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|architecture| architecture.executable(plugin) == path)
    }

    /// The architectures that a release has an executable for; none for a release in Lua.
    pub fn all_in<'a>(
        plugin: &PluginName,
        files: impl IntoIterator<Item = &'a FileEntry>,
    ) -> Vec<Self> {
        let paths: Vec<&String> = files.into_iter().map(|file| &file.path).collect();
        if Runtime::of(paths.iter().copied()) != Runtime::Go {
            return Vec::new();
        }
        paths
            .into_iter()
            .filter_map(|path| Self::of_executable(plugin, path))
            .collect()
    }

    /// The command that builds the plugin in the working directory for the architecture `name`.
    pub fn build_command(name: &str, output: &str) -> String {
        format!("CGO_ENABLED=0 GOOS=linux GOARCH={name} go build -o {output}")
    }
}
