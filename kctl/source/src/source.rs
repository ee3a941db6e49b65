//! One source on disk with its libraries, and how it becomes a package.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use kctl_package::{LoadOptions, LoadedPackage, Sources, gather, go, read, read_published};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::proto::v1::RockOrigin;

use crate::rocks::Published;
use crate::{Host, Options, PluginChoice, build};

#[derive(Clone, Debug)]
pub struct Source {
    pub path: PathBuf,
    /// The command named it by a URL or as a rock.
    pub is_download: bool,
    pub options: Options,
    /// Set for the rock of a server.
    pub(crate) published: Option<Published>,
    /// The plugins to make of it, instead of the one that `options` describe.
    pub(crate) choices: Vec<PluginChoice>,
    /// Rocks, archives and directories whose modules become part of the release.
    pub(crate) dependencies: Vec<PathBuf>,
    /// The rocks of servers that the solver chose for it.
    pub(crate) libraries: Vec<RockOrigin>,
    host: &'static dyn Host,
    /// Clones share what one of them has read.
    read: Rc<RefCell<BTreeMap<Reading, Result<Sources, Fault>>>>,
    /// Likewise for a plugin in Go, by the name that was asked for.
    executables: Rc<RefCell<BTreeMap<Option<PluginName>, InGo>>>,
}

type InGo = Result<Option<LoadedPackage>, Fault>;

/// The options that decide what reading finds.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reading {
    name: Option<PluginName>,
    allow_native: bool,
    ignore_rockspec: bool,
    is_published: bool,
}

impl Source {
    pub(crate) fn new(path: PathBuf, options: Options, host: &'static dyn Host) -> Self {
        let (is_download, published, choices, dependencies, libraries, read, executables) =
            Default::default();
        Self {
            path,
            is_download,
            options,
            published,
            choices,
            dependencies,
            libraries,
            host,
            read,
            executables,
        }
    }

    /// The options for packing the chosen plugin.
    ///
    /// # Errors
    /// Those of an invalid name.
    pub fn load_options(&self) -> Result<LoadOptions, Fault> {
        let Options { choice, load, .. } = &self.options;
        let name = choice.name.as_deref().map(PluginName::parse).transpose()?;
        Ok(LoadOptions {
            name,
            version: choice.as_version.clone(),
            ..load.clone()
        })
    }

    /// Packs the plugin with the modules of its dependencies and its settings for nginx. Builds it first if the rockspec needs that
    /// and the options allow it.
    ///
    /// # Errors
    /// Those of reading, building and packing.
    pub fn pack(&self, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
        let loaded = match self.load(options) {
            Err(e) if self.may_build(&e) => build::built(&self.path, options, self.host.lua()),
            loaded => loaded,
        };
        let mut loaded = loaded.map_err(|error| self.named(error))?;

        if !self.dependencies.is_empty() {
            loaded.package = gather(loaded.package, &self.dependencies, options, self.host.lua())?;
        }
        loaded.package = loaded.package.with_nginx(&self.options.nginx)?;
        loaded.package.libraries.clone_from(&self.libraries);
        Ok(loaded)
    }

    /// The names of the plugins, after [`Self::pack`] has failed with `MULTIPLE_PLUGINS`.
    pub fn several(&self, options: &LoadOptions) -> Result<Vec<String>, Fault> {
        let sources = match self.read(options) {
            Err(e) if self.may_build(&e) => {
                build::read_built(&self.path, options, self.host.lua())?.0
            }
            sources => sources?,
        };
        Ok(sources.several().unwrap_or_default().to_vec())
    }

    /// Packs the plugin alone, and never builds it.
    pub(crate) fn load(&self, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
        let Published { version, origin } = self.published.clone().unwrap_or_default();
        let options = LoadOptions {
            version: options.version.clone().or(version),
            ..options.clone()
        };
        options.check()?;

        let mut loaded = match self.read(&options) {
            Ok(sources) => sources.pack(&options)?,
            Err(error) => self.in_go(&error, &options)?.ok_or(error)?,
        };
        loaded.package.origin = origin;
        Ok(loaded)
    }

    fn read(&self, options: &LoadOptions) -> Result<Sources, Fault> {
        let LoadOptions {
            name,
            allow_native,
            ignore_rockspec,
            ..
        } = options.clone();
        let is_published = self.published.is_some();
        let read = if is_published { read_published } else { read };

        let reading = Reading {
            name,
            allow_native,
            ignore_rockspec,
            is_published,
        };
        let mut known = self.read.borrow_mut();
        known
            .entry(reading)
            .or_insert_with(|| read(&self.path, options, self.host.lua()))
            .clone()
    }

    /// Looks for executables where the search for Lua has ended with `error`.
    fn in_go(&self, error: &Fault, options: &LoadOptions) -> InGo {
        let has_no_lua = [
            Code::NO_PLUGIN_FOUND,
            Code::NOT_AN_ARCHIVE,
            Code::ARCHIVE_TOO_LARGE,
            Code::TOO_MANY_ENTRIES,
        ];
        if self.published.is_some() || !has_no_lua.contains(&error.code) {
            return Ok(None);
        }

        let mut known = self.executables.borrow_mut();
        let mut loaded = known
            .entry(options.name.clone())
            .or_insert_with(|| go::load(&self.path, options))
            .clone()?;
        if let Some((loaded, version)) = loaded.as_mut().zip(options.version.as_ref()) {
            loaded.package.version.clone_from(version);
        }
        Ok(loaded)
    }

    fn may_build(&self, error: &Fault) -> bool {
        error.code == Code::ROCKSPEC_BUILD_TYPE && self.options.allow_build
    }

    /// Says which of several sources has no plugin.
    fn named(&self, mut error: Fault) -> Fault {
        if error.code == Code::NO_PLUGIN_FOUND && !self.dependencies.is_empty() {
            let name = self.path.file_name().unwrap_or(self.path.as_os_str());
            error.message = format!("{}: {}", name.to_string_lossy(), error.message);
        }
        error
    }
}
