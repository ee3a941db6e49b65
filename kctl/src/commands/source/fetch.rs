//! Turns the URLs, names, bundles and rockspecs of a command into files on disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use kctl_package::limits::MAX_COMPRESSED;
use kctl_package::sources_of;
use kctl_rocks::{Lock, LockedDownload, Requirement, RockFile, RockVersion, bundle};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::RockOrigin;
use reqwest::Url;

use super::origins::Origins;
use super::{Destination, PluginChoice};
use crate::cli::SourceArgs;
use crate::download;
use crate::fail::{CliError, Outcome};
use crate::lint::SandboxEvaluator;
use crate::rocks::{self, Catalog, LockFile, Offer, PUBLIC, Published, Reference, Rock, Server, Servers};

/// The sources that a command asks for.
#[derive(Debug)]
pub struct SourceRequest {
    /// Its options count; `references` replace its paths.
    args: SourceArgs,
    references: Vec<Reference>,
    /// The plugins to make of some references, instead of the one that `args` describe.
    choices: Vec<(Reference, PluginChoice)>,
    /// Resolve again and replace the lock.
    renews_lock: bool,
    origins: Origins,
}

/// The sources on disk. Dropping this deletes the downloads.
#[derive(Debug)]
pub struct Fetched {
    /// The arguments, with a path for every reference.
    pub source: SourceArgs,
    /// The rocks of the command; after [`Self::add_dependencies`], their dependencies too.
    pub rocks: Vec<Rock>,
    /// The lock of what was fetched so far, without `rocks`.
    pub(super) lock: Lock,
    pub(super) catalog: Catalog,
    pub(super) origins: Origins,
    /// Those of the request, by the path of their source.
    pub(super) choices: BTreeMap<PathBuf, Vec<PluginChoice>>,
    /// Libraries that the command names, each with the path of the reference before it; empty if there is none.
    pub(super) libraries: Vec<(PathBuf, Requirement)>,
    /// Where to write the lock.
    pub(super) lock_path: Option<PathBuf>,
}

impl SourceRequest {
    pub fn new(args: SourceArgs, references: Vec<Reference>) -> Self {
        let origins = Origins { target: args.instance.clone().or(args.name.clone()), ..Origins::default() };
        Self { args, references, choices: Vec::new(), renews_lock: false, origins }
    }

    /// Reads the words of the command line.
    pub fn of(args: SourceArgs) -> Result<Self, Fault> {
        let words = std::iter::once(&args.reference).chain(&args.dependencies).map(PathBuf::as_path);
        let references = Reference::parse_all(words, |word| Reference::parse(word, Path::new("")))?;
        Ok(Self::new(args, references))
    }

    /// Adds a source; with a `choice`, as a plugin. Several plugins may have the same source.
    pub fn add(&mut self, reference: Reference, choice: Option<PluginChoice>) {
        if choice.is_none() || self.choices.iter().all(|(known, _)| *known != reference) {
            self.references.push(reference.clone());
        }
        self.choices.extend(choice.map(|choice| (reference, choice)));
    }

    #[must_use]
    pub fn renewing_lock(self) -> Self {
        Self { renews_lock: true, ..self }
    }

    /// Names the origin of a rock for which the cluster has recorded none.
    pub fn add_origin(&mut self, origin: RockOrigin) {
        self.origins.others.push(origin);
    }

    /// Reads where the installed rocks came from, if the command names a rock.
    pub async fn replacing(mut self, destination: &Destination<'_>) -> Result<Self, Fault> {
        if self.references.iter().any(|reference| matches!(reference, Reference::Rock(_))) {
            self.origins.installed = destination.plugins().await?;
        }
        Ok(self)
    }
}

