//! Finds in a data plane's error log that it has rejected a configuration from its control plane.
//! No API of either Kong tells that.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use jiff::civil::DateTime;
use kctl_kong_config::secret::KongText;
use kctl_protocol::name::PluginName;

use super::entry::{self, ErrorLogEntry};
use super::kong_messages;
use super::log_file::LogFile;
use crate::phrases;

const CHUNK_BYTES: u64 = 256 << 10;
/// One search reads at most the last 64 MiB.
const MAX_CHUNKS: u64 = 256;
/// The precision of an entry's time.
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedReload {
    /// The process that talks to the control plane.
    pub pid: i32,
    /// Kong's words, on one line.
    pub reason: KongText,
    pub missing_plugins: BTreeSet<String>,
    /// The latest time at which Kong can have logged the rejection.
    pub logged_by: SystemTime,
    /// A later entry says that a worker purged its cache, as it does for a new configuration.
    precedes_purge: bool,
}

impl RejectedReload {
    /// Whether Kong logged this before it stored a configuration at `stored_at`.
    ///
    /// `logged_by` comes from two times in whole seconds, so it can be two seconds late. Within
    /// that span, a purge after the rejection shows that the configuration came later.
    pub fn is_older_than(&self, stored_at: SystemTime) -> bool {
        let is_within_error = self.logged_by < stored_at + 2 * SECOND;
        self.logged_by < stored_at || (is_within_error && self.precedes_purge)
    }
}

/// Follows one log, starting with its past.
#[derive(Debug)]
pub struct RejectionLog(LogFile);

