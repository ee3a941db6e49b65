//! Sorts the sources of a command into plugins, each with its libraries.

use kctl_package::RockContents;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::{FetchedSources, Source, rocks};

impl FetchedSources {
    /// The first source, with all others as its libraries.
    pub fn one_plugin(&self) -> Vec<Source> {
        self.group_by_plugin(|_| false)
    }

    /// The source of each plugin. A library belongs to the plugin before it.
    pub fn each_plugin(&self) -> Result<Vec<Source>, Fault> {
        // Report an invalid --name before anything else.
        self.sources.first().map(Source::load_options).transpose()?;
        let is_plugin = |source: &Source| {
            source.published.is_some()
                || !source.choices.is_empty()
                || self
                    .find_load_error(source)
                    .is_none_or(|code| matches!(code, Code::MULTIPLE_PLUGINS | Code::NAME_UNKNOWN))
        };

        let mut plugins = Vec::new();
        for mut source in self.group_by_plugin(is_plugin) {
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

    fn group_by_plugin(&self, is_plugin: impl Fn(&Source) -> bool) -> Vec<Source> {
        let mut plugins: Vec<Source> = Vec::new();
        for source in &self.sources {
            match plugins.last_mut() {
                Some(last) if !is_plugin(source) => last.dependencies.push(source.path.clone()),
                _ => plugins.push(source.clone()),
            }
        }
        plugins
    }

    /// If the command begins with a library, as scripts for LuaRocks do, moves each plugin before
    /// the libraries that precede it. Returns whether the first source may be a plugin then.
    pub(super) fn put_plugins_first(&mut self) -> bool {
        let is_library = |source: &Source| {
            source.choices.is_empty() && self.find_load_error(source) == Some(Code::NO_PLUGIN_FOUND)
        };
        if !self.sources.first().is_some_and(is_library) {
            return !self.sources.is_empty();
        }

        let mut plugins_first = Vec::new();
        let mut libraries = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            let mut copy = source.clone();
            if index == 0 {
                // It was taken for a plugin only because it came first.
                copy.published = None;
            }
            if is_library(source) {
                libraries.push(copy);
            } else {
                plugins_first.push(copy);
                plugins_first.append(&mut libraries);
            }
        }
        if plugins_first.is_empty() {
            return false;
        }

        plugins_first.append(&mut libraries);
        self.sources = plugins_first;
        true
    }

    /// The code that says why the source is not exactly one plugin; `None` if it is one.
    fn find_load_error(&self, source: &Source) -> Option<Code> {
        let loaded = source.load(&self.options.load);

        // A library may have a `handler.lua` or `schema.lua` too, and then looks like a plugin.
        let is_among_modules = |modules: &[(String, Vec<u8>)]| match &loaded {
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
                .is_some_and(|modules| is_among_modules(&modules))
        {
            return Some(Code::NO_PLUGIN_FOUND);
        }
        loaded.err().map(|error| error.code)
    }

    /// The modules of a rock that is no plugin, neither by its name nor by the modules that
    /// LuaRocks would install.
    fn library_modules(&self, Source { path, .. }: &Source) -> Option<Vec<(String, Vec<u8>)>> {
        let info = rocks::describe(path, self.catalog.lua()).ok()?;
        if info.name.contains("kong") {
            return None;
        }
        let contents = RockContents::read(path, self.catalog.lua()).ok()?;
        contents.plugins().is_empty().then_some(contents.modules)
    }
}
