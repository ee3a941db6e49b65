//! Renders one line of an access log from its `log_format`.

use std::net::IpAddr;
use std::time::Instant;

use http::request::Parts;
use jiff::{Timestamp, ZonedDateTime};

use crate::kong::exchange::Incoming;

/// nginx's predefined format.
pub const COMBINED: &str = "$remote_addr - $remote_user [$time_local] \"$request\" $status \
    $body_bytes_sent \"$http_referer\" \"$http_user_agent\"";

/// What nginx's variables say about a request.
pub struct LogVariables {
    head: Parts,
    client: IpAddr,
    host: String,
    began_at: Instant,
    pub id: Option<String>,
    pub status: u16,
    /// `None` if no upstream was tried.
    pub upstream_status: Option<u16>,
}

impl LogVariables {
    /// Takes what is known when a request arrives. The caller fills in the public fields later.
    pub fn begin(incoming: &Incoming) -> Self {
        Self {
            head: incoming.parts.clone(),
            client: incoming.peer.ip(),
            host: incoming.host_without_port().to_ascii_lowercase(),
            began_at: Instant::now(),
            id: None,
            status: 0,
            upstream_status: None,
        }
    }

    fn read_variable(&self, name: &str) -> Option<Vec<u8>> {
        let head = &self.head;
        if let Some(header) = name.strip_prefix("http_") {
            return Some(
                head.headers
                    .get(header.replace('_', "-"))?
                    .as_bytes()
                    .to_vec(),
            );
        }
        let text = match name {
            "remote_addr" => self.client.to_string(),
            "time_local" => ZonedDateTime::now()
                .strftime("%d/%b/%Y:%H:%M:%S %z")
                .to_string(),
            "time_iso8601" => ZonedDateTime::now()
                .strftime("%Y-%m-%dT%H:%M:%S%:z")
                .to_string(),
            "msec" => format!("{:.3}", Timestamp::now().as_duration().as_secs_f64()),
            "request" => format!("{} {} {:?}", head.method, head.uri, head.version),
            "request_method" => head.method.to_string(),
            "request_uri" => head.uri.to_string(),
            "host" => self.host.clone(),
            "status" => self.status.to_string(),
            "upstream_status" => self.upstream_status?.to_string(),
            "request_time" => format!("{:.3}", self.began_at.elapsed().as_secs_f64()),
            "kong_request_id" => self.id.clone()?,
            // The stand-in logs before it sends the body.
            "body_bytes_sent" | "bytes_sent" => "0".to_owned(),
            _ => return None,
        };
        Some(text.into_bytes())
    }
}

pub struct AccessLogFormat {
    escape: Escape,
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Escape {
    Default,
    Json,
    None,
}

impl AccessLogFormat {
    /// Takes the arguments of `log_format` that follow the name.
    pub fn parse(arguments: &[String]) -> Self {
        let (escape, parts) = match arguments.first().map(String::as_str) {
            Some("escape=json") => (Escape::Json, &arguments[1..]),
            Some("escape=none") => (Escape::None, &arguments[1..]),
            Some("escape=default") => (Escape::Default, &arguments[1..]),
            _ => (Escape::Default, arguments),
        };
        Self {
            escape,
            text: parts.concat(),
        }
    }

    pub fn render(&self, request: &LogVariables) -> Vec<u8> {
        let mut parts = self.text.split('$');
        let mut line = Vec::from(parts.next().unwrap_or_default());
        for part in parts {
            // Each part is the name of a variable, followed by literal text.
            let literal = part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
            let variable = &part[..part.len() - literal.len()];
            match request.read_variable(variable) {
                Some(value) => self.escape.append(&value, &mut line),
                // nginx writes `-` for a missing value, but only with its default escaping.
                None if self.escape == Escape::Default => line.push(b'-'),
                None => {}
            }
            line.extend(literal.as_bytes());
        }
        line.push(b'\n');
        line
    }
}

impl Escape {
    fn append(self, value: &[u8], line: &mut Vec<u8>) {
        for &byte in value {
            match (self, byte) {
                (Self::Default, b'"' | b'\\' | ..0x20 | 0x7f..) => {
                    line.extend(format!("\\x{byte:02X}").bytes());
                }
                (Self::Json, b'"' | b'\\') => line.extend([b'\\', byte]),
                // The stand-in's HTTP parser lets no other control character pass.
                (Self::Json, b'\t') => line.extend(b"\\t"),
                _ => line.push(byte),
            }
        }
    }
}
