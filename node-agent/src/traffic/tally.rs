//! Counts errors by plugin, release and line, in bounded memory.
#![deny(clippy::disallowed_methods)]

use kctl_shared::digest::Digest;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::LuaError;

use crate::gateway::{ServerExit, UncaughtError};

/// Lines that are kept for one plugin, over all its releases, and for the node.
const KEPT: (usize, usize) = (16, 64);
/// An error after so many milliseconds without one begins a new series.
const PAUSE_MS: u64 = 5_000;
/// A series has ended after so many milliseconds without an error.
const ENDED_MS: u64 = 60_000;

#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The line with the latest error comes last.
    errors: Vec<LuaError>,
}

impl Tally {
    /// `now` is `None` for an error that says nothing about the present.
    pub fn record(
        &mut self,
        seen: &UncaughtError,
        release: Option<Digest>,
        now: Option<Timestamp>,
    ) {
        let UncaughtError {
            plugin,
            file,
            line,
            words,
            ..
        } = seen.clone();
        self.add(
            LuaError {
                plugin,
                release,
                file,
                line,
                words,
                ..LuaError::default()
            },
            now,
        );
    }

    pub fn record_exit(&mut self, exit: &ServerExit, now: Option<Timestamp>) {
        let plugin = exit.plugin.to_string();
        let release = Some(exit.release);
        let words = exit.words.clone();
        self.add(
            LuaError {
                plugin,
                release,
                words,
                is_exit: true,
                ..LuaError::default()
            },
            now,
        );
    }

    fn add(&mut self, seen: LuaError, now: Option<Timestamp>) {
        let ongoing = now.map(|now| (now, now));
        let plugin = seen.plugin.clone();
        let mut error = LuaError {
            pattern: pattern(&seen.words),
            count: 1,
            ongoing,
            ..seen
        };

        if let Some(at) = self
            .errors
            .iter()
            .position(|known| key(known) == key(&error))
        {
            let known = self.errors.remove(at);
            error.pattern = shared_pattern(&known, &error);
            error.count += known.count;
            (error.ongoing, error.earlier) = match (known.ongoing, now) {
                (Some((first, latest)), Some(now)) if now.since(latest) < PAUSE_MS => {
                    (Some((first, now)), known.earlier)
                }
                (Some((_, latest)), Some(_)) => (ongoing, Some(latest)),
                (series, _) => (ongoing.or(series), known.earlier),
            };
        }
        self.errors.push(error);

        let its: Vec<_> = (0..self.errors.len())
            .filter(|at| self.errors[*at].plugin == plugin)
            .collect();
        if its.len() > KEPT.0 {
            self.errors.remove(its[0]);
        } else if self.errors.len() > KEPT.1 {
            self.errors.remove(0);
        }
    }

    pub fn expire(&mut self, now: Timestamp) {
        for error in &mut self.errors {
            let ended = error
                .ongoing
                .take_if(|(_, latest)| now.since(*latest) >= ENDED_MS);
            // An error of unknown age may be as recent as its discovery.
            let unknown = error.ongoing.is_none().then_some(now);
            error.earlier = ended
                .map(|(_, latest)| latest)
                .or(error.earlier)
                .or(unknown);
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

fn key(error: &LuaError) -> (&str, Option<Digest>, &str, u32, bool) {
    (
        &error.plugin,
        error.release,
        &error.file,
        error.line,
        error.is_exit,
    )
}

fn shared_pattern(known: &LuaError, new: &LuaError) -> String {
    if new.is_scrubbed_from(known) {
        return known.pattern.clone();
    }
    if known.is_scrubbed_from(new) {
        return new.pattern.clone();
    }
    known
        .pattern
        .chars()
        .zip(new.pattern.chars())
        .take_while(|(a, b)| a == b)
        .map(|(a, _)| a)
        .collect()
}

/// The words with `#` for each that has a digit: addresses, ids and paths of generations differ every time. Names in
/// Lua's quotes stay.
fn pattern(words: &str) -> String {
    let varies =
        |word: &str| word.contains(|c: char| c.is_ascii_digit()) && !word.starts_with('\'');
    words
        .split(' ')
        .map(|word| if varies(word) { "#" } else { word })
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(plugin: &str, line: u32, words: &str) -> UncaughtError {
        UncaughtError {
            pid: 1,
            plugin: plugin.into(),
            file: "handler.lua".into(),
            line,
            words: words.into(),
        }
    }

    fn counted(line: u32, all: &[&str]) -> LuaError {
        let mut tally = Tally::default();
        all.iter()
            .for_each(|words| tally.record(&seen("moody", line, words), None, None));
        tally.list().remove(0)
    }

    #[test]
    fn an_error_is_the_same_on_another_line_and_with_other_values() {
        for (former, new, same) in [
            (&["index field 'a1'"][..], "index field 'a1'", true),
            (&["index field 'a1'"], "index field 'a2'", false),
            (&["table: 0x7f01"], "table: 0x7f99", true),
            (&["no user ann", "no user bob"], "no user eve", true),
            (&["no such user"], "no … user", true),
            (&["no such user"], "no … route", false),
            (&["no such user", "no …"], "no route", false),
            (&["no …", "no such user"], "no route", false),
            (&["ann", "bob"], "index field 'a'", false),
        ] {
            assert_eq!(
                counted(9, &[new]).repeats(&counted(2, former)),
                same,
                "{former:?} {new}"
            );
        }
    }

    #[test]
    fn a_noisy_plugin_displaces_only_its_own_errors() {
        let mut tally = Tally::default();
        tally.record(&seen("calm", 1, "boom"), None, Some(Timestamp(0)));
        (0..1000)
            .for_each(|line| tally.record(&seen("noisy", line, "boom"), None, Some(Timestamp(1))));
        tally.expire(Timestamp(ENDED_MS));

        let list = tally.list();
        assert_eq!((list.len(), &*list[0].plugin), (KEPT.0 + 1, "calm"));
        assert_eq!(
            (list[0].ongoing.is_some(), list[1].ongoing.is_some()),
            (false, true)
        );
    }
}
