//! Finds how much more memory a process and its children may take.
//!
//! Kubernetes kills all processes of a container that exceeds its limit, Kong included. Without a
//! limit, the machine's memory runs out, and the kernel usually kills the largest process.
#![expect(clippy::disallowed_methods, reason = "it reads the kernel's files")]

use std::fs;
use std::path::{Path, PathBuf};

use procfs::process::Process;
use procfs::{Current as _, Meminfo};

use crate::process::control_groups::is_mounted_at;

/// The files of one version of cgroups.
struct Layout {
    limit: &'static str,
    usage: &'static str,
    /// Keys in `memory.stat` of the page cache, which the kernel frees before it kills.
    cache: [&'static str; 2],
}

const LAYOUTS: [Layout; 2] = [
    Layout {
        limit: "memory.max",
        usage: "memory.current",
        cache: ["active_file", "inactive_file"],
    },
    Layout {
        limit: "memory.limit_in_bytes",
        usage: "memory.usage_in_bytes",
        cache: ["total_active_file", "total_inactive_file"],
    },
];

/// Bytes that are left on the machine, and below the limits of this process's cgroups.
pub fn available() -> u64 {
    let on_machine = Meminfo::current().ok().and_then(|info| info.mem_available);
    available_to(std::process::id().cast_signed()).min(on_machine.unwrap_or(u64::MAX))
}

/// Bytes that are left below the tightest limit of a process's cgroups; `u64::MAX` without a limit.
/// Under systemd, Kong and the agent have limits of their own.
pub fn available_to(pid: i32) -> u64 {
    cgroups_of(pid)
        .iter()
        .filter_map(|cgroup| available_in(cgroup))
        .min()
        .unwrap_or(u64::MAX)
}

/// The directories of a process's cgroups, and of those above them.
pub(super) fn cgroups_of(pid: i32) -> Vec<PathBuf> {
    let read =
        Process::myself().and_then(|me| Ok((Process::new(pid)?.cgroups()?, me.mountinfo()?)));
    let Ok((cgroups, mounts)) = read else {
        return Vec::new();
    };

    let mut found = Vec::new();
    for mount in mounts {
        for cgroup in cgroups
            .0
            .iter()
            .filter(|cgroup| is_mounted_at(cgroup, &mount))
        {
            // A container may see only its own cgroup, at the mount point.
            let relative_path = Path::new(&cgroup.pathname)
                .strip_prefix(&mount.root)
                .unwrap_or(Path::new(""));
            found.extend(
                relative_path
                    .ancestors()
                    .map(|path| mount.mount_point.join(path)),
            );
        }
    }
    found
}

/// `None` if the cgroup has no limit.
fn available_in(cgroup: &Path) -> Option<u64> {
    let read_number = |name: &str| {
        fs::read_to_string(cgroup.join(name))
            .ok()?
            .trim()
            .parse::<u64>()
            .ok()
    };
    LAYOUTS.iter().find_map(|layout| {
        let limit = read_number(layout.limit)?;
        let usage = read_number(layout.usage)?;
        let stat = fs::read_to_string(cgroup.join("memory.stat")).unwrap_or_default();
        let cache: u64 = stat
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(key, _)| layout.cache.contains(key))
            .filter_map(|(_, bytes)| bytes.parse::<u64>().ok())
            .sum();
        Some(limit.saturating_sub(usage.saturating_sub(cache)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available_with(files: &[(&str, &str)]) -> Option<u64> {
        let cgroup = tempfile::tempdir().unwrap();
        files
            .iter()
            .for_each(|(name, text)| fs::write(cgroup.path().join(name), text).unwrap());
        available_in(cgroup.path())
    }

    #[test]
    fn no_more_is_available_than_the_machine_has() {
        assert!(available() <= Meminfo::current().unwrap().mem_total);
    }

    #[test]
    fn the_page_cache_counts_as_room_in_both_versions() {
        // cgroups v2: 100 bytes are unused, and the page cache has 50 + 150.
        let stat = (
            "memory.stat",
            "anon 600\nshmem 100\nactive_file 50\ninactive_file 150\n",
        );
        assert_eq!(
            available_with(&[("memory.max", "1000\n"), ("memory.current", "900\n"), stat]),
            Some(300)
        );
        assert_eq!(
            available_with(&[("memory.max", "max\n"), ("memory.current", "900\n"), stat]),
            None
        );

        // cgroups v1: only the `total_…` keys count, so the page cache has 150.
        let stat = ("memory.stat", "inactive_file 7\ntotal_inactive_file 150\n");
        let version_1 = [
            ("memory.limit_in_bytes", "1000\n"),
            ("memory.usage_in_bytes", "900\n"),
            stat,
        ];
        assert_eq!(available_with(&version_1), Some(250));
    }
}
