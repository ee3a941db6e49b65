//! Reads the requests of `kctl plugin try --probe`. Each is written like an HTTP request, with the
//! expected status in place of the version. Only the path is required:
//!
//! ```text
//! POST /orders 201
//! apikey: secret
//!
//! {"item": 7}
//! ```

use kctl_client::options::ProbeArgs;
use kctl_net::file;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::probe::Probe;
use serde_json::Value;

use crate::args::TryArgs;

/// Each probe holds a copy of the body, and the report has it again.
const MAX_BODY_BYTES: u64 = 64 << 20;

pub struct ProbeWithBody {
    pub head: Probe,
    pub body: String,
}

pub fn read(args: &TryArgs) -> Result<Vec<ProbeWithBody>, Fault> {
    let body = read_body(args.probe_body.as_deref().unwrap_or_default())?;
    args.probes
        .probe
        .iter()
        .map(|text| parse(text, &args.probes, &body))
        .collect()
}

fn read_body(argument: &str) -> Result<String, Fault> {
    let Some(path) = argument.strip_prefix('@') else {
        return Ok(argument.to_owned());
    };
    // A body is sent byte for byte, with a byte order mark too, so it is not decoded.
    file::read(path, MAX_BODY_BYTES)
        .and_then(|bytes| String::from_utf8(bytes).map_err(std::io::Error::other))
        .map_err(|error| {
            Fault::new(
                Code::SOURCE_UNREADABLE,
                format!("--probe-body: cannot read {path}: {error}"),
            )
            .hint("name a file with text in UTF-8, of at most 64 MiB")
        })
}

/// Its own status, headers and body replace the `shared` ones of `--probe-status` and the like.
fn parse(text: &str, shared: &ProbeArgs, shared_body: &str) -> Result<ProbeWithBody, Fault> {
    let mut lines = text.trim_start().split_inclusive('\n');
    let (request, status) = split_status(lines.next().unwrap_or_default().trim());
    let header_lines = lines
        .by_ref()
        .map(str::trim)
        .take_while(|line| !line.is_empty());
    let headers = Vec::from_iter(header_lines.map(str::to_owned));
    let mut body = String::from_iter(lines);
    if body.is_empty() {
        body.push_str(shared_body);
    }

    // `Probe::parse` takes an empty host and the status 0 for "not given".
    let host = shared.probe_host.as_deref().unwrap_or_default();
    let status = status.or(shared.probe_status).unwrap_or_default();
    let own = Probe::parse(request, "", &headers, status)?;
    let mut head = Probe::parse(request, host, &shared.probe_header, status)?;
    head.headers.retain(|(name, _)| !has_header(&own, name));
    head.headers.extend(own.headers);
    if !has_header(&head, "content-type") && serde_json::from_str::<Value>(&body).is_ok() {
        head.headers
            .push(("content-type".into(), "application/json".into()));
    }
    Ok(ProbeWithBody { head, body })
}

/// Splits the expected status off `GET /path 401`. A 0 would mean "not given", so it is no status.
fn split_status(line: &str) -> (&str, Option<u32>) {
    if let Some((request, last_word)) = line.rsplit_once(' ')
        && let Ok(status @ 1..) = last_word.parse::<u32>()
    {
        return (request.trim(), Some(status));
    }
    (line, None)
}

fn has_header(probe: &Probe, wanted: &str) -> bool {
    probe.headers.iter().any(|(name, _)| name == wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_with_shared_parts(text: &str) -> Result<ProbeWithBody, Fault> {
        let shared = ProbeArgs {
            probe: Vec::new(),
            probe_host: None,
            probe_header: vec!["apikey: shared".into()],
            probe_status: Some(204),
        };
        parse(text, &shared, "shared")
    }

    #[test]
    fn a_bare_path_gets_the_shared_parts() {
        let probe = parse_with_shared_parts("/404").unwrap();
        assert_eq!(probe.head.status, Some(204));
        assert_eq!(probe.head.headers[0].1, "shared");
        assert_eq!(probe.body, "shared");
    }

    #[test]
    fn own_parts_replace_the_shared_ones() {
        let probe = parse_with_shared_parts("PUT /a 401\r\nApiKey: own\r\n\r\n{\n\n}").unwrap();
        let values = Vec::from_iter(probe.head.headers.iter().map(|(_, value)| value.as_str()));
        assert_eq!(probe.head.status, Some(401));
        assert_eq!(values, ["own", "application/json"]);
        assert_eq!(probe.body, "{\n\n}");
    }

    #[test]
    fn malformed_probes_are_rejected() {
        for text in [
            "",
            "GET 200",
            "GET /a 0",
            "GET /a 99",
            "GET /a b",
            "/a\nno header",
        ] {
            assert!(parse_with_shared_parts(text).is_err(), "{text}");
        }
    }
}
