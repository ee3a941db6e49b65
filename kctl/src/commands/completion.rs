//! `kctl completion SHELL`: prints a script that asks kctl for the candidates at every key press,
//! and answers that script.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::CommandFactory as _;
use clap_complete::env::{Bash, Elvish, EnvCompleter, Fish, Powershell, Zsh};
use clap_complete::{CompleteEnv, Shell};
use kctl_client::CommandOutcome;
use kctl_client::output::write;

use crate::cli::Cli;

/// The script sets it to the name of its shell.
const SHELL_VARIABLE: &str = "KCTL_COMPLETE";

/// Packages also install this name, for people whose `kctl` is an alias of `kubectl`.
const OTHER_NAME: &str = "kong-kctl";

/// Zsh loads a file from `fpath` as a function with the file's name, at the first key press.
/// Without this line, that press would do nothing.
fn zsh_autoload(program: &str) -> String {
    let function = program.replace('-', "_");
    format!(
        "if [[ $funcstack[1] == _{program} ]]; then _clap_dynamic_completer_{function} \"$@\"; fi\n"
    )
}

pub fn run(shell: Shell) -> CommandOutcome {
    let program_path = std::env::args_os().next().unwrap_or_default();
    let program = if Path::new(&program_path).ends_with(OTHER_NAME) {
        OTHER_NAME
    } else {
        "kctl"
    };
    let autoload = zsh_autoload(program);
    // `ending` is appended to clap's script.
    let (completer, ending): (&dyn EnvCompleter, _) = match shell {
        Shell::Zsh => (&Zsh, autoload.as_str()),
        Shell::Fish => (&Fish, ""),
        Shell::Elvish => (&Elvish, ""),
        Shell::PowerShell => (&Powershell, ""),
        _ => (&Bash, ""),
    };

    let mut script = Vec::new();
    // `program` is the script's name, the command to complete, and the executable to call. That has
    // no path, because packages are built in another directory than they are installed in.
    completer.write_registration(SHELL_VARIABLE, program, program, program, &mut script)?;
    script.extend(ending.as_bytes());
    write(&script)
}

/// Prints the candidates if the script called; `None` otherwise.
pub fn answer(args: &[OsString]) -> Option<ExitCode> {
    let directory = std::env::current_dir().ok();
    match CompleteEnv::with_factory(Cli::command)
        .var(SHELL_VARIABLE)
        .try_complete(args, directory.as_deref())
    {
        Ok(has_completed) => has_completed.then_some(ExitCode::SUCCESS),
        // A message would land in the middle of the user's line.
        Err(_) => Some(ExitCode::FAILURE),
    }
}
