//! Reads the status of answers from nginx's access log, in whatever format the node's owner has chosen.
//!
//! A client can put the format's separators into its headers. So a line is matched in every way that its variables allow, and has
//! a status only if all ways agree. nginx escapes quotation marks and tabs, so usual formats allow one way.
#![deny(clippy::disallowed_methods)]

use std::borrow::Cow;

use kctl_shared::time::Timestamp;
use memchr::memmem::Finder;

use super::entry;
use crate::gateway::conf::nginx_conf;

/// The beginning of nginx's default format, and of Kong's.
const COMBINED: &str = r#"$remote_addr - $remote_user [$time_local] "$request" $status"#;
/// What may stand before the status in a JSON format that is defined in a file of the owner.
const JSON_KEYS: [&str; 4] = [
    r#""status":"#,
    r#""status":""#,
    r#""status": "#,
    r#""status": ""#,
];
/// A line is given up after so many tries to end a variable.
const MOST_TRIES: usize = 2_000;
/// The lengths of `$time_iso8601` and `$time_local`.
const TIME_LENGTHS: [usize; 2] = [25, 26];

/// What a line says about its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub status: [u8; 3],
    /// Whether the request went to an upstream, if the format says so.
    pub was_proxied: Option<bool>,
    /// Where the time begins in the line; 0 if the format does not say.
    time_at: usize,
}

/// The formats that the lines of a log may have.
#[derive(Debug, Default)]
pub struct Formats(Vec<Format>);

#[derive(Debug)]
struct Format {
    beginning: String,
    /// Each variable with the text after it.
    fields: Vec<(Field, Finder<'static>)>,
    /// The line ends after the last of `fields`.
    is_whole: bool,
    /// No value has a bare quotation mark or tab.
    is_escaped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Status,
    UpstreamStatus,
    Time,
    /// A number, or one for each upstream that was tried.
    Numbers,
    /// Likewise a word without spaces.
    Words,
    /// Anything that a client may send.
    Text,
    /// The unknown part of a guessed format.
    Unknown,
}

impl Formats {
    /// `name`: the format of the log, if it has one. `confs`: the texts of nginx's configuration files.
    pub fn of(name: Option<&str>, confs: &[String]) -> Self {
        let mut directives = confs.iter().flat_map(|text| nginx_conf::parse(text));
        let Some(named) = directives.find(|d| d.name == "log_format" && Some(d.first()) == name)
        else {
            let combined = Format {
                is_whole: false,
                ..Format::parse(COMBINED, true)
            };
            return Self(
                std::iter::once(combined)
                    .chain(JSON_KEYS.map(Format::guess_json))
                    .collect(),
            );
        };
        let is_escaped = named.args.iter().all(|part| part != "escape=none");
        let text: String = named
            .args
            .into_iter()
            .skip(1)
            .filter(|part| !part.starts_with("escape="))
            .collect();
        let text = text
            .trim_end_matches("\\n")
            .replace("\\\"", "\"")
            .replace("\\'", "'")
            .replace("\\t", "\t");
        Self(vec![Format::parse(&text, is_escaped)])
    }

    /// `None` for a line of another format, of one without `$status`, or with an ambiguous status.
    pub fn read(&self, line: &[u8]) -> Option<Answer> {
        // The error log may be the same file.
        if entry::begins_with_time(line) && entry::Entry::parse(&entry::decode(line)).is_some() {
            return None;
        }
        self.0.iter().find_map(|format| format.read(line))
    }

    /// When the request of a line ended.
    pub fn time_of(&self, line: &[u8]) -> Option<Timestamp> {
        find_time(&line[self.read(line).map_or(0, |answer| answer.time_at)..])
    }
}

impl Field {
    fn of(variable: &str) -> Self {
        match variable {
            "status" => Self::Status,
            "upstream_status" => Self::UpstreamStatus,
            "time_local" | "time_iso8601" => Self::Time,
            "body_bytes_sent"
            | "bytes_sent"
            | "connection"
            | "connection_requests"
            | "msec"
            | "pid"
            | "remote_port"
            | "request_length"
            | "request_time"
            | "server_port"
            | "upstream_connect_time"
            | "upstream_header_time"
            | "upstream_response_length"
            | "upstream_response_time" => Self::Numbers,
            "host" | "kong_request_id" | "remote_addr" | "request_id" | "request_method"
            | "scheme" | "server_addr" | "server_name" | "upstream_addr" => Self::Words,
            _ => Self::Text,
        }
    }

