//! Points in time and durations. The page shows times in UTC; the script makes them relative,
//! except in logs and on axes, and turns those marked `data-elapsed` into running clocks.

use askama::Template;
use prost_types::Timestamp;

#[derive(Debug, Template)]
#[template(path = "moment.html")]
pub(super) struct Moment {
    /// `None` shows as a dash.
    at: Option<jiff::Timestamp>,
}

impl Moment {
    pub fn of(time: &Option<Timestamp>) -> Self {
        Self {
            at: time.and_then(|t| jiff::Timestamp::new(t.seconds, t.nanos).ok()),
        }
    }

    pub fn at(millis: u64) -> Self {
        Self {
            at: i64::try_from(millis)
                .ok()
                .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()),
        }
    }
}

/// Milliseconds since the Unix epoch.
pub(super) fn millis(time: &Option<Timestamp>) -> Option<u64> {
    u64::try_from(Moment::of(time).at?.as_millisecond()).ok()
}

/// The time between two moments; empty if one is missing or the clock went back.
pub(super) fn format_elapsed(from: &Option<Timestamp>, to: &Option<Timestamp>) -> String {
    match (millis(from), millis(to)) {
        (Some(from), Some(to)) if from <= to => format_duration(to - from),
        _ => String::new(),
    }
}

/// Formats milliseconds, e.g. `34.9 s` or `2 m 03 s`.
pub(super) fn format_duration(ms: u64) -> String {
    match ms {
        0..60_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        60_000..3_600_000 => format!("{} m {:02} s", ms / 60_000, ms / 1000 % 60),
        _ => format!("{} h {:02} m", ms / 3_600_000, ms / 60_000 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(seconds: i64, nanos: i32) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos })
    }

    #[test]
    fn spans_are_formatted_by_length() {
        for (to, text) in [
            (time(1, 0), "0.0 s"),
            (time(35, 990_000_000), "34.9 s"),
            (time(124, 0), "2 m 03 s"),
            (time(7_501, 0), "2 h 05 m"),
            (time(0, 0), ""),
            (None, ""),
        ] {
            assert_eq!(format_elapsed(&time(1, 0), &to), text);
        }
    }

    #[test]
    fn a_moment_out_of_range_is_a_dash() {
        assert_eq!(Moment::of(&time(i64::MAX, 0)).to_string(), "–");
        assert!(
            Moment::of(&time(0, 0))
                .to_string()
                .contains(">1970-01-01 00:00:00 UTC<")
        );
    }
}
