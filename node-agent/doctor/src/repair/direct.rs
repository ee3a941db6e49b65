//! The repairs of `kctl doctor --fix` that act directly on files and processes.
//!
//! Files are changed through a [`GuardedPath`], so that a link of another user cannot redirect the
//! change.

use std::io::{self, ErrorKind};
use std::path::Path;

use kctl_host::guarded::{self, GuardedPath};
use kctl_host::rights::Rights;
use kctl_kong::conf::rendered;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use rustix::process::{Pid, Signal};

use crate::Repair;

/// Carries out the part of a repair that needs neither kong.conf nor Kong.
pub(super) fn apply_direct_repair(repair: &Repair) -> Result<(), Failure> {
    match repair {
        Repair::MakeReadable(paths) => paths.iter().try_for_each(|path| {
            GuardedPath::to_change(path)
                .and_then(|place| place.make_readable())
                .map_err(|error| io_failure(path, &error))
        }),
        Repair::ChangeOwner { path, user } => {
            // A user without an account gets the group with the same id.
            let fallback_group = *user;
            change_prefix_owner(path, &Rights::of_owner((*user, fallback_group)))
                .map_err(|error| io_failure(path, &error))
        }
        Repair::RemoveFile(path) => match guarded::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(io_failure(path, &error)),
            _ => Ok(()),
        },
        Repair::Resume(pid) => signal(*pid, Signal::CONT),
        Repair::Terminate(pids) => pids.iter().try_for_each(|pid| signal(*pid, Signal::TERM)),
        // These need kong.conf, so `super::repair` carries them out afterwards.
        Repair::EditPlugins { .. } | Repair::EditLines(_) | Repair::LoadConf | Repair::Migrate => {
            Ok(())
        }
    }
}

fn io_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Code::REPAIR_FAILED, format!("{}: {error}", path.display()))
}

/// Makes Kong's user the owner of the prefix and of the files that Kong has rendered there. Other
/// files keep their owner, because they may be root's private keys.
fn change_prefix_owner(prefix: &Path, owner: &Rights) -> io::Result<()> {
    let directory = GuardedPath::inside(prefix)?;
    directory.check_writable()?;
    directory.give_to(owner)?;
    for entry in directory.entries()? {
        let name = entry.name().to_string_lossy();
        // Kong also writes files such as `.kong_env`, and its combined CA certificates.
        let is_kongs = rendered::is_rendered_by_kong(&name)
            || [".kong_", "kong.", ".ca_combined"]
                .iter()
                .any(|start| name.starts_with(start));
        if is_kongs && entry.metadata()?.is_file() {
            entry.give_to(owner)?;
        }
    }
    Ok(())
}

fn signal(pid: i32, signal: Signal) -> Result<(), Failure> {
    let Some(pid) = Pid::from_raw(pid) else {
        return Ok(());
    };
    match rustix::process::kill_process(pid, signal) {
        // The process has exited already.
        Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
        Err(error) => Err(Failure::new(
            Code::REPAIR_FAILED,
            format!("cannot signal process {pid:?}: {error}"),
        )),
    }
}
