//! Finds the commands that a rejected line may mean.
//!
//! The leading words may be plurals or synonyms, stand in any order, and lack the noun. The
//! arguments then decide between the commands that match. kctl runs a guess only if it is the only
//! one and changes nothing. Misspelt words are left to clap.
//!
//! A candidate is the line with a real command, such as `plugin list`, in place of its leading
//! words: `get plugins -o json` gives `plugin list -o json`. [`ArgumentFit`] says how well that
//! command takes the arguments, perhaps after a [`repair`], and sorts the best first.

use clap::Command;
use clap::error::ErrorKind;

use super::line::TypedLine;
use super::repair::{ArgumentFit, find_rejected, repair};
use super::vocabulary::{PHRASES, READ_ONLY_VERBS, find_alternative, measure_distance};
use super::{list_commands, path_of};

const MAX_SUGGESTIONS: usize = 3;
/// The longest name of a command, such as `auth token create`.
const MAX_WORDS: usize = 3;
/// These take the id of a change, where other tools take a name.
const CHANGE_VERBS: [&str; 2] = ["history", "undo"];

#[derive(Debug)]
pub enum Guess {
    Run(TypedLine),
    /// A message that names the mistake and the right commands.
    Advise(String),
}

pub fn guess(root: &Command, line: &TypedLine, error: &clap::Error) -> Option<Guess> {
    let command_path = path_of(line.find_command(root));
    match error.kind() {
        // The word after the valid part of the path is the unknown one.
        ErrorKind::InvalidSubcommand => guess_command(root, line, command_path.len() + 1),
        ErrorKind::ValueValidation | ErrorKind::UnknownArgument if has_name_for_change(line) => {
            let mistake = "kctl expects the id of a change here, as kctl history lists them";
            choose_candidate(root, mistake, &list_candidates(root, line, 1))
        }
        ErrorKind::UnknownArgument => {
            guess_arguments(root, line, &command_path, &find_rejected(error)?)
        }
        // clap takes `--version 1.2` for its own flag, and finds too many values in
        // `--version=1.2`.
        ErrorKind::DisplayVersion | ErrorKind::TooManyValues => {
            guess_arguments(root, line, &command_path, "--version")
        }
        _ => None,
    }
}

/// Whether a name stands in place of the id of a change, as in `undo my-plugin`.
fn has_name_for_change(line: &TypedLine) -> bool {
    match line.words.as_slice() {
        [verb, operand, ..] => {
            CHANGE_VERBS.contains(&verb.as_str()) && operand.contains(char::is_alphabetic)
        }
        _ => false,
    }
}

/// For a line whose first `count` words name no command.
fn guess_command(root: &Command, line: &TypedLine, count: usize) -> Option<Guess> {
    let typed = line.words.get(..count)?.join(" ");
    let mistake = format!("kctl has no command `{}`", typed.escape_debug());
    if let Some(advice) = advise_on_missing_feature(root, line) {
        return Some(Guess::Advise(format!("{mistake}\n  {advice}")));
    }

    choose_candidate(root, &mistake, &list_candidates(root, line, count))
}

fn choose_candidate(root: &Command, mistake: &str, candidates: &[TypedLine]) -> Option<Guess> {
    let accepted = select_accepted(root, candidates);
    if let [(ArgumentFit::Exact, only)] = accepted.as_slice()
        && READ_ONLY_VERBS.contains(&only.find_command(root).get_name())
    {
        return Some(Guess::Run(only.clone()));
    }
    if !accepted.is_empty() {
        return advise(root, mistake, &accepted);
    }

    // No candidate takes the arguments, so suggest the help of the likeliest one.
    let mut words = candidates.first()?.words.clone();
    // The user may have typed only a noun, which was read as `NOUN list`. Suggest the noun's help
    // then, because it shows all verbs.
    words.pop_if(|verb| verb == "list");
    let help = TypedLine {
        words,
        rest: vec!["-h".to_owned()],
    };
    advise(root, mistake, &[(ArgumentFit::Repaired, help)])
}

/// Says what to use instead, if the line asks for something that kctl lacks, such as `repo add`.
fn advise_on_missing_feature(root: &Command, line: &TypedLine) -> Option<&'static str> {
    const NOUN_AND_VERB: usize = 2;
    let options = line.rest.iter().filter(|arg| arg.starts_with('-'));
    let mut clues = line.words.iter().take(NOUN_AND_VERB).chain(options);
    let advice = clues.find_map(|word| find_alternative(word))?;

    // Two words together may still mean a command: `search repo` means `plugin search`.
    let means_command = !list_candidates(root, line, NOUN_AND_VERB).is_empty();
    if means_command { None } else { Some(advice) }
}

