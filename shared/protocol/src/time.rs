//! One timestamp type for the replicated state, the protocol and the printed shapes.

use std::fmt;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::runtime;

/// Milliseconds since the Unix epoch, UTC. A plain number, so that replay is exact.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The wall clock, or that of a simulation. Pure modules must take the time as an argument
    /// instead.
    pub fn now() -> Self {
        if let Some(now) = runtime::now() {
            return now;
        }
        Self(millis(read_wall_clock()))
    }

    /// A clock for waits and measurements. It starts at the wall clock's time, and ignores its steps.
    pub fn steady() -> Self {
        static START: LazyLock<(Instant, Duration)> =
            LazyLock::new(|| (Instant::now(), read_wall_clock()));
        runtime::now().unwrap_or_else(|| Self(millis(START.1 + START.0.elapsed())))
    }

    /// How far [`Self::steady`] is ahead of the wall clock, in whole seconds' worth of milliseconds.
    pub fn steady_lead_ms() -> i64 {
        (Self::steady().lead_over(Self::now()) as f64 / 1000.0).round() as i64 * 1000
    }

    /// Milliseconds from `other` to `self`; negative if `self` is earlier.
    pub fn lead_over(self, other: Self) -> i64 {
        self.0.wrapping_sub(other.0).cast_signed()
    }

    #[must_use]
    pub fn shift_ms(self, ms: i64) -> Self {
        Self(self.0.saturating_add_signed(ms))
    }

    /// Milliseconds from `earlier` to `self`; 0 when the clock went back.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    #[must_use]
    pub fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms))
    }

    pub fn to_proto(self) -> prost_types::Timestamp {
        prost_types::Timestamp {
            seconds: i64::try_from(self.0 / 1000).unwrap_or(i64::MAX),
            nanos: (self.0 % 1000) as i32 * 1_000_000,
        }
    }
}

/// The bounds of a time that is not known exactly. Both are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Period {
    pub earliest: Timestamp,
    pub latest: Timestamp,
}

impl Period {
    /// The period of `length_ms` that contains `ms`. Periods begin at multiples of their length.
    pub fn around(ms: u64, length_ms: u64) -> Self {
        let earliest = Timestamp(ms - ms % length_ms);
        Self {
            earliest,
            latest: earliest.plus_ms(length_ms - 1),
        }
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.earliest <= other.latest && other.earliest <= self.latest
    }
}

fn read_wall_clock() -> Duration {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default()
}

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// RFC 3339 in UTC with milliseconds.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = i64::try_from(self.0).unwrap_or(i64::MAX);
        match jiff::Timestamp::from_millisecond(ms) {
            Ok(time) => write!(f, "{time:.3}"),
            Err(_) => write!(f, "@{}", self.0),
        }
    }
}

/// Serde for optional protobuf timestamps: RFC 3339 or null.
pub mod rfc3339 {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(
        time: &Option<prost_types::Timestamp>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match time.and_then(|time| jiff::Timestamp::new(time.seconds, time.nanos).ok()) {
            Some(time) => serializer.collect_str(&format_args!("{time:.3}")),
            None => serializer.serialize_none(),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<prost_types::Timestamp>, D::Error> {
        let Some(text) = Option::<String>::deserialize(deserializer)? else {
            return Ok(None);
        };
        let time: jiff::Timestamp = text.parse().map_err(serde::de::Error::custom)?;
        Ok(Some(prost_types::Timestamp {
            seconds: time.as_second(),
            nanos: time.subsec_nanosecond(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_rfc3339() {
        assert_eq!(Timestamp(1_500).to_string(), "1970-01-01T00:00:01.500Z");
    }
}
