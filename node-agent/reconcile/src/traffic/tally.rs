//! Counts Lua errors by plugin, release and source line, in bounded memory.
//!
//! Errors in quick succession form a series. An entry has the times of the first and the latest
//! error of its present series (`ongoing`), and the end of the series before (`earlier`). Its
//! `pattern` is the part that all its messages share, which identifies the error in other releases.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use kctl_kong_config::secret::{MASK, signs};
use kctl_protocol::digest::Digest;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::LuaError;
use kctl_protocol::traffic::SCRUBBED;

use crate::gateway::{ServerExit, UncaughtError};

/// The most entries for one plugin, over all its releases.
const MAX_ENTRIES_PER_PLUGIN: usize = 16;
const MAX_ENTRIES: usize = 64;
/// An error after so many milliseconds without one begins a new series.
const SERIES_GAP_MS: u64 = 5_000;
/// If no error follows at all, the last series still counts as ongoing for this long.
const SERIES_TIMEOUT_MS: u64 = 60_000;
/// An entry gets a `paused_at` if Kong has served requests this long after its latest error. That
/// tells the leader that the error comes and goes.
const MIN_PAUSE_MS: u64 = 400;

#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The line with the latest error comes last.
    errors: Vec<LuaError>,
    /// When Kong was last seen to serve requests.
    last_request_at: Timestamp,
}

impl Tally {
    /// Counts an error. With `now`, it also starts or extends a series. Callers pass `None` if only
    /// the count matters, as for an error of a worker from before the last reload.
    pub fn record(
        &mut self,
        occurrence: &UncaughtError,
        release: Option<Digest>,
        now: Option<Timestamp>,
    ) {
        let error = LuaError {
            plugin: occurrence.plugin.clone(),
            release,
            file: occurrence.file.clone(),
            line: occurrence.line,
            words: occurrence.message.clone(),
            pattern: (occurrence.pattern.clone()).unwrap_or_else(|| pattern(&occurrence.message)),
            ..LuaError::default()
        };
        self.add(error, now);
    }

    /// Counts the exit of a plugin server, the process that runs a plugin in Go, like an error.
    pub fn record_exit(&mut self, exit: &ServerExit, now: Option<Timestamp>) {
        let error = LuaError {
            plugin: exit.plugin.to_string(),
            release: Some(exit.release),
            words: exit.message.clone(),
            pattern: pattern(&exit.message),
            is_exit: true,
            ..LuaError::default()
        };
        self.add(error, now);
    }

    /// Notes that Kong has served requests. First record the errors that it logged with them, or
    /// their series would seem to have paused.
    pub fn note_requests(&mut self, now: Timestamp) {
        self.last_request_at = now;
    }

    /// Merges an error into the entry of its line, which becomes the newest.
    fn add(&mut self, occurrence: LuaError, now: Option<Timestamp>) {
        let plugin = occurrence.plugin.clone();
        let mut error = LuaError {
            count: 1,
            ongoing: None,
            ..occurrence
        };

        let is_same_line = |known: &LuaError| key(known) == key(&error);
        if let Some(index) = self.errors.iter().position(is_same_line) {
            let existing = self.errors.remove(index);
            error.pattern = shared_pattern(&existing, &error);
            error.count += existing.count;
            error.earlier = existing.earlier;
            error.ongoing = existing.ongoing;
            error.paused_at = existing.paused_at;
        }
        if let Some(now) = now {
            if let Some((_, latest)) = error.ongoing
                && self.last_request_at.since(latest) >= MIN_PAUSE_MS
            {
                error.paused_at = Some(self.last_request_at);
            }
            extend_series(&mut error, now);
        }
        self.errors.push(error);
        self.evict_oldest(&plugin);
    }

    /// Keeps the limits after an entry of `plugin` was added. A noisy plugin loses its own entries.
    fn evict_oldest(&mut self, plugin: &str) {
        let is_of_plugin = |error: &LuaError| error.plugin == plugin;
        let plugin_entries = self.errors.iter().filter(|error| is_of_plugin(error));
        if plugin_entries.count() > MAX_ENTRIES_PER_PLUGIN
            && let Some(oldest) = self.errors.iter().position(is_of_plugin)
        {
            self.errors.remove(oldest);
        } else if self.errors.len() > MAX_ENTRIES {
            self.errors.remove(0);
        }
    }

    /// Ends the series that have had no error for a while, and dates the entries that have no time.
    pub fn expire(&mut self, now: Timestamp) {
        for error in &mut self.errors {
            match error.ongoing {
                Some((_, latest)) if now.since(latest) >= SERIES_TIMEOUT_MS => {
                    error.ongoing = None;
                    error.earlier = Some(latest);
                }
                Some(_) => {}
                // An error that was counted without a time is dated now, the latest possible time.
                None => error.earlier = error.earlier.or(Some(now)),
            }
        }
    }

    pub fn retain(&mut self, keeps: impl FnMut(&LuaError) -> bool) {
        self.errors.retain(keeps);
    }

    /// All errors, in an order that further counts do not change.
    pub fn list(&self) -> Vec<LuaError> {
        let mut list = self.errors.clone();
        list.sort_by(|a, b| key(a).cmp(&key(b)));
        list
    }
}

/// Extends the entry's series to `now`, or begins a new series after a gap.
fn extend_series(error: &mut LuaError, now: Timestamp) {
    match error.ongoing {
        Some((first, latest)) if now.since(latest) < SERIES_GAP_MS => {
            error.ongoing = Some((first, now));
        }
        Some((_, latest)) => {
            error.earlier = Some(latest);
            error.ongoing = Some((now, now));
        }
        None => error.ongoing = Some((now, now)),
    }
}

