//! Maintenance windows: when running plugins of a group may be changed.
//!
//! A window is a weekly span: `Mon-Fri 22:00-04:00`, `Sat,Sun 00:00-24:00`,
//! `daily 01:30-05:00 +02:00`. If the end is not after the begin, the span reaches into the next
//! day. The offset from UTC is fixed, without daylight saving time, so that every member computes
//! the same without a table of time zones.

use std::fmt;
use std::str::FromStr;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
/// One bit for each of [`DAYS`].
const EVERY_DAY: u8 = 0x7f;
const DAY_MINUTES: i64 = 24 * 60;
const WEEK_MINUTES: i64 = 7 * DAY_MINUTES;
const MINUTE_MS: i64 = 60_000;
/// Monday 1970-01-05 00:00 UTC, in minutes: weeks are counted from there.
const FIRST_MONDAY: i64 = 4 * DAY_MINUTES;
/// The largest offset in use is +14:00.
const MAX_OFFSET_MINUTES: i64 = 14 * 60;

/// A weekly span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Window {
    /// Days on which the window begins; bit 0 is Monday.
    days: u8,
    /// Begin, in minutes of the day.
    from: u16,
    /// Length in minutes, 1 to 1440.
    minutes: u16,
    /// Offset of local time from UTC.
    offset_minutes: i16,
}

impl Window {
    /// Minutes of the week in UTC at which the window opens. The offset may move them below 0 or
    /// beyond a week.
    fn opening_minutes(&self) -> impl Iterator<Item = i64> {
        let days = self.days;
        let from = i64::from(self.from);
        let offset = i64::from(self.offset_minutes);
        (0..7)
            .filter(move |day| days & (1 << day) != 0)
            .map(move |day| day * DAY_MINUTES + from - offset)
    }

    fn is_open(&self, minute: i64) -> bool {
        self.opening_minutes().any(|opening| {
            let minutes_since_opening = (minute - opening).rem_euclid(WEEK_MINUTES);
            minutes_since_opening < i64::from(self.minutes)
        })
    }

    /// Minutes until the window opens next.
    fn minutes_until_open(&self, minute: i64) -> i64 {
        self.opening_minutes()
            .map(|open| (open - minute).rem_euclid(WEEK_MINUTES))
            .min()
            .unwrap_or(WEEK_MINUTES)
    }
}

/// Minutes since Monday 00:00 UTC.
fn minute_of_week(now: Timestamp) -> i64 {
    let minutes = i64::try_from(now.0).unwrap_or(i64::MAX) / MINUTE_MS;
    (minutes - FIRST_MONDAY).rem_euclid(WEEK_MINUTES)
}

/// Whether running plugins may be changed now; always true without any window.
pub fn is_open(windows: &[Window], now: Timestamp) -> bool {
    windows.is_empty()
        || windows
            .iter()
            .any(|window| window.is_open(minute_of_week(now)))
}

/// When the next window opens; `None` while one is open, or if there are no windows.
pub fn opens_at(windows: &[Window], now: Timestamp) -> Option<Timestamp> {
    if is_open(windows, now) {
        return None;
    }
    let minutes = windows
        .iter()
        .map(|window| window.minutes_until_open(minute_of_week(now)))
        .min()?;
    let minute_start = now.0 - now.0 % MINUTE_MS.unsigned_abs();
    Some(Timestamp(
        minute_start + u64::try_from(minutes * MINUTE_MS).unwrap_or_default(),
    ))
}

fn invalid(text: &str) -> Fault {
    let message = format!("{text:?} is not a maintenance window");
    Fault::new(Code::WINDOW_INVALID, message).hint(
        "give days, begin, end and optionally an offset from UTC: \"Mon-Fri 22:00-04:00\", \
         \"Sat,Sun 00:00-24:00\", \"daily 01:30-05:00 +02:00\"",
    )
}

impl FromStr for Window {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        parse_window(text).ok_or_else(|| invalid(text))
    }
}

fn parse_window(text: &str) -> Option<Window> {
    let mut words = text.split_whitespace();
    let days = words.next()?;
    let span = words.next()?;
    let offset_minutes = parse_offset(words.next().unwrap_or("UTC"))?;
    let (from, to) = span.split_once('-')?;
    let from = parse_time_of_day(from)?;
    let to = parse_time_of_day(to)?;
    // 24:00 may end a window, but not begin one.
    if words.next().is_some() || from == DAY_MINUTES {
        return None;
    }

    let minutes = if to > from {
        to - from
    } else {
        to + DAY_MINUTES - from
    };
    Some(Window {
        days: parse_days(days)?,
        from: u16::try_from(from).ok()?,
        minutes: u16::try_from(minutes).ok()?,
        offset_minutes: i16::try_from(offset_minutes).ok()?,
    })
}

/// `HH:MM` in minutes, up to 24:00.
fn parse_time_of_day(text: &str) -> Option<i64> {
    let (hours, minutes) = text.split_once(':')?;
    let hours = parse_two_digits(hours)?;
    let minutes = parse_two_digits(minutes)?;
    let total = hours * 60 + minutes;
    (minutes < 60 && total <= DAY_MINUTES).then_some(total)
}

fn parse_two_digits(text: &str) -> Option<i64> {
    if text.len() != 2 {
        return None;
    }
    text.parse::<u8>().ok().map(i64::from)
}

