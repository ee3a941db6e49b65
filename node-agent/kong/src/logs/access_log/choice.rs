//! Chooses the most useful of the proxy's access logs, or says why the agent can read none.
//!
//! After a change, kctl watches Kong's traffic for a short time. It needs the status of each
//! request, soon, and if possible also the path and host that tell its route.

use std::cmp::Reverse;
use std::path::Path;

use kctl_log_format::{LogFormat, LoggedFields};

use super::definition::{COMBINED, find_format, list_stream_formats};
use super::directives::{self, Servers};
use crate::admin_api::listen::{KongListener, Server};
use crate::conf::kong_env::KongEnv;
use crate::conf::nginx_conf::{Directive, includes};
use crate::logs::log_file::{self, LogFile};
use crate::process::ProcessTree;

/// A line that nginx buffers for longer may arrive after the watch has ended.
const MAX_FLUSH_MS: u64 = kctl_protocol::traffic::WATCH_MS;
/// The default of nginx, and of Kong.
const DEFAULT_LOG: &str = "logs/access.log";
/// The settings that can turn the proxy's log off, innermost level first.
const SETTINGS: [&str; 4] = [
    "nginx_location_access_log",
    "nginx_proxy_access_log",
    "proxy_access_log",
    "nginx_http_access_log",
];

/// An access log of the proxy that the agent can read.
#[derive(Clone, Debug)]
pub struct ChosenLog {
    /// Its path, as nginx's configuration has it.
    pub name: String,
    pub format_name: String,
    pub fields: LoggedFields,
    pub buffering: Buffering,
    /// The value of `if=`.
    pub condition: Option<String>,
    /// Set if the format has no status, or is unknown and read as `combined`. The log is usable all
    /// the same, because its lines still show requests.
    pub format_problem: Option<NoLog>,
    pub format: LogFormat,
    /// Some servers or locations of the proxy do not write to it.
    pub is_bypassed: bool,
    /// The names of the proxy's other logs.
    pub siblings: Vec<String>,
    /// The logs of other servers, each with the name of its format.
    pub foreign_logs: Vec<(String, String)>,
    /// The formats of the stream proxy, which writes to the same file by default.
    pub stream_formats: Vec<LogFormat>,
    /// The ports of Kong's own APIs, such as the Admin API.
    pub api_ports: Vec<u16>,
    pub proxy_ports: Vec<u16>,
}

/// How long a worker keeps a line before it writes it. Later variants take longer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Buffering {
    #[default]
    None,
    /// At most so many milliseconds.
    FlushedAfter(u64),
    /// Until its buffer is full, or it exits.
    UntilFull,
}

/// Why the agent can read no access log, or not its statuses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoLog {
    #[error("the node has no HTTP proxy")]
    NoProxy,
    /// Without a setting, the directive is in a template or in an included file.
    #[error("{}", describe_off(*setting))]
    Off { setting: Option<&'static str> },
    #[error("the access log goes to syslog")]
    Syslog,
    #[error("the path of the access log {0} has a variable")]
    VariablePath(String),
    #[error("the access log {0} is compressed with gzip")]
    Compressed(String),
    #[error("the access log {0} is not a readable file that Kong writes to")]
    Unreadable(String),
    #[error("kctl cannot read the definition of log_format {0}")]
    UnknownFormat(String),
    #[error("log_format {0} has no $status")]
    NoStatus(String),
}

fn describe_off(setting: Option<&str>) -> String {
    match setting {
        Some(key) => format!("{key} = off"),
        None => "nginx's configuration has access_log off".to_owned(),
    }
}

impl Buffering {
    pub fn is_too_slow(self) -> bool {
        self > Self::FlushedAfter(MAX_FLUSH_MS)
    }

    /// The longest delay of a line; `u64::MAX` if there is no limit.
    pub fn max_delay_ms(self) -> u64 {
        match self {
            Self::None => 0,
            Self::FlushedAfter(ms) => ms,
            Self::UntilFull => u64::MAX,
        }
    }

    fn of(log: &Directive) -> Self {
        match find_option(log, "flush=").and_then(parse_duration_ms) {
            Some(ms) => Self::FlushedAfter(ms),
            None if find_option(log, "buffer=").is_some() => Self::UntilFull,
            None => Self::None,
        }
    }
}

impl ChosenLog {
    /// Why statuses may be missing from the log, or come too late for a watch.
    pub fn describe_status_gap(&self) -> Option<String> {
        if let Some(problem) = &self.format_problem {
            return Some(problem.to_string());
        }
        if let Some(condition) = &self.condition {
            return Some(format!("the access log has if={condition}"));
        }
        match self.buffering {
            Buffering::UntilFull => Some("the access log has buffer= without flush=".to_owned()),
            Buffering::FlushedAfter(ms) if self.buffering.is_too_slow() => {
                Some(format!("the access log has flush={}s", ms.div_ceil(1_000)))
            }
            _ => None,
        }
    }

