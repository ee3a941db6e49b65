//! The rocks of one command: downloads each once, and compares it with the lock.
//!
//! A server may have only the rockspec of a version. That is enough for the solver
//! ([`Catalog::fetch`]); the sources are fetched once it is chosen
//! ([`Catalog::fetch_with_sources`]).
//!
//! A *rock* is a LuaRocks package, and its *rockspec* describes it. A *lock* lists exact versions
//! with their digests. A *bundle* is an archive of rocks with their lock, and acts as a server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_package::limits::{MAX_COMPRESSED, MAX_FILE_BYTES};
use kctl_package::{Evaluator, RockContents, RockspecInfo, rockspec_of};
use kctl_rocks::{LockedRock, Requirement, RockFile, RockVersion, split_name};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::RockOrigin;
use tempfile::TempDir;

use super::lock_file::LockFile;
use super::rockspec::Rockspec;
use super::server::{self, Server};
use super::servers::{Offer, Servers};
use crate::download::Failure;

#[derive(Debug)]
pub struct Catalog {
    pub servers: Servers,
    /// With a lock, only its rocks can be fetched.
    pub lock: Option<LockFile>,
    /// A rock with C modules is taken as a binary rock.
    pub allows_native: bool,
    /// By the name that was asked for: `NAME` or `USER/NAME`.
    rocks: BTreeMap<(String, RockVersion), Rock>,
    /// The directory of all downloads. The first download creates it.
    folder: Option<TempDir>,
    /// How many numbered subdirectories `folder` has.
    subdirectory_count: usize,
}

/// Why a rock is fetched. This only changes the wording of errors.
#[derive(Clone, Copy, Debug)]
pub enum WantedBy<'a> {
    /// The command names the rock.
    Command,
    /// A plugin needs the rock through this chain of dependencies.
    Dependencies(&'a str),
}

/// A downloaded rock.
#[derive(Clone, Debug)]
pub struct Rock {
    /// Its name, version, server and digest, as a lock records them.
    pub entry: LockedRock,
    pub info: RockspecInfo,
    /// Where it was downloaded from. For a bundle, the entry names the server that the bundle was
    /// made from.
    pub server: Server,
    /// A rock; or a rockspec, until [`Catalog::fetch_with_sources`] has fetched its sources.
    pub path: PathBuf,
}

/// What a release takes from the rock that it is packed from.
#[derive(Clone, Debug, Default)]
pub struct PublishedRock {
    /// `None` for a development version, which does not identify the contents.
    pub version: Option<String>,
    pub origin: Option<RockOrigin>,
}

impl Rock {
    /// # Errors
    /// `ROCKSPEC_INVALID`.
    pub fn requirements(&self) -> Result<Vec<Requirement>, Fault> {
        parse_requirements(&self.entry.file, &self.info.dependencies)
    }

    pub fn label(&self) -> String {
        format!("{} {}", self.entry.full_name(), self.entry.version)
    }

    pub fn published(&self) -> PublishedRock {
        let version = &self.entry.version;
        PublishedRock {
            version: (!version.is_development()).then(|| version.release().to_owned()),
            origin: Some(origin(&self.entry)),
        }
    }

    /// Reads the modules of a complete rock.
    pub fn contents(&self, lua: &dyn Evaluator) -> Result<RockContents, Fault> {
        RockContents::read(&self.path, lua).map_err(|e| prefix_with_file(&self.entry.file, e))
    }
}

impl Catalog {
    pub fn new(servers: Servers) -> Self {
        Self {
            servers,
            lock: None,
            allows_native: false,
            rocks: BTreeMap::new(),
            folder: None,
            subdirectory_count: 0,
        }
    }

