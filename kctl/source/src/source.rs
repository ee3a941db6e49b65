//! One source on disk with its libraries, and how it becomes a package.
//!
//! A source is a directory, an archive, a rock or a Go executable. Packing reads it as Lua first,
//! and as Go if it has no Lua plugin. The results of reading are cached, because one command packs
//! a source several times, for example to find its dependencies.
//!
//! Three steps build on each other: `read` finds the files, `load` makes a package of the plugin
//! alone, and `pack` adds its libraries and its settings for nginx.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use kctl_package::{
    FoundPlugins, LoadOptions, LoadedPackage, add_dependencies, go, native, parse_plugin_name,
    read, read_published,
};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1::RockOrigin;

use crate::host::SourceHost;
use crate::rocks::PublishedRock;
use crate::{PluginChoice, SourceOptions, build};

#[derive(Clone, Debug)]
pub struct PluginSource {
    pub path: PathBuf,
    /// The command named it by a URL or as a rock.
    pub is_download: bool,
    pub options: SourceOptions,
    /// Set if the source is a rock that was downloaded as a plugin; `None` for a library and for a
    /// local source. It has the version and the origin (rock and server) that the release gets.
    pub(crate) plugin_rock: Option<PublishedRock>,
    /// Which of its plugins to pack, and under which names. If this is empty, the command's general
    /// selection applies, which is `options.choice`.
    pub(crate) choices: Vec<PluginChoice>,
    /// Rocks, archives and directories whose modules become part of the release.
    pub(crate) library_paths: Vec<PathBuf>,
    /// Further sources with executables of the same plugin in Go.
    pub(crate) other_builds: Vec<PathBuf>,
    /// The origins of the libraries that kctl chose from rocks servers. The package records them.
    pub(crate) library_origins: Vec<RockOrigin>,
    host: &'static dyn SourceHost,
    /// The results of reading the Lua sources. Clones share them, so that a source is read once.
    lua_cache: Rc<RefCell<BTreeMap<ReadKey, Result<FoundPlugins, Fault>>>>,
    /// Likewise for a plugin in Go, by the name that was asked for.
    go_cache: Rc<RefCell<BTreeMap<Option<PluginName>, GoResult>>>,
}

/// The result of looking for a plugin in Go. `Ok(None)` means that the source has none.
type GoResult = Result<Option<LoadedPackage>, Fault>;

/// The options that decide what reading finds.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReadKey {
    name: Option<PluginName>,
    allow_native: bool,
    will_rename: bool,
    ignore_rockspec: bool,
    is_plugin_rock: bool,
}

impl PluginSource {
    pub(crate) fn new(
        path: PathBuf,
        options: SourceOptions,
        host: &'static dyn SourceHost,
    ) -> Self {
        Self {
            path,
            is_download: false,
            options,
            plugin_rock: None,
            choices: Vec::new(),
            library_paths: Vec::new(),
            other_builds: Vec::new(),
            library_origins: Vec::new(),
            host,
            lua_cache: Rc::default(),
            go_cache: Rc::default(),
        }
    }

    /// Whether other sources add modules or executables to its release.
    pub fn has_additions(&self) -> bool {
        !self.library_paths.is_empty() || !self.other_builds.is_empty()
    }

    pub(crate) fn has_choices(&self) -> bool {
        !self.choices.is_empty()
    }

    /// Whether it is a rock that was fetched as a plugin, and not as a library.
    pub(crate) fn is_plugin_rock(&self) -> bool {
        self.plugin_rock.is_some()
    }

    /// The options for packing the chosen plugin.
    ///
    /// # Errors
    /// Those of an invalid name.
    pub fn load_options(&self) -> Result<LoadOptions, Fault> {
        let SourceOptions { choice, load, .. } = &self.options;
        let will_rename = choice.instance.is_some();
        // A plugin that gets a new name (`--as`) may have the name of one of Kong's bundled
        // plugins.
        let parse = if will_rename {
            PluginName::parse_original
        } else {
            parse_plugin_name
        };
        Ok(LoadOptions {
            name: choice.name.as_deref().map(parse).transpose()?,
            will_rename,
            version: choice.as_version.clone(),
            ..load.clone()
        })
    }

    /// Packs the plugin with the modules of its libraries and its settings for nginx. Builds it
    /// first if the rockspec needs that and the options allow it.
    ///
    /// # Errors
    /// Those of reading, building and packing.
    pub fn pack(&self, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
        let loaded = match self.load(options) {
            Err(e) if self.may_build(&e) => {
                build::build_and_pack(&self.path, options, self.host.lua())
            }
            loaded => loaded,
        };
        let mut loaded = loaded.map_err(|error| self.add_source_name(error))?;

        if !self.library_paths.is_empty() {
            loaded.package = add_dependencies(
                loaded.package,
                &self.library_paths,
                options,
                self.host.lua(),
            )?;
        }
        ensure_server_args_apply(&loaded, options)?;
        // Each C module needs a small Lua module that loads it. Add none to a rock that kctl may
        // have packed, because that rock must give the same release again.
        if !self.may_be_packed_by_kctl() {
            loaded.package = native::add_loaders(loaded.package)?;
        }
        loaded.package = loaded.package.with_nginx(&self.options.nginx)?;
        loaded.package.libraries.clone_from(&self.library_origins);
        Ok(loaded)
    }

