//! Downloads files over HTTP: plugins that are given as a URL, and the files of rocks servers.

mod credentials;
mod failure;
pub mod proxy;

use std::cell::OnceCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use kctl_net::endpoint::is_loopback;
use kctl_net::http;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use reqwest::header::{AUTHORIZATION, HeaderMap, LOCATION};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Response, StatusCode, Url};

pub use credentials::RocksCredentials;
pub use failure::{DownloadFailure, FailureKind};

/// A release page redirects to a mirror, and that to a store; more redirects are a loop.
const MAX_REDIRECTS: usize = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for a pause of the server.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit for the whole download: the largest archive at 100 KiB a second.
pub const TIMEOUT: Duration = Duration::from_secs(640);

#[derive(Clone, Debug)]
pub struct Downloader {
    pub credentials: RocksCredentials,
    /// The user trusts the network with `--insecure`.
    is_insecure: bool,
    /// The caller compares the file with a digest that it has from elsewhere.
    is_verified: bool,
    /// Built for the first download.
    client: Rc<OnceCell<HttpClient>>,
}

#[derive(Debug)]
struct HttpClient {
    client: Client,
    /// Why the client cannot use https.
    https_error: Option<String>,
}

/// The last answer after all redirects.
#[derive(Debug)]
pub struct DownloadResponse {
    pub url: Url,
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// Empty unless the status is a success.
    pub body: Vec<u8>,
}

impl Downloader {
    pub fn new(credentials: RocksCredentials, is_insecure: bool) -> Self {
        Self {
            credentials,
            is_insecure,
            is_verified: false,
            client: Rc::default(),
        }
    }

    /// A downloader for a file whose digest the caller will check, if `is_verified`.
    #[must_use]
    pub fn verified(&self, is_verified: bool) -> Self {
        Self {
            is_verified,
            ..self.clone()
        }
    }

    /// Fails if others on the network could replace the code at `url`, or read its credentials.
    pub fn ensure_protected(&self, url: &Url) -> Result<(), Fault> {
        let is_plain = matches!(url.scheme(), "http" | "git");
        if !is_plain || self.is_insecure || is_loopback(url.host_str().unwrap_or_default()) {
            return Ok(());
        }
        let has_secret =
            !url.username().is_empty() || self.credentials.authorization_for(url)?.is_some();
        let (risk, alternative) = match (has_secret, self.is_verified) {
            (true, _) => ("read its credentials", ""),
            (false, false) => (
                "replace the code",
                ", or pin the file with --sha256 or a lock",
            ),
            (false, true) => return Ok(()),
        };
        let message = format!(
            "{} is not encrypted, so others could {risk}",
            redact_url(url)
        );
        Err(Fault::new(Code::INSECURE_ADDRESS, message).hint(format!(
            "use https://{alternative}; on a trusted network, add --insecure"
        )))
    }

    /// Downloads a file of at most `limit` bytes.
    ///
    /// # Errors
    /// `DOWNLOAD_FAILED`, `ARCHIVE_TOO_LARGE`.
    pub async fn fetch_file(&self, url: &Url, limit: u64) -> Result<DownloadResponse, Fault> {
        let answer = self.get(url, HeaderMap::new(), limit).await?;
        if answer.status.is_success() {
            Ok(answer)
        } else {
            Err(status_error(url, answer.status))
        }
    }

    /// Like [`Self::fetch_file`], but returns an error status such as 404 as a
    /// [`DownloadResponse`]. A [`DownloadFailure`] is a [`Fault`] with a kind, which tells whether
    /// the server is down.
    pub async fn get(
        &self,
        url: &Url,
        headers: HeaderMap,
        limit: u64,
    ) -> Result<DownloadResponse, DownloadFailure> {
        let mut response = self.follow_redirects(url, headers).await?;
        let status = response.status();
        let headers = response.headers().clone();
        let mut answer = DownloadResponse {
            url: response.url().clone(),
            status,
            headers,
            body: Vec::new(),
        };

        if !status.is_success() {
            return Ok(answer);
        }
        while let Some(chunk) = response
            .chunk()
            .await
            .map_err(|e| download_error(url, &describe_error(e)))?
        {
            answer.body.extend_from_slice(&chunk);
            if answer.body.len() as u64 > limit {
                return Err(too_large_error(&redact_url(url), limit).into());
            }
        }
        Ok(answer)
    }

