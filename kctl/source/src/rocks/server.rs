//! Reads manifests and files from one rocks server, which is a directory on disk or behind HTTP.
//!
//! Servers answer in many ways for a file that they lack, so each failure gets a [`FailureKind`].
//! From the least to the most serious, these are `Missing`, `Unclear` (a 403 or a web page, which
//! may mean a missing file or a missing login), `Down` and `Refused`.
//!
//! A bundle, an archive of rocks for offline use, is unpacked and read like a directory.
//! [`super::servers`] chooses which server to ask.

use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::encoding::decode_lossy;
use kctl_protocol::fault::Fault;
use kctl_rocks::{MAX_MANIFEST, ServerManifest};
use reqwest::header::HeaderMap;
use reqwest::{StatusCode, Url};

use super::cache;
use crate::download::{self, DownloadFailure, DownloadResponse, Downloader, FailureKind};

/// A file that no server has.
const NONEXISTENT_FILE: &str = "kctl-absent-0-0.rockspec";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksServer {
    /// The URL without its last slash, as plans and locks name it; for a bundle, its file.
    pub label: String,
    /// Selects the rocks of one user, which are below `manifests/USER`.
    pub namespace: Option<String>,
    location: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Location {
    Directory(PathBuf),
    /// The directory into which a bundle was unpacked.
    Bundle(PathBuf),
    /// Ends with a slash.
    Http(Url),
}

impl RocksServer {
    fn new(label: String, location: Location) -> Self {
        Self {
            label,
            namespace: None,
            location,
        }
    }

    /// Reads a URL, or a path relative to `directory`.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, Fault> {
        let Some(mut url) = download::parse_url(text) else {
            return Self::parse_directory(text, directory);
        };

        let label = download::redact_url(&url).trim_end_matches('/').to_owned();
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
            let message =
                format!("the URL of the rocks server {label} has a user, a password or a query");
            return Err(
                Fault::new(Code::ADDRESS_INVALID, message).hint(download::credentials_hint(&url))
            );
        }
        url.set_path(&format!("{}/", url.path().trim_end_matches('/')));
        Ok(Self::new(label, Location::Http(url)))
    }

    /// Reads `PATH`, `file://PATH` or `file://localhost/PATH`.
    fn parse_directory(text: &str, base: &Path) -> Result<Self, Fault> {
        let path = match text.strip_prefix("file://localhost") {
            Some(path) if path.starts_with('/') => path,
            _ => text.trim_prefix("file://"),
        };
        if path.is_empty() || path.contains("://") {
            return Err(Fault::new(
                Code::ADDRESS_INVALID,
                "the address of a rocks server is not a valid URL",
            )
            .hint("write https://HOST/PATH, http://HOST/PATH or file:///PATH"));
        }

        // A `%` is an escape only if no directory has that literal name.
        let literal_path = base.join(path);
        if literal_path.exists() {
            return Ok(Self::directory(&literal_path));
        }
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        Ok(Self::directory(&base.join(&*decoded)))
    }

    pub fn directory(path: &Path) -> Self {
        // Collecting the components drops a trailing slash, which a label must not have.
        let path: PathBuf = std::path::absolute(path)
            .unwrap_or_else(|_| path.into())
            .components()
            .collect();
        Self::new(
            format!("file://{}", path.display()),
            Location::Directory(path),
        )
    }

    /// The directory that holds the file at `url`.
    pub fn from_file_url(url: &Url) -> Self {
        let base = url.join(".").unwrap_or_else(|_| url.clone());
        Self::new(
            download::redact_url(&base).trim_end_matches('/').to_owned(),
            Location::Http(base),
        )
    }

    pub fn bundle(file: String, directory: PathBuf) -> Self {
        Self::new(file, Location::Bundle(directory))
    }

    pub fn is_bundle(&self) -> bool {
        matches!(self.location, Location::Bundle(_))
    }

    #[must_use]
    pub fn with_namespace(&self, namespace: Option<&str>) -> Self {
        Self {
            namespace: namespace.map(str::to_owned),
            ..self.clone()
        }
    }

    /// Whether it is luarocks.org, where anyone can publish any free name.
    pub fn is_public(&self) -> bool {
        let Location::Http(url) = &self.location else {
            return false;
        };
        let host = url.host_str().unwrap_or_default().trim_end_matches('.');
        host == "luarocks.org" || host.ends_with(".luarocks.org")
    }

    pub fn has_credentials(&self, http: &Downloader) -> bool {
        matches!(&self.location, Location::Http(url) if http.credentials.has_entry_for(url))
    }

    /// Whether it is a directory that does not exist.
    pub fn is_missing_directory(&self) -> bool {
        matches!(&self.location, Location::Directory(path) if !path.exists())
    }

    /// The label with the directory of the namespace.
    pub fn address(&self) -> String {
        format!("{}/{}", self.label, self.relative_path(""))
            .trim_end_matches('/')
            .to_owned()
    }

    /// The directory with the files; `None` for a server behind HTTP.
    pub fn path(&self) -> Option<PathBuf> {
        match &self.location {
            Location::Directory(path) | Location::Bundle(path) => {
                Some(path.join(self.relative_path("")))
            }
            Location::Http(_) => None,
        }
    }

    /// The path of a file, relative to the server. A bundle has all its rocks at the top, whatever
    /// their namespace.
    fn relative_path(&self, name: &str) -> String {
        match &self.namespace {
            Some(user) if !self.is_bundle() => format!("manifests/{user}/{name}"),
            _ => name.to_owned(),
        }
    }

    /// Returns the first of these manifests that the server has, else the most serious failure.
    pub async fn fetch_manifest(
        &self,
        http: &Downloader,
        names: &[&str],
    ) -> Result<ServerManifest, DownloadFailure> {
        let mut worst = FailureKind::Missing.of(self.manifest_error(http, "it has no manifest"));
        for name in names {
            let failure = match self.read_manifest(http, name).await {
                Ok(manifest) => return Ok(manifest),
                Err(failure) => failure,
            };
            if failure.kind == FailureKind::Down {
                return Err(choose_failure_of_down_server(worst, failure));
            }
            if failure.kind > worst.kind {
                worst = failure;
            }
        }
        Err(worst)
    }

    async fn read_manifest(
        &self,
        http: &Downloader,
        name: &str,
    ) -> Result<ServerManifest, DownloadFailure> {
        let relative_path = self.relative_path(name);
        match &self.location {
            Location::Http(base) => {
                self.download_manifest(http, name, join(base, &relative_path))
                    .await
            }
            Location::Directory(path) | Location::Bundle(path) => {
                let bytes = read_local_file(&path.join(relative_path), MAX_MANIFEST)?;
                ServerManifest::parse(&bytes).map_err(|why| {
                    FailureKind::Refused.of(self.not_a_manifest_error(http, name, &why))
                })
            }
        }
    }

    /// Downloads the manifest `name` from `url`, unless the server confirms the cached copy.
    async fn download_manifest(
        &self,
        http: &Downloader,
        name: &str,
        url: Url,
    ) -> Result<ServerManifest, DownloadFailure> {
        let cached = cache::read(&url);
        let conditions = cached
            .as_ref()
            .map(|cached| cached.conditions.clone())
            .unwrap_or_default();
        let mut answer = http.get(&url, conditions, MAX_MANIFEST).await?;
        if answer.status == StatusCode::NOT_MODIFIED {
            // Trust a 304 only from the manifest's own URL. After a redirect, it may come from a
            // login page.
            if answer.url == url
                && let Some(cached) = cached
                && let Ok(manifest) = ServerManifest::parse(&cached.body)
            {
                return Ok(manifest);
            }
            answer = http.get(&url, HeaderMap::new(), MAX_MANIFEST).await?;
        }

        ensure_success(&url, &answer)?;
        let manifest = ServerManifest::parse(&answer.body).map_err(|why| {
            if is_web_page(&answer) {
                let fault =
                    self.not_a_manifest_error(http, name, &describe_web_page(&url, &answer));
                classify_web_page(&url, &answer).of(fault)
            } else {
                FailureKind::Refused.of(self.not_a_manifest_error(http, name, &why))
            }
        })?;
        cache::write(&url, &answer);
        Ok(manifest)
    }

    pub async fn fetch_file(
        &self,
        http: &Downloader,
        name: &str,
        limit: u64,
    ) -> Result<Vec<u8>, DownloadFailure> {
        let url = match &self.location {
            Location::Directory(path) | Location::Bundle(path) => {
                return read_local_file(&path.join(self.relative_path(name)), limit);
            }
            Location::Http(base) => join(base, &self.relative_path(name)),
        };
        let answer = http.get(&url, HeaderMap::new(), limit).await?;
        ensure_success(&url, &answer)?;
        if is_web_page(&answer) {
            let fault = download::download_error(&url, &describe_web_page(&url, &answer));
            return Err(
                classify_web_page(&url, &answer).of(fault.hint(download::credentials_hint(&url)))
            );
        }
        Ok(answer.body)
    }

    /// Whether the failure only means that the file does not exist. After a 403 or a web page, this
    /// requests a file that certainly does not exist, to see whether the server answers alike.
    pub async fn is_missing_file(&self, http: &Downloader, failure: &DownloadFailure) -> bool {
        match failure.kind {
            FailureKind::Missing => true,
            FailureKind::Down | FailureKind::Refused => false,
            FailureKind::Unclear => {
                let comparison = self
                    .with_namespace(None)
                    .fetch_file(http, NONEXISTENT_FILE, MAX_MANIFEST)
                    .await;
                comparison.is_err_and(|failure| failure.kind == FailureKind::Unclear)
            }
        }
    }

    fn not_a_manifest_error(&self, http: &Downloader, name: &str, why: &str) -> Fault {
        self.manifest_error(http, &format!("{name} is no manifest: {why}"))
    }

    fn manifest_error(&self, http: &Downloader, why: &str) -> Fault {
        let hint = match &self.location {
            _ if self.has_credentials(http) => {
                "check the address, and that the server still accepts its file of \
                 [rocks.credentials]"
                    .into()
            }
            Location::Http(url) => {
                format!(
                    "check the address; if the server needs a login, {}",
                    download::credentials_hint(url)
                )
            }
            Location::Directory(_) | Location::Bundle(_) => {
                "check the address; `kctl plugin push` or `luarocks-admin make_manifest` writes \
                 a manifest"
                    .into()
            }
        };
        Fault::new(Code::DOWNLOAD_FAILED, format!("{}: {why}", self.address())).hint(hint)
    }
}

