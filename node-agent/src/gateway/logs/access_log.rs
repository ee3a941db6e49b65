//! Reads the status of responses from nginx's access log, in whatever format the node's owner has
//! chosen.
//!
//! Traffic samples count responses this way. The work has two steps:
//!
//! 1. [`Formats::of`] splits the `log_format` into *fields*: a variable, and the literal
//!    *separator* after it. `$remote_user|$status|$http_user_agent` has three fields, and the
//!    first two have the separator `|`.
//! 2. [`Formats::read`] matches a line with these fields.
//!
//! A client can put separators into its headers: in `a|500|200|b`, either number may be the status.
//! So a backtracking search tries every way to split the line, and the line has a status only if
//! all ways agree. nginx escapes quotation marks and tabs in values, so usual formats allow only
//! one way.
#![deny(clippy::disallowed_methods)]

use std::borrow::Cow;

use kctl_shared::time::Timestamp;
use memchr::memmem::Finder;

use super::entry;
use crate::gateway::conf::nginx_conf;

/// The beginning of nginx's default format, and of Kong's.
const COMBINED: &str = r#"$remote_addr - $remote_user [$time_local] "$request" $status"#;
/// The spellings of the status's key that a guessed JSON format may have.
const JSON_KEYS: [&str; 4] = [
    r#""status":"#,
    r#""status":""#,
    r#""status": "#,
    r#""status": ""#,
];
const STATUS_DIGITS: usize = 3;
/// The search gives a line up after it has tried so many possible ends of values.
const MAX_TRIES: usize = 2_000;
/// Characters that nginx escapes in values. In a separator, they fix the position of a field.
const ESCAPED_CHARS: [char; 2] = ['"', '\t'];
/// `$time_local` and `$time_iso8601`.
const TIME_LAYOUTS: [TimeLayout; 2] = [
    TimeLayout {
        pattern: "%d/%b/%Y:%T %z",
        length: 26,
        first_colon: 11,
    },
    TimeLayout {
        pattern: "%FT%T%:z",
        length: 25,
        first_colon: 13,
    },
];

/// What a line says about its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The three ASCII digits of the HTTP status.
    pub status: [u8; 3],
    /// Whether the request went to an upstream, if the format says so.
    pub was_proxied: Option<bool>,
    /// Where the time begins in the line; 0 if the format does not say.
    time_at: usize,
}

impl Response {
    /// Stores what a field says about the request. `value` begins at byte `start` of the line.
    fn record_field(&mut self, kind: FieldKind, value: &[u8], start: usize) {
        match kind {
            FieldKind::Status => self.status.copy_from_slice(value),
            FieldKind::UpstreamStatus => {
                self.was_proxied = Some(value.first().is_some_and(u8::is_ascii_digit));
            }
            FieldKind::Time => self.time_at = start,
            FieldKind::Numbers | FieldKind::Words | FieldKind::Text | FieldKind::Unknown => {}
        }
    }
}

/// The formats that the lines of a log may have: the configured one, or several guesses.
#[derive(Debug, Default)]
pub struct Formats(Vec<Format>);

/// A parsed `log_format`.
#[derive(Debug)]
struct Format {
    /// The text before the first variable.
    beginning: String,
    fields: Vec<Field>,
    /// The line ends after the last of `fields`.
    covers_whole_line: bool,
    /// No value has a bare quotation mark or tab.
    is_escaped: bool,
}

/// A variable of a format, and the literal text after it.
#[derive(Debug)]
struct Field {
    kind: FieldKind,
    separator: Finder<'static>,
}

impl Field {
    fn new(kind: FieldKind, separator: &str) -> Self {
        Self {
            kind,
            separator: Finder::new(separator).into_owned(),
        }
    }

