//! Sorts the sources of a command into plugins, each with its libraries.

use std::path::{Path, PathBuf};

use kctl_package::{Loaded, RockContents};
use kctl_shared::codes::Code;

use super::Fetched;
use crate::cli::SourceArgs;
use crate::fail::Outcome;
use crate::lint::SandboxEvaluator;
use crate::rocks;

/// A plugin to make of one source, for commands in which each plugin has its own options. They mean what they do in
/// [`SourceArgs`].
#[derive(Clone, Debug, Default)]
pub struct PluginChoice {
    pub name: Option<String>,
    pub instance: Option<String>,
    pub priority: Option<i32>,
    pub as_version: Option<String>,
}

impl Fetched {
    /// The arguments of each plugin. A library belongs to the plugin before it.
    pub fn each_plugin(&self) -> Outcome<Vec<SourceArgs>> {
        super::options(&self.source)?;
        let one = |reference| SourceArgs { reference, dependencies: Vec::new(), ..self.source.clone() };
        let mut plugins = vec![one(self.source.reference.clone())];
        for path in &self.source.dependencies {
            let is_plugin = self.source.published.contains_key(path)
                || self.choices.contains_key(path)
                || self
                    .refusal(path)
                    .is_none_or(|code| matches!(code, Code::MULTIPLE_PLUGINS | Code::NAME_UNKNOWN));
            match plugins.last_mut() {
                Some(last) if !is_plugin => last.dependencies.push(path.clone()),
                _ => plugins.push(one(path.clone())),
            }
        }

        let chosen = |plugin: SourceArgs| match self.choices.get(&plugin.reference) {
            None => vec![plugin],
            Some(choices) => {
                let with = |PluginChoice { name, instance, priority, as_version }| SourceArgs {
                    name,
                    instance,
                    priority,
                    as_version,
                    ..plugin.clone()
                };
                choices.iter().cloned().map(with).collect()
            }
        };
        Ok(plugins.into_iter().flat_map(chosen).collect())
    }

    /// If the command begins with a library, as scripts for LuaRocks do, moves each plugin before the libraries that precede it.
    /// Returns whether the first source may be a plugin then.
    pub(super) fn put_plugins_first(&mut self) -> bool {
        let is_library = |path: &PathBuf| {
            !self.choices.contains_key(path) && self.refusal(path) == Some(Code::NO_PLUGIN_FOUND)
        };
        if self.is_empty() || !is_library(&self.source.reference) {
            return !self.is_empty();
        }

        let all = std::iter::once(&self.source.reference).chain(&self.source.dependencies);
        let mut sources: Vec<(PathBuf, bool)> = all.map(|path| (path.clone(), is_library(path))).collect();
        for run in sources.split_inclusive_mut(|(_, is_library)| !is_library) {
            if run.last().is_some_and(|(_, is_library)| !is_library) {
                run.rotate_right(1);
            }
        }
        if sources[0].1 {
            return false;
        }

        self.source.published.remove(&self.source.reference);
        self.source.reference = sources.remove(0).0;
        self.source.dependencies = sources.into_iter().map(|(path, _)| path).collect();
        true
    }

    /// Why the source is not exactly one plugin.
    fn refusal(&self, path: &Path) -> Option<Code> {
        let source =
            SourceArgs { reference: path.into(), name: None, as_version: None, ..self.source.clone() };
        let options = super::options(&source).ok()?;
        let loaded = super::load(&source, &options).and_then(Loaded::one);

        // A library may have a `handler.lua` or `schema.lua` too.
        let is_listed = |modules: &[(String, Vec<u8>)]| match &loaded {
            Ok(loaded) => {
                loaded.package.files.iter().any(|file| modules.iter().any(|(_, bytes)| *bytes == file.bytes))
            }
            Err(error) => error.code == Code::NAME_UNKNOWN,
        };
        if !source.ignore_rockspec && library_modules(path).is_some_and(|modules| is_listed(&modules)) {
            return Some(Code::NO_PLUGIN_FOUND);
        }
        loaded.err().map(|error| error.code)
    }
}

/// The modules of a rock that is no plugin, neither by its name nor by the modules that LuaRocks would install.
fn library_modules(path: &Path) -> Option<Vec<(String, Vec<u8>)>> {
    rocks::describe(path).ok().filter(|info| !info.name.contains("kong"))?;
    let contents = RockContents::read(path, &SandboxEvaluator).ok()?;
    contents.plugins().is_empty().then_some(contents.modules)
}
