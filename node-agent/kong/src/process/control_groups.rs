//! Moves a process into the control groups of another, with cgroups v1 or v2.
//!
//! systemd ends all processes in the group of a unit or a login, including those with a session of
//! their own.
//!
//! A process is in one group of each hierarchy. Version 2 has a single hierarchy, and version 1 has
//! one for each controller.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Component, Path, PathBuf};

use procfs::ProcessCGroup;
use procfs::process::{MountInfo, Process};

/// The error of a move: the process stays in `group`, and ends with it.
#[derive(Debug)]
pub struct MoveError {
    pub group: String,
    pub cause: io::Error,
}

/// Moves the process `pid` into the groups of the process `other`. Either may have ended. After a
/// failure, it still tries the remaining hierarchies.
///
/// # Errors
/// Only for a hierarchy by which systemd ends processes. The others limit resources.
pub fn join(pid: i32, other: i32) -> Result<(), MoveError> {
    let targets = groups_of(other);
    let mut outcome = Ok(());
    for group in groups_of(pid) {
        let target = targets.iter().find(|it| it.hierarchy == group.hierarchy);
        let Some(target) = target.filter(|target| target.pathname != group.pathname) else {
            continue;
        };
        let Err(why) = move_into(pid, target) else {
            continue;
        };
        let has_ended = why.raw_os_error() == Some(libc::ESRCH);
        if !has_ended && is_used_by_systemd(&group) {
            outcome = Err(MoveError {
                group: group.pathname,
                cause: why,
            });
        }
    }
    outcome
}

/// Whether `mount` shows the hierarchy of `group`.
pub fn is_mounted_at(group: &ProcessCGroup, mount: &MountInfo) -> bool {
    // With v1, a mount has its controllers as options: `memory`, or `name=systemd`.
    let is_mount_option = |controller: &String| match controller.split_once('=') {
        Some((key, name)) => mount
            .super_options
            .get(key)
            .is_some_and(|value| value.as_deref() == Some(name)),
        None => mount.super_options.contains_key(controller),
    };
    match mount.fs_type.as_str() {
        // `/proc/PID/cgroup` names no controllers for the hierarchy of v2.
        "cgroup2" => group.controllers.is_empty(),
        "cgroup" => group.controllers.iter().any(is_mount_option),
        _ => false,
    }
}

fn groups_of(pid: i32) -> Vec<ProcessCGroup> {
    Process::new(pid)
        .and_then(|process| process.cgroups())
        .map(|groups| groups.0)
        .unwrap_or_default()
}

/// Whether `group` is in the single hierarchy of v2, or in systemd's own hierarchy of v1.
fn is_used_by_systemd(group: &ProcessCGroup) -> bool {
    group.controllers.is_empty() || group.controllers == ["name=systemd"]
}

/// The directory of `group`, if `mount` shows it.
fn directory_of(group: &ProcessCGroup, mount: &MountInfo) -> Option<PathBuf> {
    let relative = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
    // The path of a group outside this process's namespace begins with `..`.
    let is_visible = relative
        .components()
        .all(|part| part != Component::ParentDir);
    (is_visible && is_mounted_at(group, mount)).then(|| mount.mount_point.join(relative))
}

fn move_into(pid: i32, group: &ProcessCGroup) -> io::Result<()> {
    let mounts = Process::myself()
        .and_then(|me| me.mountinfo())
        .map_err(io::Error::other)?;
    let directory = mounts
        .into_iter()
        .find_map(|mount| directory_of(group, &mount))
        .ok_or_else(|| io::Error::other("it is not mounted here"))?;
    File::options()
        .write(true)
        .open(directory.join("cgroup.procs"))?
        .write_all(pid.to_string().as_bytes())
}
