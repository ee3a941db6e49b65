//! Downloads plugins that are given as a URL into a temporary folder, where kctl reads them like local files.

mod proxy;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_net::http;
use kctl_package::Limits;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Url};
use tempfile::TempDir;

use crate::cli::SourceArgs;
use crate::fail::Outcome;

/// A release page redirects to a mirror, and that to a store; more redirects are a loop.
const MAX_REDIRECTS: usize = 5;
const CONNECT: Duration = Duration::from_secs(10);
/// Limit for the whole download: the largest archive at 100 KiB a second.
const TIMEOUT: Duration = Duration::from_secs(640);

/// Replaces each URL of `source` by the path of the downloaded file, and checks --sha256. Dropping the returned folder
/// deletes the files.
///
/// # Errors
/// `DOWNLOAD_FAILED`, `ARCHIVE_TOO_LARGE`, `SHA256_MISMATCH`.
pub async fn localize(source: &mut SourceArgs) -> Outcome<Option<TempDir>> {
    let mut folder = None;
    let references = std::iter::once(&mut source.reference).chain(&mut source.dependencies);
    for (number, reference) in references.enumerate() {
        let Some(url) = url(reference) else { continue };
        let folder = match &mut folder {
            Some(folder) => folder,
            none => none.insert(tempfile::tempdir()?),
        };
        // One folder for each file: two files may have the same name.
        let place = folder.path().join(number.to_string());
        std::fs::create_dir(&place)?;
        eprintln!("… fetching   {}", shown(&url));
        *reference = fetch(&url, &place).await?;
        source.downloaded.push(reference.clone());
    }
    if let Some(wanted) = source.sha256 {
        check(&source.reference, wanted)?;
    }
    Ok(folder)
}

fn url(reference: &Path) -> Option<Url> {
    let text = reference.to_str()?;
    let scheme = text.split_once("://")?.0.to_ascii_lowercase();
    matches!(scheme.as_str(), "http" | "https").then(|| text.parse().ok())?
}

/// The URL without user, password and query, which may be secrets.
fn shown(url: &Url) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}{}", url.scheme(), url.host_str().unwrap_or_default(), url.path())
}

async fn fetch(url: &Url, folder: &Path) -> Outcome<PathBuf> {
    let response = client(url)?.get(url.clone()).send().await;
    let mut response = response.map_err(|e| failed(url, &reason(e)))?;
    if !response.status().is_success() {
        return Err(failed(url, &format!("the server answers {}", response.status().as_u16())).into());
    }

    // If the URL names no file, the last redirect may.
    let name = file_name(url).or_else(|| file_name(response.url())).unwrap_or_else(|| "plugin".into());
    let path = folder.join(name);
    let unwritable = |e: std::io::Error| failed(url, &format!("cannot write {}: {e}", path.display()));
    let mut file = std::fs::File::create(&path).map_err(unwritable)?;

    let (mut length, limit) = (0, Limits::default().max_compressed);
    while let Some(chunk) = response.chunk().await.map_err(|e| failed(url, &reason(e)))? {
        length += chunk.len() as u64;
        if length > limit {
            let message = format!("{}: the file exceeds the limit of {limit} bytes", shown(url));
            let fault = Fault::new(Code::ARCHIVE_TOO_LARGE, message);
            return Err(fault.hint("pass a .rock, .tar.gz or .zip of one plugin").into());
        }
        file.write_all(&chunk).map_err(unwritable)?;
    }
    Ok(path)
}

fn client(url: &Url) -> Result<Client, Fault> {
    let proxies = proxy::from_environment(|name| std::env::var(name).ok())?;
    let is_encrypted = url.scheme() == "https";
    let build = |builder: ClientBuilder| {
        let redirects = Policy::custom(move |attempt| {
            if attempt.previous().len() > MAX_REDIRECTS {
                attempt.error(format!("it redirects more than {MAX_REDIRECTS} times"))
            } else if is_encrypted && attempt.url().scheme() == "http" {
                attempt.error("it redirects from https to http")
            } else {
                attempt.follow()
            }
        });
        let builder = builder
            .user_agent(concat!("kctl/", env!("CARGO_PKG_VERSION")))
            .redirect(redirects)
            // The header would pass a token in the query on to the next server.
            .referer(false)
            .connect_timeout(CONNECT)
            .timeout(TIMEOUT);
        proxies.iter().cloned().fold(builder, ClientBuilder::proxy).build()
    };

    // Plain HTTP also works on a machine without a certificate store.
    let client = build(http::public()).or_else(|e| if is_encrypted { Err(e) } else { build(http::direct()) });
    client.map_err(|e| failed(url, &reason(e)))
}

fn reason(error: reqwest::Error) -> String {
    http::reason(&error.without_url())
}

fn failed(url: &Url, why: &str) -> Fault {
    Fault::new(Code::DOWNLOAD_FAILED, format!("{}: {why}", shown(url)))
        .hint("check the address with curl -fL; or download the file and pass its path")
}

/// The file name at the end of the URL's path. It is needed because a rock's name contains its version.
fn file_name(url: &Url) -> Option<String> {
    let last = url.path().rsplit('/').next()?;
    let name = percent_encoding::percent_decode_str(last).decode_utf8().ok()?;
    let known = [".rock", ".tar.gz", ".tgz", ".tar", ".zip"].iter().any(|end| name.ends_with(end));
    (known && !name.contains(['/', '\0'])).then(|| name.into_owned())
}

fn check(path: &Path, wanted: Digest) -> Result<(), Fault> {
    let bytes = std::fs::read(path).map_err(|e| {
        Fault::new(Code::SOURCE_UNREADABLE, format!("{}: {e}", path.display()))
            .hint("--sha256 works only with one file: a rock or an archive")
    })?;
    let found = Digest::of(&bytes);
    if found == wanted {
        return Ok(());
    }
    let file = path.file_name().unwrap_or_default().to_string_lossy();
    let message = format!("{file} has the digest {found}, not {wanted}; nothing was changed");
    Err(Fault::new(Code::SHA256_MISMATCH, message)
        .hint("compare with the publisher's checksum, and download the file again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_names_the_file_and_secrets_are_not_shown() {
        for (text, name, seen) in [
            (
                "http://repo.lan/rocks/a-1.0-1.all.rock?token=x",
                Some("a-1.0-1.all.rock"),
                "http://repo.lan/rocks/a-1.0-1.all.rock",
            ),
            ("https://me:secret@repo.lan:8443/a%2B1.zip", Some("a+1.zip"), "https://repo.lan:8443/a%2B1.zip"),
            ("https://repo.lan/archive/v1", None, "https://repo.lan/archive/v1"),
            ("http://repo.lan/..%2Fa.zip", None, "http://repo.lan/..%2Fa.zip"),
        ] {
            let url = url(Path::new(text)).unwrap();
            assert_eq!((file_name(&url).as_deref(), shown(&url).as_str()), (name, seen));
        }
        assert!(url(Path::new("./http/x.rock")).is_none() && url(Path::new("ftp://a/b.rock")).is_none());
    }
}
