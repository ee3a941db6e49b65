//! Follows a rockspec to its `source.url`, and makes a source rock of what is there.
//!
//! A source rock is an archive with the rockspec and its sources. The URL may name a git
//! repository, an archive or a single Lua file.

use std::path::PathBuf;

use kctl_package::limits::MAX_INNER;
use kctl_package::{RockSource, check_archive, rock};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::LockedSource;
use reqwest::Url;

use super::git::Repository;
use super::server::{self, RocksServer};
use crate::download::{self, Downloader};
use crate::host::SourceHost;

/// The endings by which LuaRocks and kctl recognize the sources in a rock.
const ENDINGS: [&str; 5] = [".tar.gz", ".tgz", ".tar", ".zip", ".lua"];

fn has_known_ending(path: &str) -> bool {
    ENDINGS.iter().any(|ending| path.ends_with(ending))
}

#[derive(Debug)]
pub struct Rockspec<'a> {
    /// The rockspec's file name.
    pub file: &'a str,
    pub text: &'a [u8],
    pub source: &'a RockSource,
    /// Where the rockspec came from.
    pub server: &'a RocksServer,
    pub host: &'a dyn SourceHost,
}

impl Rockspec<'_> {
    /// Returns the source rock, and the sources' entry for a lock. `commit` comes from an existing
    /// lock.
    ///
    /// # Errors
    /// `DOWNLOAD_FAILED`, `NOT_AN_ARCHIVE`, `ARCHIVE_TOO_LARGE`, `SHA256_MISMATCH`.
    pub async fn fetch_sources(
        &self,
        http: &Downloader,
        commit: Option<&str>,
    ) -> Result<(Vec<u8>, LockedSource), Fault> {
        match Repository::parse(&self.source.url) {
            Some(repository) => {
                if let Some(url) = repository.url() {
                    http.verified(commit.is_some()).ensure_protected(&url)?;
                }
                self.pack_repository(&repository, commit).await
            }
            None => self.pack_archive(http).await,
        }
    }

    async fn pack_archive(&self, http: &Downloader) -> Result<(Vec<u8>, LockedSource), Fault> {
        let (url, archive) = self.fetch_archive(http).await?;
        self.check_md5(&url, &archive)?;
        let name = self.archive_name();
        if !name.ends_with(".lua") {
            check_archive(&archive).map_err(|e| Fault {
                code: e.code,
                ..self.source_error(&format!("source.url {url}: {}", e.message))
            })?;
        }

        let sha256 = Digest::of(&archive);
        let rock = self.pack(vec![(name, archive)])?;
        let source = LockedSource {
            url,
            commit: None,
            sha256,
            rock_sha256: Digest::of(&rock),
        };
        Ok((rock, source))
    }

    async fn pack_repository(
        &self,
        repository: &Repository,
        commit: Option<&str>,
    ) -> Result<(Vec<u8>, LockedSource), Fault> {
        if repository.is_local() {
            self.require_local_directory()?;
        }
        let url = repository.redact_url();
        self.host.report_download(&url);
        let checkout = repository
            .check_out(self.source.reference.as_deref(), commit, self.host)
            .await;
        let (commit, files) =
            checkout.map_err(|why| self.source_error(&format!("{url}: {why}")))?;
        let rock = self.pack(files)?;
        // A checkout has no archive to hash, so the rock's digest stands for the sources too.
        let sha256 = Digest::of(&rock);
        Ok((
            rock,
            LockedSource {
                url,
                commit: Some(commit),
                sha256,
                rock_sha256: sha256,
            },
        ))
    }

    /// Returns the archive's address without secrets, and its content.
    async fn fetch_archive(&self, http: &Downloader) -> Result<(String, Vec<u8>), Fault> {
        match download::parse_url(&self.source.url) {
            Some(url) => {
                let archive = self.download_archive(http, &url).await?;
                Ok((download::redact_url(&url), archive))
            }
            None => {
                let archive = self.read_archive_at_path(http).await?;
                Ok((self.source.url.clone(), archive))
            }
        }
    }

    async fn download_archive(&self, http: &Downloader, url: &Url) -> Result<Vec<u8>, Fault> {
        let redacted_url = download::redact_url(url);
        self.host.report_download(&redacted_url);
        let answer = http.fetch_file(url, MAX_INNER).await.map_err(|fault| {
            // The URL names a repository, but lacks the `git+` that would make kctl clone it.
            let hint = if url.path().ends_with(".git") {
                self.bad_url_hint(url)
            } else {
                fault.hint
            };
            Fault::new(fault.code, format!("{}: {}", self.file, fault.message)).hint(hint)
        })?;
        if server::is_web_page(&answer) {
            let why = server::describe_web_page(url, &answer);
            let message = format!(
                "{}: source.url {redacted_url} is no archive: {why}",
                self.file
            );
            return Err(Fault::new(Code::NOT_AN_ARCHIVE, message).hint(self.bad_url_hint(url)));
        }
        Ok(answer.body)
    }

    /// Reads a `source.url` that is a path. A relative path starts beside the rockspec.
    async fn read_archive_at_path(&self, http: &Downloader) -> Result<Vec<u8>, Fault> {
        let text = &self.source.url;
        let path = text.trim_prefix("file://");
        let has_unknown_scheme = path.contains("://");
        if has_unknown_scheme || !has_known_ending(path) {
            return Err(self.source_error(&format!("kctl cannot follow source.url {text:?}")));
        }
        let is_http_server = self.server.path().is_none();
        let is_bare_file_name = kctl_rocks::is_name(path);
        let result = if is_http_server && is_bare_file_name {
            // The rockspecs that kctl writes name an archive that is beside them on the server.
            self.server.fetch_file(http, path, MAX_INNER).await
        } else {
            server::read_local_file(&self.require_local_directory()?.join(path), MAX_INNER)
        };
        result.map_err(|failure| self.source_error(&failure.fault.message))
    }

    /// What to do about a `source.url` that leads to no file.
    fn bad_url_hint(&self, url: &Url) -> String {
        let redacted_url = download::redact_url(url);
        if has_known_ending(url.path()) {
            return "write the URL of the file itself into the rockspec, or one that starts with \
                git+https://; or clone the repository and pass its directory"
                .into();
        }
        format!(
            "for a git repository, source.url must start with git+https:// or git+http://, here \
             git+{redacted_url}; or run `git clone {redacted_url}` and pass its directory"
        )
    }

    /// Only a rockspec on this machine may name files on this machine.
    fn require_local_directory(&self) -> Result<PathBuf, Fault> {
        self.server.path().ok_or_else(|| {
            self.source_error("it comes from a server, but its source.url is a local file")
        })
    }

    fn check_md5(&self, url: &str, archive: &[u8]) -> Result<(), Fault> {
        let found = rock::md5(archive);
        let Some(wanted) = &self.source.md5 else {
            return Ok(());
        };
        if wanted.eq_ignore_ascii_case(&found) {
            return Ok(());
        }
        let message = format!(
            "{url} has the MD5 {found}, but {} names {wanted:?}; nothing was changed",
            self.file
        );
        Err(Fault::new(Code::SHA256_MISMATCH, message)
            .hint("ask the rock's publisher why the archive has changed"))
    }

    /// The name under which LuaRocks looks for the archive in a source rock.
    fn archive_name(&self) -> String {
        let location = self.source.file.as_deref().unwrap_or(&self.source.url);
        let without_query = location.split(['?', '#']).next().unwrap_or_default();
        let name = without_query.rsplit('/').next().unwrap_or_default();
        if has_known_ending(name) && !name.starts_with('.') {
            name.to_owned()
        } else {
            "sources.tar.gz".to_owned()
        }
    }

    fn pack(&self, mut files: Vec<(String, Vec<u8>)>) -> Result<Vec<u8>, Fault> {
        files.insert(0, (self.file.to_owned(), self.text.to_vec()));
        rock::write_source_rock(&files).map_err(|e| self.source_error(&e.to_string()))
    }

    fn source_error(&self, why: &str) -> Fault {
        Fault::new(Code::DOWNLOAD_FAILED, format!("{}: {why}", self.file)).hint(
            "get the sources yourself and pass their directory; \
             or ask the publisher for a .src.rock",
        )
    }
}
