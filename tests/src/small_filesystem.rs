//! A small file system for tests of a full disk. It is unmounted when it is dropped.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::skip;

#[derive(Debug)]
pub struct SmallFilesystem {
    mount_point: PathBuf,
}

impl SmallFilesystem {
    /// Mounts a tmpfs with these options, as for `mount -o`. Returns `None` and skips the test if
    /// mounting is not possible.
    pub fn mount(mount_point: &Path, options: &str) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            skip("only root can mount a small file system");
            return None;
        }
        fs::create_dir_all(mount_point).unwrap();
        if !mount(mount_point, options) {
            skip("mounting is not possible here");
            return None;
        }
        fs::set_permissions(mount_point, fs::Permissions::from_mode(0o755)).unwrap();
        Some(Self {
            mount_point: mount_point.to_owned(),
        })
    }

    /// Changes the limits while the file system is in use.
    pub fn remount(&self, options: &str) {
        assert!(mount(&self.mount_point, &format!("remount,{options}")));
    }

    pub fn free_bytes(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.mount_point).unwrap();
        stat.f_bavail * stat.f_frsize
    }

    /// Fills the file system until only `free` bytes are left. Delete the returned file to make
    /// room again.
    pub fn fill(&self, free: u64) -> PathBuf {
        let ballast = self.mount_point.join("ballast");
        let mut file = fs::File::create(&ballast).unwrap();
        let page = [1; 4096];
        while self.free_bytes() > free && file.write_all(&page).is_ok() {}
        ballast
    }
}

fn mount(mount_point: &Path, options: &str) -> bool {
    let result = Command::new("mount")
        .args(["-t", "tmpfs", "-o", options, "tmpfs"])
        .arg(mount_point)
        .status();
    result.is_ok_and(|status| status.success())
}

impl Drop for SmallFilesystem {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("-l")
            .arg(&self.mount_point)
            .status();
    }
}
