//! Records the uncaught errors of plugins over time, for the dashboard's charts.
//!
//! Errors are summed in intervals of [`SLOT_MS`]. The history is in memory, so it begins when the
//! member starts.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use kctl_protocol::time::Timestamp;
use parking_lot::Mutex;

/// Errors within this many milliseconds are counted together.
pub const SLOT_MS: u64 = 5_000;
/// Most slots with errors that are kept for a plugin: 14 hours of errors without a pause.
const MAX_SLOTS: usize = 10_000;

/// Cheap to clone; all clones share their values.
#[derive(Clone, Debug)]
pub struct ErrorHistory {
    started: Timestamp,
    /// By group and plugin.
    series: Arc<Mutex<BTreeMap<(String, String), Series>>>,
}

/// The error counts of one plugin in one group.
#[derive(Debug, Default)]
struct Series {
    slots: BTreeMap<SlotKey, u64>,
    /// The end of the newest slot that was dropped to save memory; 0 if none was.
    since: u64,
}

/// Sorts by time first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlotKey {
    start: u64,
    /// The version of the plugin that threw the errors.
    version: String,
}

impl SlotKey {
    /// A bound for ranges, which sorts before the keys of all versions at `start`.
    fn lowest_at(start: u64) -> Self {
        Self {
            start,
            version: String::new(),
        }
    }
}

/// A part of a plugin's history. Times are milliseconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq)]
pub struct ErrorSlots {
    /// Nothing is known of the time before.
    pub since: u64,
    /// Start of a slot, and its errors.
    pub slots: Vec<(u64, u64)>,
}

impl Default for ErrorHistory {
    fn default() -> Self {
        Self {
            started: Timestamp::now(),
            series: Arc::default(),
        }
    }
}

impl ErrorHistory {
    pub(super) fn add(&self, group: &str, plugin: &str, version: &str, at: Timestamp, errors: u64) {
        let mut all_series = self.series.lock();
        let series = all_series
            .entry((group.to_owned(), plugin.to_owned()))
            .or_default();
        let key = SlotKey {
            start: at.0 - at.0 % SLOT_MS,
            version: version.to_owned(),
        };
        let count = series.slots.entry(key).or_default();
        *count = count.saturating_add(errors);

        if series.slots.len() > MAX_SLOTS
            && let Some((oldest, _)) = series.slots.pop_first()
        {
            series.since = oldest.start + SLOT_MS;
        }
    }

    /// The errors of this version of the plugin.
    pub fn query(&self, group: &str, plugin: &str, version: &str, times: Range<u64>) -> ErrorSlots {
        let all_series = self.series.lock();
        let Some(series) = all_series.get(&(group.to_owned(), plugin.to_owned())) else {
            return ErrorSlots {
                since: self.started.0,
                slots: Vec::new(),
            };
        };
        let slots = series
            .slots
            .range(SlotKey::lowest_at(times.start)..SlotKey::lowest_at(times.end))
            .filter(|(key, _)| key.version == version)
            .map(|(key, errors)| (key.start, *errors))
            .collect();
        ErrorSlots {
            since: series.since.max(self.started.0),
            slots,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_slots_count_as_unknown() {
        let history = ErrorHistory {
            started: Timestamp(0),
            series: Arc::default(),
        };
        // Two reports for each slot, and two slots more than are kept.
        for half_slot in 0..2 * (MAX_SLOTS as u64 + 2) {
            history.add(
                "eu",
                "moody",
                "1.0.0",
                Timestamp(half_slot * SLOT_MS / 2),
                3,
            );
        }

        let expected = ErrorSlots {
            since: 2 * SLOT_MS,
            slots: vec![(2 * SLOT_MS, 6)],
        };
        assert_eq!(
            history.query("eu", "moody", "1.0.0", 0..3 * SLOT_MS),
            expected
        );
        assert_eq!(
            history.query("eu", "moody", "2.0.0", 0..3 * SLOT_MS).slots,
            []
        );
        assert_eq!(
            history.query("us", "moody", "1.0.0", 0..3 * SLOT_MS),
            ErrorSlots {
                since: 0,
                slots: Vec::new()
            }
        );
    }
}