/// The failure to report for a server that is `down`, given the worst of its `earlier` answers.
///
/// The caller may skip a server that is down. It must not skip a server that has first withheld a
/// manifest, for example with a 403, so such a server counts as `Refused`.
fn choose_failure_of_down_server(
    earlier: DownloadFailure,
    down: DownloadFailure,
) -> DownloadFailure {
    match earlier.kind {
        FailureKind::Missing => down,
        _ => FailureKind::Refused.of(earlier.fault),
    }
}

/// Appends a file name to the server's URL. These names have no characters that need escapes.
fn join(base: &Url, name: &str) -> Url {
    let mut url = base.clone();
    url.set_path(&format!("{}{name}", base.path()));
    url
}

pub(super) fn read_local_file(path: &Path, limit: u64) -> Result<Vec<u8>, DownloadFailure> {
    match kctl_net::file::read(path, limit) {
        Err(e) if e.kind() == std::io::ErrorKind::FileTooLarge => {
            Err(FailureKind::Refused.of(download::too_large_error(&path.to_string_lossy(), limit)))
        }
        Ok(bytes) => Ok(bytes),
        Err(e) => {
            let fault = Fault::at_path(Code::SOURCE_UNREADABLE, path, &e);
            let kind = if e.kind() == std::io::ErrorKind::NotFound {
                FailureKind::Missing
            } else {
                FailureKind::Refused
            };
            Err(kind.of(fault.hint("check that it exists and that you may read it")))
        }
    }
}