    /// Follows redirects itself, so that each request gets only the credentials of its own server.
    async fn follow_redirects(
        &self,
        first_url: &Url,
        headers: HeaderMap,
    ) -> Result<Response, DownloadFailure> {
        let mut url = first_url.clone();
        for redirects in 0..=MAX_REDIRECTS {
            // Callers may skip a server that is `Down`. After a redirect, the first server has
            // answered, so a failure counts as `Refused`. So does a `Fault` converted by `?`.
            let failure_kind = if redirects == 0 {
                FailureKind::Down
            } else {
                FailureKind::Refused
            };
            let to_failure = |fault| failure_kind.of(fault);
            self.ensure_protected(&url)?;
            let mut request = self
                .client(&url)
                .map_err(to_failure)?
                .get(url.clone())
                .headers(headers.clone());
            if let Some(authorization) = self.credentials.authorization_for(&url)? {
                request = request.header(AUTHORIZATION, authorization);
            }
            let response = request
                .send()
                .await
                .map_err(|e| to_failure(download_error(first_url, &describe_error(e))))?;

            let Some(mut next) = find_redirect_target(&url, &response) else {
                return Ok(response);
            };
            if url.scheme() == "https" && next.scheme() == "http" {
                return Err(download_error(first_url, "it redirects from https to http").into());
            }
            carry_over_password(&url, &mut next);
            url = next;
        }
        Err(download_error(
            first_url,
            &format!("it redirects more than {MAX_REDIRECTS} times"),
        )
        .into())
    }

    /// Returns the HTTP client, which the first call builds. Fails if `url` needs https and the
    /// client lacks it.
    fn client(&self, url: &Url) -> Result<&Client, Fault> {
        let HttpClient {
            client,
            https_error,
        } = match self.client.get() {
            Some(built) => built,
            None => {
                let built = build_client(url)?;
                self.client.get_or_init(|| built)
            }
        };
        match https_error {
            Some(why) if url.scheme() == "https" => Err(download_error(url, why)),
            _ => Ok(client),
        }
    }
}

/// `None` if the response is final. That includes a redirect without a usable target.
fn find_redirect_target(url: &Url, response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    url.join(location).ok()
}

/// A password in the URL follows redirects only within the same server.
fn carry_over_password(url: &Url, next: &mut Url) {
    if next.origin() == url.origin() && next.username().is_empty() {
        // These fail only for a URL without a host.
        let _ = next.set_username(url.username());
        let _ = next.set_password(url.password());
    }
}

