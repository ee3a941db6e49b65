//! Rewrites the options and operands of other tools, until clap accepts a line.
//!
//! For example, `--json` becomes `-o json`. A [`TypedLine`] is a command line: the words that name
//! the command, and the arguments after them (`rest`).

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

use super::line::{TypedLine, strip_option};
use super::vocabulary::{OPERAND_OPTIONS, translate_option};

/// A line with more mistakes probably means something else.
const MAX_EDITS: usize = 4;

/// How well a line's arguments suit its command, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ArgumentFit {
    Exact,
    Repaired,
    /// A required argument is missing.
    Incomplete,
}

/// `None` if the arguments are not for this command.
pub fn repair(root: &Command, line: TypedLine) -> Option<(ArgumentFit, TypedLine)> {
    search(&mut root.clone(), line, 0)
}

/// Tries each cure for the first mistake that clap finds, depth first. `edits` counts those so far.
fn search(root: &mut Command, line: TypedLine, edits: usize) -> Option<(ArgumentFit, TypedLine)> {
    let fit = if edits == 0 {
        ArgumentFit::Exact
    } else {
        ArgumentFit::Repaired
    };
    let Err(error) = root.try_get_matches_from_mut(line.to_args()) else {
        return Some((fit, line));
    };
    let command = line.find_command(root);
    let variants = match error.kind() {
        ErrorKind::DisplayHelp => return Some((fit, line)),
        ErrorKind::MissingRequiredArgument => return Some((ArgumentFit::Incomplete, line)),
        _ if edits == MAX_EDITS => return None,
        // clap's answers to `--version 1.2` and to `--version=1.2`.
        ErrorKind::DisplayVersion | ErrorKind::TooManyValues => vec![move_version(command, &line)?],
        ErrorKind::UnknownArgument => replace_argument(command, &line, &find_rejected(&error)?)?,
        ErrorKind::ValueValidation => {
            replace_argument(command, &line, &find_invalid_operand(&error)?)?
        }
        _ => return None,
    };
    variants
        .into_iter()
        .find_map(|variant| search(root, variant, edits + 1))
}

/// The argument that clap did not expect.
pub fn find_rejected(error: &clap::Error) -> Option<String> {
    error.get(ContextKind::InvalidArg).map(ToString::to_string)
}

/// The value that a parser has rejected, unless it belongs to an option.
fn find_invalid_operand(error: &clap::Error) -> Option<String> {
    if find_rejected(error)?.starts_with('-') {
        return None;
    }
    error
        .get(ContextKind::InvalidValue)
        .map(ToString::to_string)
}

/// Helm's `NAME --version 1.2` is `NAME@1.2`. As typed, it would print kctl's version and succeed.
fn move_version(command: &Command, line: &TypedLine) -> Option<TypedLine> {
    // `reference` is the id of the operand that names a plugin's source.
    let takes_plugin = command
        .get_positionals()
        .any(|arg| arg.get_id() == "reference");
    if !takes_plugin {
        return None;
    }
    let mut moved = line.clone();
    let version = take_version(&mut moved.rest)?;
    match moved.rest.first_mut().filter(|arg| !arg.starts_with('-')) {
        // A local source has no versions to choose from, so the version can only label it.
        Some(path) if path.starts_with(['.', '/']) => {
            moved.rest.extend(["--as-version".to_owned(), version]);
        }
        Some(name) => *name = format!("{name}@{version}"),
        // There is no name to attach the version to, so it becomes an operand.
        None => moved.rest.push(version),
    }
    Some(moved)
}

/// Removes `--version 1.2` or `--version=1.2` from `args`, and returns `1.2`.
fn take_version(args: &mut Vec<String>) -> Option<String> {
    let at = args.iter().position(|arg| arg.starts_with("--version"))?;
    let option = args.remove(at);
    if let Some(attached) = option.strip_prefix("--version=") {
        return Some(attached.to_owned());
    }
    match args.get(at) {
        Some(next) if !next.starts_with('-') => Some(args.remove(at)),
        _ => None,
    }
}

/// The lines in which an option of `command` stands for the `rejected` argument.
fn replace_argument(command: &Command, line: &TypedLine, rejected: &str) -> Option<Vec<TypedLine>> {
    let at = line
        .rest
        .iter()
        .rposition(|arg| arg.split('=').next() == Some(rejected))?;
    if !rejected.starts_with('-') {
        // An unexpected operand may be the value of an option, such as 2 for `--to 2`.
        let value = Some(rejected);
        return Some(list_variants(command, line, at, &OPERAND_OPTIONS, value));
    }

    let attached_value = line.rest[at].split_once('=').map(|(_, value)| value);
    // kctl's switches take no value. So `--json=true` loses it, and `--json=false` has no repair.
    if attached_value == Some("false") {
        return None;
    }
    let value = attached_value.filter(|value| *value != "true");
    let replacements = translate_option(rejected);
    Some(list_variants(command, line, at, &replacements, value))
}

/// Returns a copy of `line` for each replacement that `command` accepts. In it, that replacement
/// and `value` take the place of the argument `line.rest[at]`.
fn list_variants(
    command: &Command,
    line: &TypedLine,
    at: usize,
    replacements: &[&str],
    value: Option<&str>,
) -> Vec<TypedLine> {
    let mut variants = Vec::new();
    for replacement in replacements {
        let words: Vec<_> = replacement.split_whitespace().collect();
        // An empty replacement only drops the option, which suits every command.
        let suits_command = words
            .first()
            .is_none_or(|option| has_option(command, option));
        if suits_command {
            let mut variant = line.clone();
            variant
                .rest
                .splice(at..=at, words.into_iter().chain(value).map(str::to_owned));
            variants.push(variant);
        }
    }
    variants
}

fn has_option(command: &Command, text: &str) -> bool {
    command
        .get_arguments()
        .any(|option| strip_option(option, text).is_some())
}
