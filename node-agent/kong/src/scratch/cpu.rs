//! Finds how much processor time a process and its children may take.
//!
//! All processes of a container share its quota. Once they have used it up, the kernel stops them
//! until the next period, Kong included.
#![expect(clippy::disallowed_methods, reason = "it reads the kernel's files")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::memory::cgroups_of;

/// The tightest quota of this process's cgroups, in processors.
pub fn read_quota() -> Option<f64> {
    cgroups_of(std::process::id().cast_signed())
        .iter()
        .filter_map(|cgroup| read_quota_in(cgroup))
        .min_by(f64::total_cmp)
}

/// How many times longer work takes than on a whole processor.
pub fn read_slowdown() -> f64 {
    read_quota().map_or(1.0, |quota| quota.recip().max(1.0))
}

/// Adapts a time limit that assumes a whole processor, so that slow work is not taken for a hang.
pub fn stretch(limit: Duration) -> Duration {
    limit.mul_f64(read_slowdown())
}

/// `None` without a quota, which cgroups v2 write as `max`, and v1 as `-1`.
fn read_quota_in(cgroup: &Path) -> Option<f64> {
    let read = |name: &str| fs::read_to_string(cgroup.join(name)).ok();
    // The text is `QUOTA PERIOD`. v1 has a file for each number, and each ends in a line break.
    let text = read("cpu.max")
        .or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
    let mut numbers = text.split_whitespace().map(str::parse::<u32>);
    let quota = numbers.next()?.ok()?;
    let period = numbers.next()?.ok()?;
    Some(f64::from(quota) / f64::from(period))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota_with(files: &[(&str, &str)]) -> Option<f64> {
        let cgroup = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(cgroup.path().join(name), text).unwrap();
        }
        read_quota_in(cgroup.path())
    }

    #[test]
    fn both_versions_of_cgroups_give_a_quota_or_none() {
        assert_eq!(quota_with(&[("cpu.max", "25000 100000\n")]), Some(0.25));
        assert_eq!(quota_with(&[("cpu.max", "max 100000\n")]), None);

        let period = ("cpu.cfs_period_us", "100000\n");
        let quota = "cpu.cfs_quota_us";
        assert_eq!(quota_with(&[(quota, "150000\n"), period]), Some(1.5));
        assert_eq!(quota_with(&[(quota, "-1\n"), period]), None);
    }
}