impl Fetched {
    pub async fn new(request: SourceRequest) -> Outcome<Self> {
        let SourceRequest { args, references, choices, renews_lock, origins } = request;
        let mut fetched = Self {
            catalog: Catalog::new(Servers::open(&args.rocks.servers)?),
            origins,
            lock: Lock::default(),
            lock_path: args.rocks.lock.clone(),
            source: SourceArgs { reference: PathBuf::new(), dependencies: Vec::new(), ..args },
            rocks: Vec::new(),
            choices: BTreeMap::new(),
            libraries: Vec::new(),
        };
        fetched.lock.provided.extend(fetched.source.rocks.provided.iter().cloned());
        fetched.read_lock(renews_lock, &references)?;

        let several = references.len() > 1;
        for reference in references {
            let own = choices.iter().filter(|(source, _)| *source == reference);
            let own: Vec<PluginChoice> = own.map(|(_, choice)| choice.clone()).collect();
            if let Some(choice) = own.first() {
                fetched.origins.target = choice.instance.clone().or(choice.name.clone());
            }

            match reference {
                Reference::Path(path) => fetched.add_file(path, None).await?,
                Reference::Url(url) => fetched.add_url(&url).await?,
                Reference::Rock(wanted) => fetched.add_rock(wanted, several && own.is_empty()).await?,
            }
            if !own.is_empty() {
                fetched.choices.insert(fetched.last().clone(), own);
            }
        }

        if several {
            fetched.begin_with_plugin().await?;
        }
        Ok(fetched)
    }

    async fn begin_with_plugin(&mut self) -> Outcome {
        let begins_with_name =
            self.libraries.first().is_some_and(|(before, _)| before.as_os_str().is_empty());
        if !self.put_plugins_first() && begins_with_name {
            // The first name is meant as the plugin. Its error says why it is none.
            let (_, first) = self.libraries.remove(0);
            let reference = std::mem::take(&mut self.source.reference);
            self.source.dependencies.extend((!reference.as_os_str().is_empty()).then_some(reference));
            self.add_plugin(&first).await?;
        }
        for (before, _) in self.libraries.iter_mut().filter(|(before, _)| before.as_os_str().is_empty()) {
            before.clone_from(&self.source.reference);
        }
        Ok(())
    }

    /// The lock of all that was fetched.
    pub fn lock(&self) -> Lock {
        let mut lock = self.lock.clone();
        lock.rocks = self.rocks.iter().map(|rock| rock.entry.clone()).collect();
        lock.rocks.sort_by(|a, b| a.name.cmp(&b.name));
        // The nodes may have a library that the command names.
        lock.requested.retain(|name| self.rocks.iter().any(|rock| rock.entry.name == *name));
        lock
    }

    fn read_lock(&mut self, renews: bool, references: &[Reference]) -> Result<(), Fault> {
        let Some(path) = self.lock_path.as_ref().filter(|path| path.exists()) else { return Ok(()) };
        let label = format!("the lock {}", path.display());
        let lock = parse_lock(&label, std::fs::read(path).map_err(|e| e.to_string()))?;
        self.lock.provided.extend(lock.provided.iter().cloned());
        if renews {
            self.origins.others.extend(lock.rocks.iter().map(rocks::origin));
            let is_named = |name: &&String| {
                references.iter().any(|r| matches!(r, Reference::Rock(rock) if rock.name == **name))
            };
            let Some(other) = lock.requested.iter().find(|name| !is_named(name)).cloned() else {
                return Ok(());
            };
            return Err(LockFile { label, lock, is_bundled: false }
                .mismatch(&format!("its command also named {other}")));
        }

        if !self.catalog.servers.is_named() && !lock.rocks.is_empty() {
            let servers = lock.rocks.iter().map(|rock| Server::parse(&rock.server, Path::new("")));
            self.catalog.servers.replace(servers.collect::<Result<_, _>>()?);
        }
        self.catalog.lock = Some(LockFile { label, lock, is_bundled: false });
        self.lock_path = None;
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.source.reference.as_os_str().is_empty()
    }

    fn last(&self) -> &PathBuf {
        self.source.dependencies.last().unwrap_or(&self.source.reference)
    }

    fn push(&mut self, path: PathBuf) {
        match self.is_empty() {
            true => self.source.reference = path,
            false => self.source.dependencies.push(path),
        }
    }

    async fn add_url(&mut self, url: &Url) -> Outcome {
        let shown = download::shown(url);
        eprintln!("… fetching   {shown}");
        let answer = self.catalog.servers.http.file(url, MAX_COMPRESSED).await?;

        let sha256 = Digest::of(&answer.body);
        if let Some(file) = self.catalog.lock.as_ref().filter(|file| !file.is_bundled) {
            let locked = file.lock.downloads.iter().find(|download| download.url == shown);
            let locked = locked.ok_or_else(|| file.mismatch(&format!("it does not have {shown}")))?;
            file.check(&format!("the digest of {shown}"), &sha256, &locked.sha256)?;
        }
        self.lock.downloads.push(LockedDownload { url: shown, sha256 });

        // If the URL names no file, the last redirect may.
        let name = download::file_name(url).or_else(|| download::file_name(&answer.url));
        let path = self.catalog.store(name.as_deref().unwrap_or("plugin"), &answer.body)?;
        self.source.downloaded.push(path.clone());
        self.add_file(path, Some(Server::around(url))).await
    }

