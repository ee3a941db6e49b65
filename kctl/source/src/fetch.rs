//! Turns the URLs, names, bundles and rockspecs of a command into files on disk.
//!
//! [`FetchedSources::new`] is the first step of packing; dependencies are resolved later. A *rock*
//! is a LuaRocks package, and a *rockspec* is the file that describes one.
//!
//! - A path stays where it is, and a URL is downloaded. If that file is a rockspec without its
//!   sources, they are fetched too.
//! - A *bundle* is an archive of rocks with their lock. It becomes the only rocks server.
//! - A named rock that has a plugin is downloaded. Any other rock is a *library*. That is only
//!   noted, because the dependency solver chooses its version later.
//!
//! The first source is the command's main one: `--sha256` applies to it, and it must be a plugin.
//! If the user has named libraries first, a plugin is moved to the front at the end.
//!
//! A *lock* lists exact rocks with their digests. Every download must match an existing lock
//! (`catalog.lock`), and is recorded in a new one (`new_lock`).

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use kctl_package::limits::MAX_ARTIFACT;
use kctl_package::{LoadOptions, RockspecInfo, sources_of};
use kctl_rocks::{Lock, LockedDownload, Requirement, RockFile, RockVersion, bundle};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use reqwest::Url;

use crate::host::Host;
use crate::origins::Origins;
use crate::plugins::FirstSource;
use crate::rocks::{
    self, Catalog, LockFile, Offer, PUBLIC_SERVER, PublishedRock, Rock, Server, Servers, WantedBy,
};
use crate::{Options, PluginChoice, Reference, Request, Source, bundled, download};

/// The sources on disk. Dropping this deletes the downloads.
#[derive(Debug)]
pub struct FetchedSources {
    pub(super) options: Options,
    /// In the order of the command, but a plugin comes first.
    pub(super) sources: Vec<Source>,
    /// The rocks of the command; after [`Self::add_dependencies`], their dependencies too.
    pub rocks: Vec<Rock>,
    /// Records what the command fetches. [`Self::lock`] completes it with the entries of `rocks`.
    pub(super) new_lock: Lock,
    /// Downloads the rocks, and checks them against an existing lock.
    pub(super) catalog: Catalog,
    /// The servers from which the installed rocks came. Their upgrades come from there too.
    pub(super) origins: Origins,
    /// The libraries that the command names. The solver chooses their versions later.
    pub(super) libraries: Vec<NamedLibrary>,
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
    pub async fn new(request: Request, host: &'static dyn Host) -> Result<Self, FetchError> {
        let Request {
            options,
            references,
            origins,
        } = request;
        let mut fetched = Self::without_sources(options, origins, host)?;
        if let Some(file) = read_lock_file(fetched.lock_path.as_deref())? {
            fetched.note_provided_rocks(&file.lock);
            if fetched.options.renews_lock {
                ensure_command_covers_lock(&references, &file)?;
                fetched.keep_origins_of(&file.lock);
            } else {
                fetched.follow_lock(file)?;
            }
        }

        let has_several_sources = references.len() > 1;
        for (reference, chosen_plugins) in references {
            // A rock is no library if it is the only source, or if plugins are chosen from it.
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
            fetched.join_go_builds();
            fetched.begin_with_plugin().await?;
        }
        Ok(fetched)
    }

    fn without_sources(
        options: Options,
        mut origins: Origins,
        host: &'static dyn Host,
    ) -> Result<Self, Fault> {
        let mut catalog = Catalog::new(Servers::open(&options.servers, host)?);
        catalog.allows_native = options.load.allow_native;
        // The target is the installed plugin that the command replaces. Its server is preferred.
        origins.set_target(&options.choice);
        let mut new_lock = Lock::default();
        new_lock.provided.extend(options.provided.iter().cloned());
        Ok(Self {
            catalog,
            origins,
            new_lock,
            lock_path: options.lock.clone(),
            options,
            sources: Vec::new(),
            rocks: Vec::new(),
            libraries: Vec::new(),
        })
    }

