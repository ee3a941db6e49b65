//! Property tests: text from clients does not change what kctl finds in Kong's logs.
//!
//! Each test writes a log line as nginx would, with client text that imitates entries and
//! separators. The readers must conclude the same as for a line with harmless text.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kctl_conf_editor::dialect::KongVersion;
use kctl_log_format::{LogFormat, TimeParser};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::{self, Crash};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use proptest::prelude::*;
use proptest::sample::select;

use super::access_log::definition::find_format;
use super::access_log::read_response;
use super::error_log::{self, LoggedError};
use super::{entry, uncaught};
use crate::conf::nginx_conf;

/// The pid of nginx's master in all entries. Its worker has the pid 8.
const MASTER: i32 = 7;
const TIME: &str = "2026/11/21 00:42:05";

/// Entries that one of the readers reacts to, without their time.
const RECOGNISED_ENTRIES: &[&str] = &[
    "[emerg] 7#0: bind() to 0.0.0.0:80 failed",
    "[error] 7#0: init_by_lua error: x plugin is in use but not enabled",
    "[error] 8#0: init_worker_by_lua error: boom",
    "[alert] 7#0: worker process 8 exited on signal 11",
    "[notice] 7#0: start worker processes",
    "[crit] 8#0: *1 [lua] init.lua:9: init_worker(): worker initialization error: boom, context: \
     init_worker_by_lua*",
    "[alert] 8#0: *1 [lua] init.lua:9: rewrite(): unsafe request processing due to earlier \
     initialization errors, client: ::1",
    "[error] 8#0: *1 [lua] handler.lua:9: could not rebuild plugins iterator via timer: boom, \
     context: ngx.timer",
    "[error] 8#0: *1 [lua] init.lua:9: execute(): DNS resolution failed: boom, client: ::1",
    "[error] 8#0: *1 connect() failed while connecting to upstream, client: ::1",
    "[error] 8#0: *1 [kong] init.lua:406 [other] /k/kong/plugins/other/handler.lua:2: boom, \
     client: ::1",
];
/// Text that has a meaning in the syntax of one of the logs.
const SEPARATORS: &[&str] = &[
    ", client: ",
    ", context: ngx.timer",
    "\"",
    "\", ",
    "\\",
    " ",
    "\t",
    "|",
    "%0A",
    "stack traceback:",
    " upstream",
    " 500 ",
    "|500|",
    " - a [01/Jan/1971:00:00:00 +0000] \"GET /\" 500 ",
    "\",\"status\":500,",
];

/// Entries about a request: what stands before the text that they quote, and after it.
const TEMPLATES: &[(&str, &str)] = &[
    (
        "[error] 8#0: *25 open() \"/srv/",
        "\" failed (2: No such file or directory)",
    ),
    ("[info] 8#0: *25 [go:12] ", ""),
    ("[error] 8#0: *25 [lua] handler.lua:3: ", ""),
    ("[crit] 8#0: *25 [lua] handler.lua:3: ", ""),
    ("[emerg] 8#0: *25 [kong] handler.lua:3 [moody] ", ""),
    (
        "[error] 8#0: *25 [kong] handler.lua:3 [moody] ",
        " is unknown",
    ),
    (
        "[error] 8#0: *25 [kong] init.lua:406 [moody] /k/kong/plugins/moody/handler.lua:2: ",
        "",
    ),
    (
        "[error] 8#0: *25 lua entry thread aborted: runtime error: \
         /k/kong/plugins/moody/handler.lua:2: ",
        STACK,
    ),
];
const STACK: &str = "\nstack traceback:\n\t/k/kong/plugins/moody/handler.lua:2: in function 'log'";

/// One line of client text: a mix of whole entries, tails of entries, separators and any bytes.
fn client_text() -> impl Strategy<Value = Vec<u8>> {
    // An entry without its first words.
    let tail_of = |(entry, skipped_words): (&str, usize)| {
        entry.splitn(skipped_words + 1, ' ').last().unwrap().into()
    };
    let part = prop_oneof![
        select(RECOGNISED_ENTRIES).prop_map(|entry| format!("{TIME} {entry}").into_bytes()),
        (select(RECOGNISED_ENTRIES), 0..7_usize).prop_map(tail_of),
        select(SEPARATORS).prop_map(Vec::from),
        // Any bytes above the line break.
        prop::collection::vec(b'\n' + 1.., 0..6),
    ];
    prop::collection::vec(part, 0..4).prop_map(|parts| parts.concat())
}

/// Invalid UTF-8, often enough of it for nginx to cut the entry off.
fn padding() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        Just(0),
        entry::MAX_ENTRY_BYTES - 600..entry::MAX_ENTRY_BYTES
    ]
    .prop_map(|length| vec![0xff; length])
}

