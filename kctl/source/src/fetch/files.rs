//! Adds the sources that a command names by a path or a URL.
//!
//! Most files are used as they are. For a rockspec without its sources, kctl fetches them. A
//! bundle, an archive of rocks with their lock file, is unpacked and becomes the command's only
//! rocks server.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use kctl_package::limits::MAX_ARTIFACT;
use kctl_package::{LoadOptions, RockspecInfo, sources_of};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{LockedDownload, Requirement, RockFile, bundle};
use reqwest::Url;

use super::locks::{ensure_download_matches_lock, parse_lock};
use super::{FetchError, FetchedSources, RockRole};
use crate::rocks::{self, Offer, PublishedRock, RockLockFile, RocksServer, WantedBy};
use crate::{PluginSource, download};

impl FetchedSources {
    /// Downloads a file, checks it against the lock, and adds it.
    pub(super) async fn add_url(&mut self, url: &Url) -> Result<(), FetchError> {
        let redacted_url = download::redact_url(url);
        self.servers().host.report_download(&redacted_url);
        // A bundle's lock covers only the bundle's rocks, not the command's other downloads.
        let lock = self.catalog.lock.as_ref().filter(|file| !file.is_bundled);
        let has_digest = lock.is_some() || self.required_digest().is_some();
        let http = self.catalog.servers.http.verified(has_digest);
        let answer = http.fetch_file(url, MAX_ARTIFACT).await?;

        let sha256 = Digest::of(&answer.body);
        if let Some(file) = lock {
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
        self.add_file(path, Some(RocksServer::from_file_url(url)))
            .await
    }

    /// Adds a directory, archive, rockspec or bundle. `downloaded_from` is `None` for a local path.
    pub(super) async fn add_file(
        &mut self,
        path: PathBuf,
        downloaded_from: Option<RocksServer>,
    ) -> Result<(), FetchError> {
        if let Some(wanted) = self.required_digest() {
            download::check_file_digest(&path, wanted)?;
        }

        let mut source = self.new_source(path.clone());
        source.is_download = downloaded_from.is_some();
        if self.is_rockspec_without_sources(&source) {
            // The directory of a local rockspec acts as its server.
            let server = downloaded_from
                .unwrap_or_else(|| RocksServer::directory(&path.with_file_name(".")));
            return Ok(self.add_rockspec(&path, server).await?);
        }
        match read_bundle(&path)? {
            Some(files) => self.add_bundle(&path, files).await?,
            None => self.sources.push(source),
        }
        Ok(())
    }

    fn is_rockspec_without_sources(&self, source: &PluginSource) -> bool {
        if !kctl_package::is_rockspec(&source.path) {
            return false;
        }
        // A download is a single file, so nothing is beside it.
        source.is_download || self.lacks_sources(source)
    }

    /// Whether none of the files that a rockspec lists is beside it. If only some are missing, that
    /// is an error of packing.
    fn lacks_sources(&self, source: &PluginSource) -> bool {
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

        !has_any_listed_file(&sources_dir, &info)
    }

    /// Fetches the sources that a rockspec names, and adds them as a rock.
    async fn add_rockspec(&mut self, path: &Path, server: RocksServer) -> Result<(), Fault> {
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
        // Put the rockspec into the catalog as if `server` had supplied it. The catalog then
        // fetches only its sources.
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
        let plugin_rock = is_plugin.then(|| PublishedRock {
            // Only a rock that was found by its name on a rocks server has an origin. This one was
            // given as a file.
            origin: None,
            ..rock.published()
        });
        self.push_rock(rock, plugin_rock);
        Ok(())
    }

    /// Unpacks a bundle as the only rocks server, and adds the rocks that it was made for.
    async fn add_bundle(
        &mut self,
        path: &Path,
        mut files: bundle::BundleFiles,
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

        let lock_file = take_bundled_lock(&name, &mut files)?;
        let requested: Vec<Requirement> = lock_file
            .lock
            .requested
            .iter()
            .map(|rock_name| Requirement::any(rock_name))
            .collect();
        if requested.is_empty() {
            return Err(lock_file.mismatch_error("it names no plugin").into());
        }

        self.unpack_as_only_server(name, &files)?;
        // The bundle lacks the rocks of `--provided`, which the nodes have already.
        self.note_provided_rocks(&lock_file.lock);
        // The file of `--lock` takes precedence over the bundle's own lock.
        self.catalog.lock.get_or_insert(lock_file);

        for wanted in requested {
            self.add_rock(wanted, RockRole::PluginOrLibrary).await?;
        }
        // The bundle may list a library first, but the first source must be a plugin.
        Ok(self.begin_with_plugin().await?)
    }

    fn unpack_as_only_server(
        &mut self,
        name: String,
        files: &bundle::BundleFiles,
    ) -> Result<(), Fault> {
        let directory = self.catalog.new_directory()?;
        for (file, bytes) in files {
            std::fs::write(directory.join(file), bytes).map_err(io_error)?;
        }
        self.catalog
            .servers
            .replace(vec![RocksServer::bundle(name, directory)]);
        Ok(())
    }
}

/// Removes the lock from a bundle's files, and parses it.
fn take_bundled_lock(
    bundle_name: &str,
    files: &mut bundle::BundleFiles,
) -> Result<RockLockFile, Fault> {
    let label = format!("the lock in {bundle_name}");
    let read_result = Ok(files.remove(bundle::LOCK).unwrap_or_default());
    let lock = parse_lock(&label, read_result)?;
    Ok(RockLockFile {
        label,
        lock,
        is_bundled: true,
    })
}

/// `None` if the path is not a bundle, or cannot be opened; packing reports the latter.
fn read_bundle(path: &Path) -> Result<Option<bundle::BundleFiles>, Fault> {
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

/// Whether one of the files that the rockspec lists exists below `sources_dir`.
fn has_any_listed_file(sources_dir: &Path, info: &RockspecInfo) -> bool {
    let has_listed_file = |base: &Path| info.files.iter().any(|file| base.join(file).exists());
    if has_listed_file(sources_dir) {
        return true;
    }
    // An unpacked source rock has its sources in a directory beside the rockspec.
    let Ok(entries) = std::fs::read_dir(sources_dir) else {
        return false;
    };
    entries
        .flatten()
        .map(|entry| entry.path())
        .any(|directory| may_hold_sources(&directory, info) && has_listed_file(&directory))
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