    /// Adds one argument of the command. `chosen_plugins` are the plugins that the caller wants
    /// from it, if it has named any.
    async fn add_reference(
        &mut self,
        reference: Reference,
        chosen_plugins: Vec<PluginChoice>,
        role: RockRole,
    ) -> Result<(), FetchError> {
        if let Some(replaced_plugin) = chosen_plugins.first() {
            self.origins.set_target(replaced_plugin);
        }
        match reference {
            Reference::Path(path) => {
                let downloaded_from = None;
                self.add_file(path, downloaded_from).await?
            }
            Reference::Url(url) => self.add_url(&url).await?,
            Reference::Rock(wanted) => self
                .add_rock(wanted.clone(), role)
                .await
                .map_err(|error| bundled::explain_missing_rock(&wanted, error))?,
        }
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
            .libraries
            .first()
            .is_some_and(|library| library.owner.is_none());
        let first_source = self.put_plugins_first();
        if first_source == FirstSource::NoPlugin && begins_with_named_library {
            self.treat_first_library_as_plugin().await?;
        }

        for library in &mut self.libraries {
            if library.owner.is_none() {
                library.owner = self.sources.first().map(|source| source.path.clone());
            }
        }
        Ok(())
    }

    /// For a command without any plugin: makes the first named rock the first source, so that
    /// packing explains why that rock is not a plugin.
    async fn treat_first_library_as_plugin(&mut self) -> Result<(), Fault> {
        let library = self.libraries.remove(0);
        self.add_plugin(&library.requirement, self.options.sha256)
            .await?;
        let added_at = self.sources.len() - 1;
        self.sources.swap(0, added_at);
        Ok(())
    }

    pub fn servers(&self) -> &Servers {
        &self.catalog.servers
    }

    /// The lock of all that was fetched.
    pub fn lock(&self) -> Lock {
        let mut lock = self.new_lock.clone();
        lock.rocks = self.rocks.iter().map(|rock| rock.entry.clone()).collect();
        lock.rocks.sort_by(|a, b| a.name.cmp(&b.name));
        // A named library is not fetched if the nodes have it, and the lock then leaves it out.
        lock.requested
            .retain(|name| self.rocks.iter().any(|rock| rock.entry.name == *name));
        lock
    }

    /// Copies the lock's *provided* rocks to the new lock. These are the rocks that the nodes have
    /// already.
    fn note_provided_rocks(&mut self, lock: &Lock) {
        self.new_lock.provided.extend(lock.provided.iter().cloned());
    }

    /// Remembers the servers of the lock's rocks, for an upgrade that chooses new versions.
    fn keep_origins_of(&mut self, lock: &Lock) {
        self.origins
            .others
            .extend(lock.rocks.iter().map(rocks::origin));
    }

    /// Lets the lock decide the version of every rock. Its file is then not written again.
    fn follow_lock(&mut self, file: LockFile) -> Result<(), Fault> {
        let locked_rocks = &file.lock.rocks;
        // Unless the user chose servers, use those that the lock was made with.
        if !self.catalog.servers.is_chosen_by_user() && !locked_rocks.is_empty() {
            let current_dir = Path::new("");
            let servers = locked_rocks
                .iter()
                .map(|rock| Server::parse(&rock.server, current_dir))
                .collect::<Result<Vec<_>, Fault>>()?;
            self.catalog.servers.replace(servers);
        }
        self.catalog.lock = Some(file);
        self.lock_path = None;
        Ok(())
    }

    fn new_source(&self, path: PathBuf) -> Source {
        Source::new(path, self.options.clone(), self.servers().host)
    }

    /// Downloads a file, checks it against the lock, and adds it.
    async fn add_url(&mut self, url: &Url) -> Result<(), FetchError> {
        let redacted_url = download::redact_url(url);
        self.servers().host.report_download(&redacted_url);
        let answer = self
            .catalog
            .servers
            .http
            .fetch_file(url, MAX_ARTIFACT)
            .await?;

        let sha256 = Digest::of(&answer.body);
        // A bundle's lock covers only the bundle's rocks, not the command's other downloads.
        if let Some(file) = &self.catalog.lock
            && !file.is_bundled
        {
            ensure_download_matches_lock(file, &redacted_url, sha256)?;
        }
        self.new_lock.downloads.push(LockedDownload {
            url: redacted_url,
            sha256,
        });

        // If the URL names no file, the last redirect may.
        let name = download::file_name(url).or_else(|| download::file_name(&answer.url));
        let path = self
            .catalog
            .store(name.as_deref().unwrap_or("plugin"), &answer.body)?;
        self.add_file(path, Some(Server::from_file_url(url))).await
    }

