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

use crate::origins::Origins;
use crate::rocks::{
    self, Catalog, LockFile, Offer, PUBLIC_SERVER, PublishedRock, Rock, Server, Servers, WantedBy,
};
use crate::{Host, Options, PluginChoice, Reference, Request, Source, download};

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
    /// The servers from which the installed rocks came.
    pub(super) origins: Origins,
    /// The libraries that the command names. The solver chooses their versions later.
    pub(super) libraries: Vec<NamedLibrary>,
    /// Where to write the lock, once the command has succeeded.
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
        let mut fetched = Self {
            catalog: Catalog::new(Servers::open(&options.servers, host)?),
            origins,
            new_lock: Lock::default(),
            lock_path: options.lock.clone(),
            options,
            sources: Vec::new(),
            rocks: Vec::new(),
            libraries: Vec::new(),
        };
        fetched.origins.set_target(&fetched.options.choice);
        fetched
            .new_lock
            .provided
            .extend(fetched.options.provided.iter().cloned());
        fetched.read_lock(&references)?;

        let has_several_sources = references.len() > 1;
        // `choices` are the plugins that the caller wants from a source, if it has named any.
        for (reference, choices) in references {
            if let Some(choice) = choices.first() {
                fetched.origins.set_target(choice);
            }

            match reference {
                Reference::Path(path) => fetched.add_file(path, None).await?,
                Reference::Url(url) => fetched.add_url(&url).await?,
                Reference::Rock(wanted) => {
                    // The only source must be a plugin, and so must one that was added as a plugin.
                    let role = if has_several_sources && choices.is_empty() {
                        RockRole::PluginOrLibrary
                    } else {
                        RockRole::Plugin
                    };
                    fetched.add_rock(wanted, role).await?
                }
            }
            if let Some(last) = fetched.sources.last_mut() {
                last.choices.extend(choices);
            }
        }

        if has_several_sources {
            fetched.begin_with_plugin().await?;
        }
        Ok(fetched)
    }

    /// Makes a plugin the first source, and gives it the libraries that were named before any
    /// source.
    async fn begin_with_plugin(&mut self) -> Result<(), Fault> {
        let begins_with_named_library = self
            .libraries
            .first()
            .is_some_and(|library| library.owner.is_none());
        let has_plugin = self.put_plugins_first();
        if !has_plugin && begins_with_named_library {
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
    /// packing explains why that rock is not a plugin. The former first source moves to the end.
    async fn treat_first_library_as_plugin(&mut self) -> Result<(), Fault> {
        let library = self.libraries.remove(0);
        let mut other_sources = std::mem::take(&mut self.sources);
        self.add_plugin(&library.requirement).await?;
        if !other_sources.is_empty() {
            other_sources.rotate_left(1);
        }
        self.sources.extend(other_sources);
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

    /// Reads the file of `--lock`, if it exists. Except in an upgrade, it then decides the version
    /// of every rock, and is not written again.
    fn read_lock(&mut self, references: &[(Reference, Vec<PluginChoice>)]) -> Result<(), Fault> {
        let Some(path) = self.lock_path.as_ref().filter(|path| path.exists()) else {
            return Ok(());
        };
        let label = format!("the lock {}", path.display());
        let lock = parse_lock(&label, std::fs::read(path).map_err(|e| e.to_string()))?;
        self.new_lock.provided.extend(lock.provided.iter().cloned());
        let file = LockFile {
            label,
            lock,
            is_bundled: false,
        };
        let locked_rocks = &file.lock.rocks;

        // An upgrade chooses new versions, and keeps only the lock's servers.
        if self.options.renews_lock {
            self.origins
                .others
                .extend(locked_rocks.iter().map(rocks::origin));
            return ensure_command_covers_lock(references, &file);
        }

        // Unless the user chose servers, use those that the lock was made with.
        if !self.catalog.servers.is_chosen_by_user() && !locked_rocks.is_empty() {
            let servers = locked_rocks
                .iter()
                .map(|rock| Server::parse(&rock.server, Path::new("")))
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
        // --sha256 applies only to the first source.
        if self.sources.is_empty()
            && let Some(wanted) = self.options.sha256
        {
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
        let is_plugin = self.sources.is_empty() || self.has_plugin(&rock);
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
        if !self.sources.is_empty() {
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
        self.new_lock.provided.extend(lock.provided.iter().cloned());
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

        if role == RockRole::PluginOrLibrary && !self.download_and_detect_plugin(&wanted).await? {
            // The solver chooses its version.
            self.libraries.push(NamedLibrary {
                owner: self.sources.last().map(|source| source.path.clone()),
                requirement: wanted,
            });
            return Ok(());
        }
        Ok(self.add_plugin(&wanted).await?)
    }

    async fn add_plugin(&mut self, wanted: &Requirement) -> Result<(), Fault> {
        let version = self.choose_version(wanted).await?;
        let rock = self
            .catalog
            .fetch_with_sources(&wanted.full_name(), &version, WantedBy::Command)
            .await?;

        // --sha256 applies only to the first source. For a bundle, `add_file` has checked it.
        let is_bundled = rock.server.is_bundle();
        if self.sources.is_empty()
            && !is_bundled
            && let Some(sha256) = self.options.sha256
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
