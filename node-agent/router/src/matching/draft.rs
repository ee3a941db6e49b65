//! A request, split into the fields that Kong's router tests. The planner of a rehearsal starts
//! with a plain one, and sets fields until a route matches.

use kctl_protocol::probe::Probe;
use percent_encoding::percent_decode_str;

use super::url::{normalize, split_port, split_target};

const DEFAULT_HOST: &str = "localhost";
/// Every ordinary client sends these, and so does curl.
pub const DEFAULT_HEADERS: [(&str, &str); 2] =
    [("user-agent", "kctl-rehearsal/1.0"), ("accept", "*/*")];
const BODY: &str = r#"{"name":"example","count":1}"#;
/// Well below the longest line that nginx accepts.
const MAX_LINE_BYTES: usize = 4096;

/// nginx answers these methods itself.
const REJECTED_METHODS: [&str; 2] = ["CONNECT", "TRACE"];
/// The HTTP client writes these headers itself.
const FRAMING_HEADERS: [&str; 3] = ["host", "content-length", "transfer-encoding"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestField {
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
    pub scheme: Scheme,
    pub host: String,
    pub port: Option<String>,
    pub path: String,
    pub query: Vec<(String, String)>,
    /// Without `host`.
    pub headers: Vec<(String, String)>,
}

impl Draft {
    /// The request of an ordinary client for `/`.
    pub fn new(method: &str, scheme: Scheme) -> Self {
        let mut draft = Self {
            method: method.to_owned(),
            scheme,
            host: DEFAULT_HOST.into(),
            port: None,
            path: "/".into(),
            query: Vec::new(),
            headers: DEFAULT_HEADERS
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        };
        if !draft.body().is_empty() {
            draft
                .headers
                .push(("content-type".into(), "application/json".into()));
        }
        draft
    }

    pub fn from_probe(probe: &Probe, scheme: Scheme) -> Self {
        let (path, query) = split_target(&probe.path);
        let (hosts, headers): (Vec<_>, Vec<_>) = probe
            .headers
            .iter()
            .cloned()
            .partition(|(name, _)| name == "host");
        let (host, port) = split_port(hosts.first().map_or(DEFAULT_HOST, |(_, host)| host));
        Self {
            method: probe.method.clone(),
            scheme,
            host: host.to_owned(),
            port: port.map(str::to_owned),
            path: path.to_owned(),
            query: parse_query(query),
            headers,
        }
    }

    /// The forms in which a router may see a probe: over both schemes, as written and normalized.
    pub fn variants_of(probe: &Probe) -> Vec<Self> {
        let mut variants = Vec::new();
        for scheme in [Scheme::Http, Scheme::Https] {
            let written = Self::from_probe(probe, scheme);
            variants.push(Self {
                host: written.host.to_lowercase(),
                path: normalize(&written.path).into_owned(),
                ..written.clone()
            });
            variants.push(written);
        }
        variants
    }

    /// The values of a field. A header or a query argument may have none, or several.
    pub fn values(&self, field: &RequestField) -> Vec<&str> {
        match field {
            RequestField::Method => vec![&self.method],
            RequestField::Scheme => vec![self.scheme.as_str()],
            RequestField::Host => vec![&self.host],
            RequestField::Port => self.port.as_deref().into_iter().collect(),
            RequestField::Path => vec![&self.path],
            RequestField::Header(wanted) => {
                values_of(&self.headers, |name| is_same_header(name, wanted))
            }
            RequestField::Query(wanted) => values_of(&self.query, |name| name == wanted),
        }
    }

    /// Sets a field. It never changes the method, and never goes back from HTTPS to HTTP, because
    /// the caller of [`Self::new`] has chosen these.
    pub fn set(&mut self, field: &RequestField, value: String) {
        match field {
            RequestField::Method => {}
            RequestField::Scheme if value == "https" => self.scheme = Scheme::Https,
            RequestField::Scheme => {}
            RequestField::Host => self.host = value,
            RequestField::Port => self.port = Some(value),
            RequestField::Path if value.starts_with('/') => self.path = value,
            RequestField::Path => self.path = format!("/{value}"),
            RequestField::Header(name) => {
                self.headers
                    .retain(|(other, _)| !is_same_header(other, name));
                self.headers.push((name.clone(), value));
            }
            RequestField::Query(name) => {
                self.query.retain(|(other, _)| other != name);
                self.query.push((name.clone(), value));
            }
        }
    }

    /// Whether nginx accepts the request, and passes it to the router unchanged.
    pub fn is_sendable(&self) -> bool {
        is_sendable_method(&self.method)
            && is_sendable_host(&self.host)
            && is_sendable_path(&self.path)
            && self.query.iter().all(is_sendable_argument)
            && self.headers.iter().all(is_sendable_header)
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

    /// The method, target and headers to send.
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
            sealed: Vec::new(),
        }
    }
}

fn values_of(pairs: &[(String, String)], is_wanted: impl Fn(&str) -> bool) -> Vec<&str> {
    pairs
        .iter()
        .filter(|(name, _)| is_wanted(name))
        .map(|(_, value)| value.as_str())
        .collect()
}

/// In the name of a header, Kong ignores the case, and does not tell `-` from `_`.
pub fn is_same_header(one: &str, other: &str) -> bool {
    let fold = |byte: u8| {
        if byte == b'_' {
            b'-'
        } else {
            byte.to_ascii_lowercase()
        }
    };
    one.bytes().map(fold).eq(other.bytes().map(fold))
}

fn is_sendable_method(method: &str) -> bool {
    let no_punctuation = "";
    !REJECTED_METHODS.contains(&method) && is_made_of(method, no_punctuation)
}

fn is_sendable_host(host: &str) -> bool {
    host.split('.').all(|label| is_made_of(label, "-_"))
}

fn is_sendable_path(path: &str) -> bool {
    is_made_of(path, "-_.~/:;,=+*@()!$&'") && normalize(path) == path
}

fn is_sendable_argument((name, value): &(String, String)) -> bool {
    is_made_of(name, "-_.") && is_made_of(value, "-_.~/:,")
}

fn is_sendable_header((name, value): &(String, String)) -> bool {
    let is_good_name = is_made_of(name, "-_.") && !FRAMING_HEADERS.contains(&name.as_str());
    let is_good_value = is_made_of(value, " -_.~/:;,=+*@()\"") && value.trim() == value;
    is_good_name && is_good_value
}

/// Whether `text` has only letters, digits and `punctuation`, and is neither empty nor too long.
fn is_made_of(text: &str, punctuation: &str) -> bool {
    (1..=MAX_LINE_BYTES).contains(&text.len())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn parse_query(query: &str) -> Vec<(String, String)> {
    query
        .split('&')
        .map(|argument| argument.split_once('=').unwrap_or((argument, "")))
        .map(|(name, value)| (decode_argument(name), decode_argument(value)))
        .collect()
}

fn decode_argument(text: &str) -> String {
    let text = text.replace('+', " ");
    percent_decode_str(&text).decode_utf8_lossy().into_owned()
}