fn parse_offset(text: &str) -> Option<i64> {
    if text.eq_ignore_ascii_case("utc") || text == "Z" {
        return Some(0);
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let minutes = parse_time_of_day(text.strip_prefix(['+', '-'])?)?;
    (minutes <= MAX_OFFSET_MINUTES).then_some(sign * minutes)
}

/// Parses `daily`, `Mon-Fri` or `Sat,Sun` into one bit for each day.
fn parse_days(text: &str) -> Option<u8> {
    if text.eq_ignore_ascii_case("daily") {
        return Some(EVERY_DAY);
    }
    let day = |name: &str| {
        DAYS.iter()
            .position(|known| known.eq_ignore_ascii_case(name))
    };
    let mut days = 0;
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first = day(first)?;
        let last = day(last)?;
        // A range like Fri-Mon goes over the end of the week.
        let further_days = (last + 7 - first) % 7;
        for index in first..=first + further_days {
            days |= 1 << (index % 7);
        }
    }
    Some(days)
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days = if self.days == EVERY_DAY {
            "daily".to_owned()
        } else {
            let names: Vec<_> = (0..DAYS.len())
                .filter(|day| self.days & (1 << day) != 0)
                .map(|day| DAYS[day])
                .collect();
            names.join(",")
        };
        let end = i64::from(self.from + self.minutes);
        let to = if end > DAY_MINUTES {
            end - DAY_MINUTES
        } else {
            end
        };
        write!(
            f,
            "{days} {:02}:{:02}-{:02}:{:02}",
            self.from / 60,
            self.from % 60,
            to / 60,
            to % 60
        )?;
        match self.offset_minutes {
            0 => write!(f, " UTC"),
            offset => {
                let sign = if offset < 0 { '-' } else { '+' };
                write!(
                    f,
                    " {sign}{:02}:{:02}",
                    offset.abs() / 60,
                    offset.abs() % 60
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saturday 2026-11-21 00:00 UTC.
    const SATURDAY: u64 = 1_795_219_200_000;

    /// The time so long after [`SATURDAY`].
    fn at(hours: i64, minutes: i64) -> Timestamp {
        Timestamp(
            (i64::try_from(SATURDAY).unwrap() + (hours * 60 + minutes) * MINUTE_MS).unsigned_abs(),
        )
    }

    fn window(text: &str) -> Window {
        text.parse().unwrap()
    }

    #[test]
    fn windows_open_and_close() {
        let open = |text: &str, hours, minutes| is_open(&[window(text)], at(hours, minutes));
        assert!(open("Sat 00:00-24:00", 0, 0));
        assert!(open("Sat 00:00-24:00", 23, 59));
        assert!(!open("Sat 00:00-24:00", 24, 0));
        assert!(!open("Sat 00:00-24:00", -1, 0));
        // Begins on Friday and reaches into Saturday.
        assert!(open("Mon-Fri 22:00-04:00", 3, 59));
        assert!(!open("Mon-Fri 22:00-04:00", 4, 0));
        assert!(
            !open("Mon-Fri 22:00-04:00", 22, 0),
            "Saturday evening is not in it"
        );
        assert!(open("daily 02:00-03:00 +02:00", 0, 30));
        assert!(!open("daily 02:00-03:00 +02:00", 2, 30));
        assert!(open("Sun 23:00-01:00 -03:00", 24 + 26, 30));
        assert!(is_open(&[], at(5, 0)), "without a window it is always open");
        let two = [window("Sun 10:00-11:00"), window("Sat 09:00-10:00")];
        assert_eq!(opens_at(&two, at(8, 30)), Some(at(9, 0)));
        assert_eq!(opens_at(&two, at(10, 0)), Some(at(34, 0)));
        assert_eq!(opens_at(&two, at(9, 5)), None);
    }

    #[test]
    fn a_printed_window_parses_to_the_same_window() {
        for text in [
            "Mon,Tue,Wed,Thu,Fri 22:00-04:00 UTC",
            "daily 01:30-05:00 +02:00",
            "Sat 00:00-24:00 -11:30",
        ] {
            assert_eq!(window(text).to_string(), text);
        }
        assert_eq!(window("fri-mon 01:00-02:00").days, 0b111_0001);
    }

    #[test]
    fn invalid_windows_are_rejected() {
        for bad in [
            "",
            "Mon",
            "Mon 1:00-2:00",
            "Mon 25:00-26:00",
            "Mon 24:00-01:00",
            "Mon 10:60-11:00",
            "Xyz 10:00-11:00",
            "Mon 10:00",
            "Mon 10:00-11:00 +15:00",
            "Mon 10:00-11:00 CET",
            "Mon 10:00-11:00 UTC more",
            "Mon- 10:00-11:00",
            "Mon,, 10:00-11:00",
        ] {
            assert_eq!(
                bad.parse::<Window>().unwrap_err().code,
                Code::WINDOW_INVALID,
                "{bad:?}"
            );
        }
    }

    #[test]
    fn opens_at_is_the_first_moment_at_which_a_window_is_open() {
        // A linear congruential generator with a fixed seed.
        let mut rng_state: u64 = 7;
        let mut random_below = |below: u64| {
            rng_state = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (rng_state >> 33) % below
        };
        for _ in 0..20_000 {
            // Any days, begin and length, with an offset from -12:00 up to +14:00.
            let window = Window {
                days: u8::try_from(1 + random_below(127)).unwrap(),
                from: u16::try_from(random_below(1440)).unwrap(),
                minutes: u16::try_from(1 + random_below(1440)).unwrap(),
                offset_minutes: i16::try_from(random_below(1560)).unwrap() - 720,
            };
            assert_eq!(window.to_string().parse::<Window>().unwrap(), window);
            let now = Timestamp(SATURDAY + random_below(1_000_000_000));
            if let Some(opens) = opens_at(&[window], now) {
                let before = Timestamp(opens.0 - 1);
                assert!(is_open(&[window], opens), "{window} {now}");
                assert!(opens > now, "{window} {now}");
                assert!(!is_open(&[window], before), "{window} {now}");
            }
        }
    }
}