    /// Finds the shortest prefix of `text` within these lengths that the separator follows.
    fn find_shortest_value<'a>(
        &self,
        text: &'a [u8],
        min_length: usize,
        max_length: usize,
    ) -> Option<&'a [u8]> {
        let search_end = text.len().min(max_length + self.separator.needle().len());
        let offset = self.separator.find(text.get(min_length..search_end)?)?;
        Some(&text[..min_length + offset])
    }
}

/// The kind of a variable, which limits the values that it can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FieldKind {
    Status,
    UpstreamStatus,
    Time,
    /// A number, or one for each upstream that was tried.
    Numbers,
    /// A word without spaces, or one for each upstream.
    Words,
    /// Anything that a client may send.
    Text,
    /// The unknown part of a guessed format.
    Unknown,
}

impl Formats {
    /// Finds the format `name` in `confs`, the texts of nginx's configuration files.
    pub fn of(name: Option<&str>, confs: &[String]) -> Self {
        let mut directives = confs.iter().flat_map(|text| nginx_conf::parse(text));
        let Some(definition) = directives
            .find(|directive| directive.name == "log_format" && Some(directive.first()) == name)
        else {
            return Self::guess();
        };

        // The directive is `log_format NAME [escape=MODE] 'TEXT' 'MORE TEXT'…;`.
        let is_escaped = definition.args.iter().all(|part| part != "escape=none");
        let text: String = definition
            .args
            .into_iter()
            .skip(1)
            .filter(|part| !part.starts_with("escape="))
            .collect();
        // Resolve the escapes of nginx's own syntax.
        let text = text
            .trim_end_matches("\\n")
            .replace("\\\"", "\"")
            .replace("\\'", "'")
            .replace("\\t", "\t");
        Self(vec![Format::parse(&text, is_escaped)])
    }

    /// The usual formats, for a log whose format is not defined in the known files.
    fn guess() -> Self {
        let is_escaped = true;
        let mut formats = vec![Format {
            covers_whole_line: false,
            ..Format::parse(COMBINED, is_escaped)
        }];
        formats.extend(JSON_KEYS.map(Format::guess_json));
        Self(formats)
    }

    /// Reads the response in a line. Returns `None` if the line has another format, if the format
    /// lacks `$status`, or if the status is ambiguous.
    pub fn read(&self, line: &[u8]) -> Option<Response> {
        // The error log may be the same file.
        if entry::begins_with_time(line) && entry::Entry::parse(&entry::decode(line)).is_some() {
            return None;
        }
        self.0.iter().find_map(|format| format.read(line))
    }

    /// When the request of a line ended.
    pub fn time_of(&self, line: &[u8]) -> Option<Timestamp> {
        let time_at = self.read(line).map_or(0, |response| response.time_at);
        find_time(&line[time_at..])
    }
}

impl FieldKind {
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

    /// Whether nginx can write `value` for a variable of this kind.
    fn allows(self, value: &[u8]) -> bool {
        match self {
            Self::Status => value.len() == STATUS_DIGITS && value.iter().all(u8::is_ascii_digit),
            Self::Time => TIME_LAYOUTS
                .iter()
                .any(|layout| layout.length == value.len()),
            Self::UpstreamStatus | Self::Numbers => {
                value
                    .iter()
                    .all(|byte| byte.is_ascii_digit() || b".-,: ".contains(byte))
                    && is_word_list(value)
            }
            Self::Words => is_word_list(value),
            Self::Text | Self::Unknown => true,
        }
    }

    /// Whether the value goes into the [`Response`]. Other values are only skipped.
    fn is_extracted(self) -> bool {
        matches!(self, Self::Status | Self::UpstreamStatus | Self::Time)
    }
}

/// Whether `value` has spaces only where nginx joins the values of several upstreams: `, ` and
/// ` : `.
fn is_word_list(value: &[u8]) -> bool {
    let is_part_of_joiner = |space: usize| {
        let follows_punctuation = matches!(value[..space].last(), Some(b',' | b':'));
        let precedes_colon = value.get(space + 1) == Some(&b':');
        follows_punctuation || precedes_colon
    };
    // A trailing comma means that the value was cut in the middle of `, `.
    !value.ends_with(b",") && memchr::memchr_iter(b' ', value).all(is_part_of_joiner)
}