/// Errors with the same key share an entry.
fn key(error: &LuaError) -> impl Ord {
    (
        &error.plugin,
        error.release,
        &error.file,
        error.line,
        error.is_exit,
    )
}

/// The common beginning of two patterns: `no user ann` and `no user bob` share `no user `.
///
/// A message may have had secrets scrubbed out: `no …` may be a copy of `no such user`. Such a copy
/// does not shorten the pattern.
fn shared_pattern(existing: &LuaError, new: &LuaError) -> String {
    if new.is_scrubbed_from(existing) {
        return existing.pattern.clone();
    }
    if existing.is_scrubbed_from(new) {
        return new.pattern.clone();
    }
    existing
        .pattern
        .chars()
        .zip(new.pattern.chars())
        .take_while(|(a, b)| a == b)
        .map(|(a, _)| a)
        .collect()
}

/// Replaces the words that may differ between two occurrences of an error with `#`: those with a
/// digit, such as addresses and ids, and those that are masked as secrets or look generated. Names
/// in Lua's quotes stay.
pub fn pattern(message: &str) -> String {
    let varies = |word: &str| {
        let mut parts = signs::split_words(word);
        let is_value = word.contains(MASK) || parts.any(|(_, part)| signs::looks_generated(part));
        (is_value || word.contains(|c: char| c.is_ascii_digit())) && !word.starts_with('\'')
    };
    message
        .split(' ')
        .map(|word| if varies(word) { "#" } else { word })
        .collect::<Vec<_>>()
        .join(" ")
}

/// The [`pattern`] of a message with one character for each word. It compares like the pattern, but
/// may leave the node: a character stands for countless words.
pub fn encode_pattern(message: &str) -> String {
    pattern(message).split(' ').map(encode_word).collect()
}

fn encode_word(word: &str) -> String {
    /// The start and the size of a range of printable characters that lacks [`SCRUBBED`].
    const FIRST_CHARACTER: u32 = 0x4e00;
    const CHARACTERS: u32 = 1024;
    if word.contains(SCRUBBED) {
        return SCRUBBED.to_owned();
    }
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(word) as u32;
    String::from_iter(char::from_u32(FIRST_CHARACTER + hash % CHARACTERS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uncaught_error(plugin: &str, line: u32, words: &str) -> UncaughtError {
        UncaughtError {
            pid: 1,
            plugin: plugin.into(),
            file: "handler.lua".into(),
            line,
            message: "withheld".into(),
            pattern: Some(encode_pattern(words)),
        }
    }

    fn tally_messages(line: u32, messages: &[&str]) -> LuaError {
        let mut tally = Tally::default();
        messages
            .iter()
            .for_each(|words| tally.record(&uncaught_error("moody", line, words), None, None));
        tally.list().remove(0)
    }

    /// Whether `new` counts as the same error as the `former` messages of another source line.
    fn is_repeated(former: &[&str], new: &str) -> bool {
        tally_messages(9, &[new]).repeats(&tally_messages(2, former))
    }

    #[test]
    fn an_error_is_the_same_on_another_line_and_with_other_values() {
        // Names in quotes must match, but other words with digits may differ.
        assert!(is_repeated(&["index field 'a1'"], "index field 'a1'"));
        assert!(!is_repeated(&["index field 'a1'"], "index field 'a2'"));
        assert!(is_repeated(&["table: 0x7f01"], "table: 0x7f99"));

        // Only the common beginning of the former messages must match, and it must not be empty.
        assert!(is_repeated(&["no user ann", "no user bob"], "no user eve"));
        assert!(!is_repeated(&["ann", "bob"], "index field 'a'"));

        // `…` stands for scrubbed words. The other words must still match.
        assert!(is_repeated(&["no such user"], "no … user"));
        assert!(!is_repeated(&["no such user"], "no … route"));

        // A scrubbed copy of a former message does not shorten the pattern.
        assert!(!is_repeated(&["no such user", "no …"], "no route"));
        assert!(!is_repeated(&["no …", "no such user"], "no route"));
    }

    #[test]
    fn a_noisy_plugin_displaces_only_its_own_errors() {
        let mut tally = Tally::default();
        tally.record(&uncaught_error("calm", 1, "boom"), None, Some(Timestamp(0)));
        (0..1000).for_each(|line| {
            tally.record(
                &uncaught_error("noisy", line, "boom"),
                None,
                Some(Timestamp(1)),
            )
        });
        // The series of `calm` ends now. Those of `noisy` are one millisecond younger, and go on.
        tally.expire(Timestamp(SERIES_TIMEOUT_MS));

        let list = tally.list();
        assert_eq!(list.len(), MAX_ENTRIES_PER_PLUGIN + 1);
        assert_eq!(list[0].plugin, "calm");
        assert!(list[0].ongoing.is_none());
        assert!(list[1].ongoing.is_some());
    }

    #[test]
    fn a_pause_shows_although_another_plugin_throws_all_the_time() {
        let mut tally = Tally::default();
        for now in [0, 500, 1_000, 1_500, 2_000].map(Timestamp) {
            tally.record(&uncaught_error("noisy", 1, "boom"), None, Some(now));
            if now != Timestamp(1_000) {
                tally.record(&uncaught_error("harmed", 1, "boom"), None, Some(now));
            }
            tally.note_requests(now);
        }
        let pauses: Vec<_> = tally.list().iter().map(|error| error.paused_at).collect();
        assert_eq!(pauses, [Some(Timestamp(1_000)), None]);
    }
}
