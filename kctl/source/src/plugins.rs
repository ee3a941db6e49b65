//! Sorts the sources of a command into plugins, each with its libraries.
//!
//! A command line does not say which of its sources are plugins, so kctl tries to pack each one.
//! A source without a plugin is a *library*, and is packed with the plugin before it:
//! `plugin-a lib-1 plugin-b lib-2` gives two releases.

use std::collections::BTreeSet;

use kctl_package::{LoadedPackage, RockContents};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::{FetchedSources, PluginChoice, Source, rocks};

impl FetchedSources {
    /// The first source, with all others as its libraries.
    pub fn one_plugin(&self) -> Vec<Source> {
        let is_further_plugin = |_: &Source| false;
        self.group_by_plugin(is_further_plugin)
    }

    /// The source of each plugin. A library belongs to the plugin before it.
    pub fn each_plugin(&self) -> Result<Vec<Source>, Fault> {
        // Report an invalid --name before anything else.
        if let Some(first) = self.sources.first() {
            first.load_options()?;
        }

        let mut plugins = Vec::new();
        for source in self.group_by_plugin(|source| self.contains_plugin(source)) {
            plugins.extend(split_by_choice(choose_all_if_wanted(source)));
        }
        Ok(plugins)
    }

    /// Joins sources that have executables of the same plugins, such as an archive for
    /// each architecture.
    pub(super) fn join_go_builds(&mut self) {
        let mut joined: Vec<(BTreeSet<String>, Source)> = Vec::new();
        for source in std::mem::take(&mut self.sources) {
            // With choices, the caller has said which plugin each source is.
            let plugins = if source.choices.is_empty() {
                source.list_go_plugins()
            } else {
                BTreeSet::new()
            };
            match joined.iter_mut().find(|(others, _)| *others == plugins) {
                Some((_, first)) if !plugins.is_empty() => first.other_builds.push(source.path),
                _ => joined.push((plugins, source)),
            }
        }
        self.sources = joined.into_iter().map(|(_, source)| source).collect();
    }

    fn contains_plugin(&self, source: &Source) -> bool {
        let was_added_as_plugin = source.published.is_some() || !source.choices.is_empty();
        if was_added_as_plugin {
            return true;
        }
        match self.find_packing_error(source) {
            None => true,
            // With these errors, the source has a plugin, and packing will say what it lacks.
            Some(code) => matches!(
                code,
                Code::MULTIPLE_PLUGINS
                    | Code::NAME_UNKNOWN
                    | Code::PLUGIN_BUNDLED
                    | Code::ARCHITECTURE_MISSING
            ),
        }
    }

    /// Returns the plugins, each with the libraries after it. The first source is always one.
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

    /// Scripts for LuaRocks name libraries before their plugin. If the command begins with a
    /// library, this turns `lib-1 plugin-a lib-2 plugin-b` into `plugin-a lib-1 plugin-b lib-2`.
    /// Returns `false` if no source can be a plugin.
    pub(super) fn put_plugins_first(&mut self) -> bool {
        let is_library = |source: &Source| {
            source.choices.is_empty()
                && self.find_packing_error(source) == Some(Code::NO_PLUGIN_FOUND)
        };
        let Some(first) = self.sources.first() else {
            return false;
        };
        if !is_library(first) {
            return true;
        }

        let mut plugins_first = Vec::new();
        let mut libraries = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            let mut copy = source.clone();
            if index == 0 {
                // `published` marks a rock as a plugin. This library can have that mark only
                // because it was the first source.
                copy.published = None;
            }
            if is_library(source) {
                libraries.push(copy);
            } else {
                plugins_first.push(copy);
                plugins_first.append(&mut libraries);
            }
        }
        let has_only_libraries = plugins_first.is_empty();
        if has_only_libraries {
            return false;
        }

        plugins_first.append(&mut libraries);
        self.sources = plugins_first;
        true
    }

    /// The code that says why the source is not exactly one plugin; `None` if it is one.
    fn find_packing_error(&self, source: &Source) -> Option<Code> {
        let loaded = source.load(&self.options.load);
        if self.is_library_mistaken_for_plugin(source, &loaded) {
            return Some(Code::NO_PLUGIN_FOUND);
        }
        loaded.err().map(|error| error.code)
    }

    /// A library may have a module `handler.lua` or `schema.lua` too, and then looks like a plugin.
    /// `loaded` is the result of packing the source as a plugin.
    fn is_library_mistaken_for_plugin(
        &self,
        source: &Source,
        loaded: &Result<LoadedPackage, Fault>,
    ) -> bool {
        if self.options.load.ignore_rockspec {
            return false;
        }
        let Some(modules) = self.library_modules(source) else {
            return false;
        };
        let plugin_files = match loaded {
            Ok(loaded) => &loaded.package.files,
            // With `NAME_UNKNOWN`, packing has found the files of a plugin, but no name for it.
            Err(error) => return error.code == Code::NAME_UNKNOWN,
        };
        // The supposed plugin is only a part of the library if they share a file.
        plugin_files
            .iter()
            .any(|file| modules.iter().any(|(_, bytes)| *bytes == file.bytes))
    }

    /// The path and content of each module of a library. `None` if the rock may be a plugin: it has
    /// "kong" in its name, or LuaRocks would install a plugin from it.
    fn library_modules(&self, Source { path, .. }: &Source) -> Option<Vec<(String, Vec<u8>)>> {
        let info = rocks::describe(path, self.catalog.lua()).ok()?;
        if info.name.contains("kong") {
            return None;
        }
        let contents = RockContents::read(path, self.catalog.lua()).ok()?;
        contents.plugins().is_empty().then_some(contents.modules)
    }
}

/// Chooses each plugin of a source that has several, if the command takes them all.
fn choose_all_if_wanted(mut source: Source) -> Source {
    let options = &source.options;
    if !options.takes_all_plugins || options.choice.name.is_some() {
        return source;
    }
    // Packing reports an error.
    let names = source.list_plugins(&options.load).unwrap_or_default();
    if names.len() > 1 {
        source.choices = names
            .into_iter()
            .map(|name| PluginChoice {
                name: Some(name),
                ..PluginChoice::default()
            })
            .collect();
    }
    source
}

/// Returns a copy of the source for each of its *choices*, which each name one plugin to pack from
/// it. A source without choices stays as it is, with the command's own options.
fn split_by_choice(source: Source) -> Vec<Source> {
    if source.choices.is_empty() {
        return vec![source];
    }
    let mut copies = Vec::new();
    for choice in &source.choices {
        let mut copy = source.clone();
        copy.choices.clear();
        copy.options.choice = choice.clone();
        copies.push(copy);
    }
    copies
}