    pub fn lua(&self) -> &'static dyn Evaluator {
        self.servers.host.lua()
    }

    /// A new directory that is deleted with the catalog.
    pub fn new_directory(&mut self) -> Result<PathBuf, Fault> {
        let folder = match &mut self.folder {
            Some(folder) => folder,
            not_created => not_created.insert(tempfile::tempdir().map_err(write_error)?),
        };
        self.subdirectory_count += 1;
        let directory = folder.path().join(self.subdirectory_count.to_string());
        std::fs::create_dir(&directory).map_err(write_error)?;
        Ok(directory)
    }

    /// Writes a file into a directory of its own: two files may have the same name.
    pub fn store(&mut self, name: &str, bytes: &[u8]) -> Result<PathBuf, Fault> {
        let path = self.new_directory()?.join(name);
        std::fs::write(&path, bytes).map_err(write_error)?;
        Ok(path)
    }

    /// The versions of a rock, the preferred one first.
    pub async fn versions(&mut self, wanted: &Requirement) -> Result<Vec<RockVersion>, Fault> {
        if let Some(file) = &self.lock {
            let Some(locked) = file.lock.rock(&wanted.name) else {
                return Ok(Vec::new());
            };
            // The locks of kctl 0.2 name no namespaces, so an entry without one matches any
            // `USER/NAME`. The check of the digest still rejects the rock of another user.
            if locked.namespace.is_none() || wanted.matches_name(&locked.full_name()) {
                return Ok(vec![locked.version.clone()]);
            }
            return Ok(Vec::new());
        }
        let mut versions = Vec::new();
        for Offer { file, .. } in self.servers.find(wanted).await? {
            if !versions.contains(&file.version) {
                versions.push(file.version);
            }
        }
        Ok(versions)
    }

    /// The preferred version that `wanted` admits.
    pub async fn choose(&mut self, wanted: &Requirement) -> Result<RockVersion, Fault> {
        match &self.lock {
            Some(file) => Ok(file.rock(wanted)?.version.clone()),
            None => Ok(self.servers.choose(wanted).await?.file.version),
        }
    }

    /// Downloads the rock or rockspec of a version. `name` is `NAME` or `USER/NAME`.
    pub async fn fetch(&mut self, name: &str, version: &RockVersion) -> Result<Rock, Fault> {
        if let Some(rock) = self.rocks.get(&(name.to_owned(), version.clone())) {
            return Ok(rock.clone());
        }
        if let Some((file, locked)) = self.find_in_lock(name) {
            return self
                .fetch_locked(name, &locked.clone(), &file.label.clone())
                .await;
        }
        let wanted = Requirement::exactly(name, version.clone());
        let any_offer = |_: &Offer| true;
        let (offer, bytes) = self.servers.download(&wanted, any_offer).await?;
        let first = offer.clone();
        let rock = self.add(name, offer, &bytes)?;

        // The same server may also have it compiled, for this machine's processor.
        let platform = format!("linux-{}", std::env::consts::ARCH);
        let is_for_other_processor =
            first.file.arch.starts_with("linux-") && first.file.arch != platform;
        let is_binary = |offer: &Offer| offer.server == first.server && offer.file.arch == platform;
        let wants_binary =
            self.allows_native && (rock.info.needs_build.is_some() || is_for_other_processor);
        if !wants_binary {
            return Ok(rock);
        }
        match self.servers.download(&wanted, is_binary).await {
            Ok((offer, bytes)) => self.add(name, offer, &bytes),
            // The server has no such binary, so the first download stays.
            Err(fault) if fault.code == Code::ROCK_NOT_FOUND => Ok(rock),
            Err(fault) => Err(fault),
        }
    }

    /// Downloads a rock that the lock lists. `label` is the lock's name in messages.
    ///
    /// The digest identifies a locked rock, so any server may supply it after any failure of
    /// another.
    async fn fetch_locked(
        &mut self,
        name: &str,
        locked: &LockedRock,
        label: &str,
    ) -> Result<Rock, Fault> {
        let servers = self.list_servers_for_locked(name, locked);

        let mut failures = Vec::<Failure>::new();
        let mut digest_error = None::<Fault>;
        // The lock may know two files: the server's, and the source rock that kctl made of it. Try
        // each file on each server.
        let files: Vec<RockFile> = locked.files().map(|(file, _)| file).collect();
        for (file, server) in files
            .iter()
            .flat_map(|file| servers.iter().map(move |server| (file, server)))
        {
            let download = server
                .fetch_file(&self.servers.http, &file.to_string(), MAX_COMPRESSED)
                .await;
            let bytes = match download {
                Ok(bytes) => bytes,
                Err(failure) => {
                    failures.push(failure);
                    continue;
                }
            };

            let offer = Offer {
                server: server.clone(),
                file: file.clone(),
            };
            match self.add(name, offer, &bytes) {
                Ok(rock) => {
                    let host = self.servers.host;
                    for failure in &failures {
                        host.report_skipped(&failure.fault.message);
                    }
                    if digest_error.is_some() {
                        host.report_skipped(&format!("a {file} that differs from {label}"));
                    }
                    return Ok(rock);
                }
                Err(fault) if fault.code == Code::SHA256_MISMATCH => {
                    digest_error.get_or_insert(fault);
                }
                Err(fault) => return Err(fault),
            }
        }

        // No server has supplied the rock. A wrong digest is reported before a failed download.
        if let Some(fault) = digest_error {
            return Err(fault);
        }
        match failures.into_iter().next() {
            Some(Failure { fault, .. }) => Err(Fault {
                message: format!("{}; {label} names this file", fault.message),
                ..fault
            }),
            None => Err(Fault::new(Code::ROCK_NOT_FOUND, "no server has the rock")),
        }
    }

    /// All servers with the namespace of a locked rock. The server that the lock names comes first.
    fn list_servers_for_locked(&self, name: &str, locked: &LockedRock) -> Vec<Server> {
        let (requested_namespace, _) = split_name(name);
        let namespace = requested_namespace.or(locked.namespace.as_deref());
        let mut servers: Vec<Server> = self
            .servers
            .all()
            .map(|server| server.with_namespace(namespace))
            .collect();
        servers.sort_by_key(|server| server.label != locked.server);
        servers
    }

    /// Checks a downloaded file against the lock and its own rockspec, and stores it as `wanted`.
    pub fn add(
        &mut self,
        wanted: &str,
        Offer { server, file }: Offer,
        bytes: &[u8],
    ) -> Result<Rock, Fault> {
        let name = file.to_string();
        let sha256 = Digest::of(bytes);
        let mut recorded_server = server.label.clone();
        if let Some(lock) = &self.lock {
            let locked = lock.rock(&Requirement::exactly(&file.name, file.version.clone()))?;
            let expected = locked
                .files()
                .find(|(locked_file, _)| *locked_file == file)
                .map_or(locked.sha256, |(_, digest)| digest);
            lock.check(
                &format!("the digest of {name} from {}", server.address()),
                &sha256,
                &expected,
            )?;
            // Later upgrades use the recorded server. So keep the lock's server if a bundle has
            // supplied the file, or if the command still uses that server.
            let uses_locked_server = self.servers.all().any(|named| named.label == locked.server);
            if server.is_bundle() || uses_locked_server {
                recorded_server.clone_from(&locked.server);
            }
        }

        let path = self.store(&name, bytes)?;
        let mut info = describe(&path, self.lua())?;
        if info.name != file.name || !info.version.eq_ignore_ascii_case(file.version.as_str()) {
            let message = format!(
                "{name} from {} contains {} {}",
                server.label, info.name, info.version
            );
            return Err(Fault::new(Code::ROCKSPEC_NAME_MISMATCH, message)
                .hint("tell the publisher, or name another version"));
        }
        // `needs_build` holds the reason why kctl cannot pack the rock. If the rock is built
        // already, its rockspec's reason no longer applies, and only native code is one.
        if file.is_built() {
            info.needs_build = RockContents::read(&path, self.lua())
                .and_then(|contents| contents.ensure_only_lua())
                .err()
                .filter(|e| e.code == Code::NATIVE_NOT_ALLOWED && !self.allows_native);
        }

        let entry = LockedRock {
            name: file.name.clone(),
            namespace: server.namespace.clone(),
            version: file.version.clone(),
            server: recorded_server,
            file: name,
            sha256,
            license: info.license.clone(),
            source: None,
        };
        let rock = Rock {
            entry,
            info,
            server,
            path,
        };
        self.rocks
            .insert((wanted.to_owned(), file.version), rock.clone());
        Ok(rock)
    }

    /// Like [`Self::fetch`], but if the server has only a rockspec, this also downloads the sources
    /// that the rockspec names.
    ///
    /// # Errors
    /// Also `NATIVE_NOT_ALLOWED`, `ROCKSPEC_BUILD_TYPE` and `ROCKSPEC_HOOKS` for a rock that needs
    /// a build.
    pub async fn fetch_with_sources(
        &mut self,
        name: &str,
        version: &RockVersion,
        wanted_by: WantedBy<'_>,
    ) -> Result<Rock, Fault> {
        let mut rock = self.fetch(name, version).await?;
        if let Some(obstacle) = &rock.info.needs_build {
            return Err(needs_build_error(&rock, wanted_by, obstacle));
        }
        if !is_rockspec(&rock.path) {
            return Ok(rock);
        }

        let text = std::fs::read(&rock.path).map_err(write_error)?;
        let rockspec = Rockspec {
            file: &rock.entry.file,
            text: &text,
            source: &rock.info.source,
            server: &rock.server,
            host: self.servers.host,
        };
        let lock_entry = self.find_in_lock(name);
        let locked_source = lock_entry.and_then(|(_, locked)| locked.source.as_ref());
        let locked_commit = locked_source.and_then(|source| source.commit.as_deref());
        let (bytes, source) = rockspec
            .fetch_sources(&self.servers.http, locked_commit)
            .await?;

        if let Some((file, _)) = lock_entry {
            let locked_source = locked_source
                .ok_or_else(|| file.mismatch_error(&format!("it has no source for {name}")))?;
            if let Some(commit) = &source.commit
                && let Some(expected) = locked_commit
            {
                file.check(&format!("the commit of {}", source.url), commit, &expected)?;
            }
            file.check(
                &format!("the digest of {}", source.url),
                &source.sha256,
                &locked_source.sha256,
            )?;
        }

        rock.path = self.store(&format!("{}-{version}.src.rock", rock.entry.name), &bytes)?;
        rock.entry.source = Some(source);
        self.rocks
            .insert((name.to_owned(), version.clone()), rock.clone());
        Ok(rock)
    }

    fn find_in_lock(&self, name: &str) -> Option<(&LockFile, &LockedRock)> {
        self.lock
            .as_ref()
            .and_then(|file| Some((file, file.lock.rock(split_name(name).1)?)))
    }
}