    /// Whether the source has the file name of the rocks that kctl writes, and nothing is added.
    fn may_be_packed_by_kctl(&self) -> bool {
        self.library_paths.is_empty() && self.path.to_string_lossy().ends_with(".all.rock")
    }

    /// The names of the plugins, after [`Self::pack`] has failed with `MULTIPLE_PLUGINS`.
    pub fn list_plugins(&self, options: &LoadOptions) -> Result<Vec<String>, Fault> {
        let sources = match self.read(options) {
            Err(e) if self.may_build(&e) => {
                let (sources, _rock_version) =
                    build::build_and_read(&self.path, options, self.host.lua())?;
                sources
            }
            Err(error) if self.may_be_go(&error) => {
                return Ok(Vec::from_iter(go::list_plugins(&self.path)));
            }
            sources => sources?,
        };
        Ok(sources.ambiguous_names().unwrap_or_default().to_vec())
    }

    /// Packs the plugin alone, and never builds it.
    pub(crate) fn load(&self, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
        // Only a downloaded rock has these two. A version from the user wins over the rock's.
        let PublishedRock { version, origin } = self.plugin_rock.clone().unwrap_or_default();
        let options = LoadOptions {
            version: options.version.clone().or(version),
            ..options.clone()
        };
        options.check()?;

        let mut loaded = match self.read(&options) {
            Ok(sources) => sources.pack(&options)?,
            Err(lua_error) => match self.load_go_plugin(&lua_error, &options)? {
                Some(go_plugin) => go_plugin,
                None => return Err(lua_error),
            },
        };
        loaded.package.origin = origin;
        Ok(loaded)
    }

    /// Reads the Lua sources, or returns the cached result for these options.
    fn read(&self, options: &LoadOptions) -> Result<FoundPlugins, Fault> {
        let LoadOptions {
            name,
            allow_native,
            will_rename,
            ignore_rockspec,
            ..
        } = options.clone();
        // A downloaded rock often has rockspecs of other versions, which `read_published` ignores.
        let is_plugin_rock = self.is_plugin_rock();
        let read_files = if is_plugin_rock { read_published } else { read };

        let key = ReadKey {
            name,
            allow_native,
            will_rename,
            ignore_rockspec,
            is_plugin_rock,
        };
        let mut cache = self.lua_cache.borrow_mut();
        cache
            .entry(key)
            .or_insert_with(|| read_files(&self.path, options, self.host.lua()))
            .clone()
    }

    /// Whether the `error` from reading the source as Lua leaves a plugin in Go possible. A
    /// downloaded rock is always Lua.
    fn may_be_go(&self, error: &Fault) -> bool {
        // A Go executable is no archive, and a source in Go may exceed the limits for Lua.
        let no_lua_codes = [
            Code::NO_PLUGIN_FOUND,
            Code::NOT_AN_ARCHIVE,
            Code::ARCHIVE_TOO_LARGE,
            Code::TOO_MANY_ENTRIES,
        ];
        !self.is_plugin_rock() && no_lua_codes.contains(&error.code)
    }

    /// The plugins in Go of a source that has none in Lua.
    pub(crate) fn list_go_plugins(&self) -> BTreeSet<String> {
        match self.read(&self.options.load) {
            Err(error) if self.may_be_go(&error) => go::list_plugins(&self.path),
            _ => BTreeSet::new(),
        }
    }

    /// Loads the source as a plugin in Go, after reading it as Lua has failed with `error`.
    fn load_go_plugin(&self, error: &Fault, options: &LoadOptions) -> GoResult {
        // For Kong 2.0, a plugin in Go was a shared object, which looks like a native Lua library.
        // It gets a more specific error.
        if error.code == Code::NATIVE_NOT_ALLOWED
            && let Some(old_form_error) = go::find_old_form(&self.path)
        {
            return Err(old_form_error);
        }
        if !self.may_be_go(error) {
            return Ok(None);
        }

        let mut cache = self.go_cache.borrow_mut();
        let mut loaded = cache
            .entry(options.name.clone())
            .or_insert_with(|| go::load(&self.path, &self.other_builds, options))
            .clone()?;
        // The cache is keyed by name only, so its entry may have the version of an earlier call.
        if let Some(loaded) = &mut loaded
            && let Some(version) = &options.version
        {
            loaded.package.version.clone_from(version);
        }
        Ok(loaded)
    }

    fn may_build(&self, error: &Fault) -> bool {
        error.code == Code::ROCKSPEC_BUILD_TYPE && self.options.allow_build
    }

    /// If libraries follow this source, adds its name to `NO_PLUGIN_FOUND`, to show which is meant.
    fn add_source_name(&self, mut error: Fault) -> Fault {
        if error.code == Code::NO_PLUGIN_FOUND && !self.library_paths.is_empty() {
            let name = self.path.file_name().unwrap_or(self.path.as_os_str());
            error.message = format!("{}: {}", name.to_string_lossy(), error.message);
        }
        error
    }
}

/// `--server-args` is only for a plugin in Go.
fn ensure_server_args_apply(loaded: &LoadedPackage, options: &LoadOptions) -> Result<(), Fault> {
    let package = &loaded.package;
    if options.server_args.is_some() && package.runtime().is_lua() {
        let message = format!("{} is written in Lua, and has no server", package.plugin);
        return Err(Fault::new(Code::DECLARATION_INVALID, message).hint("leave --server-args out"));
    }
    Ok(())
}