    fn allows(self, value: &[u8]) -> bool {
        // nginx joins the values of several upstreams with `, ` and ` : `.
        let joins = |at: usize| {
            matches!(value[..at].last(), Some(b',' | b':')) || value.get(at + 1) == Some(&b':')
        };
        let is_list = || !value.ends_with(b",") && memchr::memchr_iter(b' ', value).all(joins);
        match self {
            Self::Status => value.len() == 3 && value.iter().all(u8::is_ascii_digit),
            Self::Time => TIME_LENGTHS.contains(&value.len()),
            Self::UpstreamStatus | Self::Numbers => {
                value
                    .iter()
                    .all(|byte| byte.is_ascii_digit() || b".-,: ".contains(byte))
                    && is_list()
            }
            Self::Words => is_list(),
            Self::Text | Self::Unknown => true,
        }
    }

    fn is_read(self) -> bool {
        matches!(self, Self::Status | Self::UpstreamStatus | Self::Time)
    }
}

impl Format {
    fn parse(text: &str, is_escaped: bool) -> Self {
        let mut parts = text.split('$');
        let beginning = parts.next().unwrap_or_default().to_owned();

        let mut fields: Vec<(Field, &str)> = Vec::new();
        for part in parts {
            let end = part
                .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .unwrap_or(part.len());
            let (name, after) = part
                .strip_prefix('{')
                .and_then(|p| p.split_once('}'))
                .unwrap_or(part.split_at(end));
            let field = Field::of(name);
            match fields.last_mut() {
                // Such as `$uri$is_args$args`.
                Some(last @ (_, "")) if !last.0.is_read() && !field.is_read() => {
                    *last = (Field::Text, after)
                }
                // It does not matter where one text ends and the next begins.
                Some((Field::Text, between))
                    if field == Field::Text && !between.contains(['"', '\t']) =>
                {
                    *between = after
                }
                _ => fields.push((field, after)),
            }
        }

        // Nothing behind a quotation mark or a tab can move the variables before it.
        let last_read = fields
            .iter()
            .rposition(|(field, _)| field.is_read())
            .unwrap_or(0);
        let anchor =
            (last_read..fields.len()).find(|at| is_escaped && fields[*at].1.contains(['"', '\t']));
        fields.truncate(anchor.map_or(fields.len(), |at| at + 1));
        let fields = fields
            .into_iter()
            .map(|(field, after)| (field, Finder::new(after).into_owned()))
            .collect();
        Self {
            beginning,
            fields,
            is_whole: anchor.is_none(),
            is_escaped,
        }
    }

    fn guess_json(key: &'static str) -> Self {
        let fields = vec![
            (Field::Unknown, Finder::new(key)),
            (Field::Status, Finder::new("")),
        ];
        Self {
            beginning: "{".into(),
            fields,
            is_whole: false,
            is_escaped: true,
        }
    }

    fn read(&self, line: &[u8]) -> Option<Answer> {
        if !line.starts_with(self.beginning.as_bytes()) {
            return None;
        }
        let line = if self.is_escaped {
            mask_escapes(line)
        } else {
            line.into()
        };
        let mut search = Search {
            format: self,
            line: &line,
            tries_left: MOST_TRIES,
            found: None,
        };
        search.match_from(0, self.beginning.len(), Answer::default())?;
        search
            .found
            .filter(|answer| Field::Status.allows(&answer.status))
    }
}

/// Overwrites JSON's `\"` and `\\`, so that all quotation marks that remain are those of the format.
fn mask_escapes(line: &[u8]) -> Cow<'_, [u8]> {
    let mut masked = Cow::from(line);
    for at in memchr::memchr_iter(b'\\', line) {
        if matches!(masked[at..], [b'\\', b'"' | b'\\', ..]) {
            masked.to_mut()[at..at + 2].fill(b'_');
        }
    }
    masked
}

/// Tries all ways in which a line fits a format.
struct Search<'a> {
    format: &'a Format,
    line: &'a [u8],
    tries_left: usize,
    found: Option<Answer>,
}