fn ensure_success(url: &Url, answer: &DownloadResponse) -> Result<(), DownloadFailure> {
    let kind = match answer.status {
        status if status.is_success() => return Ok(()),
        StatusCode::NOT_FOUND | StatusCode::GONE | StatusCode::BAD_REQUEST => FailureKind::Missing,
        StatusCode::FORBIDDEN => FailureKind::Unclear,
        // After a redirect, the server itself has answered, so it is not down.
        status if status.is_server_error() && answer.url == *url => FailureKind::Down,
        _ => FailureKind::Refused,
    };
    Err(kind.of(download::status_error(url, answer.status)))
}

/// Whether the answer looks like HTML. No rock, rockspec or manifest begins with `<`.
pub(super) fn is_web_page(answer: &DownloadResponse) -> bool {
    /// Enough for the blank lines before a page's first tag.
    const HEAD_BYTES: usize = 4096;
    let head = &answer.body[..answer.body.len().min(HEAD_BYTES)];
    decode_lossy(head).trim_start().starts_with('<')
}

/// Classifies a web page that came in place of a file. After a redirect, kctl takes it for a login
/// page. Without a redirect, it may also be the server's page for missing files.
fn classify_web_page(url: &Url, answer: &DownloadResponse) -> FailureKind {
    if answer.url == *url {
        FailureKind::Unclear
    } else {
        FailureKind::Refused
    }
}

pub(super) fn describe_web_page(url: &Url, answer: &DownloadResponse) -> String {
    if answer.url == *url {
        "the server answers with a web page".into()
    } else {
        format!(
            "the server redirects to the web page {}",
            download::redact_url(&answer.url)
        )
    }
}
