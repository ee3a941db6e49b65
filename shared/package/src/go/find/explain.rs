//! Explains why a source has no executable of a plugin in Go, and how to build one.

use std::fs;
use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Architecture;

use crate::error::quote_name;
use crate::format::ExecutableFormat;
use crate::go::file_name::stem;
use crate::go::source::GoFiles;

/// How to rebuild a plugin that was made for an older Kong or go-pdk.
pub(super) const REBUILD_HINT: &str = "build it as an executable with go-pdk 0.7 or later, \
    whose main calls server.StartServer: go get github.com/Kong/go-pdk@latest";

impl GoFiles {
    /// Returns `None` if nothing in the source at `path` suggests a plugin in Go.
    pub(super) fn explain_missing_executable(&self, path: &Path) -> Option<Fault> {
        self.explain_shared_object()
            .or_else(|| self.explain_build_for_other_system())
            .or_else(|| self.explain_unbuilt_sources(path))
    }

    /// `shared_object` is the path of a plugin that was built with `-buildmode=plugin`.
    pub(super) fn explain_shared_object(&self) -> Option<Fault> {
        let message = format!(
            "{} is a plugin in Go in the form of Kong 2.0, a shared object for go-pluginserver",
            quote_name(self.shared_object.as_ref()?)
        );
        Some(Fault::new(Code::NO_PLUGIN_FOUND, message).hint(REBUILD_HINT))
    }

    fn explain_build_for_other_system(&self) -> Option<Fault> {
        for (file, bytes) in &self.files {
            if let Some(ExecutableFormat::Other(system)) = ExecutableFormat::of(bytes) {
                let message = format!("{} is built for {system}", quote_name(file));
                let hint = build_hint(stem(file));
                return Some(Fault::new(Code::ARCHITECTURE_MISSING, message).hint(hint));
            }
        }
        None
    }

    fn explain_unbuilt_sources(&self, path: &Path) -> Option<Fault> {
        if !self.has_go_sources() && !is_go_file(path) {
            return None;
        }
        let real_path = fs::canonicalize(path).ok()?;
        let source_dir = if is_go_file(&real_path) {
            real_path.parent()?
        } else {
            &real_path
        };
        let name = source_dir.file_name().unwrap_or_default().to_string_lossy();
        let message =
            "it has Go sources, but no executable that is built with go-pdk; kctl compiles nothing";
        Some(
            Fault::new(Code::NO_PLUGIN_FOUND, message).hint(build_hint(crate::naming::stem(&name))),
        )
    }
}

fn is_go_file(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "go")
}

fn build_hint(name: &str) -> String {
    let name = PluginName::parse(name).map_or("NAME".to_owned(), |name| name.to_string());
    let command = Architecture::build_command(Architecture::native_name(), &name);
    format!(
        "in the directory of its main package, run: {command} . \
         && kctl plugin install ./{name} --all-nodes"
    )
}