    /// Adds a directory, archive, rockspec or bundle. `server` is where it was downloaded from.
    async fn add_file(&mut self, path: PathBuf, server: Option<Server>) -> Result<(), FetchError> {
        if let Some(wanted) = self.required_digest() {
            download::check_file_digest(&path, wanted)?;
        }

        let mut source = self.new_source(path.clone());
        source.is_download = server.is_some();
        if rocks::is_rockspec(&path) && (source.is_download || self.lacks_sources(&source)) {
            let server = server.unwrap_or_else(|| Server::directory(&path.with_file_name(".")));
            return Ok(self.add_rockspec(&path, server).await?);
        }
        match read_bundle(&path)? {
            Some(files) => self.add_bundle(&path, files).await?,
            None => self.sources.push(source),
        }
        Ok(())
    }

    /// Whether none of the files that a rockspec lists is beside it. If only some are missing, that
    /// is an error of packing.
    fn lacks_sources(&self, source: &Source) -> bool {
        let rockspec = &source.path;
        let lua = self.catalog.lua();
        let (Ok(info), Ok(sources_dir)) =
            (rocks::describe(rockspec, lua), sources_of(rockspec, lua))
        else {
            return false;
        };
        // The rockspec's list of files decides nothing if it is ignored, or if a build runs first.
        let will_build = info.needs_build.is_some() && self.options.allow_build;
        if self.options.load.ignore_rockspec || will_build {
            return false;
        }
        // Without a list of files, only packing can tell.
        if info.files.is_empty() {
            return source
                .load(&LoadOptions::default())
                .is_err_and(|e| e.code == Code::NO_PLUGIN_FOUND);
        }

        // An unpacked source rock has its sources in a directory beside the rockspec.
        let entries = std::fs::read_dir(&sources_dir)
            .into_iter()
            .flatten()
            .flatten();
        let subdirectories = entries
            .map(|entry| entry.path())
            .filter(|directory| may_hold_sources(directory, &info));
        let mut bases = std::iter::once(sources_dir.clone()).chain(subdirectories);
        !bases.any(|base| info.files.iter().any(|file| base.join(file).exists()))
    }

    /// Fetches the sources that a rockspec names, and adds them as a rock.
    async fn add_rockspec(&mut self, path: &Path, server: Server) -> Result<(), Fault> {
        let info = rocks::describe(path, self.catalog.lua())?;
        let file = RockFile::parse(&format!("{}-{}.rockspec", info.name, info.version))
            .ok_or_else(|| {
                Fault::new(
                    Code::ROCKSPEC_INVALID,
                    format!("{:?} is not the name of a rock", info.name),
                )
            })?;
        let name = file.name.clone();
        let version = file.version.clone();
        self.catalog.add(
            &name,
            Offer { server, file },
            &std::fs::read(path).map_err(io_error)?,
        )?;

        let rock = self
            .catalog
            .fetch_with_sources(&name, &version, WantedBy::Command)
            .await?;
        // The first source must be a plugin. If it has none, packing reports that.
        let is_plugin = self.is_adding_first_source() || self.has_plugin(&rock);
        // It has no origin, because it was not found by its name on a rocks server.
        let published = is_plugin.then(|| PublishedRock {
            origin: None,
            ..rock.published()
        });
        self.push_rock(rock, published);
        Ok(())
    }

    /// Unpacks a bundle as the only rocks server, and adds the rocks that it was made for.
    async fn add_bundle(
        &mut self,
        path: &Path,
        mut files: bundle::Files,
    ) -> Result<(), FetchError> {
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if !self.is_adding_first_source() {
            let message =
                format!("{name} is a bundle, and has to be the first source of its command");
            let hint = "install each bundle with a command of its own";
            return Err(FetchError::Usage(
                Fault::new(Code::SEVERAL_PLUGINS, message).hint(hint),
            ));
        }

        let label = format!("the lock in {name}");
        let lock = parse_lock(&label, Ok(files.remove(bundle::LOCK).unwrap_or_default()))?;
        let requested: Vec<Requirement> = lock
            .requested
            .iter()
            .map(|name| Requirement::any(name))
            .collect();
        if requested.is_empty() {
            return Err(LockFile {
                label,
                lock,
                is_bundled: true,
            }
            .mismatch_error("it names no plugin")
            .into());
        }

        let directory = self.catalog.new_directory()?;
        for (file, bytes) in &files {
            std::fs::write(directory.join(file), bytes).map_err(io_error)?;
        }
        self.catalog
            .servers
            .replace(vec![Server::bundle(name, directory)]);
        self.note_provided_rocks(&lock);
        // The file of `--lock` takes precedence over the bundle's own lock.
        self.catalog.lock.get_or_insert(LockFile {
            label,
            lock,
            is_bundled: true,
        });

        for wanted in requested {
            self.add_rock(wanted, RockRole::PluginOrLibrary).await?;
        }
        Ok(self.begin_with_plugin().await?)
    }

