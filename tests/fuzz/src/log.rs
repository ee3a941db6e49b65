//! Reads the input as nginx's configuration, then a line `===`, and then its access and error log.

use std::fs;
use std::hint::black_box;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::logs::{access_log, entry, error_log, kong_messages, subject, uncaught};
use kctl_log_format::{Format, TimeParser};

const MASTER_PID: i32 = 1;

pub fn run(input: &[u8]) {
    let text = entry::decode(input);
    assert_eq!(text.len(), input.len());
    let (conf, log) = text.split_once("\n===\n").unwrap_or(("", &text));

    let raw_log = &input[input.len() - log.len()..];
    for format in find_formats(conf) {
        read_access_log(&format, raw_log);
    }
    read_error_log(log);
}

fn find_formats(conf: &str) -> Vec<Format> {
    // An `include` would make the result depend on the machine's files.
    if conf.is_empty() || conf.contains("include") {
        return Vec::from_iter(Format::combined());
    }
    let prefix = tempfile::tempdir().unwrap();
    fs::write(prefix.path().join("nginx.conf"), conf).unwrap();
    let logs = [
        access_log::choose_readable(prefix.path(), |_| None, |_| true),
        access_log::choose_stream_log(prefix.path(), |_| None, |_| true),
    ];
    logs.into_iter().flatten().map(|log| log.format).collect()
}

fn read_access_log(format: &Format, log: &[u8]) {
    let mut buffer = Vec::new();
    let mut times = TimeParser::default();
    for line in log.split(|byte| *byte == b'\n') {
        let Some(response) = access_log::read_response(format, line, &mut buffer) else {
            continue;
        };
        assert!(response.outcome() < 1000);
        if let Some(period) = response.time.and_then(|time| times.parse(time)) {
            assert!(period.earliest <= period.latest);
        }
    }
}

fn read_error_log(log: &str) {
    for entry in entry::entries(log) {
        black_box(error_log::classify_error(&entry));
        black_box(error_log::parse_crash(&entry, MASTER_PID));
        black_box(error_log::parse_iterator_failure(&entry));
        black_box(error_log::blames_upstream(&entry));
        black_box(uncaught::parse(&entry, KongVersion::new(3, 9, 1), &[]));
        black_box(uncaught::parse_plugin_log(&entry));
    }
    black_box(error_log::recent_entries(log, Duration::ZERO).count());
    let message = kong_messages::extract_message(&entry::without_requests(log));
    black_box(subject::find_plugin_name(&message));
}
