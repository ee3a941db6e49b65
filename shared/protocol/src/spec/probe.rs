//! A probe is a test request that the user gives with `--probe`. Agents send it through their own
//! Kong's proxy after a change, and check the status of the response.

use std::fmt;

use serde::{Deserialize, Serialize};
use tonic::codegen::http::uri::{Authority, PathAndQuery};
use tonic::codegen::http::{HeaderName, HeaderValue};

use crate::codes::Code;
use crate::fault::Fault;
use crate::intent::is_login_redirect;

/// Most bytes of path and headers; nginx accepts no longer line by default.
const MAX_BYTES: usize = 8 << 10;

/// `Display` and `Debug` leave out the query and the headers, which may hold credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub method: String,
    /// With the query.
    pub path: String,
    /// Including `host`, if one was given.
    pub headers: Vec<(String, String)>,
    /// The expected status. `None` accepts any 2xx or 3xx, except a redirect to a login.
    pub status: Option<u16>,
    /// In the members' files: the whole probe, encrypted. The other fields are then redacted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sealed: Vec<u8>,
}

impl Probe {
    /// Reads `GET /path` or `/path`, and headers like `Name: value`. An empty `host` and a `status`
    /// of 0 mean none.
    ///
    /// # Errors
    /// `INVALID_ROLLOUT`.
    pub fn parse(
        request: &str,
        host: &str,
        headers: &[String],
        status: u32,
    ) -> Result<Self, Fault> {
        let (method, path) = request.trim().split_once(' ').unwrap_or(("GET", request));
        let path = path.trim();
        let is_method = method.bytes().all(|b| b.is_ascii_alphabetic());
        if !is_method || !path.starts_with('/') || path.parse::<PathAndQuery>().is_err() {
            return Err(invalid(
                "a probe is a method and a path that begins with / and has no spaces",
            ));
        }
        if request.len() + host.len() + headers.iter().map(String::len).sum::<usize>() > MAX_BYTES {
            return Err(invalid("a probe has at most 8 KiB"));
        }

        let mut headers: Vec<_> = headers
            .iter()
            .map(|line| parse_header(line))
            .collect::<Result<_, _>>()?;
        if !host.is_empty() {
            host.parse::<Authority>()
                .map_err(|_| invalid("the host of a probe is a name, not a URL"))?;
            headers.retain(|(name, _)| name != "host");
            headers.push(("host".into(), host.into()));
        }

        let status = match u16::try_from(status) {
            Ok(0) => None,
            Ok(status @ 200..600) => Some(status),
            _ => return Err(invalid("the status of a probe is between 200 and 599")),
        };
        Ok(Self {
            method: method.to_ascii_uppercase(),
            path: path.into(),
            headers,
            status,
            sealed: Vec::new(),
        })
    }

    /// Checks the status of Kong's response, and its header `location`, which may be empty.
    ///
    /// # Errors
    /// A sentence if `status` is not the expected one.
    pub fn check(&self, status: u16, location: &str) -> Result<(), String> {
        let expected = match self.status {
            Some(expected) if expected != status => expected.to_string(),
            None if !(200..400).contains(&status) => "2xx or 3xx".into(),
            None if is_login_redirect(status, location, &self.path) => {
                return Err(format!("the probe {self} was sent to a login ({status})"));
            }
            _ => return Ok(()),
        };
        Err(format!(
            "the probe {self} got status {status}, not {expected}"
        ))
    }

    /// Drops the query and the headers.
    pub fn redact(&mut self) {
        self.path.truncate(self.without_query().len());
        self.headers.clear();
        self.sealed.clear();
    }

    fn without_query(&self) -> &str {
        self.path.split('?').next().unwrap_or_default()
    }
}

fn parse_header(line: &str) -> Result<(String, String), Fault> {
    let malformed = || invalid("a header of a probe is one line like 'Name: value'");
    let (name, value) = line.split_once(':').ok_or_else(malformed)?;
    let name = name.trim().parse::<HeaderName>().map_err(|_| malformed())?;
    let value = value.trim();
    if HeaderValue::from_bytes(value.as_bytes()).is_err() {
        return Err(malformed());
    }
    Ok((name.to_string(), value.to_owned()))
}

fn invalid(message: &str) -> Fault {
    Fault::new(Code::INVALID_ROLLOUT, message).hint(
        "for example: --probe 'GET /orders' --probe-host api.example.com \
         --probe-header 'apikey: KEY' --probe-status 200",
    )
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.without_query())
    }
}

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_with_a_url_a_line_break_or_a_malformed_part_is_rejected() {
        for (request, host, header, status) in [
            ("GET http://example.com/", "", "a: b", 0),
            ("GET @example.com/", "", "a: b", 0),
            ("GET /a HTTP/1.1", "", "a: b", 0),
            ("GET /a\r\nb", "", "a: b", 0),
            ("", "", "a: b", 0),
            ("GET /a", "http://example.com", "a: b", 0),
            ("GET /a", "", "a: b\r\nc: d", 0),
            ("GET /a", "", "a", 0),
            ("GET /a", "", "a: b", 99),
        ] {
            let error = Probe::parse(request, host, &[header.into()], status).unwrap_err();
            assert_eq!(error.code, Code::INVALID_ROLLOUT, "{request}");
        }
    }

    #[test]
    fn messages_have_no_credentials() {
        let probe = Probe::parse("/a?key=sesame", "", &["apikey: sesame".into()], 0).unwrap();
        assert_eq!(probe.check(302, "https://shop/a"), Ok(()));
        assert_eq!(
            probe.check(302, "/login?key=sesame").unwrap_err(),
            "the probe GET /a was sent to a login (302)"
        );
        assert_eq!(
            probe.check(404, "").unwrap_err(),
            "the probe GET /a got status 404, not 2xx or 3xx"
        );
        assert_eq!(format!("{probe:?}"), "GET /a");
    }
}