    /// Why failed gRPC calls may look like successes in the log.
    pub fn describe_grpc_gap(&self) -> Option<String> {
        let cause = "the access log lacks the grpc-status header or trailer";
        (!self.fields.grpc_status).then(|| cause.to_owned())
    }

    fn usefulness(&self) -> Usefulness {
        let fields = self.fields;
        let count = |fields: &[bool]| fields.iter().filter(|has| **has).count();
        Usefulness {
            surely_has_status: self.format_problem.is_none(),
            may_have_status: self.format.has_status,
            has_every_request: self.condition.is_none(),
            is_timely: !self.buffering.is_too_slow(),
            has_path: fields.path,
            has_original_path: self.format.has_original_path(),
            major_fields: count(&[fields.host, fields.request_time, fields.grpc_status]),
            has_request_line: fields.request_line,
            promptness: Reverse(self.buffering),
            minor_fields: count(&[
                fields.method,
                fields.upstream_status,
                fields.time,
                fields.server_port,
            ]),
        }
    }
}

/// Greater for a more useful log. Each field outweighs all later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Usefulness {
    surely_has_status: bool,
    /// Also true for an unknown format, which is read as `combined`.
    may_have_status: bool,
    has_every_request: bool,
    is_timely: bool,
    has_path: bool,
    has_original_path: bool,
    major_fields: usize,
    has_request_line: bool,
    promptness: Reverse<Buffering>,
    minor_fields: usize,
}

/// The log that the agent reads for the Kong in `prefix`. If Kong does not run, every file counts
/// as readable.
///
/// # Errors
/// The problem of the first log, if no log is usable.
pub fn choose(prefix: &Path, prepared: &KongEnv) -> Result<ChosenLog, NoLog> {
    if matches!(prepared.listener(Server::Proxy), KongListener::Off) {
        return Err(NoLog::NoProxy);
    }
    let master = ProcessTree::of(prefix).map(|tree| tree.master.pid);
    let is_readable = |name: &str| match master {
        Some(master) => is_readable_log_of(master, prefix, name),
        None => true,
    };
    choose_readable(prefix, |key| prepared.get(key), is_readable)
}

/// Whether the agent can open the log `name`, and the process `master` writes to that file.
fn is_readable_log_of(master: i32, prefix: &Path, name: &str) -> bool {
    let path = log_file::locate_for(master, prefix, name);
    let bytes_before_end = 0;
    LogFile::near_end(&path, bytes_before_end).is_written_by(master)
}

/// As [`choose`]. `setting` looks up a key of kong.conf, and `is_readable` checks a log's name.
pub fn choose_readable<'a>(
    prefix: &Path,
    setting: impl Fn(&str) -> Option<&'a str>,
    is_readable: impl Fn(&str) -> bool,
) -> Result<ChosenLog, NoLog> {
    let conf = includes::read_all(prefix);
    let default_log = directives::from_settings([Some(DEFAULT_LOG)]);
    let proxy_settings = [
        setting("proxy_access_log").or(Some(DEFAULT_LOG)),
        setting("nginx_proxy_access_log"),
    ];
    let proxy_logs = directives::from_settings(proxy_settings);
    let api_logs =
        directives::from_settings(["admin_access_log", "status_access_log"].map(&setting));

    let mut servers = Servers::find(&conf, &default_log);
    if servers.proxy.is_empty() {
        // The files do not show the proxy, so assume that it follows the settings.
        servers.proxy.push(proxy_logs.iter().collect());
        servers.others = api_logs.iter().collect();
    }

    let logs = servers.main_proxy_logs();
    if directives::is_off(logs) {
        let is_off = |key: &&str| setting(key).is_some_and(|value| value.trim() == "off");
        return Err(NoLog::Off {
            setting: SETTINGS.into_iter().find(is_off),
        });
    }
    let candidates = logs.iter().map(|log| {
        examine(log, &servers, &conf, &is_readable, |name| {
            find_or_guess_format(name, &conf)
        })
    });
    pick_most_useful(candidates.collect())
}

