//! Sorts the sources of a command into plugins, each with its libraries.

use kctl_package::RockContents;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::{Fetched, Source, rocks};

impl Fetched {
    /// The first source, with all others as its libraries.
    pub fn one_plugin(&self) -> Vec<Source> {
        self.grouped(|_| false)
    }

    /// The source of each plugin. A library belongs to the plugin before it.
    pub fn each_plugin(&self) -> Result<Vec<Source>, Fault> {
        self.sources.first().map(Source::load_options).transpose()?;
        let is_plugin = |source: &Source| {
            source.published.is_some()
                || !source.choices.is_empty()
                || self
                    .refusal(source)
                    .is_none_or(|code| matches!(code, Code::MULTIPLE_PLUGINS | Code::NAME_UNKNOWN))
        };

        let mut plugins = Vec::new();
        for mut source in self.grouped(is_plugin) {
            if source.choices.is_empty() {
                plugins.push(source.clone());
            }
            for choice in std::mem::take(&mut source.choices) {
                source.options.choice = choice;
                plugins.push(source.clone());
            }
        }
        Ok(plugins)
    }

    fn grouped(&self, is_plugin: impl Fn(&Source) -> bool) -> Vec<Source> {
        let mut plugins: Vec<Source> = Vec::new();
        for source in &self.sources {
            match plugins.last_mut() {
                Some(last) if !is_plugin(source) => last.dependencies.push(source.path.clone()),
                _ => plugins.push(source.clone()),
            }
        }
        plugins
    }

    /// If the command begins with a library, as scripts for LuaRocks do, moves each plugin before the libraries that precede it.
    /// Returns whether the first source may be a plugin then.
    pub(super) fn put_plugins_first(&mut self) -> bool {
        let is_library = |source: &Source| {
            source.choices.is_empty() && self.refusal(source) == Some(Code::NO_PLUGIN_FOUND)
        };
        if !self.sources.first().is_some_and(is_library) {
            return !self.sources.is_empty();
        }

        let mut sources: Vec<(Source, bool)> = self
            .sources
            .iter()
            .map(|source| (source.clone(), is_library(source)))
            .collect();
        sources[0].0.published = None;
        for run in sources.split_inclusive_mut(|(_, is_library)| !is_library) {
            if run.last().is_some_and(|(_, is_library)| !is_library) {
                run.rotate_right(1);
            }
        }
        if sources[0].1 {
            return false;
        }

        self.sources = sources.into_iter().map(|(source, _)| source).collect();
        true
    }

    /// Why the source is not exactly one plugin.
    fn refusal(&self, source: &Source) -> Option<Code> {
        let loaded = source.load(&self.options.load);

        // A library may have a `handler.lua` or `schema.lua` too.
        let is_listed = |modules: &[(String, Vec<u8>)]| match &loaded {
            Ok(loaded) => loaded
                .package
                .files
                .iter()
                .any(|file| modules.iter().any(|(_, bytes)| *bytes == file.bytes)),
            Err(error) => error.code == Code::NAME_UNKNOWN,
        };
        if !self.options.load.ignore_rockspec
            && self
                .library_modules(source)
                .is_some_and(|modules| is_listed(&modules))
        {
            return Some(Code::NO_PLUGIN_FOUND);
        }
        loaded.err().map(|error| error.code)
    }

    /// The modules of a rock that is no plugin, neither by its name nor by the modules that LuaRocks would install.
    fn library_modules(&self, Source { path, .. }: &Source) -> Option<Vec<(String, Vec<u8>)>> {
        rocks::describe(path, self.catalog.lua())
            .ok()
            .filter(|info| !info.name.contains("kong"))?;
        let contents = RockContents::read(path, self.catalog.lua()).ok()?;
        contents.plugins().is_empty().then_some(contents.modules)
    }
}
