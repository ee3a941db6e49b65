//! Passwords and tokens for rocks servers. Each comes from a file, and goes only to its own scheme,
//! host and port.

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use reqwest::Url;
use reqwest::header::HeaderValue;

/// The entries of `[rocks.credentials]`: the URL of a server, and the file with its secret.
#[derive(Clone, Debug, Default)]
pub struct RocksCredentials(pub Vec<(Url, PathBuf)>);

impl RocksCredentials {
    /// Whether an entry is meant for this server, which is then private. The scheme does not matter
    /// here, although a secret is never sent with another scheme than its entry's.
    pub fn has_entry_for(&self, url: &Url) -> bool {
        // The first test matches `http://host` with `https://host`, the second `https://host` with
        // `http://host:443`. `Url::port` is `None` for the scheme's default port.
        let has_port = |server: &Url| {
            server.port() == url.port()
                || server.port_or_known_default() == url.port_or_known_default()
        };
        self.0
            .iter()
            .any(|(server, _)| server.host() == url.host() && has_port(server))
    }

    /// The header `Authorization` for a request. Of several entries for a host, the longest
    /// matching path counts.
    ///
    /// # Errors
    /// `CONFIG_INVALID`.
    pub fn authorization_for(&self, url: &Url) -> Result<Option<HeaderValue>, Fault> {
        let of_host = self
            .0
            .iter()
            .filter(|(server, _)| server.origin() == url.origin());
        // An entry whose path does not match has the lowest key, `None`, but still counts.
        let best = of_host.max_by_key(|(server, _)| {
            url.path()
                .starts_with(server.path())
                .then(|| server.path().len())
        });
        let Some((_, file)) = best else {
            return Ok(None);
        };

        let invalid = |why: String| {
            Fault::at_path(Code::CONFIG_INVALID, file, why)
                .hint("a file of [rocks.credentials] has one line: USER:PASSWORD, or a token")
        };
        let text = kctl_net::file::read_settings(file).map_err(|e| invalid(e.to_string()))?;
        let secret = text.trim();
        if secret.is_empty() || secret.contains(char::is_control) {
            return Err(invalid("it is empty or has several lines".into()));
        }

        let header = if secret.contains(':') {
            format!("Basic {}", BASE64.encode(secret))
        } else {
            format!("Bearer {secret}")
        };
        let mut header =
            HeaderValue::try_from(header.into_bytes()).map_err(|e| invalid(e.to_string()))?;
        header.set_sensitive(true);
        Ok(Some(header))
    }
}
