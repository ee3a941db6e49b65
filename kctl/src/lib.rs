//! kctl: one executable for the command line, the daemons and the stand-in Kong for development.
//!
//! May use: `kctl-allocator`, `kctl-apply`, `kctl-client`, `kctl-conf-editor`,
//! `kctl-control-plane`, `kctl-doctor`, `kctl-export`, `kctl-host`, `kctl-install`, `kctl-kong`,
//! `kctl-kong-adapter`, `kctl-kong-config`, `kctl-konnect`, `kctl-lint`, `kctl-net`,
//! `kctl-node-agent`, `kctl-package`, `kctl-protocol`, `kctl-reconcile`, `kctl-rocks`,
//! `kctl-setup`, `kctl-source`, `kctl-stand-in`, `kctl-state`, `kctl-storage`, `kctl-trial`.

mod cli;
mod commands;
mod local_options;
mod usage;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use kctl_kong::scratch::reaper;
use kctl_kong::servers::{dump, keeper};

/// Runs the program that the name of the executable or its first argument selects.
pub fn main() -> ExitCode {
    // This removes Konnect's token from the environment, so it must run before any thread starts.
    kctl_konnect::settings::take_token();
    let mut args: Vec<_> = std::env::args_os().collect();
    if kctl_stand_in::kong::is_invoked() {
        return kctl_stand_in::kong::main(args);
    }
    // The reaper is this executable under another name. It ends a temporary Kong whose owner was
    // killed.
    reaper::enable();
    // A temporary Kong calls this to get the stored description of a plugin in Go.
    if let [_, subcommand, file] = &args[..]
        && subcommand == dump::SUBCOMMAND
    {
        return dump::main(Path::new(file));
    }
    // Packages install the daemons as links to this executable.
    match args
        .first()
        .and_then(|program| Path::new(program).file_name()?.to_str())
    {
        Some("kctl-control-plane") => return run_member(args),
        Some("kctl-node-agent") => return run_agent(args),
        Some(reaper::PROGRAM) => return reaper::main(&args),
        // The keeper supervises the server of one plugin in Go.
        Some(keeper::PROGRAM) => {
            kctl_allocator::tune_for_agent();
            return keeper::main(&args);
        }
        _ => {}
    }
    match args.get(1).and_then(|a| a.to_str()) {
        Some("control-plane") => run_member(args.split_off(1)),
        Some(kctl_lint::SANDBOX_SUBCOMMAND) => kctl_lint::main(),
        Some("node-agent") => run_agent(args.split_off(1)),
        _ => commands::run(args),
    }
}

fn run_member(args: Vec<OsString>) -> ExitCode {
    kctl_allocator::tune_for_member();
    kctl_control_plane::main(args)
}

fn run_agent(args: Vec<OsString>) -> ExitCode {
    kctl_allocator::tune_for_agent();
    kctl_node_agent::main(args)
}
