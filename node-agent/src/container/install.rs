//! `kctl node-agent copy-to`: puts this executable and a start script into a volume, so that Kong's
//! image needs no change.
//!
//! That is the bash script `hook`. If `BASH_ENV` names it, bash runs it before Kong's entrypoint,
//! and it starts that entrypoint again under `kctl node-agent run`.

use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, Command, value_parser};
use kctl_host::durable::make_directories;
use kctl_kong::environment::Variables;
use kctl_net::daemon::Daemon;

use super::directory::write_fault;
use super::invocation::ENTRYPOINTS;

/// Names a file that bash runs before every script.
pub const BASH_ENV: &str = "BASH_ENV";
const EXECUTABLE: &str = "kctl";
const HOOK: &str = "hook";
/// The exit code for a wrong command line, as in `sysexits.h`.
const EX_USAGE: u8 = 64;

/// The command line of `copy-to`.
pub fn command(daemon: Daemon) -> Command {
    let dir = Arg::new("dir")
        .required(true)
        .value_parser(value_parser!(PathBuf));
    Command::new(daemon.name)
        .bin_name("kctl node-agent copy-to")
        .about(
            "Copies this executable, and a hook that starts `run`, into a volume of Kong's \
             container",
        )
        .after_help(
            "With BASH_ENV=DIR/hook, Kong's official entrypoint runs under `DIR/kctl \
             node-agent run`.",
        )
        .arg(dir.help("The volume; it gets the files `kctl` and `hook`"))
}

/// Runs `copy-to`; exit codes as [`Daemon::main`].
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    let args = match command(daemon).try_get_matches_from(args) {
        Ok(args) => args,
        Err(usage) => {
            // clap also reports `--help` as an error, which goes to stdout and is a success.
            let _closed = usage.print();
            return ExitCode::from(if usage.use_stderr() { EX_USAGE } else { 0 });
        }
    };

    let dir = args.get_one::<PathBuf>("dir").cloned().unwrap_or_default();
    if let Err(error) = copy_to(&dir) {
        let fault = write_fault(&dir, &error);
        eprintln!(
            "{}: {fault}\n  mount a volume there that this container's user can write to",
            daemon.name
        );
        return ExitCode::FAILURE;
    }
    println!(
        "✔ copied kctl and its hook; start Kong with {BASH_ENV}={}",
        dir.join(HOOK).display()
    );
    ExitCode::SUCCESS
}

fn copy_to(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    make_directories(&dir)?;
    replace_file(&dir, EXECUTABLE, File::open("/proc/self/exe")?, 0o755)?;
    replace_file(&dir, HOOK, hook_script().as_bytes(), 0o644)
}

/// Replaces the file by a rename, because a running executable cannot be written.
fn replace_file(dir: &Path, name: &str, mut content: impl Read, mode: u32) -> io::Result<()> {
    kctl_net::file::replace(&dir.join(name), mode, |file| {
        io::copy(&mut content, file)?;
        // Kong's container may have another user, so the umask must not apply.
        file.set_permissions(Permissions::from_mode(mode))
    })
}

/// The hook finds the executable beside itself, so Kong's container may mount the volume anywhere.
fn hook_script() -> String {
    let script_name = "${0##*/}";
    let hook_dir = "${BASH_SOURCE[0]%/*}";
    let entrypoints = ENTRYPOINTS.join(" | ");
    format!(
        r#"# Written by `kctl node-agent copy-to`. With {BASH_ENV} set to this file, Kong's entrypoint runs under kctl.
case "{script_name}" in
{entrypoints})
    unset {BASH_ENV}
    exec "{hook_dir}/{EXECUTABLE}" node-agent run -- "$BASH" "$0" "$@"
    ;;
esac
"#
    )
}

/// The directory of this executable, if `copy-to` put it there.
pub fn own_directory() -> Option<PathBuf> {
    let executable = std::env::current_exe().ok()?;
    executable
        .parent()
        .filter(|dir| is_installed(dir))
        .map(Path::to_owned)
}

/// Whether bash would run the hook, and so start a second `run` inside this one.
pub fn is_hooked(variables: &Variables) -> bool {
    let Some(file) = variables.get(BASH_ENV).map(Path::new) else {
        return false;
    };
    file.ends_with(HOOK) && file.parent().is_some_and(is_installed)
}

fn is_installed(dir: &Path) -> bool {
    [EXECUTABLE, HOOK]
        .iter()
        .all(|name| dir.join(name).is_file())
}