    /// `server`: where the file was downloaded from.
    async fn add_file(&mut self, path: PathBuf, server: Option<Server>) -> Outcome {
        if let Some(wanted) = self.source.sha256.filter(|_| self.is_empty()) {
            download::check(&path, wanted)?;
        }

        if rocks::is_rockspec(&path) && (server.is_some() || self.lacks_sources(&path)) {
            let server = server.unwrap_or_else(|| Server::directory(&path.with_file_name(".")));
            return self.add_rockspec(&path, server).await;
        }
        // Packing reports a path that cannot be read.
        let file = Some(&path).filter(|path| path.is_file()).and_then(|path| File::open(path).ok());
        let bundled = file.map_or(Ok(None), |file| bundle::read(BufReader::new(file))).map_err(|e| {
            Fault::new(Code::ARCHIVE_CORRUPT, format!("the bundle {} is damaged: {e}", path.display()))
                .hint("copy it again")
        })?;
        match bundled {
            Some(files) => self.add_bundle(&path, files).await?,
            None => self.push(path),
        }
        Ok(())
    }

    /// Whether none of the files that a rockspec lists is beside it. If only some are missing, that is an error of packing.
    fn lacks_sources(&self, rockspec: &Path) -> bool {
        let (Ok(info), Ok(home)) = (rocks::describe(rockspec), sources_of(rockspec, &SandboxEvaluator))
        else {
            return false;
        };
        if self.source.ignore_rockspec || (info.needs_build.is_some() && self.source.allow_build) {
            return false;
        }
        if info.files.is_empty() {
            let args = SourceArgs { reference: rockspec.into(), ..SourceArgs::default() };
            return super::load(&args, &Default::default()).is_err_and(|e| e.code == Code::NO_PLUGIN_FOUND);
        }

        // An unpacked source rock has its sources in a directory beside the rockspec. Other projects may be there too.
        let is_remote = info.source.url.contains("://") && !info.source.url.starts_with("file://");
        let is_own = |directory: &PathBuf| {
            let name = directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            let named =
                [Some(&info.source.url), info.source.dir.as_ref(), Some(&info.name)].into_iter().flatten();
            let mut words = named
                .flat_map(|text| text.split('/'))
                .map(|word| word.trim_end_matches(".git").to_lowercase());
            !is_remote
                || words.any(|word| {
                    word == name
                        || word.starts_with(&format!("{name}."))
                        || name.starts_with(&format!("{word}-"))
                })
        };
        let below = std::fs::read_dir(&home).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut bases = std::iter::once(home.clone()).chain(below.filter(is_own));
        !bases.any(|base| info.files.iter().any(|file| base.join(file).exists()))
    }

    async fn add_rockspec(&mut self, path: &Path, server: Server) -> Outcome {
        let info = rocks::describe(path)?;
        let file = RockFile::parse(&format!("{}-{}.rockspec", info.name, info.version)).ok_or_else(|| {
            Fault::new(Code::ROCKSPEC_INVALID, format!("{:?} is not the name of a rock", info.name))
        })?;
        let (name, version) = (file.name.clone(), file.version.clone());
        self.catalog.add(&name, Offer { server, file }, &std::fs::read(path)?)?;

        let rock = self.catalog.complete(&name, &version, "").await?;
        if self.is_empty() || is_plugin(&rock) {
            self.source.published.insert(rock.path.clone(), Published { origin: None, ..rock.published() });
        }
        self.push_rock(rock);
        Ok(())
    }

