//! Converts between the wall clock and ticks since boot, the unit of a process's start time.

use std::time::{Duration, SystemTime};

use kctl_protocol::time::Timestamp;

pub fn ticks_per_second() -> u64 {
    procfs::ticks_per_second().max(1)
}

/// Now, in clock ticks since boot, as process start times are.
pub fn ticks_now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    let nanos = u64::try_from(now.tv_nsec).unwrap_or_default();
    seconds * procfs::ticks_per_second() + nanos * procfs::ticks_per_second() / 1_000_000_000
}

/// A time of the wall clock in ticks since boot. If the clock was set back past it, the current
/// ticks.
pub fn ticks_of(moment: SystemTime) -> u64 {
    let age = SystemTime::now()
        .duration_since(moment)
        .unwrap_or(Duration::ZERO);
    let ticks = age.as_millis() * u128::from(procfs::ticks_per_second()) / 1000;
    ticks_now().saturating_sub(u64::try_from(ticks).unwrap_or(u64::MAX))
}

/// The opposite of [`ticks_of`].
pub fn time_of(ticks: u64) -> Timestamp {
    Timestamp::steady().minus_ms(ticks_now().saturating_sub(ticks) * 1000 / ticks_per_second())
}

/// Id of the current boot. Remembered ticks are valid only within one boot.
pub fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id()
        .unwrap_or_default()
        .trim()
        .to_owned()
}