impl RejectionLog {
    pub fn open(path: &Path) -> Self {
        Self(LogFile::near_end(path, CHUNK_BYTES * MAX_CHUNKS))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// The newest rejection since the last call. Only the pids that `is_current` accepts count.
    pub fn poll(&mut self, is_current: impl Fn(i32) -> bool) -> Option<RejectedReload> {
        self.0.skip(CHUNK_BYTES * MAX_CHUNKS);
        let mut newest = None;
        let mut last_entry_time = None;
        let mut precedes_purge = false;
        for _ in 0..=MAX_CHUNKS {
            let bytes = self.0.read(CHUNK_BYTES);
            if bytes.is_empty() {
                break;
            }
            newest = find_newest(&bytes, &is_current).or(newest);
            // From the first chunk with a rejection on, note how the log ends. Later chunks win.
            if newest.is_some() {
                last_entry_time = find_last_time(&bytes).or(last_entry_time);
                precedes_purge = is_purge_last(&bytes).unwrap_or(precedes_purge);
            }
        }
        let (pid, time, text) = newest?;
        Some(RejectedReload {
            pid,
            reason: kong_messages::extract_message(&text),
            missing_plugins: text.lines().filter_map(parse_missing_plugin).collect(),
            logged_by: self.convert_time(time, last_entry_time?),
            precedes_purge,
        })
    }

    /// The latest moment at which the entry with this `time` can have been written. Counts back
    /// from the file's last write, because Kong's time zone is unknown.
    fn convert_time(&self, time: DateTime, last_entry_time: DateTime) -> SystemTime {
        let written_at = self.path().metadata().and_then(|file| file.modified());
        let written_at = written_at.unwrap_or_else(|_| SystemTime::now());
        let age = Duration::try_from(last_entry_time.duration_since(time)).unwrap_or_default();
        // Both times are cut to whole seconds, so the real age may be a second less.
        let min_age = age.saturating_sub(SECOND);
        written_at.checked_sub(min_age).unwrap_or(written_at)
    }
}

/// The process, time and reason of the last rejection in `bytes`.
fn find_newest(bytes: &[u8], is_current: impl Fn(i32) -> bool) -> Option<(i32, DateTime, String)> {
    // Most text has none, and a search is much cheaper than parsing.
    memchr::memmem::find(bytes, phrases::CONFIG_NOT_UPDATED.as_bytes())?;
    let text = entry::decode(bytes);
    for entry in entry::entries(&text).iter().rev() {
        if let Some(reason) = parse_reason(entry)
            && is_current(entry.pid)
        {
            return Some((entry.pid, entry.time()?, reason));
        }
    }
    None
}

/// Whether the last purge follows the last rejection; `None` if `bytes` has neither.
fn is_purge_last(bytes: &[u8]) -> Option<bool> {
    let purge = memchr::memmem::rfind(bytes, phrases::CACHE_PURGED.as_bytes());
    let rejection = memchr::memmem::rfind(bytes, phrases::CONFIG_NOT_UPDATED.as_bytes());
    // `None` is less than any position.
    (purge.is_some() || rejection.is_some()).then_some(purge > rejection)
}

fn find_last_time(bytes: &[u8]) -> Option<DateTime> {
    entry::decode(bytes)
        .lines()
        .rev()
        .find_map(|line| ErrorLogEntry::parse(line)?.time())
}

/// Kong's reason, with values masked, if the entry is a data plane's rejection.
fn parse_reason(entry: &ErrorLogEntry<'_>) -> Option<String> {
    let message = entry.parse_ngx_log()?;
    // nginx cuts a long rejection off, and with it the trailing `client: …` or `context: …`.
    // `is_about_request` is true for every such entry.
    let is_cut_off = entry.context.is_empty();
    // Skip entries about requests, because a client could forge their text.
    let has_client = entry.is_about_request() && !is_cut_off;
    if has_client || message.file != "data_plane.lua" {
        return None;
    }
    let reason = message.text.strip_prefix(phrases::CONFIG_NOT_UPDATED)?;
    let Some(error_tree) = reason.strip_prefix(phrases::BAD_CONFIG) else {
        return Some(reason.to_owned());
    };
    let lines: Vec<String> = error_tree.lines().filter_map(mask_value).collect();
    Some(lines.join("\n"))
}

/// Masks what may be a secret in `in 'FIELD': COMPLAINT`, because every viewer can read the status.
/// The agent never sees the rejected values, so it keeps only the words that it knows.
fn mask_value(line: &str) -> Option<String> {
    let (place, complaint) = line.trim().split_once("':")?;
    // Any other line continues a value.
    if !place.trim_start_matches("- ").starts_with("in ") {
        return None;
    }
    let complaint = complaint.trim_start();
    let begins_complaint = |words: &&str| complaint.starts_with(*words);
    if complaint.is_empty()
        || parse_missing_plugin(complaint).is_some()
        || phrases::COMPLAINTS_WITHOUT_VALUE
            .iter()
            .any(begins_complaint)
    {
        return Some(line.to_owned());
    }
    let known_words = phrases::COMPLAINTS_WITH_VALUE
        .into_iter()
        .find(begins_complaint);
    Some(format!("{place}': {}****", known_words.unwrap_or_default()))
}

/// The name in `plugin 'NAME' not enabled; add it to …`.
fn parse_missing_plugin(line: &str) -> Option<String> {
    let (before, _) = line.split_once(phrases::DECLARED_NOT_ENABLED)?;
    let name = before.rsplit('\'').nth(1)?;
    // The name becomes part of a suggested command.
    PluginName::parse_original(name)
        .ok()
        .map(|name| name.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const REJECTION: &str = "2027/01/02 10:00:00 [error] 77#0: *8 [lua] data_plane.lua:261: \
        [clustering] unable to update running config: bad config received from control plane \
        in 'plugins':\n  - in entry 1 of 'plugins':\n    in 'name': plugin 'geo' not enabled; \
        add it to the 'plugins' configuration property, context: ngx.timer\n";

    fn search(text: &str) -> Option<RejectedReload> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        RejectionLog::open(file.path()).poll(|pid| pid == 77)
    }

    #[test]
    fn an_old_rejection_is_found_with_its_plugin_and_age() {
        let noise = "2027/01/02 11:00:01 [notice] 1#0: reopening logs\n".repeat(20_000);
        let rejection = search(&format!("{REJECTION}{noise}")).unwrap();
        assert_eq!(Vec::from_iter(rejection.missing_plugins), ["geo"]);
        assert!(
            rejection
                .reason
                .expose()
                .starts_with("in 'plugins': - in entry 1")
        );
        assert!(rejection.logged_by.elapsed().unwrap() >= Duration::from_hours(1));
    }

    #[test]
    fn entries_of_former_processes_and_of_requests_do_not_count() {
        assert_eq!(search(&REJECTION.replace("77#0", "76#0")), None);
        assert_eq!(
            search(&REJECTION.replace("context: ngx.timer", "client: ::1")),
            None
        );
    }

    #[test]
    fn the_log_orders_a_rejection_and_an_acceptance_of_the_same_second() {
        let purge = "2027/01/02 10:00:00 [notice] 78#0: *9 [lua] init.lua:266: purge(): \
            [DB cache] purging (local) cache, context: ngx.timer\n";
        let ended = search(&format!("{REJECTION}{purge}")).unwrap();
        assert!(ended.is_older_than(ended.logged_by - SECOND / 2));
        assert!(!ended.is_older_than(ended.logged_by - 60 * SECOND));

        let standing = search(&format!("{purge}{REJECTION}")).unwrap();
        assert!(!standing.is_older_than(standing.logged_by - SECOND / 2));
    }

    #[test]
    fn quoted_values_are_masked() {
        let errors = "in 'key': invalid value: s3cret\nmore s3cret\n\
                      in 'token': s3cret is too short\nin 'limit': unknown field\nin 'name'";
        let reason = search(&REJECTION.replace("in 'name'", errors))
            .unwrap()
            .reason;
        let masked = "in 'key': invalid value: **** in 'token': **** in 'limit': unknown field";
        assert!(reason.contains(masked), "{}", reason.expose());
    }
}