    async fn add_bundle(&mut self, path: &Path, mut files: bundle::Files) -> Outcome {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !self.is_empty() {
            let message = format!("{name} is a bundle, and has to be the first source of its command");
            return Err(CliError::usage(
                Code::SEVERAL_PLUGINS,
                message,
                "install each bundle with a command of its own",
            ));
        }
        let label = format!("the lock in {name}");
        let lock = parse_lock(&label, Ok(files.remove(bundle::LOCK).unwrap_or_default()))?;
        let requested: Vec<Requirement> = lock.requested.iter().map(|name| Requirement::any(name)).collect();
        if requested.is_empty() {
            return Err(LockFile { label, lock, is_bundled: true }.mismatch("it names no plugin").into());
        }

        let directory = self.catalog.new_directory()?;
        files.iter().try_for_each(|(file, bytes)| std::fs::write(directory.join(file), bytes))?;
        self.catalog.servers.replace(vec![Server::bundle(name, directory)]);
        self.lock.provided.extend(lock.provided.iter().cloned());
        self.catalog.lock.get_or_insert(LockFile { label, lock, is_bundled: true });

        for wanted in requested {
            self.add_rock(wanted, true).await?;
        }
        self.begin_with_plugin().await
    }

    async fn add_rock(&mut self, wanted: Requirement, may_be_library: bool) -> Outcome {
        if self.rocks.iter().any(|rock| rock.entry.name == wanted.name) {
            let message = format!("the command names {} twice", wanted.name);
            return Err(CliError::usage(
                Code::PLUGIN_TWICE,
                message,
                "a node can have only one version of a rock",
            ));
        }
        self.lock.requested.push(wanted.name.clone());
        if self.catalog.lock.is_none() {
            self.origins.bind_rock(&wanted, &mut self.catalog.servers)?;
        }

        if may_be_library && !self.is_plugin(&wanted).await? {
            // The solver chooses its version.
            self.libraries.push((self.last().clone(), wanted));
            return Ok(());
        }
        self.add_plugin(&wanted).await
    }

    async fn add_plugin(&mut self, wanted: &Requirement) -> Outcome {
        let version = self.choose(wanted).await?;
        let rock = self.catalog.complete(&wanted.full_name(), &version, "").await?;
        let is_bundled = rock.server.is_bundle();
        if let Some(sha256) = self.source.sha256.filter(|_| self.is_empty() && !is_bundled) {
            download::compare(&rock.entry.file, rock.entry.sha256, sha256)?;
        }
        self.source.published.insert(rock.path.clone(), rock.published());
        self.push_rock(rock);
        Ok(())
    }

    async fn choose(&mut self, wanted: &Requirement) -> Result<RockVersion, Fault> {
        // A typing mistake in a path must not fetch a stranger's rock from the default server.
        let (name, is_unasked) = (wanted.full_name(), wanted.is_any() && !self.catalog.servers.is_named());
        if is_unasked && wanted.namespace.as_ref().is_some_and(|user| Path::new(user).is_dir()) {
            let hint = format!("correct the path; for the rock of that name, add --rocks-server {PUBLIC}");
            return Err(
                Fault::new(Code::SOURCE_UNREADABLE, format!("{name}: no such file or directory")).hint(hint)
            );
        }

        self.catalog.choose(wanted).await.map_err(|fault| match fault.code {
            // The user may have meant a path, and not expect a download at all.
            Code::DOWNLOAD_FAILED if is_unasked => {
                let message =
                    format!("{name} is no file here, and the rocks server failed: {}", fault.message);
                Fault::new(fault.code, message)
                    .hint("correct the path, or name another server with --rocks-server")
            }
            _ => fault,
        })
    }

    async fn is_plugin(&mut self, wanted: &Requirement) -> Result<bool, Fault> {
        if self.catalog.lock.as_ref().is_some_and(|file| file.lock.rock(&wanted.name).is_none()) {
            return Ok(false);
        }
        let (name, version) = (wanted.full_name(), self.choose(wanted).await?);
        if self.catalog.fetch(&name, &version).await?.info.needs_build.is_some() {
            return Ok(false);
        }
        Ok(is_plugin(&self.catalog.complete(&name, &version, "").await?))
    }

    fn push_rock(&mut self, rock: Rock) {
        self.source.downloaded.push(rock.path.clone());
        self.push(rock.path.clone());
        self.rocks.push(rock);
    }
}

fn is_plugin(rock: &Rock) -> bool {
    rock.contents().is_ok_and(|contents| !contents.plugins().is_empty())
}

fn parse_lock(label: &str, bytes: Result<Vec<u8>, String>) -> Result<Lock, Fault> {
    bytes.and_then(|bytes| Lock::parse(&String::from_utf8_lossy(&bytes))).map_err(|why| {
        Fault::new(Code::LOCK_MISMATCH, format!("{label} cannot be read: {why}"))
            .hint("restore it, or name a file that does not exist yet")
    })
}
