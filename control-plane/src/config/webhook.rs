//! The table `[webhook]` of a member's configuration. The URL and the headers are secrets, so no
//! error quotes them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use kctl_protocol::fault::Fault;
use reqwest::Url;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

const DEFAULT_STALLED_AFTER: Duration = Duration::from_mins(15);

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookConfig {
    url: Option<String>,
    url_file: Option<PathBuf>,
    /// File with one `Name: value` a line.
    headers_file: Option<PathBuf>,
    /// For how long an operation may wait without progress before it is reported.
    stalled_after: Option<String>,
}

impl fmt::Debug for WebhookConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookConfig").finish_non_exhaustive()
    }
}

/// Reads the table. Serde's own error for `webhook = "URL"` would quote the URL.
pub fn table<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<WebhookConfig>, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::Table(table) => table.try_into().map(Some).map_err(D::Error::custom),
        _ => Err(D::Error::custom(
            "expected a table with `url` or `url_file`",
        )),
    }
}

pub(crate) fn invalid(why: impl fmt::Display) -> Fault {
    crate::config::invalid(format!("[webhook] {why}"))
}

fn read_file(key: &str, path: &Path) -> Result<String, Fault> {
    kctl_net::file::read_settings(path).map_err(|e| invalid(format!("cannot read {key}: {e}")))
}

impl WebhookConfig {
    pub(crate) fn url(&self) -> Result<Url, Fault> {
        let (key, text) = match (&self.url, &self.url_file) {
            (Some(url), None) => ("url", url.clone()),
            (None, Some(path)) => ("url_file", read_file("url_file", path)?),
            _ => return Err(invalid("needs either url or url_file")),
        };

        parse_http_url(text.trim()).ok_or_else(|| {
            invalid(format!(
                "{key} must hold one URL that starts with https:// or http://"
            ))
        })
    }

    pub(crate) fn headers(&self) -> Result<HeaderMap, Fault> {
        let Some(path) = &self.headers_file else {
            return Ok(HeaderMap::new());
        };
        let text = read_file("headers_file", path)?;

        let lines = text
            .lines()
            .zip(1..)
            .filter(|(line, _)| !line.trim().is_empty());
        let headers = lines.map(|(line, number)| {
            parse_header(line).ok_or_else(|| {
                invalid(format!(
                    "line {number} of headers_file is not `Name: value`"
                ))
            })
        });
        headers.collect()
    }

    pub(crate) fn stalled_after(&self) -> Result<Duration, Fault> {
        let Some(text) = &self.stalled_after else {
            return Ok(DEFAULT_STALLED_AFTER);
        };
        let parsed = text
            .parse::<jiff::SignedDuration>()
            .ok()
            .filter(jiff::SignedDuration::is_positive);
        let duration = parsed.map(jiff::SignedDuration::unsigned_abs);
        duration
            .ok_or_else(|| invalid("stalled_after must be a positive duration such as 15m or 2h"))
    }
}

fn parse_http_url(text: &str) -> Option<Url> {
    // `Url::parse` would drop or escape inner whitespace, and so read two URLs as one.
    if text.contains(char::is_whitespace) {
        return None;
    }
    let url = Url::parse(text).ok()?;
    matches!(url.scheme(), "http" | "https").then_some(url)
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    let mut value: HeaderValue = value.trim().parse().ok()?;
    value.set_sensitive(true);
    Some((name.trim().parse().ok()?, value))
}