/// Builds the client for all downloads. `url` appears only in the error message.
fn build_client(url: &Url) -> Result<HttpClient, Fault> {
    let proxies = proxy::from_environment(|name| std::env::var(name).ok())?;
    let build = |builder: ClientBuilder| {
        let builder = builder
            .user_agent(concat!("kctl/", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .timeout(TIMEOUT);
        proxies
            .iter()
            .cloned()
            .fold(builder, ClientBuilder::proxy)
            .build()
    };

    match build(http::public_client()) {
        Ok(client) => Ok(HttpClient {
            client,
            https_error: None,
        }),
        // Plain HTTP also works on a machine without a certificate store.
        Err(tls_error) => Ok(HttpClient {
            client: build(http::direct_client())
                .map_err(|e| download_error(url, &describe_error(e)))?,
            https_error: Some(describe_error(tls_error)),
        }),
    }
}

/// The text as a URL, if it begins with `http://` or `https://`.
pub fn parse_url(text: &str) -> Option<Url> {
    let scheme = text.split_once("://")?.0.to_ascii_lowercase();
    match scheme.as_str() {
        "http" | "https" => text.parse().ok(),
        _ => None,
    }
}

/// The URL without user, password and query, which may be secrets.
pub fn redact_url(url: &Url) -> String {
    let port = url
        .port()
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    format!(
        "{}://{}{port}{}",
        url.scheme(),
        url.host_str().unwrap_or_default(),
        url.path()
    )
}

/// The error for an answer that is no success.
pub fn status_error(url: &Url, status: StatusCode) -> Fault {
    let fault = download_error(url, &format!("the server answers {}", status.as_u16()));
    if !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return fault;
    }
    fault.hint(credentials_hint(url))
}

pub fn credentials_hint(url: &Url) -> String {
    format!(
        "put USER:PASSWORD or a token into a file, and name it in kctl's configuration: \
         [rocks.credentials] \"{}\" = \"FILE\"",
        url.origin().ascii_serialization()
    )
}

pub fn too_large_error(file: &str, limit: u64) -> Fault {
    Fault::new(
        Code::ARCHIVE_TOO_LARGE,
        format!("{file}: the file exceeds the limit of {limit} bytes"),
    )
    .hint("pass a .rock, .tar.gz or .zip of one plugin")
}

fn describe_error(error: reqwest::Error) -> String {
    http::failure_reason(&error.without_url())
}

pub fn download_error(url: &Url, why: &str) -> Fault {
    Fault::new(Code::DOWNLOAD_FAILED, format!("{}: {why}", redact_url(url)))
        .hint("check the address with curl -fL; or download the file and pass its path")
}

/// The file name at the end of the URL's path. It is needed because a rock's name contains its
/// version.
pub fn file_name(url: &Url) -> Option<String> {
    let last = url.path().rsplit('/').next()?;
    let name = percent_encoding::percent_decode_str(last)
        .decode_utf8()
        .ok()?;
    let has_known_ending = [".rock", ".rockspec", ".tar.gz", ".tgz", ".tar", ".zip"]
        .iter()
        .any(|end| name.ends_with(end));
    (has_known_ending && !name.contains(['/', '\0'])).then(|| name.into_owned())
}

/// Checks a file against --sha256.
pub fn check_file_digest(path: &Path, expected: Digest) -> Result<(), Fault> {
    let bytes = kctl_net::file::read(path, MAX_ARTIFACT).map_err(|e| {
        if e.kind() == std::io::ErrorKind::FileTooLarge {
            return too_large_error(&path.to_string_lossy(), MAX_ARTIFACT);
        }
        Fault::at_path(Code::SOURCE_UNREADABLE, path, e)
            .hint("--sha256 works only with one file: a rock or an archive")
    })?;
    check_digest(
        &path.file_name().unwrap_or_default().to_string_lossy(),
        Digest::of(&bytes),
        expected,
    )
}

pub fn check_digest(file: &str, actual: Digest, expected: Digest) -> Result<(), Fault> {
    if actual == expected {
        return Ok(());
    }
    let message = format!("{file} has the digest {actual}, not {expected}; nothing was changed");
    Err(Fault::new(Code::SHA256_MISMATCH, message)
        .hint("compare with the publisher's checksum, and download the file again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_names_the_file_and_secrets_are_not_shown() {
        for (text, name, redacted) in [
            (
                "http://repo.lan/rocks/a-1.0-1.all.rock?token=x",
                Some("a-1.0-1.all.rock"),
                "http://repo.lan/rocks/a-1.0-1.all.rock",
            ),
            (
                "https://me:secret@repo.lan:8443/a%2B1.zip",
                Some("a+1.zip"),
                "https://repo.lan:8443/a%2B1.zip",
            ),
            (
                "https://repo.lan/archive/v1",
                None,
                "https://repo.lan/archive/v1",
            ),
            (
                "http://repo.lan/..%2Fa.zip",
                None,
                "http://repo.lan/..%2Fa.zip",
            ),
        ] {
            let url = parse_url(text).unwrap();
            assert_eq!(file_name(&url).as_deref(), name);
            assert_eq!(redact_url(&url), redacted);
        }
        assert!(parse_url("./http/x.rock").is_none());
        assert!(parse_url("ftp://a/b.rock").is_none());
    }
}
