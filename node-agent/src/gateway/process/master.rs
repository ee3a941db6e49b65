//! Tells the master of a prefix from a process that only has its title.
//!
//! Every process chooses its own title. A host also sees the masters of its containers, whose prefix has the same path.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use procfs::process::{FDInfo, FDPermissions, FDTarget, Process};

use crate::guarded::is_same_file;
use crate::rights::Rights;

/// The rights of `process`, if it sees the same directory at `prefix` and may write there.
pub(super) fn verify(process: &Process, prefix: &Path) -> Option<Rights> {
    let rights = Rights::of_process(process.pid())?;
    // A master outlives its deleted prefix.
    let real = prefix
        .ancestors()
        .find_map(|directory| fs::canonicalize(directory).ok())?;
    let ours = fs::metadata(&real).ok()?;
    if !rights.may_change(&ours) && !has_written(process, &rights, prefix) {
        return None;
    }

    let its_root = format!("/proc/{}/root", process.pid());
    let sees_it = match fs::metadata(Path::new(&its_root).join(real.strip_prefix("/").ok()?)) {
        Ok(its) => is_same_file(&its, &ours),
        // In a container, even root may not look into the process of another user.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    };
    sees_it.then_some(rights)
}

/// Kong's package may have given the prefix to another user since the master started.
fn has_written(process: &Process, rights: &Rights, prefix: &Path) -> bool {
    let Ok(prefix) = fs::canonicalize(prefix) else {
        return false;
    };
    let writes_there = |open: FDInfo| {
        let FDTarget::Path(path) = &open.target else {
            return false;
        };
        let its = || fs::metadata(format!("/proc/{}/fd/{}", process.pid(), open.fd));
        let is_closed_file = |ours: fs::Metadata| {
            ours.mode() & libc::S_IWOTH == 0 && its().is_ok_and(|its| is_same_file(&its, &ours))
        };
        open.mode().contains(FDPermissions::WRITE)
            && path.starts_with(&prefix)
            && fs::metadata(path).is_ok_and(is_closed_file)
    };
    fs::symlink_metadata(prefix.join("pids/nginx.pid")).is_ok_and(|file| file.uid() == rights.user)
        || process
            .fd()
            .is_ok_and(|all| all.flatten().any(writes_there))
}