    /// Adds a rock by its name: downloads a plugin, or notes a library.
    async fn add_rock(&mut self, wanted: Requirement, role: RockRole) -> Result<(), FetchError> {
        if self.rocks.iter().any(|rock| rock.entry.name == wanted.name) {
            let message = format!("the command names {} twice", wanted.name);
            let hint = "a node can have only one version of a rock";
            return Err(FetchError::Usage(
                Fault::new(Code::PLUGIN_TWICE, message).hint(hint),
            ));
        }

        self.new_lock.requested.push(wanted.name.clone());
        // Take an installed rock from the server that it came from, unless a lock names a server.
        if self.catalog.lock.is_none() {
            self.origins.bind_rock(&wanted, &mut self.catalog.servers)?;
        }

        // A public rock with the name of one of Kong's own plugins, such as `jwt`, is unrelated to
        // it. So it is probably a mistake, unless the user has used it or has chosen the servers.
        let mut installed_rocks = self
            .origins
            .installed
            .iter()
            .flat_map(|plugin| &plugin.origin);
        let is_installed = installed_rocks.any(|origin| origin.rock == wanted.name);
        let is_deliberate =
            is_installed || self.catalog.lock.is_some() || self.catalog.servers.is_chosen_by_user();
        if role == RockRole::Plugin && !is_deliberate {
            bundled::ensure_rock_is_meant(&wanted)?;
        }

        if role == RockRole::PluginOrLibrary && !self.download_and_detect_plugin(&wanted).await? {
            // The solver chooses its version.
            self.libraries.push(NamedLibrary {
                owner: self.sources.last().map(|source| source.path.clone()),
                requirement: wanted,
            });
            return Ok(());
        }
        let required_digest = self.required_digest();
        Ok(self.add_plugin(&wanted, required_digest).await?)
    }

    /// Downloads a rock by its name, and appends it to the sources as a plugin.
    async fn add_plugin(
        &mut self,
        wanted: &Requirement,
        required_digest: Option<Digest>,
    ) -> Result<(), Fault> {
        let version = self.choose_version(wanted).await?;
        let rock = self
            .catalog
            .fetch_with_sources(&wanted.full_name(), &version, WantedBy::Command)
            .await?;

        // The digest of a bundle is that of the whole archive, which `add_file` has checked.
        if !rock.server.is_bundle()
            && let Some(sha256) = required_digest
        {
            download::check_digest(&rock.entry.file, rock.entry.sha256, sha256)?;
        }
        let published = rock.published();
        self.push_rock(rock, Some(published));
        Ok(())
    }

    /// Returns the preferred version of a rock. kctl takes a word for a rock if no such file
    /// exists, so the errors allow for a mistyped path.
    async fn choose_version(&mut self, wanted: &Requirement) -> Result<RockVersion, Fault> {
        // A mistyped `DIR/NAME` must not fetch an unrelated rock `USER/NAME` from the default
        // server.
        let name = wanted.full_name();
        let may_be_mistyped_path = wanted.is_any() && !self.catalog.servers.is_chosen_by_user();
        if may_be_mistyped_path
            && wanted
                .namespace
                .as_ref()
                .is_some_and(|user| Path::new(user).is_dir())
        {
            let hint = format!(
                "correct the path; for the rock of that name, add --rocks-server {PUBLIC_SERVER}"
            );
            return Err(Fault::new(
                Code::SOURCE_UNREADABLE,
                format!("{name}: no such file or directory"),
            )
            .hint(hint));
        }

        self.catalog
            .choose(wanted)
            .await
            .map_err(|fault| match fault.code {
                // The user may have meant a path, and not expect a download at all.
                Code::DOWNLOAD_FAILED if may_be_mistyped_path => {
                    let message = format!(
                        "{name} is no file here, and the rocks server failed: {}",
                        fault.message
                    );
                    Fault::new(fault.code, message)
                        .hint("correct the path, or name another server with --rocks-server")
                }
                _ => fault,
            })
    }

