//! Tells the master of a prefix from a process that only has its title.
//!
//! Every process chooses its own title. A host also sees the masters of its containers, whose
//! prefix has the same path.
//!
//! So a process counts as the master only if it passes two checks: it may write in the prefix, or
//! once could, and the prefix's path leads to the same directory for it as for the agent.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kctl_host::guarded::is_same_file;
use kctl_host::rights::Rights;
use procfs::process::{FDInfo, FDPermissions, FDTarget, Process};

/// The rights of `process`, if it sees the same directory at `prefix` and may write there.
pub(super) fn verify(process: &Process, prefix: &Path) -> Option<Rights> {
    let rights = Rights::of_process(process.pid())?;
    // A master outlives its deleted prefix, so use the nearest directory that still exists.
    let real_path = prefix
        .ancestors()
        .find_map(|directory| fs::canonicalize(directory).ok())?;
    let agent_view = fs::metadata(&real_path).ok()?;
    if !rights.may_change(&agent_view) && !has_written(process, &rights, prefix) {
        return None;
    }

    // This link shows the file system as that process sees it.
    let process_root = format!("/proc/{}/root", process.pid());
    let sees_same_directory =
        match fs::metadata(Path::new(&process_root).join(real_path.strip_prefix("/").ok()?)) {
            Ok(process_view) => is_same_file(&process_view, &agent_view),
            // In a container, even root may not look into the process of another user.
            Err(error) => error.kind() == ErrorKind::PermissionDenied,
        };
    sees_same_directory.then_some(rights)
}

/// Whether the process shows that it once could write in `prefix`. Kong's package may have given
/// the prefix to another user since the master started.
fn has_written(process: &Process, rights: &Rights, prefix: &Path) -> bool {
    let Ok(prefix) = fs::canonicalize(prefix) else {
        return false;
    };
    let pid_file = fs::symlink_metadata(prefix.join("pids/nginx.pid"));
    if pid_file.is_ok_and(|file| file.uid() == rights.user) {
        return true;
    }
    let mut descriptors = process.fd().into_iter().flatten().flatten();
    descriptors.any(|descriptor| writes_protected_file(process, &descriptor, &prefix))
}

/// Whether `descriptor` is open for writing to a file in `prefix` that not every user may write.
fn writes_protected_file(process: &Process, descriptor: &FDInfo, prefix: &Path) -> bool {
    let FDTarget::Path(path) = &descriptor.target else {
        return false;
    };
    if !descriptor.mode().contains(FDPermissions::WRITE) || !path.starts_with(prefix) {
        return false;
    }
    let Ok(file) = fs::metadata(path) else {
        return false;
    };
    let is_world_writable = file.mode() & libc::S_IWOTH != 0;

    // In a container, the same path names another file.
    let open_file = format!("/proc/{}/fd/{}", process.pid(), descriptor.fd);
    !is_world_writable && fs::metadata(open_file).is_ok_and(|open| is_same_file(&open, &file))
}