/// Splits the text after a `$` into the variable's name, which may be in braces, and its separator.
fn split_variable(text: &str) -> (&str, &str) {
    if let Some(parts) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        return parts;
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Reads the kind and the separator of each variable; `parts` are the texts after each `$`.
/// Merges neighbours whose boundary does not matter, so that the search has fewer ways to try.
fn parse_variables<'a>(parts: impl Iterator<Item = &'a str>) -> Vec<(FieldKind, &'a str)> {
    let mut variables: Vec<(FieldKind, &str)> = Vec::new();
    for part in parts {
        let (name, separator) = split_variable(part);
        let kind = FieldKind::of(name);
        match variables.last_mut() {
            Some(last) if can_merge(*last, kind) => *last = (FieldKind::Text, separator),
            _ => variables.push((kind, separator)),
        }
    }
    variables
}

/// Whether a variable with its separator and the `next` variable can be matched as one text.
fn can_merge((kind, separator): (FieldKind, &str), next: FieldKind) -> bool {
    if separator.is_empty() {
        // Such as `$uri$is_args$args`.
        return !kind.is_extracted() && !next.is_extracted();
    }
    kind == FieldKind::Text && next == FieldKind::Text && !separator.contains(ESCAPED_CHARS)
}

/// The index of the variable after which matching can stop, if nginx escapes values.
///
/// An escaped value has no quotation mark or tab, so a separator with such a character can match at
/// only one place. Text after it cannot change how the text before it is split. Matching therefore
/// stops at the first such separator after the last extracted variable.
fn find_last_needed(variables: &[(FieldKind, &str)]) -> Option<usize> {
    let last_extracted = variables
        .iter()
        .rposition(|(kind, _)| kind.is_extracted())
        .unwrap_or(0);
    let offset = variables[last_extracted..]
        .iter()
        .position(|(_, separator)| separator.contains(ESCAPED_CHARS))?;
    Some(last_extracted + offset)
}

impl Format {
    fn parse(text: &str, is_escaped: bool) -> Self {
        let mut parts = text.split('$');
        let beginning = parts.next().unwrap_or_default().to_owned();
        let mut variables = parse_variables(parts);

        let mut covers_whole_line = true;
        if is_escaped && let Some(last_needed) = find_last_needed(&variables) {
            variables.truncate(last_needed + 1);
            covers_whole_line = false;
        }

        let fields = variables
            .into_iter()
            .map(|(kind, separator)| Field::new(kind, separator))
            .collect();
        Self {
            beginning,
            fields,
            covers_whole_line,
            is_escaped,
        }
    }

    /// The format of any JSON object in which the status follows `key`.
    fn guess_json(key: &'static str) -> Self {
        let fields = vec![
            Field::new(FieldKind::Unknown, key),
            Field::new(FieldKind::Status, ""),
        ];
        Self {
            beginning: "{".into(),
            fields,
            covers_whole_line: false,
            is_escaped: true,
        }
    }

    /// The greatest length that the value of `field` can have at the beginning of `text`.
    fn max_value_length(&self, field: &Field, text: &[u8]) -> usize {
        match field.kind {
            FieldKind::Status => text.len().min(STATUS_DIGITS),
            // A guessed format takes the first occurrence of its key.
            FieldKind::Unknown => field.separator.find(text).unwrap_or(0),
            // An escaped value has no bare quotation mark or tab.
            _ if self.is_escaped => memchr::memchr2(b'"', b'\t', text).unwrap_or(text.len()),
            _ => text.len(),
        }
    }