/// Where a rock came from, in the form that a release records.
pub fn origin(rock: &LockedRock) -> RockOrigin {
    RockOrigin {
        rock: rock.full_name(),
        version: rock.version.to_string(),
        server: rock.server.clone(),
    }
}

/// Reads the rockspec of a rock, an archive or a directory, or a rockspec itself.
pub fn describe(path: &Path, lua: &dyn Evaluator) -> Result<RockspecInfo, Fault> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let found = if is_rockspec(path) {
        Some((
            name.to_string(),
            server::read_local_file(path, MAX_FILE_BYTES)?,
        ))
    } else {
        rockspec_of(path).map_err(|e| prefix_with_file(&name, e))?
    };
    let (file, text) = found.ok_or_else(|| {
        Fault::new(Code::ROCKSPEC_INVALID, format!("{name} has no rockspec"))
            .hint("`kctl plugin pack` and `luarocks pack` write rocks")
    })?;
    RockspecInfo::read(&file, &text, lua)
}

/// Parses the dependencies of the rockspec of `owner`.
///
/// # Errors
/// `ROCKSPEC_INVALID`.
pub fn parse_requirements(owner: &str, dependencies: &[String]) -> Result<Vec<Requirement>, Fault> {
    let parse = |text: &String| {
        Requirement::parse(text).ok_or_else(|| {
            Fault::new(
                Code::ROCKSPEC_INVALID,
                format!("{owner}: LuaRocks cannot read the dependency {text:?}"),
            )
            .hint("write NAME, or NAME with constraints such as `>= 1.2, < 2` or `~> 1.2`")
        })
    };
    dependencies.iter().map(parse).collect()
}

