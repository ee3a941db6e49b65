//! The rocks of one command: downloads each once, and compares it with the lock.
//!
//! A server may have only the rockspec of a version. That is enough for the solver
//! ([`RockCatalog::fetch`]); the sources are fetched once it is chosen
//! ([`RockCatalog::fetch_with_sources`]).

mod locked;
mod rock;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use self::locked::{ensure_source_matches_lock, find_locked_digest, find_locked_version};
use kctl_package::{Evaluator, RockContents, RockspecInfo, is_rockspec};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{LockedRock, Requirement, RockFile, RockVersion};
use tempfile::TempDir;

pub use self::rock::{PublishedRock, Rock, describe, origin, parse_requirements};
use super::lock_file::RockLockFile;
use super::rockspec::Rockspec;
use super::server::RocksServer;
use super::servers::{Offer, Servers};

#[derive(Debug)]
pub struct RockCatalog {
    pub servers: Servers,
    /// With a lock, only its rocks can be fetched.
    pub lock: Option<RockLockFile>,
    /// `--allow-native`: rocks with C modules are accepted, if they are already compiled.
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

impl RockCatalog {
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
        if let Some(lock) = &self.lock {
            return Ok(Vec::from_iter(find_locked_version(lock, wanted)));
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
            Some(lock) => Ok(lock.rock(wanted)?.version.clone()),
            None => Ok(self.servers.choose(wanted).await?.file.version),
        }
    }

    /// Downloads the rock or rockspec of a version. `name` is `NAME` or `USER/NAME`.
    pub async fn fetch(&mut self, name: &str, version: &RockVersion) -> Result<Rock, Fault> {
        if let Some(rock) = self.rocks.get(&(name.to_owned(), version.clone())) {
            return Ok(rock.clone());
        }
        // For a locked rock, the lock decides the version.
        if let Some((lock, locked)) = self.find_in_lock(name) {
            return self
                .fetch_locked(name, &locked.clone(), &lock.label.clone())
                .await;
        }
        self.fetch_unlocked(name, version).await
    }

    /// Downloads the preferred file of a version. If that needs a build or another processor, and
    /// native code is allowed, this takes the same server's binary for this machine instead.
    async fn fetch_unlocked(&mut self, name: &str, version: &RockVersion) -> Result<Rock, Fault> {
        let wanted = Requirement::exactly(name, version.clone());
        let any_offer = |_: &Offer| true;
        let (first_offer, bytes) = self.servers.download(&wanted, any_offer).await?;
        let rock = self.add(name, first_offer.clone(), &bytes)?;
        if !self.allows_native {
            return Ok(rock);
        }

        // A file's `arch` is `all`, `src`, `rockspec`, or a platform such as `linux-x86_64`.
        let platform = format!("linux-{}", std::env::consts::ARCH);
        let is_for_other_processor =
            first_offer.file.arch.starts_with("linux-") && first_offer.file.arch != platform;
        let wants_binary = rock.info.needs_build.is_some() || is_for_other_processor;
        if !wants_binary {
            return Ok(rock);
        }
        let is_binary =
            |offer: &Offer| offer.server == first_offer.server && offer.file.arch == platform;
        match self.servers.download(&wanted, is_binary).await {
            Ok((offer, bytes)) => self.add(name, offer, &bytes),
            // The server has no such binary, so the first download stays.
            Err(fault) if fault.code == Code::ROCK_NOT_FOUND => Ok(rock),
            Err(fault) => Err(fault),
        }
    }

    /// Checks a downloaded file against the lock and its own rockspec, and remembers it under
    /// `requested_name`, which is `NAME` or `USER/NAME`.
    pub fn add(
        &mut self,
        requested_name: &str,
        Offer { server, file }: Offer,
        bytes: &[u8],
    ) -> Result<Rock, Fault> {
        let file_name = file.to_string();
        let sha256 = Digest::of(bytes);
        let recorded_server = match &self.lock {
            Some(lock) => {
                let locked = lock.rock(&Requirement::exactly(&file.name, file.version.clone()))?;
                let what = format!("the digest of {file_name} from {}", server.address());
                lock.check(&what, &sha256, &find_locked_digest(locked, &file))?;
                self.choose_server_to_record(&server, locked)
            }
            None => server.label.clone(),
        };

        let path = self.store(&file_name, bytes)?;
        let info = self.read_rockspec(&path, &file, &server)?;
        let entry = LockedRock {
            name: file.name.clone(),
            namespace: server.namespace.clone(),
            version: file.version.clone(),
            server: recorded_server,
            file: file_name,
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
            .insert((requested_name.to_owned(), file.version), rock.clone());
        Ok(rock)
    }

    /// Reads the rockspec of a download, which must have the name and version of its `file`.
    fn read_rockspec(
        &self,
        path: &Path,
        file: &RockFile,
        server: &RocksServer,
    ) -> Result<RockspecInfo, Fault> {
        let mut info = describe(path, self.lua())?;
        if info.name != file.name || !info.version.eq_ignore_ascii_case(file.version.as_str()) {
            let message = format!(
                "{file} from {} contains {} {}",
                server.label, info.name, info.version
            );
            return Err(Fault::new(Code::ROCKSPEC_NAME_MISMATCH, message)
                .hint("tell the publisher, or name another version"));
        }
        // `needs_build` says why kctl cannot pack the rock. For a rock that is already built, the
        // rockspec's build steps do not matter. Only native code in it can still prevent packing.
        if file.is_built() {
            info.needs_build = self.find_forbidden_native_code(path);
        }
        Ok(info)
    }

    /// Ignores all other errors of the rock, which packing reports.
    fn find_forbidden_native_code(&self, path: &Path) -> Option<Fault> {
        let contents = RockContents::read(path, self.lua());
        match contents.and_then(|contents| contents.ensure_only_lua()) {
            Err(e) if e.code == Code::NATIVE_NOT_ALLOWED && !self.allows_native => Some(e),
            _ => None,
        }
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
        let has_digest = lock_entry.is_some() || rock.info.source.md5.is_some();
        let http = self.servers.http.verified(has_digest);
        let (bytes, source) = rockspec.fetch_sources(&http, locked_commit).await?;

        if let Some((lock, _)) = lock_entry {
            let locked_source = locked_source
                .ok_or_else(|| lock.mismatch_error(&format!("it has no source for {name}")))?;
            ensure_source_matches_lock(lock, &source, locked_source)?;
        }

        // From now on, a source rock of the rockspec and its sources stands for this version.
        rock.path = self.store(&format!("{}-{version}.src.rock", rock.entry.name), &bytes)?;
        rock.entry.source = Some(source);
        self.rocks
            .insert((name.to_owned(), version.clone()), rock.clone());
        Ok(rock)
    }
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

fn write_error(error: std::io::Error) -> Fault {
    Fault::new(Code::IO, format!("cannot keep a download: {error}"))
        .hint("check TMPDIR and its disk")
}
