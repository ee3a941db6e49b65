//! A request as the router sees it.

use std::borrow::Cow;

use kctl_shared::probe::Probe;
use percent_encoding::percent_decode_str;

const DEFAULT_HOST: &str = "localhost";
const BODY: &str = r#"{"name":"example","count":1}"#;
/// Well below the longest line that nginx accepts.
const MAX_LINE_BYTES: usize = 4096;
/// Kong leaves these characters of a path percent-encoded.
const RESERVED: &[u8] = b"!*'();:@&=+$,/?%#[]";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Field {
    Method,
    Scheme,
    Host,
    /// The port in the `Host` header.
    Port,
    Path,
    /// With its name in lower case.
    Header(String),
    Query(String),
}

#[derive(Clone, Debug)]
pub struct Draft {
    pub method: String,
    pub is_https: bool,
    pub host: String,
    pub port: Option<String>,
    pub path: String,
    pub query: Vec<(String, String)>,
    /// Without `host`.
    pub headers: Vec<(String, String)>,
}

impl Draft {
    /// The request of an ordinary client for `/`.
    pub fn new(method: &str, is_https: bool) -> Self {
        let mut draft = Self {
            method: method.to_owned(),
            is_https,
            host: DEFAULT_HOST.into(),
            port: None,
            path: "/".into(),
            query: Vec::new(),
            headers: vec![
                ("user-agent".into(), "kctl-rehearsal/1.0".into()),
                ("accept".into(), "*/*".into()),
            ],
        };
        if !draft.body().is_empty() {
            draft
                .headers
                .push(("content-type".into(), "application/json".into()));
        }
        draft
    }

    pub fn from_probe(probe: &Probe, is_https: bool) -> Self {
        let (path, query) = probe.path.split_once('?').unwrap_or((&probe.path, ""));
        let (hosts, headers): (Vec<_>, Vec<_>) = probe
            .headers
            .iter()
            .cloned()
            .partition(|(name, _)| name == "host");
        let (host, port) = split_port(hosts.first().map_or(DEFAULT_HOST, |(_, host)| host));
        let decode_argument = |text: &str| decode(&text.replace('+', " "));
        let arguments = query
            .split('&')
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Self {
            method: probe.method.clone(),
            is_https,
            host: host.to_owned(),
            port: port.map(str::to_owned),
            path: path.to_owned(),
            query: arguments
                .map(|(name, value)| (decode_argument(name), decode_argument(value)))
                .collect(),
            headers,
        }
    }

    /// The forms in which a router may see a probe: over both schemes, as written and normalized.
    pub fn variants_of(probe: &Probe) -> Vec<Self> {
        let mut variants = Vec::new();
        for is_https in [false, true] {
            let written = Self::from_probe(probe, is_https);
            variants.push(Self {
                host: written.host.to_lowercase(),
                path: normalize(&written.path).into_owned(),
                ..written.clone()
            });
            variants.push(written);
        }
        variants
    }

    pub fn values(&self, field: &Field) -> Vec<&str> {
        match field {
            Field::Method => vec![&self.method],
            Field::Scheme => vec![if self.is_https { "https" } else { "http" }],
            Field::Host => vec![&self.host],
            Field::Port => self.port.as_deref().into_iter().collect(),
            Field::Path => vec![&self.path],
            Field::Header(wanted) => values_of(&self.headers, |name| is_same_header(name, wanted)),
            Field::Query(wanted) => values_of(&self.query, |name| name == wanted),
        }
    }

    /// Sets a field. The method stays, because the caller has chosen it.
    pub fn set(&mut self, field: &Field, value: String) {
        match field {
            Field::Method => {}
            Field::Scheme => self.is_https |= value == "https",
            Field::Host => self.host = value,
            Field::Port => self.port = Some(value),
            Field::Path if value.starts_with('/') => self.path = value,
            Field::Path => self.path = format!("/{value}"),
            Field::Header(name) => {
                self.headers
                    .retain(|(other, _)| !is_same_header(other, name));
                self.headers.push((name.clone(), value));
            }
            Field::Query(name) => {
                self.query.retain(|(other, _)| other != name);
                self.query.push((name.clone(), value));
            }
        }
    }

