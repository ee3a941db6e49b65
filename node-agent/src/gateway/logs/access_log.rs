//! Reads the status of answers from nginx's access log, in whatever format the node's owner has chosen.
#![deny(clippy::disallowed_methods)]

use kctl_shared::time::Timestamp;
use memchr::memmem::Finder;

use crate::gateway::conf::nginx_conf;

/// The beginning of nginx's default format, and of Kong's.
const COMBINED: &str = r#"$remote_addr - $remote_user [$time_local] "$request" $status "#;
/// A guess for a format that is defined in a file of the owner.
const JSON: &str = r#"{$fields"status":$status,"#;

/// What a line says about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    pub status: [u8; 3],
    /// Whether the request went to an upstream, if the format says so.
    pub was_proxied: Option<bool>,
}

/// The formats that the lines of a log may have.
#[derive(Debug, Default)]
pub struct Formats(Vec<Format>);

#[derive(Debug)]
struct Format {
    beginning: String,
    /// Each variable with the text after it, up to the last one that matters.
    fields: Vec<(Field, Finder<'static>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Status,
    UpstreamStatus,
    Other,
}

impl Formats {
    /// `name`: the format of the log, if it has one. `confs`: the texts of nginx's configuration files.
    pub fn of(name: Option<&str>, confs: &[String]) -> Self {
        let directives = confs.iter().flat_map(|text| nginx_conf::parse(text));
        let mut named = directives.filter(|d| d.name == "log_format" && Some(d.first()) == name);
        let parts =
            named.next().map(|d| d.args.into_iter().skip(1).filter(|part| !part.starts_with("escape=")));
        match parts.map(String::from_iter) {
            Some(text) => Self(vec![Format::parse(&text.replace("\\\"", "\"").replace("\\t", "\t"))]),
            None => Self(vec![Format::parse(COMBINED), Format::parse(JSON)]),
        }
    }

    /// `None` for a line of another format, or of one without `$status`.
    pub fn read(&self, line: &[u8]) -> Option<Answer> {
        self.0.iter().find_map(|format| format.read(line))
    }
}

impl Format {
    fn parse(text: &str) -> Self {
        // These variables have spaces of their own.
        let text =
            text.replace("$time_local ", "$day $zone ").replace("$request ", "$method $target $protocol ");
        let mut parts = text.split('$');
        let beginning = parts.next().unwrap_or_default().to_owned();

        let field = |part: &str| {
            let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len());
            let (name, after) =
                part.strip_prefix('{').and_then(|p| p.split_once('}')).unwrap_or(part.split_at(end));
            let field = match name {
                "status" => Field::Status,
                "upstream_status" => Field::UpstreamStatus,
                _ => Field::Other,
            };
            (field, Finder::new(after).into_owned())
        };
        let mut fields: Vec<_> = parts.map(field).collect();
        fields.truncate(
            fields.iter().rposition(|(field, _)| *field != Field::Other).map_or(0, |last| last + 1),
        );
        Self { beginning, fields }
    }

    fn read(&self, line: &[u8]) -> Option<Answer> {
        let (mut rest, mut status, mut was_proxied) =
            (line.strip_prefix(self.beginning.as_bytes())?, None, None);
        for (field, after) in &self.fields {
            let value = || &rest[rest.iter().take_while(|byte| matches!(byte, b'"' | b' ')).count()..];
            match field {
                Field::Status => status = value().first_chunk::<3>().copied(),
                Field::UpstreamStatus => was_proxied = Some(value().first().is_some_and(u8::is_ascii_digit)),
                Field::Other => {}
            }
            rest = after.find(rest).map_or(&[], |at| &rest[at + after.needle().len()..]);
        }
        status
            .filter(|digits| digits.iter().all(u8::is_ascii_digit))
            .map(|status| Answer { status, was_proxied })
    }
}

/// Finds the first `$time_local` or `$time_iso8601` in a line. The log may have any format.
pub fn time_of(line: &[u8]) -> Option<Timestamp> {
    // Each layout with its length, and the position of its first colon.
    const LAYOUTS: [(&str, usize, usize); 2] = [("%d/%b/%Y:%T %z", 26, 11), ("%FT%T%:z", 25, 13)];
    let around = |colon: usize| {
        LAYOUTS.iter().find_map(|(layout, length, before)| {
            let text = line.get(colon.checked_sub(*before)?..)?.get(..*length)?;
            jiff::Timestamp::strptime(layout, text.first().is_some_and(u8::is_ascii_digit).then_some(text)?)
                .ok()
        })
    };
    memchr::memchr_iter(b':', line).find_map(around)?.as_millisecond().try_into().ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_found_in_any_format_and_zone() {
        for (line, expected) in [
            (r#"::1 - - [01/Jan/1970:02:00:07 +0200] "GET /01/Jan/1971:00:00:00 +0000""#, Some(7_000)),
            (r#"{"a":"b","time":"1969-12-31T23:00:09-01:00"}"#, Some(9_000)),
            ("::1 500 12:00:00", None),
        ] {
            assert_eq!(time_of(line.as_bytes()), expected.map(Timestamp), "{line}");
        }
    }

    #[test]
    fn the_status_is_found_by_the_format_of_the_log() {
        let json = r#"escape=json '{"path":"$uri","code":$status,' '"upstream":"$upstream_status"}'"#;
        for (format, line, expected) in [
            (
                "",
                r#"::1 - - [27/Dec/2026:10:00:00 +0000] "GET /404 HTTP/1.1" 200 5 "-" "curl""#,
                Some(("200", None)),
            ),
            // A client chooses its user name, but nginx escapes quotation marks.
            (
                "",
                r#"::1 - a [b] 500 [27/Dec/2026:10:00:00 +0000] "GET /\x22 500 HTTP/1.1" 401 5"#,
                Some(("401", None)),
            ),
            ("", r#"{"path": "/", "status": "503"}"#, Some(("503", None))),
            ("", "2026/12/27 10:00:00 [error] 7#0: *1 failed", None),
            (json, r#"{"path":"/\",\"code\":200","code":500,"upstream":""}"#, Some(("500", Some(false)))),
            (json, r#"{"path":"/","code":502,"upstream":"502, 502"}"#, Some(("502", Some(true)))),
            (
                "'$time_local $request ${status}x'",
                "27/Dec/2026:10:00:00 +0000 GET / HTTP/1.1 429x",
                Some(("429", None)),
            ),
            ("'$remote_addr $body_bytes_sent'", "::1 500", None),
        ] {
            let conf = format!("http {{ log_format other '$status'; log_format mine {format}; }}");
            let formats = Formats::of(Some("mine").filter(|_| !format.is_empty()), &[conf]);
            let answer =
                formats.read(line.as_bytes()).map(|answer| (answer.status.to_vec(), answer.was_proxied));
            assert_eq!(
                answer,
                expected.map(|(status, proxied)| (status.as_bytes().to_vec(), proxied)),
                "{line}"
            );
        }
    }
}
