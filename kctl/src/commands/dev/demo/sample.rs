//! The two releases of the demo's plugin.

use std::path::Path;
use std::{fs, io};

pub(super) const PLUGIN: &str = "hello-kctl";
/// The response header that the plugin sets by default.
pub(super) const GREETING_HEADER: &str = "x-hello";

const SCHEMA: &str =
    include_str!("../../../../../sandbox/sample/kong/plugins/hello-kctl/schema.lua");

pub(super) const GOOD: Release = Release {
    version: "1.0.0",
    directory: "sample",
    handler: include_str!("../../../../../sandbox/sample/kong/plugins/hello-kctl/handler.lua"),
};

/// Throws for every request of the demo's clients.
pub(super) const FAULTY: Release = Release {
    version: "1.1.0",
    directory: "sample-1.1",
    handler: include_str!("faulty_handler.lua"),
};

pub(super) struct Release {
    pub version: &'static str,
    directory: &'static str,
    handler: &'static str,
}

impl Release {
    /// Writes the sources, and returns their path relative to `parent`.
    pub fn write_into(&self, parent: &Path) -> io::Result<String> {
        let root = parent.join(self.directory);
        let modules = root.join("kong/plugins").join(PLUGIN);
        fs::create_dir_all(&modules)?;
        fs::write(modules.join("handler.lua"), self.handler)?;
        fs::write(modules.join("schema.lua"), SCHEMA)?;
        Ok(format!("./{}", self.directory))
    }
}