/// For a line whose command, `command_path`, does not take the argument `rejected`.
fn guess_arguments(
    root: &Command,
    line: &TypedLine,
    command_path: &[&str],
    rejected: &str,
) -> Option<Guess> {
    let mistake = format!("unexpected argument `{}`", rejected.escape_debug());
    if let Some(advice) = find_alternative(rejected) {
        return Some(Guess::Advise(format!("{mistake}\n  {advice}")));
    }
    let same_command = line.with_command(command_path.len(), command_path);
    if let Some(repaired) = repair(root, same_command) {
        return advise(root, &mistake, &[repaired]);
    }

    // The arguments may be meant for another command.
    let mut accepted = select_accepted(root, &list_candidates(root, line, command_path.len()));
    // A wrong option does not show that another noun was meant.
    if rejected.starts_with('-') {
        accepted.retain(|(_, other)| other.words.first() == line.words.first());
    }
    advise(root, &mistake, &accepted)
}

/// The candidates for the longest run of leading words that matches any command. The run has at
/// least `min_words` words.
fn list_candidates(root: &Command, line: &TypedLine, min_words: usize) -> Vec<TypedLine> {
    let shortest = min_words.max(1);
    let longest = line.words.len().min(MAX_WORDS);
    for count in (shortest..=longest).rev() {
        let paths = find_paths(root, &line.words[..count]);
        if !paths.is_empty() {
            return paths
                .iter()
                .map(|path| line.with_command(count, path))
                .collect();
        }
    }
    Vec::new()
}

/// A known phrase, such as `search repo`, has one meaning. Other words are matched one by one.
fn find_paths<'a>(root: &'a Command, typed: &[String]) -> Vec<Vec<&'a str>> {
    let text = typed.join(" ");
    match PHRASES.iter().find(|(phrase, _)| *phrase == text) {
        Some((_, meaning)) => vec![meaning.split(' ').collect()],
        None => match_commands(root, typed),
    }
}

/// The paths of the commands that `typed` may name. Plugins come first, as in the help, and under
/// each noun the closest verb.
fn match_commands<'a>(root: &'a Command, typed: &[String]) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    for parent in list_commands(root) {
        let mut children: Vec<_> = parent
            .get_subcommands()
            .filter(|child| !child.is_subcommand_required_set() && !child.is_hide_set())
            .map(path_of)
            .filter_map(|path| Some((measure_distance_to_path(typed, &path)?, path)))
            .collect();
        children.sort();
        paths.extend(children.into_iter().map(|(_, path)| path));
    }
    prefer_top_level_commands(paths)
}

/// Drops `plugin diff` if `paths` has the top-level `diff`, and likewise for other verbs.
fn prefer_top_level_commands(mut paths: Vec<Vec<&str>>) -> Vec<Vec<&str>> {
    let top_level_verbs: Vec<_> = paths
        .iter()
        .filter(|path| path.len() == 1)
        .flatten()
        .copied()
        .collect();
    paths.retain(|path| !matches!(path.as_slice(), [_, verb] if top_level_verbs.contains(verb)));
    paths
}

/// How far-fetched it is that `typed` means `path`; 0 for the same words.
///
/// `None` unless each typed word matches its own word of `path`, and one of them the verb. A noun
/// alone, as in `plugins`, means `list`.
fn measure_distance_to_path(typed: &[String], path: &[&str]) -> Option<usize> {
    let mut unmatched_words = path.to_vec();
    let mut total = 0;
    for word in typed {
        // Each typed word uses up the closest word of the path that is still free.
        let distances = unmatched_words.iter().enumerate();
        let (distance, at) = distances
            .filter_map(|(at, name)| Some((measure_distance(word, name)?, at)))
            .min()?;
        unmatched_words.remove(at);
        total += distance;
    }
    let verb = path.last();
    // An unmatched verb would still be at the end of the list.
    let is_verb_typed = unmatched_words.last() != verb;
    if is_verb_typed {
        Some(total)
    } else if verb == Some(&"list") {
        // No verb was typed. The largest distance puts `list` after all other matches.
        Some(usize::MAX)
    } else {
        None
    }
}

/// The candidates that take the line's arguments: the best of each noun. [`match_commands`] lists
/// those of one noun together.
fn select_accepted(root: &Command, candidates: &[TypedLine]) -> Vec<(ArgumentFit, TypedLine)> {
    let mut accepted = Vec::new();
    for same_noun in candidates.chunk_by(|a, b| a.words.first() == b.words.first()) {
        let repaired = same_noun
            .iter()
            .filter_map(|line| repair(root, line.clone()));
        accepted.extend(repaired.min_by_key(|(fit, _)| *fit));
    }
    accepted
}

fn advise(root: &Command, mistake: &str, accepted: &[(ArgumentFit, TypedLine)]) -> Option<Guess> {
    if accepted.is_empty() {
        return None;
    }
    let mut text = format!("{mistake}; did you mean:");
    for (fit, line) in accepted.iter().take(MAX_SUGGESTIONS) {
        let command = line.find_command(root);
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        let missing = if *fit == ArgumentFit::Incomplete {
            " …"
        } else {
            ""
        };
        text += &format!("\n  {line}{missing}\n      {about}");
    }
    Some(Guess::Advise(text))
}