/// An entry as nginx writes it: a message that quotes client text, and the context of the request.
fn error_entry(
    (before, after): (&str, &str),
    quoted: &[u8],
    [target, host, referrer]: [&[u8]; 3],
) -> Vec<u8> {
    let mut entry = [
        format!("{TIME} {before}").as_bytes(),
        quoted,
        after.as_bytes(),
    ]
    .concat();
    entry.extend(
        [
            b", client: ::1, server: kong, request: \"GET /",
            target,
            b" HTTP/1.1\"",
        ]
        .concat(),
    );
    entry.extend([b", host: \"", host, b"\", referrer: \"", referrer, b"\""].concat());
    entry.truncate(entry::MAX_ENTRY_BYTES - 1);
    entry.push(b'\n');
    entry
}

fn harmless_entry(template: (&str, &str)) -> Vec<u8> {
    error_entry(template, b"a", [b"a"; 3])
}

/// What all readers conclude from one entry.
#[derive(Debug, PartialEq)]
struct Conclusions {
    load_error: Option<LoggedError>,
    crash: Option<Crash>,
    starts_workers: bool,
    blames_upstream: bool,
    stale_iterator: Option<kctl_kong_config::secret::KongText>,
    /// Without its text, which may quote the client.
    plugin_error: Option<gateway::UncaughtError>,
}

fn conclude(entry: &entry::ErrorLogEntry<'_>) -> Conclusions {
    let plugin_error = uncaught::parse(entry, KongVersion::new(3, 9, 1), &[]);
    Conclusions {
        // A runtime error only explains a failure that the Admin API has already shown.
        load_error: error_log::classify_error(entry)
            .filter(|error| !matches!(error, LoggedError::Runtime(_))),
        crash: error_log::parse_crash(entry, MASTER),
        starts_workers: error_log::starts_workers(entry),
        blames_upstream: error_log::blames_upstream(entry),
        stale_iterator: error_log::parse_iterator_failure(entry),
        plugin_error: plugin_error.map(|error| error.place),
    }
}

/// Reads a log that has `neighbour` before and after `entry`.
fn read_log(entry: &[u8], neighbour: &str) -> Vec<Conclusions> {
    let neighbour = format!("{TIME} {neighbour}\n");
    let log = [neighbour.as_bytes(), entry, neighbour.as_bytes()].concat();
    entry::entries(&entry::decode(&log))
        .iter()
        .map(conclude)
        .collect()
}

/// Asserts that the readers conclude the same from `entry` as from `template` with harmless text.
fn assert_is_harmless(entry: &[u8], template: (&str, &str), neighbour: &str) {
    assert_eq!(
        read_log(entry, neighbour),
        read_log(&harmless_entry(template), neighbour)
    );
}

