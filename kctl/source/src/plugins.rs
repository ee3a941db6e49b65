//! Sorts the sources of a command into plugins, each with its libraries.
//!
//! A command line does not say which of its sources are plugins, so kctl tries to pack each one. A
//! source without a plugin is packed with the plugin before it: `plugin-a lib-1 plugin-b lib-2`
//! gives two releases.
//!
//! One source may contain several plugins. Its `choices` name those that the caller wants, if it
//! knows them.

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::{LoadedPackage, RockContents};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::{FetchedSources, PluginChoice, PluginSource, rocks};

/// What an attempt to pack a source shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    /// One or more plugins, even if packing needs more options for them.
    Plugin,
    Library,
    /// Packing fails for another reason, and will report that later.
    Unknown,
}

impl FetchedSources {
    /// The first source, with all others as its libraries.
    pub fn one_plugin(&self) -> Vec<PluginSource> {
        let is_further_plugin = |_: &PluginSource| false;
        self.group_by_plugin(is_further_plugin)
    }

    /// The source of each plugin. A library belongs to the plugin before it.
    pub fn each_plugin(&self) -> Result<Vec<PluginSource>, Fault> {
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

    /// Joins sources that have Go executables of the same plugins, such as an archive for each
    /// architecture.
    pub(super) fn join_go_builds(&mut self) {
        let mut joined: Vec<PluginSource> = Vec::new();
        let mut index_by_plugins: BTreeMap<BTreeSet<String>, usize> = BTreeMap::new();
        for source in std::mem::take(&mut self.sources) {
            let Some(plugins) = list_joinable_plugins(&source) else {
                joined.push(source);
                continue;
            };
            if let Some(&first_build) = index_by_plugins.get(&plugins) {
                joined[first_build].other_builds.push(source.path);
            } else {
                index_by_plugins.insert(plugins, joined.len());
                joined.push(source);
            }
        }
        self.sources = joined;
    }

    fn contains_plugin(&self, source: &PluginSource) -> bool {
        source.is_plugin_rock() || source.has_choices() || self.inspect(source) == Content::Plugin
    }

    /// This is not the opposite of [`Self::contains_plugin`]. A source that fails to pack may be
    /// neither. And `is_plugin_rock` does not count here, because fetching sets it for the first
    /// source without looking at its content.
    fn is_library(&self, source: &PluginSource) -> bool {
        !source.has_choices() && self.inspect(source) == Content::Library
    }

    /// Returns the plugins, each with the libraries after it. The first source is always one.
    fn group_by_plugin(&self, is_plugin: impl Fn(&PluginSource) -> bool) -> Vec<PluginSource> {
        let mut plugins: Vec<PluginSource> = Vec::new();
        for source in &self.sources {
            match plugins.last_mut() {
                Some(last) if !is_plugin(source) => last.library_paths.push(source.path.clone()),
                _ => plugins.push(source.clone()),
            }
        }
        plugins
    }

    /// Scripts for LuaRocks name libraries before their plugin. If the command begins with a
    /// library, this turns `lib-1 plugin-a lib-2 plugin-b` into `plugin-a lib-1 plugin-b lib-2`.
    /// Returns whether there is any plugin.
    pub(super) fn put_plugins_first(&mut self) -> bool {
        let mut sources = self.sources.iter();
        let first_plugin = sources.position(|source| !self.is_library(source));
        if first_plugin.is_some_and(|position| position > 0) {
            self.move_libraries_behind_plugins();
        }
        first_plugin.is_some()
    }

    fn move_libraries_behind_plugins(&mut self) {
        let mut reordered = Vec::new();
        let mut waiting_libraries = Vec::new();
        for (index, source) in self.sources.iter().enumerate() {
            let mut copy = source.clone();
            if index == 0 {
                // Fetching has assumed that the first source is a plugin.
                copy.plugin_rock = None;
            }
            if self.is_library(source) {
                waiting_libraries.push(copy);
            } else {
                reordered.push(copy);
                reordered.append(&mut waiting_libraries);
            }
        }
        reordered.append(&mut waiting_libraries);
        self.sources = reordered;
    }

    fn inspect(&self, source: &PluginSource) -> Content {
        let loaded = source.load(&self.options.load);
        if self.is_library_mistaken_for_plugin(source, &loaded) {
            return Content::Library;
        }
        let Err(error) = loaded else {
            return Content::Plugin;
        };
        match error.code {
            Code::NO_PLUGIN_FOUND => Content::Library,
            // Packing raises these errors only after it has found a plugin.
            Code::MULTIPLE_PLUGINS
            | Code::NAME_UNKNOWN
            | Code::PLUGIN_BUNDLED
            | Code::ARCHITECTURE_MISSING => Content::Plugin,
            _ => Content::Unknown,
        }
    }

    /// A library may have a module `handler.lua` or `schema.lua` too, and then looks like a plugin.
    /// `loaded` is the result of packing the source as a plugin.
    fn is_library_mistaken_for_plugin(
        &self,
        source: &PluginSource,
        loaded: &Result<LoadedPackage, Fault>,
    ) -> bool {
        if self.options.load.ignore_rockspec {
            return false;
        }
        let Some(modules) = self.read_library_modules(source) else {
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
    fn read_library_modules(
        &self,
        PluginSource { path, .. }: &PluginSource,
    ) -> Option<Vec<(String, Vec<u8>)>> {
        let info = rocks::describe(path, self.catalog.lua()).ok()?;
        if info.name.contains("kong") {
            return None;
        }
        let contents = RockContents::read(path, self.catalog.lua()).ok()?;
        contents.plugins().is_empty().then_some(contents.modules)
    }
}

/// The plugins in Go of a source. `None` if it has none, or if the caller has chosen its plugins.
fn list_joinable_plugins(source: &PluginSource) -> Option<BTreeSet<String>> {
    if source.has_choices() {
        return None;
    }
    Some(source.list_go_plugins()).filter(|plugins| !plugins.is_empty())
}

/// Chooses each plugin of a source that has several, if the command takes them all.
fn choose_all_if_wanted(mut source: PluginSource) -> PluginSource {
    let options = &source.options;
    if !options.takes_all_plugins || options.choice.name.is_some() {
        return source;
    }
    // An error can be ignored here, because packing will meet it again and report it.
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

/// Returns a copy of the source for each of its choices. A source without choices is unchanged,
/// with the command's own options.
fn split_by_choice(source: PluginSource) -> Vec<PluginSource> {
    if !source.has_choices() {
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
