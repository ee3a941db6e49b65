//! Turns the URLs, names, bundles and rockspecs of a command into files on disk.
//!
//! [`FetchedSources::new`] is the first step of packing; dependencies are resolved later. Each
//! argument of the command is a [`SourceReference`], and what it yields on disk is a
//! [`PluginSource`].
//!
//! - A path stays where it is, and a URL is downloaded. If that file is a rockspec without its
//!   sources, they are fetched too.
//! - A bundle, an archive of rocks with their lock file, becomes the only rocks server.
//! - A named rock that has a plugin is downloaded. A library is only noted, because the dependency
//!   solver chooses its version later.
//!
//! The first source is the command's main one: `--sha256` applies to it, and it must be a plugin.
//! If the user has named libraries first, a plugin is moved to the front at the end.
//!
//! Every download must match an existing lock file (`catalog.lock`), and is recorded in a new one
//! (`new_lock`).

mod files;
mod locks;
mod named_rocks;

use std::path::PathBuf;

use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{Lock, Requirement};

use crate::host::SourceHost;
use crate::origins::Origins;
use crate::rocks::{PublishedRock, Rock, RockCatalog, Servers};
use crate::{FetchRequest, PluginChoice, PluginSource, SourceOptions, SourceReference, bundled};

/// The sources on disk. Dropping this deletes the downloads.
#[derive(Debug)]
pub struct FetchedSources {
    pub(super) options: SourceOptions,
    /// In the order of the command, but a plugin comes first.
    pub(super) sources: Vec<PluginSource>,
    /// The rocks of the command; after [`Self::add_dependencies`], their dependencies too.
    pub rocks: Vec<Rock>,
    /// Records what the command fetches. [`Self::lock`] completes it with the entries of `rocks`.
    pub(super) new_lock: Lock,
    /// Downloads the rocks, and checks them against an existing lock.
    pub(super) catalog: RockCatalog,
    /// The servers from which the installed rocks came. Their upgrades come from there too.
    pub(super) origins: Origins,
    /// The libraries that the command names. The solver chooses their versions later.
    pub(super) named_libraries: Vec<NamedLibrary>,
    /// Where to write the lock, once the command has succeeded. `None` without `--lock`, or if the
    /// command follows an existing lock.
    pub lock_path: Option<PathBuf>,
}

/// A library that the command names as a rock.
#[derive(Debug)]
pub(super) struct NamedLibrary {
    /// The source whose plugin gets the library: the one before the library on the command line.
    /// `None` if no source precedes it, until [`FetchedSources::begin_with_plugin`] has run.
    pub owner: Option<PathBuf>,
    pub requirement: Requirement,
}

/// What a named rock may turn out to be.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RockRole {
    Plugin,
    PluginOrLibrary,
}

#[derive(Debug)]
pub enum FetchError {
    Fault(Fault),
    /// The request is wrong, whatever the sources contain.
    Usage(Fault),
}

impl From<Fault> for FetchError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl FetchedSources {
    /// Fetches the sources of `request`, in the order of the command line.
    pub async fn new(
        request: FetchRequest,
        host: &'static dyn SourceHost,
    ) -> Result<Self, FetchError> {
        let FetchRequest {
            options,
            references,
            origins,
        } = request;
        let mut fetched = Self::without_sources(options, origins, host)?;
        fetched.use_existing_lock(&references)?;

        let has_several_sources = references.len() > 1;
        for (reference, chosen_plugins) in references {
            // A rock must be a plugin if it is the only source, or if plugins are chosen from it.
            let role = if has_several_sources && chosen_plugins.is_empty() {
                RockRole::PluginOrLibrary
            } else {
                RockRole::Plugin
            };
            fetched
                .add_reference(reference, chosen_plugins, role)
                .await?;
        }

        if has_several_sources {
            // A Go plugin may come as one archive for each architecture. These become one source.
            fetched.join_go_builds();
            fetched.begin_with_plugin().await?;
        }
        Ok(fetched)
    }

