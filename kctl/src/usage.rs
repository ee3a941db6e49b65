//! Parses the command line, prints help, and suggests a command for an unknown line.

mod guess;
mod help;
mod line;
mod repair;
mod vocabulary;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};

use crate::cli::Cli;
use guess::Guess;
use line::TypedLine;

/// The exit status for an invalid command line, as in `sysexits.h`.
const EX_USAGE: u8 = 64;

/// If there is no command to run, this prints the help or the mistake, and returns the exit code.
pub fn parse(args: &[OsString]) -> Result<(Cli, ArgMatches), ExitCode> {
    let error = match parse_exactly(args) {
        Ok(parsed) => return Ok(parsed),
        Err(error) => error,
    };
    let root = build_tree();
    let line = TypedLine::split(&root, args);
    match error.kind() {
        ErrorKind::DisplayHelp => {
            let command = line.find_command(&root);
            let _closed = if line.asks_for_short_help() {
                help::shorten(command).print_help()
            } else {
                help::lead_with_common(command).print_long_help()
            };
            return Err(ExitCode::SUCCESS);
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            eprint!("{}", help::shorten(line.find_command(&root)).render_help());
            return Err(ExitCode::from(EX_USAGE));
        }
        _ => {}
    }

    match guess::guess(&root, &line, &error) {
        Some(Guess::Run(meant)) => {
            eprintln!("kctl reads this as: {meant}");
            parse(&meant.to_args())
        }
        Some(Guess::Advise(advice)) => {
            eprintln!("✖ {advice}");
            Err(ExitCode::from(EX_USAGE))
        }
        None => {
            let _closed = error.print();
            // clap returns `--version` as an error too, but prints it to stdout.
            Err(ExitCode::from(if error.use_stderr() {
                EX_USAGE
            } else {
                0
            }))
        }
    }
}

fn parse_exactly(args: &[OsString]) -> Result<(Cli, ArgMatches), clap::Error> {
    let matches = accept_yes(Cli::command()).try_get_matches_from(args)?;
    Ok((Cli::from_arg_matches(&matches)?, matches))
}

/// Lets the commands that never ask take `--yes` too. In an emergency, a habitual `-y` must not
/// fail.
fn accept_yes(command: Command) -> Command {
    let command = command.mut_subcommands(accept_yes);
    if command.is_subcommand_required_set()
        || command.get_arguments().any(|arg| arg.get_id() == "yes")
    {
        return command;
    }
    let yes = Arg::new("yes").short('y').long("yes");
    command.arg(yes.action(ArgAction::SetTrue).hide(true))
}

/// The tree of commands, each with its full name and the global options.
fn build_tree() -> Command {
    let mut root = Cli::command();
    root.build();
    root
}

/// `command` and all documented commands below it, in the order of the help.
pub fn list_commands(command: &Command) -> Vec<&Command> {
    let children = command
        .get_subcommands()
        .filter(|child| !child.is_hide_set() && child.get_name() != "help");
    std::iter::once(command)
        .chain(children.flat_map(list_commands))
        .collect()
}

/// The words that name a command of a built tree, without the program.
fn path_of(command: &Command) -> Vec<&str> {
    let name = command.get_bin_name().unwrap_or_default();
    name.split(' ').skip(1).collect()
}

#[cfg(test)]
mod tests;
