//! Chooses the access log of Kong's stream proxy, which serves TCP, TLS and UDP.

use std::path::Path;

use super::choice::{ChosenLog, NoLog, examine, pick_most_useful};
use super::definition::list_stream_formats;
use super::directives::{self, Servers};
use crate::conf::nginx_conf::includes;

const MAIN_LOG_KEY: &str = "proxy_stream_access_log";
const SECOND_LOG_KEY: &str = "nginx_sproxy_access_log";
const DEFAULT_LOG: &str = "logs/access.log basic";

/// `setting` looks up a key of kong.conf, and `is_readable` checks a log's name.
///
/// # Errors
/// The problem of the first log, if no log is usable.
pub fn choose_stream_log<'a>(
    prefix: &Path,
    setting: impl Fn(&str) -> Option<&'a str>,
    is_readable: impl Fn(&str) -> bool,
) -> Result<ChosenLog, NoLog> {
    let conf = includes::read_all(prefix);
    let values = [
        setting(MAIN_LOG_KEY).or(Some(DEFAULT_LOG)),
        setting(SECOND_LOG_KEY),
    ];
    let configured = directives::from_settings(values);
    // If the files do not show the stream proxy, assume that it follows the settings.
    let logs = directives::find_stream_logs(&conf).unwrap_or_else(|| configured.iter().collect());
    if directives::is_off(&logs) {
        let is_off = |key: &&str| setting(key).is_some_and(|value| value.trim() == "off");
        return Err(NoLog::Off {
            setting: [SECOND_LOG_KEY, MAIN_LOG_KEY].into_iter().find(is_off),
        });
    }

    let formats = list_stream_formats(&conf);
    // An unknown format makes a log unusable. One without a status does not, but carries a problem.
    let look_up_format = |name: &str| match formats.get(name) {
        Some(format) if format.has_status => Ok((format.clone(), None)),
        Some(format) => Ok((format.clone(), Some(NoLog::NoStatus(name.to_owned())))),
        None => Err(NoLog::UnknownFormat(name.to_owned())),
    };
    // `examine` also serves HTTP, and takes the logs of each location. Treat the stream proxy as
    // a single location.
    let servers = Servers {
        proxy: vec![logs],
        ..Servers::default()
    };
    let candidates = servers
        .main_proxy_logs()
        .iter()
        .map(|log| examine(log, &servers, &conf, &is_readable, look_up_format));
    pick_most_useful(candidates.collect())
}