/// The best usable log, or else the problem of the first candidate.
pub(super) fn pick_most_useful(
    candidates: Vec<Result<ChosenLog, NoLog>>,
) -> Result<ChosenLog, NoLog> {
    let mut usable = Vec::new();
    let mut first_problem = None;
    for candidate in candidates {
        match candidate {
            Ok(log) => usable.push(log),
            Err(problem) => first_problem = first_problem.or(Some(problem)),
        }
    }
    // Of equally useful logs, the first stays in front.
    usable.sort_by_key(|log| Reverse(log.usefulness()));
    match usable.into_iter().next() {
        Some(best) => Ok(best),
        None => Err(first_problem.unwrap_or(NoLog::Off { setting: None })),
    }
}

/// Describes the log of a directive `access_log PATH [FORMAT [OPTION…]]`, if it is usable.
/// `look_up_format` returns a format, and the reason why it may yield no statuses.
pub(super) fn examine(
    log: &Directive,
    servers: &Servers<'_>,
    conf: &[Directive],
    is_readable: impl Fn(&str) -> bool,
    look_up_format: impl Fn(&str) -> Result<(LogFormat, Option<NoLog>), NoLog>,
) -> Result<ChosenLog, NoLog> {
    let name = log.first().to_owned();
    let writers = find_writers_of_file(log, conf);
    check_is_plain_file(&name, &writers)?;
    if !is_readable(&name) {
        return Err(NoLog::Unreadable(name));
    }

    let format_name = format_name_of(log);
    let (format, format_problem) = look_up_format(&format_name)?;
    let slowest_buffering = writers.into_iter().map(Buffering::of).max();
    let siblings = servers
        .main_proxy_logs()
        .iter()
        .filter(|other| other.args != log.args);
    let foreign_logs = servers
        .others
        .iter()
        .map(|other| (other.first().to_owned(), format_name_of(other)));
    Ok(ChosenLog {
        name,
        format_name,
        fields: format.fields,
        buffering: slowest_buffering.unwrap_or_default(),
        condition: find_option(log, "if=").map(str::to_owned),
        format_problem,
        format,
        is_bypassed: !servers.is_used_by_whole_proxy(log),
        siblings: siblings.map(|other| other.first().to_owned()).collect(),
        foreign_logs: foreign_logs.collect(),
        stream_formats: list_stream_formats(conf).into_values().collect(),
        api_ports: servers.api_ports.clone(),
        proxy_ports: servers.proxy_ports.clone(),
    })
}

/// `log`, and every `access_log` in `conf` with the same path. nginx has one buffer for each file,
/// so an option such as `buffer=` or `gzip` on one of these directives affects all of them.
fn find_writers_of_file<'a>(log: &'a Directive, conf: &'a [Directive]) -> Vec<&'a Directive> {
    conf.iter()
        .filter(|other| other.name == "access_log" && other.first() == log.first())
        .chain([log])
        .collect()
}

fn check_is_plain_file(name: &str, writers: &[&Directive]) -> Result<(), NoLog> {
    if name.starts_with("syslog:") {
        return Err(NoLog::Syslog);
    }
    if name.contains('$') {
        return Err(NoLog::VariablePath(name.to_owned()));
    }
    if writers.iter().any(|log| find_option(log, "gzip").is_some()) {
        return Err(NoLog::Compressed(name.to_owned()));
    }
    Ok(())
}

/// The `log_format` called `name`, and the reason why it may yield no statuses.
fn find_or_guess_format(
    name: &str,
    conf: &[Directive],
) -> Result<(LogFormat, Option<NoLog>), NoLog> {
    match find_format(name, conf) {
        Some(format) if format.has_status => Ok((format, None)),
        Some(format) => Ok((format, Some(NoLog::NoStatus(name.to_owned())))),
        None => {
            let problem = NoLog::UnknownFormat(name.to_owned());
            // Most custom formats begin like `combined`.
            let guess = LogFormat::combined().ok_or_else(|| problem.clone())?;
            Ok((guess, Some(problem)))
        }
    }
}

fn format_name_of(log: &Directive) -> String {
    log.args.get(1).map_or(COMBINED, String::as_str).to_owned()
}

/// The rest of the option that begins with `prefix`.
fn find_option<'a>(log: &'a Directive, prefix: &str) -> Option<&'a str> {
    log.args
        .iter()
        // The path and the format come before the options.
        .skip(2)
        .find_map(|option| option.strip_prefix(prefix))
}

/// Parses a time of nginx, such as `500ms`, `5` or `1m30s`. Returns `None` for days and more.
fn parse_duration_ms(mut text: &str) -> Option<u64> {
    let mut total: u64 = 0;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let (unit, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_alphabetic).count());
        let unit_ms: u64 = match unit {
            "ms" => 1,
            "s" | "" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            _ => return None,
        };
        total = total.checked_add(unit_ms.checked_mul(number.parse().ok()?)?)?;
        text = rest.trim_start();
    }
    Some(total)
}
