//! Reads the input as nginx's configuration, then a line `===`, and then its access and error log.

use std::fs;
use std::hint::black_box;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::conf::nginx_conf::{self, includes};
use kctl_kong::logs::rejections::RejectionLog;
use kctl_kong::logs::{access_log, entry, error_log, kong_messages, subject, uncaught};
use kctl_log_format::{LogFormat, TimeParser};

const MASTER_PID: i32 = 1;

pub fn run(input: &[u8]) {
    let text = entry::decode(input);
    assert_eq!(text.len(), input.len());
    let (conf, log) = text.split_once("\n===\n").unwrap_or(("", &text));

    let raw_log = &input[input.len() - log.len()..];
    let prefix = tempfile::tempdir().unwrap();
    let log_path = prefix.path().join("error.log");
    fs::write(&log_path, raw_log).unwrap();
    black_box(RejectionLog::open(&log_path).poll(|_| true));

    for format in find_formats(prefix.path(), conf) {
        read_access_log(&format, raw_log);
    }
    read_error_log(log);
}

/// Matches the pattern of each `include` against the names in `prefix` only.
fn match_includes(prefix: &Path, conf: &str) {
    for directive in nginx_conf::parse(conf) {
        if directive.name == "include" && !directive.first().contains('/') {
            black_box(includes::expand_glob(&prefix.join(directive.first())));
        }
    }
}

fn find_formats(prefix: &Path, conf: &str) -> Vec<LogFormat> {
    // To follow an `include` would make the result depend on the machine's files.
    if conf.is_empty() || conf.contains("include") {
        match_includes(prefix, conf);
        return Vec::from_iter(LogFormat::combined());
    }
    fs::write(prefix.join("nginx.conf"), conf).unwrap();
    let logs = [
        access_log::choose_readable(prefix, |_| None, |_| true),
        access_log::choose_stream_log(prefix, |_| None, |_| true),
    ];
    logs.into_iter().flatten().map(|log| log.format).collect()
}

fn read_access_log(format: &LogFormat, log: &[u8]) {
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
    black_box(subject::find_plugin_name(message.expose()));
}