    fn read(&self, line: &[u8]) -> Option<Response> {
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
            tries_left: MAX_TRIES,
            found: None,
        };
        search
            .match_from(0, self.beginning.len(), Response::default())
            .ok()?;
        // A format without `$status` matches too, but leaves the status unset.
        search
            .found
            .filter(|response| FieldKind::Status.allows(&response.status))
    }
}

/// Overwrites JSON's `\"` and `\\`, so that all quotation marks that remain are those of the
/// format.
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
    found: Option<Response>,
}

/// Two ways to match a line give different statuses, or there are too many ways to try.
struct Ambiguous;

impl Search<'_> {
    /// Matches the fields from `index` on with the line from byte `start` on, and records each
    /// match.
    fn match_from(
        &mut self,
        index: usize,
        start: usize,
        mut response: Response,
    ) -> Result<(), Ambiguous> {
        let format = self.format;
        let rest = &self.line[start..];
        let Some(field) = format.fields.get(index) else {
            // All fields have matched.
            if rest.is_empty() || !format.covers_whole_line {
                self.record_match(response)?;
            }
            return Ok(());
        };

        let separator_length = field.separator.needle().len();
        let max_length = format.max_value_length(field, rest);
        // A variable at the very end of the format takes all that it can.
        let ends_format = separator_length == 0 && index + 1 == format.fields.len();
        let mut min_length = if ends_format { max_length } else { 0 };

        // Each occurrence of the separator is a possible end of the value. Try the shortest first.
        while let Some(value) = field.find_shortest_value(rest, min_length, max_length) {
            self.tries_left = self.tries_left.checked_sub(1).ok_or(Ambiguous)?;
            if field.kind.allows(value) {
                response.record_field(field.kind, value, start);
                let next_start = start + value.len() + separator_length;
                self.match_from(index + 1, next_start, response)?;
            }
            min_length = value.len() + 1;
        }
        Ok(())
    }

    /// Keeps the first match, and compares every later one with it.
    fn record_match(&mut self, response: Response) -> Result<(), Ambiguous> {
        let first = self.found.get_or_insert(response);
        if first.status != response.status {
            return Err(Ambiguous);
        }
        if first.was_proxied != response.was_proxied {
            first.was_proxied = None;
        }
        Ok(())
    }
}

/// One of nginx's notations for a time. Each has a fixed length.
struct TimeLayout {
    /// For `strptime`.
    pattern: &'static str,
    length: usize,
    /// The offset of its first `:`, by which [`find_time`] locates it in a line.
    first_colon: usize,
}

impl TimeLayout {
    /// Parses the time whose first colon is at the position `colon` of `line`.
    fn parse_around(&self, line: &[u8], colon: usize) -> Option<jiff::Timestamp> {
        let start = colon.checked_sub(self.first_colon)?;
        let text = line.get(start..start + self.length)?;
        if !text.first()?.is_ascii_digit() {
            return None;
        }
        jiff::Timestamp::strptime(self.pattern, text).ok()
    }
}

/// Finds the first `$time_local` or `$time_iso8601` in a line.
fn find_time(line: &[u8]) -> Option<Timestamp> {
    let time = memchr::memchr_iter(b':', line).find_map(|colon| {
        TIME_LAYOUTS
            .iter()
            .find_map(|layout| layout.parse_around(line, colon))
    })?;
    time.as_millisecond().try_into().ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_found_in_any_format_and_zone() {
        // The times are 7 and 9 seconds after the epoch. The first line has a decoy in its URL.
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
        // An empty format must be guessed. The expected value is the status, and whether the
        // request was proxied.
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
            let name = if format.is_empty() {
                None
            } else {
                Some("mine")
            };
            let formats = Formats::of(name, &[conf]);
            let response = formats
                .read(line.as_bytes())
                .map(|response| (response.status.to_vec(), response.was_proxied));
            assert_eq!(
                response,
                expected.map(|(status, proxied)| (status.as_bytes().to_vec(), proxied)),
                "{line}"
            );
        }
    }
}
