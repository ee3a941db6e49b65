//! Reads what `kctl cluster init` and `kctl node init` both need to know about this machine: where
//! kctl is installed, and which systemd units and users exist. Also runs system commands.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kctl_client::{CommandOutcome, plain_note};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::files::{self, LOCAL_BIN, Service, USER};
use crate::plan::{Executable, Machine, UnitFacts};

const SERVICES: [Service; 3] = [Service::Member, Service::Agent, Service::Gate];
/// A root shell from `su` or cron may lack these in its PATH.
const SYSTEM_PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";
/// Removing kctl's Debian package leaves a unit that does nothing, so that units which require it
/// still start. Its description begins with this text.
const PLACEHOLDER: &str = "kctl: placeholder";

/// Checks that root calls, and waits for another `init` to end. The lock lasts until the file is
/// dropped. A dry run takes no lock, and gets `None`.
pub fn lock_as_root(dry_run: bool) -> CommandOutcome<Option<File>> {
    if !rustix::process::geteuid().is_root() {
        let fault = Fault::new(
            Code::ROOT_REQUIRED,
            "setting up a machine needs root; nothing was changed",
        );
        return Err(fault.hint("run the same command with sudo").into());
    }
    if dry_run {
        return Ok(None);
    }

    let path = Path::new("/run/kctl-init.lock");
    // Only root may open the file, because every user who can open it can hold the lock.
    let lock = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .map_err(|e| write_error(path, &e))?;
    if lock.try_lock().is_err() {
        plain_note!("… waiting for another kctl init on this machine");
        lock.lock()?;
    }
    Ok(Some(lock))
}

/// Finds what is installed already. `kong_unit` is the systemd unit that starts Kong, if any.
pub fn survey(kong_unit: Option<&str>) -> CommandOutcome<Machine> {
    let (bin, executable) = find_executable()?;
    // The daemons run kctl's executable through links with their own names.
    let links = SERVICES
        .map(Service::program)
        .into_iter()
        .filter(|name| exists(&bin.join(name)))
        .collect();
    let drop_ins = SERVICES
        .map(Service::unit)
        .into_iter()
        .chain(kong_unit)
        .map(files::drop_in_path);
    let units = if has_systemd() {
        Some(read_units()?)
    } else {
        None
    };

    Ok(Machine {
        bin,
        executable,
        links,
        units,
        drop_ins: drop_ins.filter(|path| exists(path)).collect(),
    })
}

/// Whether anything is at this path; a dangling link counts.
pub fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns the directory for the daemons' executable, and whether this build of kctl is there.
fn find_executable() -> io::Result<(PathBuf, Executable)> {
    let running_kctl = std::env::current_exe()?;
    let places = [LOCAL_BIN, "/usr/bin"].map(PathBuf::from);
    if let Some(bin) = places.iter().find(|bin| bin.join("kctl") == running_kctl) {
        return Ok((bin.clone(), Executable::Installed));
    }

    let Some(bin) = places.into_iter().find(|bin| bin.join("kctl").is_file()) else {
        return Ok((LOCAL_BIN.into(), Executable::Missing(running_kctl)));
    };
    let is_same = fs::read(bin.join("kctl"))? == fs::read(running_kctl)?;
    if is_same {
        Ok((bin, Executable::Installed))
    } else {
        Ok((bin, Executable::Different))
    }
}

fn read_units() -> Result<BTreeMap<Service, UnitFacts>, Fault> {
    let mut units = BTreeMap::new();
    for service in SERVICES {
        let show = |name| read_unit_property(service.unit(), name);
        // A unit's file counts even if systemd has not loaded it yet.
        if has_real_unit(service)? || exists(&files::unit_path(service.unit())) {
            units.insert(
                service,
                UnitFacts {
                    is_enabled: show("UnitFileState")? == "enabled",
                    user: show("User")?,
                },
            );
        }
    }
    Ok(units)
}

/// Whether systemd knows the service's unit, and that is not the [`PLACEHOLDER`].
fn has_real_unit(service: Service) -> Result<bool, Fault> {
    if read_unit_property(service.unit(), "LoadState")? == "not-found" {
        return Ok(false);
    }
    let description = read_unit_property(service.unit(), "Description")?;
    Ok(!description.starts_with(PLACEHOLDER))
}

pub fn read_unit_property(unit: &str, name: &str) -> Result<String, Fault> {
    // Older versions of systemd have no --value.
    let line = run("systemctl", &["show", "--property", name, "--", unit])?;
    Ok(line
        .split_once('=')
        .map(|(_, value)| value.to_owned())
        .unwrap_or_default())
}

/// The user id and group id of the members' system user, if it exists.
pub fn find_system_user() -> Option<(u32, u32)> {
    let id = |option| run("id", &[option, USER]).ok()?.parse().ok();
    Some((id("-u")?, id("-g")?))
}

/// Runs a system command, and returns what it printed.
pub fn run(program: &str, args: &[&str]) -> Result<String, Fault> {
    let command_error = |why: &str| {
        Fault::new(
            Code::SETUP_FAILED,
            format!("`{program} {}` failed: {why}", args.join(" ")),
        )
        .hint("fix the cause, then run this command again")
    };
    let path = std::env::var("PATH").map_or_else(
        |_| SYSTEM_PATH.into(),
        |user_path| format!("{user_path}:{SYSTEM_PATH}"),
    );

    let output = Command::new(program)
        .args(args)
        .env("PATH", path)
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(|e| command_error(&e.to_string()))?;
    if !output.status.success() {
        return Err(command_error(
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub fn write_error(path: &Path, error: &io::Error) -> Fault {
    Fault::new(
        Code::SETUP_FAILED,
        format!("cannot write {}: {error}", path.display()),
    )
    .hint("fix the cause, then run this command again")
}