pub fn is_rockspec(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "rockspec")
}

/// The error for a rock that kctl cannot pack without building it. `obstacle` says why.
fn needs_build_error(rock: &Rock, wanted_by: WantedBy<'_>, obstacle: &Fault) -> Fault {
    let name = &rock.entry.name;
    let label = rock.label();
    let hint = match (wanted_by, &obstacle.code) {
        (WantedBy::Command, &Code::NATIVE_NOT_ALLOWED) => {
            "use its binary rock with --allow-native; `luarocks build --pack-binary-rock` makes one"
                .to_owned()
        }
        (WantedBy::Command, _) => format!(
            "get its sources with `luarocks unpack {label}`, then: \
             kctl plugin pack DIR --allow-build"
        ),
        (WantedBy::Dependencies(_), &Code::NATIVE_NOT_ALLOWED) => format!(
            "nodes never build anything for kctl: run `luarocks install {label}` on every node \
             or in its image, then add --provided {name}; or use its binary rock with --allow-native"
        ),
        (WantedBy::Dependencies(_), _) => format!(
            "build it with `luarocks build --pack-binary-rock {label}` and name that file after \
             the plugin; or install it on every node and add --provided {name}"
        ),
    };
    let chain = match wanted_by {
        WantedBy::Command => label.as_str(),
        WantedBy::Dependencies(chain) => chain,
    };
    Fault::new(
        obstacle.code.clone(),
        format!("{chain} needs a build: {}", obstacle.message),
    )
    .hint(hint)
}

fn prefix_with_file(file: &str, error: Fault) -> Fault {
    Fault {
        message: format!("{file}: {}", error.message),
        ..error
    }
}

fn write_error(error: std::io::Error) -> Fault {
    Fault::new(Code::IO, format!("cannot keep a download: {error}"))
        .hint("check TMPDIR and its disk")
}
