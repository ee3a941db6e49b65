//! The stand-in's `kong` command line: runs a command, and reports its outcome with Kong's texts
//! and exit codes. Only the commands of the simulated version exist.

mod args;
mod commands;
mod config;
mod hybrid;
mod legacy;
mod lifecycle;
mod loading;
mod migrations;
mod reload;
mod verbose;

use std::process::ExitCode;

use args::Args;

use crate::kong::{log, version};

const USAGE: &str = "\
Usage: kong COMMAND [OPTIONS]

The available commands are:
 check
 config
 drain
 health
 hybrid
 migrations
 prepare
 quit
 reload
 restart
 roar
 start
 stop
 vault
 version

Options:
 --v              verbose
 --vv             debug";

/// Whether a line of [`USAGE`] names a command that the simulated version does not have yet.
fn is_later_command(line: &str) -> bool {
    match line {
        " drain" => !version::is_at_least(3, 9, 0),
        " vault" => !version::is_at_least(2, 8, 0),
        " hybrid" => !version::is_at_least(2, 0, 0),
        " config" => !version::is_at_least(1, 1, 0),
        " prepare" => !version::is_at_least(0, 11, 0),
        _ => false,
    }
}

/// The usage text of the simulated version.
fn usage() -> String {
    USAGE
        .lines()
        .filter(|line| !is_later_command(line))
        .collect::<Vec<_>>()
        .join("\n")
}

/// The lines that a command prints. As in Kong, they are buffered until the command ends.
#[derive(Debug, Default)]
pub struct PrintedLines {
    lines: Vec<String>,
    /// Printed after everything else.
    trailer: Option<String>,
}

impl PrintedLines {
    /// Adds a line for stdout.
    pub fn print(&mut self, line: impl Into<String>) {
        self.lines.push(line.into());
    }

    /// Sets a line that comes after all others. The real `kong` runs as more than one process, and
    /// the one that starts first flushes its output last.
    pub fn print_last(&mut self, line: String) {
        self.trailer = Some(line);
    }
}

/// How a command failed.
#[derive(Debug)]
pub enum CommandError {
    /// Printed as `Error: …`, followed by the advice to use `--v`.
    Error(String),
    /// Text that goes to stderr unchanged.
    Plain(String),
    /// An exit code that reports a state, such as pending migrations. No error is printed.
    Code(u8),
}

impl From<String> for CommandError {
    fn from(message: String) -> Self {
        Self::Error(message)
    }
}

impl From<&str> for CommandError {
    fn from(message: &str) -> Self {
        Self::Error(message.to_owned())
    }
}

type Outcome = Result<(), CommandError>;
type Command = fn(&Args, &mut PrintedLines) -> Outcome;

/// Runs a command line without the program's name.
pub fn main(words: Vec<String>) -> ExitCode {
    if version::is_before_0_9() {
        return legacy::main(&words);
    }
    let mut words = words.into_iter();
    let verb = words.next().unwrap_or_default();
    let Some(run) = find_command(&verb) else {
        if !verb.is_empty() {
            eprintln!("No such command: {verb}\n");
        }
        eprintln!("{}", usage());
        return ExitCode::FAILURE;
    };

    let mut output = PrintedLines::default();
    let args = match args::parse(words) {
        Ok(args) => args,
        Err(message) => {
            eprintln!("kong: {message}");
            return ExitCode::FAILURE;
        }
    };
    verbose::print_versions(&args);
    let outcome = run(&args, &mut output);
    for line in output.lines.iter().chain(&output.trailer) {
        // With `--v`, each line gets a time and a level, except for the output of `version`.
        if args.verbose && verb != "version" {
            println!("{} [info] {line}", log::timestamp());
        } else {
            println!("{line}");
        }
    }
    report(outcome)
}

/// The command with this name, if the simulated version has it. `roar` and `vault` appear in
/// [`USAGE`] as in Kong's, but are not imitated.
fn find_command(verb: &str) -> Option<Command> {
    let command: Command = match verb {
        "check" => commands::check,
        "config" if version::is_at_least(1, 1, 0) => config::run,
        "drain" if version::is_at_least(3, 9, 0) => commands::drain,
        "health" => commands::health,
        "hybrid" if version::is_at_least(2, 0, 0) => hybrid::run,
        "migrations" => migrations::run,
        "prepare" if version::is_at_least(0, 11, 0) => commands::prepare,
        "quit" => lifecycle::quit,
        "reload" => reload::run,
        "restart" => lifecycle::restart,
        "start" => lifecycle::start,
        "stop" => lifecycle::stop,
        "version" => commands::version,
        _ => return None,
    };
    Some(command)
}

/// Prints the error of a command, if it has one, and returns its exit code.
fn report(outcome: Outcome) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandError::Error(message)) => {
            eprintln!(
                "Error: {message}\n\n  Run with --v (verbose) or --vv (debug) for more details"
            );
            ExitCode::FAILURE
        }
        Err(CommandError::Code(code)) => ExitCode::from(code),
        Err(CommandError::Plain(message)) => {
            eprint!("{message}");
            ExitCode::FAILURE
        }
    }
}
