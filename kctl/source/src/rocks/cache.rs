//! Keeps manifests between commands. The server confirms a copy before each use, so the cache is
//! never out of date, and a cache that cannot be read or written only costs a download.

use std::io::Write as _;
use std::path::PathBuf;

use kctl_protocol::digest::Digest;
use reqwest::Url;
use reqwest::header::{DATE, ETAG, HeaderMap, IF_MODIFIED_SINCE, IF_NONE_MATCH, LAST_MODIFIED};

use crate::download::DownloadResponse;

/// A copy of a file. On disk it is a line with the ETag, a line with the time of the last change,
/// and the content.
#[derive(Debug)]
pub struct CachedFile {
    /// The headers that ask whether the file has changed.
    pub conditions: HeaderMap,
    pub body: Vec<u8>,
}

fn path(url: &Url) -> Option<PathBuf> {
    let cache_dir = match std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from) {
        Some(dir) if dir.is_absolute() => dir,
        _ => std::env::home_dir()
            .filter(|home| home.is_dir())?
            .join(".cache"),
    };
    let file_name = Digest::of(url.as_str().as_bytes()).hex();
    Some(cache_dir.join("kctl/manifests").join(file_name))
}

pub fn read(url: &Url) -> Option<CachedFile> {
    let bytes = std::fs::read(path(url)?).ok()?;
    let mut parts = bytes.splitn(3, |byte| *byte == b'\n');

    let mut conditions = HeaderMap::new();
    for name in [IF_NONE_MATCH, IF_MODIFIED_SINCE] {
        if let Some(value) = parts.next().filter(|value| !value.is_empty()) {
            conditions.insert(name, value.try_into().ok()?);
        }
    }
    Some(CachedFile {
        conditions,
        body: parts.next()?.to_vec(),
    })
}

/// Stores the answer if its ETag or time lets the server confirm it later. Otherwise deletes the
/// old copy. Returns `None` after an I/O error, which callers may ignore.
pub fn write(url: &Url, answer: &DownloadResponse) -> Option<()> {
    let header = |name| {
        answer
            .headers
            .get(name)
            .map_or(&[][..], |value| value.as_bytes())
    };
    let etag = header(ETAG);
    let modified = header(LAST_MODIFIED);
    let path = path(url)?;
    // A file that changed in the second of the answer may change again in that second, under the
    // same time and ETag.
    let may_change_unnoticed = !modified.is_empty() && modified == header(DATE);
    if may_change_unnoticed || (etag.is_empty() && modified.is_empty()) {
        return std::fs::remove_file(path).ok();
    }

    std::fs::create_dir_all(path.parent()?).ok()?;
    let mut file = tempfile::NamedTempFile::new_in(path.parent()?).ok()?;
    file.write_all(&[etag, modified, &answer.body].join(&b'\n'))
        .ok()?;
    file.persist(path).ok().map(drop)
}