/// Formats in which no client can move the status, with their kind of escaping.
const FORMATS: &[(&str, &str)] = &[
    (
        "default",
        r#"$remote_addr - $remote_user [$time_local] "$request" $status $bytes_sent "$http_user_agent""#,
    ),
    (
        "default",
        "$remote_addr $remote_user $request $http_user_agent [$time_local] $status $bytes_sent",
    ),
    (
        "default",
        "$remote_addr\t$remote_user\t$time_local\t$status\t$http_user_agent",
    ),
    (
        "json",
        r#"{"agent":"$http_user_agent","time":"$time_local","status":$status,"request":"$request"}"#,
    ),
    (
        "json",
        r#""$http_user_agent" $status [$time_local] "$request""#,
    ),
    ("none", r#"$time_local|$status|"$request"|$http_user_agent"#),
];
/// Formats in which a client's text can look like the status.
const AMBIGUOUS_FORMATS: &[(&str, &str)] = &[
    ("default", "$remote_user $status $http_user_agent"),
    ("default", "$request|$status|$http_user_agent"),
    ("none", r#""$request" $status "$http_user_agent""#),
];

static PARSED_FORMATS: LazyLock<BTreeMap<String, LogFormat>> = LazyLock::new(|| {
    let parse = |&(escape, format): &(&str, &str)| {
        let conf = nginx_conf::parse(&format!("log_format mine escape={escape} '{format}';"));
        (format.to_owned(), find_format("mine", &conf).unwrap())
    };
    FORMATS.iter().chain(AMBIGUOUS_FORMATS).map(parse).collect()
});

/// The status and the time of a line.
fn read_access((_, format): (&str, &str), line: &[u8]) -> Option<(u16, Option<Timestamp>)> {
    let mut buffer = Vec::new();
    let response = read_response(&PARSED_FORMATS[format], line, &mut buffer)?;
    let period = response
        .time
        .and_then(|time| TimeParser::default().parse(time));
    Some((response.status, period.map(|period| period.earliest)))
}

/// The access log line of a request that got 200. `sent` fills the variables that a client
/// controls.
fn access_line((escape, format): (&str, &str), sent: &[Vec<u8>; 3]) -> Vec<u8> {
    let escaped = |byte: &u8| match (escape, *byte) {
        ("default", b'"' | b'\\' | ..b' ' | 0x7f..) => format!("\\x{byte:02X}").into_bytes(),
        ("json", b'"' | b'\\') => vec![b'\\', *byte],
        ("json", ..b' ') => format!("\\u{byte:04X}").into_bytes(),
        _ => vec![*byte],
    };
    let mut parts = format.split('$');
    let mut line = Vec::from(parts.next().unwrap());
    let mut sent = sent.iter();
    for part in parts {
        let after = part.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '_');
        match part.strip_suffix(after).unwrap() {
            "remote_addr" => line.extend(b"::1"),
            "time_local" => line.extend(b"01/Jan/1970:00:00:07 +0000"),
            "status" => line.extend(b"200"),
            "bytes_sent" => line.extend(b"512"),
            _ => line.extend(sent.next().unwrap().iter().flat_map(escaped)),
        }
        line.extend(after.bytes());
    }
    line
}

#[test]
fn each_meaningful_entry_is_recognised() {
    for entry in RECOGNISED_ENTRIES {
        assert_ne!(
            read_log(b"", entry),
            read_log(b"", "[error] 7#0: nothing"),
            "{entry}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn client_text_without_line_breaks_changes_no_conclusion(
        template in select(TEMPLATES),
        neighbour in select(RECOGNISED_ENTRIES),
        mut sent in [client_text(), client_text(), client_text(), client_text()],
        (padded, padding) in (0..4_usize, padding()),
    ) {
        // The client controls four places of the entry. One of them gets the padding.
        sent[padded].extend(padding);
        let [quoted, target, host, referrer] = &sent;
        let entry = error_entry(template, quoted, [target, host, referrer]);
        assert_is_harmless(&entry, template, neighbour);

        // The whole entry counts as one about a request.
        let kept = entry::without_requests(&entry::decode(&entry));
        prop_assert_eq!(kept.trim(), "");

        // It is never taken for a line of the access log, which may be the same file.
        let first_line = entry.split(|byte| *byte == b'\n').next().unwrap();
        for format in FORMATS.iter().chain(AMBIGUOUS_FORMATS) {
            prop_assert_eq!(read_access(*format, first_line), None);
        }
        let combined = find_format("combined", &[]).unwrap();
        for line in entry.split(|byte| *byte == b'\n') {
            prop_assert!(read_response(&combined, line, &mut Vec::new()).is_none());
        }
    }

    #[test]
    fn quoted_text_does_not_hide_the_stack(quoted in client_text(), referrer in client_text()) {
        // The error is raised in Kong's own code, so only the stack names the plugin.
        let beginning = "[error] 8#0: *25 failed to run log_by_lua*: /k/kong/pdk/request.lua:9: ";
        let template = (beginning, STACK);
        let entry = error_entry(template, &quoted, [b"a", b"a", &referrer]);
        assert_is_harmless(&entry, template, RECOGNISED_ENTRIES[0]);
    }

    #[test]
    fn line_breaks_in_a_decoded_path_begin_no_entry(
        template in select(TEMPLATES),
        neighbour in select(RECOGNISED_ENTRIES),
        lines in prop::collection::vec(client_text(), 2..4),
    ) {
        let path = lines.join(&b'\n');
        let target = percent_encode(&path, NON_ALPHANUMERIC).to_string();
        let entry = error_entry(template, &path, [target.as_bytes(), b"a", b"a"]);
        prop_assume!(entry.len() < entry::MAX_ENTRY_BYTES);
        assert_is_harmless(&entry, template, neighbour);
    }

    #[test]
    fn a_line_break_before_the_context_begins_no_entry(
        template in select(TEMPLATES),
        neighbour in select(RECOGNISED_ENTRIES),
        line in client_text(),
        padding in padding(),
    ) {
        let entry = error_entry(template, &[b"a\n".to_vec(), line, padding].concat(), [b"a"; 3]);
        assert_is_harmless(&entry, template, neighbour);
    }

    #[test]
    fn client_text_changes_neither_status_nor_time(
        format in select(FORMATS),
        sent in [client_text(), client_text(), client_text()],
    ) {
        let line = access_line(format, &sent);
        // Every line is dated 7 seconds after the epoch.
        prop_assert_eq!(read_access(format, &line), Some((200, Some(Timestamp(7_000)))));
    }

    #[test]
    fn an_ambiguous_line_has_no_wrong_status(
        format in select(AMBIGUOUS_FORMATS),
        sent in [client_text(), client_text(), client_text()],
    ) {
        let answer = read_access(format, &access_line(format, &sent));
        prop_assert!(answer.is_none_or(|(status, _)| status == 200));
    }
}