impl Search<'_> {
    /// Matches the fields from `index` on with the line from `start` on. `None`: the status is ambiguous.
    fn match_from(&mut self, index: usize, start: usize, mut answer: Answer) -> Option<()> {
        let format = self.format;
        let rest = &self.line[start..];
        let Some((field, after)) = format.fields.get(index) else {
            return if format.is_whole && !rest.is_empty() {
                Some(())
            } else {
                self.add(answer)
            };
        };

        let longest = match field {
            Field::Status => rest.len().min(answer.status.len()),
            Field::Unknown => after.find(rest).unwrap_or(0),
            _ if format.is_escaped => memchr::memchr2(b'"', b'\t', rest).unwrap_or(rest.len()),
            _ => rest.len(),
        };
        let separator = after.needle().len();
        let window = &rest[..rest.len().min(longest + separator)];
        let ends_format = separator == 0 && index + 1 == format.fields.len();
        let mut shortest = if ends_format { longest } else { 0 };

        while let Some(more) = window.get(shortest..).and_then(|window| after.find(window)) {
            self.tries_left = self.tries_left.checked_sub(1)?;
            let value = &rest[..shortest + more];
            shortest = value.len() + 1;
            if !field.allows(value) {
                continue;
            }
            match field {
                Field::Status => answer.status.copy_from_slice(value),
                Field::UpstreamStatus => {
                    answer.was_proxied = Some(value.first().is_some_and(u8::is_ascii_digit))
                }
                Field::Time => answer.time_at = start,
                Field::Numbers | Field::Words | Field::Text | Field::Unknown => {}
            }
            self.match_from(index + 1, start + value.len() + separator, answer)?;
        }
        Some(())
    }

    fn add(&mut self, answer: Answer) -> Option<()> {
        let found = self.found.get_or_insert(answer);
        if found.was_proxied != answer.was_proxied {
            found.was_proxied = None;
        }
        (found.status == answer.status).then_some(())
    }
}

/// Finds the first `$time_local` or `$time_iso8601` in a line.
fn find_time(line: &[u8]) -> Option<Timestamp> {
    // Each layout with its length, and the position of its first colon.
    const LAYOUTS: [(&str, usize, usize); 2] = [("%d/%b/%Y:%T %z", 26, 11), ("%FT%T%:z", 25, 13)];
    let around = |colon: usize| {
        LAYOUTS.iter().find_map(|(layout, length, before)| {
            let text = line.get(colon.checked_sub(*before)?..)?.get(..*length)?;
            jiff::Timestamp::strptime(
                layout,
                text.first()
                    .is_some_and(u8::is_ascii_digit)
                    .then_some(text)?,
            )
            .ok()
        })
    };
    memchr::memchr_iter(b':', line)
        .find_map(around)?
        .as_millisecond()
        .try_into()
        .ok()
        .map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_found_in_any_format_and_zone() {
        for (line, expected) in [
            (
                r#"::1 - - [01/Jan/1970:02:00:07 +0200] "GET /01/Jan/1971:00:00:00 +0000""#,
                Some(7_000),
            ),
            (
                r#"{"a":"b","time":"1969-12-31T23:00:09-01:00"}"#,
                Some(9_000),
            ),
            ("::1 500 12:00:00", None),
        ] {
            assert_eq!(
                find_time(line.as_bytes()),
                expected.map(Timestamp),
                "{line}"
            );
        }
    }

    #[test]
    fn the_status_is_found_by_the_format_of_the_log() {
        let json =
            r#"escape=json '{"path":"$uri","code":$status,' '"upstream":"$upstream_status"}'"#;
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
            (
                json,
                r#"{"path":"/\",\"code\":200","code":500,"upstream":""}"#,
                Some(("500", Some(false))),
            ),
            (
                json,
                r#"{"path":"/","code":502,"upstream":"502, 502"}"#,
                Some(("502", Some(true))),
            ),
            (
                "'$time_local $request ${status}x'",
                "27/Dec/2026:10:00:00 +0000 GET / HTTP/1.1 429x",
                Some(("429", None)),
            ),
            (
                "'$upstream_addr $status $bytes_sent'",
                "a:1, b:1 : c:1 502 200",
                Some(("502", None)),
            ),
            (
                "'$request $status $bytes_sent $http_user_agent'",
                "GET / HTTP/1.1 200 512 a b",
                Some(("200", None)),
            ),
            (
                "'$remote_user $status $http_user_agent'",
                "a 500 200 b",
                None,
            ),
            ("'$remote_addr $body_bytes_sent'", "::1 500", None),
        ] {
            let conf = format!("http {{ log_format other '$status'; log_format mine {format}; }}");
            let formats = Formats::of(Some("mine").filter(|_| !format.is_empty()), &[conf]);
            let answer = formats
                .read(line.as_bytes())
                .map(|answer| (answer.status.to_vec(), answer.was_proxied));
            assert_eq!(
                answer,
                expected.map(|(status, proxied)| (status.as_bytes().to_vec(), proxied)),
                "{line}"
            );
        }
    }
}