    fn without_sources(
        options: SourceOptions,
        mut origins: Origins,
        host: &'static dyn SourceHost,
    ) -> Result<Self, Fault> {
        let mut catalog = RockCatalog::new(Servers::open(&options.servers, host)?);
        catalog.allows_native = options.load.allow_native;
        // Rocks preferably come from the same server as the installed plugin that they replace.
        origins.set_replaced_plugin(&options.choice);
        let mut new_lock = Lock::default();
        // `provided` names the rocks that the nodes have already.
        new_lock.provided.extend(options.provided.iter().cloned());
        Ok(Self {
            catalog,
            origins,
            new_lock,
            lock_path: options.lock.clone(),
            options,
            sources: Vec::new(),
            rocks: Vec::new(),
            named_libraries: Vec::new(),
        })
    }

    /// Adds one argument of the command. `chosen_plugins` are the plugins that the caller wants
    /// from it, if it has named any.
    async fn add_reference(
        &mut self,
        reference: SourceReference,
        chosen_plugins: Vec<PluginChoice>,
        role: RockRole,
    ) -> Result<(), FetchError> {
        if let Some(replaced_plugin) = chosen_plugins.first() {
            self.origins.set_replaced_plugin(replaced_plugin);
        }
        match reference {
            SourceReference::Path(path) => self.add_file(path, None).await?,
            SourceReference::Url(url) => self.add_url(&url).await?,
            SourceReference::Rock(wanted) => self
                .add_rock(wanted.clone(), role)
                .await
                .map_err(|error| bundled::explain_missing_rock(&wanted, error))?,
        }
        // A library adds no source, but a reference with `chosen_plugins` is never a library.
        if let Some(added_source) = self.sources.last_mut() {
            added_source.choices.extend(chosen_plugins);
        }
        Ok(())
    }

    fn is_adding_first_source(&self) -> bool {
        self.sources.is_empty()
    }

    /// The digest that `--sha256` requires of the source that is being added.
    fn required_digest(&self) -> Option<Digest> {
        if self.is_adding_first_source() {
            self.options.sha256
        } else {
            None
        }
    }

    /// Makes a plugin the first source, and gives it the libraries that were named before any
    /// source.
    async fn begin_with_plugin(&mut self) -> Result<(), Fault> {
        let begins_with_named_library = self
            .named_libraries
            .first()
            .is_some_and(|library| library.owner.is_none());
        let has_plugin = self.put_plugins_first();
        if !has_plugin && begins_with_named_library {
            self.treat_first_library_as_plugin().await?;
        }

        for library in &mut self.named_libraries {
            if library.owner.is_none() {
                library.owner = self.sources.first().map(|source| source.path.clone());
            }
        }
        Ok(())
    }

    /// For a command without any plugin: makes the first named rock the first source, so that
    /// packing explains why that rock is not a plugin.
    async fn treat_first_library_as_plugin(&mut self) -> Result<(), Fault> {
        let library = self.named_libraries.remove(0);
        self.add_plugin(&library.requirement, self.options.sha256)
            .await?;
        let added_at = self.sources.len() - 1;
        self.sources.swap(0, added_at);
        Ok(())
    }

    pub fn servers(&self) -> &Servers {
        &self.catalog.servers
    }

    fn new_source(&self, path: PathBuf) -> PluginSource {
        PluginSource::new(path, self.options.clone(), self.servers().host)
    }

    /// Adds a downloaded rock as a source. `plugin_rock` has the version and the origin that a
    /// plugin's release gets. It is `None` for a library.
    fn push_rock(&mut self, rock: Rock, plugin_rock: Option<PublishedRock>) {
        let mut source = self.new_source(rock.path.clone());
        source.is_download = true;
        source.plugin_rock = plugin_rock;
        self.sources.push(source);
        self.rocks.push(rock);
    }

    fn has_plugin(&self, rock: &Rock) -> bool {
        rock.contents(self.catalog.lua())
            .is_ok_and(|contents| !contents.plugins().is_empty())
    }
}
