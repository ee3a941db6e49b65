//! The working directory of Kong's master. Relative entries of `lua_package_path` start there.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::unit::SystemdUnit;
use crate::process;

/// The directory of the running master. For a stopped Kong, the one that its systemd unit names,
/// else this process's own.
pub fn of(prefix: &Path) -> PathBuf {
    process::master_directory(prefix).unwrap_or_else(|| of_next_start(prefix))
}

fn of_next_start(prefix: &Path) -> PathBuf {
    let unit = SystemdUnit::of(prefix, None).and_then(|unit| unit.directory());
    unit.or_else(|| std::env::current_dir().ok())
        .unwrap_or_else(|| "/".into())
}

/// As [`of`], but remembers the last running master's directory. A stopped Kong most likely starts
/// there again.
#[derive(Debug, Default)]
pub struct WorkingDirCache(Mutex<Option<PathBuf>>);

impl WorkingDirCache {
    pub fn of(&self, prefix: &Path) -> PathBuf {
        let mut last = self.0.lock();
        if let Some(running) = process::master_directory(prefix) {
            *last = Some(running);
        }
        last.get_or_insert_with(|| of_next_start(prefix)).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kong_that_never_ran_starts_in_the_agents_directory() {
        let nowhere = Path::new("/nonexistent/prefix");
        assert_eq!(of(nowhere), std::env::current_dir().unwrap());
        assert_eq!(
            WorkingDirCache::default().of(nowhere),
            std::env::current_dir().unwrap()
        );
    }
}
