//! One rocks server: a directory of files, on disk or behind HTTP.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use kctl_rocks::{MAX_MANIFEST, Manifest};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use reqwest::header::HeaderMap;
use reqwest::{StatusCode, Url};

use super::cache;
use crate::download::{self, Downloader};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The URL without its last slash, as plans and locks name it; for a bundle, its file.
    pub label: String,
    location: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Location {
    Directory(PathBuf),
    /// Ends with a slash.
    Http(Url),
}

/// Why a server gave no file.
#[derive(Debug)]
pub enum Failure {
    Missing(Fault),
    /// The server refuses the credentials. kctl does not go on to another server: that may have a stranger's rock of the same
    /// name.
    Denied(Fault),
    /// The server is down or broken.
    Down(Fault),
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        let (Failure::Missing(fault) | Failure::Denied(fault) | Failure::Down(fault)) = failure;
        fault
    }
}

impl Server {
    /// Reads a URL, or a path relative to `directory`.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, Fault> {
        let Some(mut url) = download::url(text) else {
            let path = text.strip_prefix("file://").unwrap_or(text);
            let path = path
                .strip_prefix("localhost")
                .filter(|rest| rest.starts_with('/') && path != text)
                .unwrap_or(path);
            if path.is_empty() || path.contains("://") {
                return Err(Fault::new(
                    Code::ADDRESS_INVALID,
                    "the address of a rocks server is not a valid URL",
                )
                .hint("write https://HOST/PATH, http://HOST/PATH or file:///PATH"));
            }
            let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
            let path = Some(directory.join(path)).filter(|path| path.exists());
            return Ok(Self::directory(&path.unwrap_or_else(|| directory.join(&*decoded))));
        };

        let label = download::shown(&url).trim_end_matches('/').to_owned();
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
            let message = format!("the URL of the rocks server {label} has a user, a password or a query");
            return Err(Fault::new(Code::ADDRESS_INVALID, message).hint(download::credentials_hint(&url)));
        }
        url.set_path(&format!("{}/", url.path().trim_end_matches('/')));
        Ok(Self { label, location: Location::Http(url) })
    }

    pub fn directory(path: &Path) -> Self {
        let path: PathBuf = std::path::absolute(path).unwrap_or_else(|_| path.into()).components().collect();
        Self { label: format!("file://{}", path.display()), location: Location::Directory(path) }
    }

    /// The directory that holds the file at `url`.
    pub fn around(url: &Url) -> Self {
        let base = url.join(".").unwrap_or_else(|_| url.clone());
        Self {
            label: download::shown(&base).trim_end_matches('/').to_owned(),
            location: Location::Http(base),
        }
    }

    /// The directory into which the bundle `file` was unpacked.
    pub fn bundle(file: String, directory: PathBuf) -> Self {
        Self { label: file, location: Location::Directory(directory) }
    }

    pub fn is_bundle(&self) -> bool {
        !self.label.contains("://")
    }

    /// `None` for a server behind HTTP.
    pub fn path(&self) -> Option<&Path> {
        match &self.location {
            Location::Directory(path) => Some(path),
            Location::Http(_) => None,
        }
    }

    /// The first of these manifests that the server has.
    pub async fn manifest(&self, http: &Downloader, names: &[&str]) -> Result<Manifest, Failure> {
        let mut failure = None;
        for name in names {
            let bytes = match &self.location {
                Location::Directory(path) => read(&path.join(name), MAX_MANIFEST),
                Location::Http(base) => cached(http, &join(base, name)).await,
            };
            match bytes.map(|bytes| Manifest::parse(&bytes)) {
                Ok(Ok(manifest)) => return Ok(manifest),
                // Some servers answer every request with a page.
                Ok(Err(why)) => {
                    failure = failure.or(Some(self.broken(&format!("{name} is no manifest: {why}"))))
                }
                Err(Failure::Missing(_)) => {}
                // Object stores also deny a file that does not exist.
                Err(denied @ Failure::Denied(_)) => failure = Some(denied),
                Err(down) => return Err(down),
            }
        }
        Err(failure.unwrap_or_else(|| self.broken("it has no manifest")))
    }

    pub async fn file(&self, http: &Downloader, name: &str, limit: u64) -> Result<Vec<u8>, Failure> {
        match &self.location {
            Location::Directory(path) => read(&path.join(name), limit),
            Location::Http(base) => {
                let url = join(base, name);
                let answer = get(http, &url, HeaderMap::new(), limit).await?;
                success(&url, answer.status).map(|()| answer.body)
            }
        }
    }

    fn broken(&self, why: &str) -> Failure {
        let fault = Fault::new(Code::DOWNLOAD_FAILED, format!("{}: {why}", self.label));
        Failure::Down(fault.hint(
            "check the address; `kctl plugin push` or `luarocks-admin make_manifest` writes a manifest",
        ))
    }
}

/// Names of files are plain, so they need no escapes.
fn join(base: &Url, name: &str) -> Url {
    let mut url = base.clone();
    url.set_path(&format!("{}{name}", base.path()));
    url
}

pub(super) fn read(path: &Path, limit: u64) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes)) {
        Ok(length) if length as u64 > limit => {
            Err(Failure::Down(download::too_large(&path.to_string_lossy(), limit)))
        }
        Ok(_) => Ok(bytes),
        Err(e) => {
            let fault = Fault::new(Code::SOURCE_UNREADABLE, format!("{}: {e}", path.display()));
            let fault = fault.hint("check that it exists and that you may read it");
            Err(if e.kind() == std::io::ErrorKind::NotFound {
                Failure::Missing(fault)
            } else {
                Failure::Down(fault)
            })
        }
    }
}

async fn cached(http: &Downloader, url: &Url) -> Result<Vec<u8>, Failure> {
    let copy = cache::read(url).filter(|copy| !copy.body.is_empty());
    let conditions = copy.as_ref().map(|copy| copy.conditions.clone()).unwrap_or_default();
    let answer = get(http, url, conditions, MAX_MANIFEST).await?;
    if let Some(copy) = copy.filter(|_| answer.status == StatusCode::NOT_MODIFIED) {
        return Ok(copy.body);
    }

    success(url, answer.status)?;
    cache::write(url, &answer);
    Ok(answer.body)
}

async fn get(
    http: &Downloader,
    url: &Url,
    headers: HeaderMap,
    limit: u64,
) -> Result<download::Answer, Failure> {
    http.get(url, headers, limit).await.map_err(|fault| match fault.code {
        Code::CONFIG_INVALID => Failure::Denied(fault),
        _ => Failure::Down(fault),
    })
}

fn success(url: &Url, status: StatusCode) -> Result<(), Failure> {
    let fault = || download::refused(url, status);
    match status {
        _ if status.is_success() => Ok(()),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(Failure::Denied(fault())),
        StatusCode::NOT_FOUND | StatusCode::GONE | StatusCode::BAD_REQUEST => Err(Failure::Missing(fault())),
        _ => Err(Failure::Down(fault())),
    }
}