    /// Whether nginx accepts the request, and passes it to the router unchanged.
    pub fn is_sendable(&self) -> bool {
        let is_plain_header = |(name, value): &(String, String)| {
            let is_framing =
                ["host", "content-length", "transfer-encoding"].contains(&name.as_str());
            !is_framing
                && is_made_of(name, "-_.")
                && is_made_of(value, " -_.~/:;,=+*@()\"")
                && value.trim() == value
        };
        !["CONNECT", "TRACE"].contains(&self.method.as_str())
            && is_made_of(&self.method, "")
            && self.host.split('.').all(|label| is_made_of(label, "-_"))
            && is_made_of(&self.path, "-_.~/:;,=+*@()!$&'")
            && normalize(&self.path) == self.path
            && self
                .query
                .iter()
                .all(|(name, value)| is_made_of(name, "-_.") && is_made_of(value, "-_.~/:,"))
            && self.headers.iter().all(is_plain_header)
    }

    /// The value of the `Host` header.
    pub fn authority(&self) -> String {
        match &self.port {
            Some(port) => format!("{}:{port}", self.host),
            None => self.host.clone(),
        }
    }

    pub fn body(&self) -> &'static str {
        match self.method.as_str() {
            "POST" | "PUT" | "PATCH" => BODY,
            _ => "",
        }
    }

    pub fn to_head(&self) -> Probe {
        let mut path = self.path.clone();
        for (index, (name, value)) in self.query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            path.push_str(&format!("{separator}{name}={value}"));
        }
        let mut headers = vec![("host".to_owned(), self.authority())];
        headers.extend(self.headers.clone());
        Probe {
            method: self.method.clone(),
            path,
            headers,
            status: None,
        }
    }
}

pub fn split_port(authority: &str) -> (&str, Option<&str>) {
    let before_digits = authority.trim_end_matches(|c: char| c.is_ascii_digit());
    let port = &authority[before_digits.len()..];
    match before_digits.strip_suffix(':') {
        Some(host) if port.parse::<u16>().is_ok() => (host, Some(port)),
        _ => (authority, None),
    }
}

fn values_of(pairs: &[(String, String)], is_wanted: impl Fn(&str) -> bool) -> Vec<&str> {
    pairs
        .iter()
        .filter(|(name, _)| is_wanted(name))
        .map(|(_, value)| value.as_str())
        .collect()
}

/// Kong does not tell `-` from `_` in the name of a header.
fn is_same_header(one: &str, other: &str) -> bool {
    one.split(['-', '_']).eq(other.split(['-', '_']))
}

fn is_made_of(text: &str, punctuation: &str) -> bool {
    (1..=MAX_LINE_BYTES).contains(&text.len())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn decode_unreserved(path: &str) -> String {
    let mut decoded = Vec::with_capacity(path.len());
    let mut rest = path;
    while let Some(at) = rest.find('%') {
        decoded.extend(rest[..at].bytes());
        let escape = rest
            .get(at..at + 3)
            .filter(|escape| escape.bytes().skip(1).all(|byte| byte.is_ascii_hexdigit()))
            .unwrap_or("%");
        match u8::from_str_radix(&escape[1..], 16) {
            Ok(byte) if !RESERVED.contains(&byte) => decoded.push(byte),
            _ => decoded.extend(escape.bytes().map(|byte| byte.to_ascii_uppercase())),
        }
        rest = &rest[at + escape.len()..];
    }
    decoded.extend(rest.bytes());
    String::from_utf8_lossy(&decoded).into_owned()
}

/// Decodes a path as Kong does, and resolves its empty segments and dots.
pub fn normalize(path: &str) -> Cow<'_, str> {
    let bytes = path.as_bytes();
    // This runs for each logged request, so a quick search comes before the exact one.
    let has_escape_or_dot = memchr::memchr2(b'%', b'.', bytes).is_some();
    let may_change = |pair: &[u8]| matches!(pair, [b'%', _] | [b'/', b'.']);
    let is_unusual = path.contains("//") || (has_escape_or_dot && bytes.windows(2).any(may_change));
    if !is_unusual {
        return path.into();
    }
    let decoded = decode_unreserved(path);
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        segments.push("");
    }
    format!("/{}", segments.join("/")).into()
}