    /// Downloads the preferred version of a rock to see whether it has a plugin.
    async fn download_and_detect_plugin(&mut self, wanted: &Requirement) -> Result<bool, Fault> {
        // A rock that the lock does not list counts as a library that the nodes have.
        if let Some(file) = &self.catalog.lock
            && file.lock.rock(&wanted.name).is_none()
        {
            return Ok(false);
        }

        let name = wanted.full_name();
        let version = self.choose_version(wanted).await?;
        let rock = self.catalog.fetch(&name, &version).await?;
        // A rock that must be built counts as a library, without a look at its sources.
        if rock.info.needs_build.is_some() {
            return Ok(false);
        }
        let rock = self
            .catalog
            .fetch_with_sources(&name, &version, WantedBy::Command)
            .await?;
        Ok(self.has_plugin(&rock))
    }

    /// Adds a downloaded rock as a source. `published` is set for a plugin, and has the version and
    /// the origin that its release gets. It is `None` for a library.
    fn push_rock(&mut self, rock: Rock, published: Option<PublishedRock>) {
        let mut source = self.new_source(rock.path.clone());
        source.is_download = true;
        source.published = published;
        self.sources.push(source);
        self.rocks.push(rock);
    }

    fn has_plugin(&self, rock: &Rock) -> bool {
        rock.contents(self.catalog.lua())
            .is_ok_and(|contents| !contents.plugins().is_empty())
    }
}

/// Reads the file of `--lock`. Returns `None` without that option, or if the file is yet to be
/// written.
fn read_lock_file(path: Option<&Path>) -> Result<Option<LockFile>, Fault> {
    let Some(path) = path.filter(|path| path.exists()) else {
        return Ok(None);
    };
    let label = format!("the lock {}", path.display());
    let lock = parse_lock(&label, std::fs::read(path).map_err(|e| e.to_string()))?;
    Ok(Some(LockFile {
        label,
        lock,
        is_bundled: false,
    }))
}

/// Fails unless the lock lists this URL with this digest.
fn ensure_download_matches_lock(file: &LockFile, url: &str, sha256: Digest) -> Result<(), Fault> {
    let downloads = &file.lock.downloads;
    let Some(locked) = downloads.iter().find(|download| download.url == url) else {
        return Err(file.mismatch_error(&format!("it does not have {url}")));
    };
    file.check(&format!("the digest of {url}"), &sha256, &locked.sha256)
}

/// Fails unless the command names every rock that the lock was made for. The new lock would lose
/// the others.
fn ensure_command_covers_lock(
    references: &[(Reference, Vec<PluginChoice>)],
    file: &LockFile,
) -> Result<(), Fault> {
    for name in &file.lock.requested {
        let is_named = references
            .iter()
            .any(|(reference, _)| matches!(reference, Reference::Rock(rock) if rock.name == *name));
        if !is_named {
            return Err(file.mismatch_error(&format!("its command also named {name}")));
        }
    }
    Ok(())
}

/// `None` if the path is not a bundle, or cannot be opened; packing reports the latter.
fn read_bundle(path: &Path) -> Result<Option<bundle::Files>, Fault> {
    if !path.is_file() {
        return Ok(None);
    }
    let Ok(file) = File::open(path) else {
        return Ok(None);
    };
    bundle::read(BufReader::new(file)).map_err(|e| {
        let message = format!("the bundle {} is damaged: {e}", path.display());
        Fault::new(Code::ARCHIVE_CORRUPT, message).hint("copy it again")
    })
}

/// Whether a directory beside a rockspec may have its sources. Other projects may be there too, so
/// for remote sources its name must resemble a part of their URL, `source.dir` or the rock's name.
fn may_hold_sources(directory: &Path, info: &RockspecInfo) -> bool {
    let url = &info.source.url;
    if !url.contains("://") || url.starts_with("file://") {
        return true;
    }

    let name = directory
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    [Some(url), info.source.dir.as_ref(), Some(&info.name)]
        .into_iter()
        .flatten()
        .flat_map(|text| text.split('/'))
        .map(|word| word.trim_end_matches(".git").to_lowercase())
        .any(|word| {
            // `acl` also matches the archive `acl.tar.gz`, and `acl-1.0` the name `acl`.
            word == name
                || word.starts_with(&format!("{name}."))
                || name.starts_with(&format!("{word}-"))
        })
}

fn io_error(error: std::io::Error) -> Fault {
    Fault::new(Code::IO, error.to_string())
}

fn parse_lock(label: &str, bytes: Result<Vec<u8>, String>) -> Result<Lock, Fault> {
    bytes
        .and_then(|bytes| Lock::parse(&String::from_utf8_lossy(&bytes)))
        .map_err(|why| {
            Fault::new(
                Code::LOCK_MISMATCH,
                format!("{label} cannot be read: {why}"),
            )
            .hint("restore it, or name a file that does not exist yet")
        })
}
