//! Adapts the commands that messages suggest for `--local`. Members and agents word them for a
//! cluster: `kctl plugin remove x --all-nodes` has to become `kctl plugin remove x --local`.
//!
//! A command that takes `--local` gets it instead of its target. A command that only makes sense in
//! a cluster is left out together with its clause, unless that clause is all that the line says.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use kctl_protocol::suggestion::{SuggestedCommand, find_commands};

use crate::command_effect::CommandEffect;

/// What stands between two clauses. The first match wins, so "; or " comes before "; ".
const CLAUSE_SEPARATORS: [&str; 4] = ["; or ", ", or ", "; ", ". "];
/// What stands between the columns of a line, such as a message and its code.
const COLUMN_GAP: &str = "  ";

/// Global like the output streams: a process runs one command.
static IS_LOCAL: AtomicBool = AtomicBool::new(false);

/// Makes all further output suggest commands for `--local`.
pub fn suggest_local_commands() {
    IS_LOCAL.store(true, Ordering::Relaxed);
}

/// Adapts the commands in kctl's own `text`, if `--local` is in use.
pub fn adapt_suggestions(text: &str) -> String {
    if IS_LOCAL.load(Ordering::Relaxed) {
        adapt_for_local(text)
    } else {
        text.to_owned()
    }
}

/// Adapting a text a second time changes nothing.
pub fn adapt_for_local(text: &str) -> String {
    text.split('\n')
        .map(adapt_line)
        .collect::<Vec<_>>()
        .join("\n")
}

fn adapt_line(line: &str) -> String {
    let mut line = line.to_owned();
    while let Some(clause) = find_cluster_clause(&line) {
        line.replace_range(clause, "");
    }
    // From the end, so that the remaining ranges stay valid.
    for (range, command) in find_suggestions(&line).into_iter().rev() {
        if takes_local(&command) {
            line.replace_range(range, &command.local().to_string());
        }
    }
    line
}

/// The kctl commands in `line`, except quoted ones, which may be a user's own words.
fn find_suggestions(line: &str) -> Vec<(Range<usize>, SuggestedCommand)> {
    find_commands(line)
        .filter(|mention| !mention.is_quoted)
        .filter_map(|mention| Some((mention.range.clone(), mention.parse()?)))
        .collect()
}

fn takes_local(command: &SuggestedCommand) -> bool {
    match command.noun_and_verb() {
        _ if command.lacks_verb() || needs_cluster(command) => false,
        // `CommandEffect` lists only the commands that run an agent, and `doctor` runs none.
        ("doctor", _) => true,
        // With `--file`, it verifies an exported log.
        ("audit", "verify") => !command.has_argument("--file"),
        // Without `--installed`, these two read sources and need no Kong.
        ("plugin", "lint" | "export") => command.has_argument("--installed"),
        // `CommandEffect::of` is `Some` for the commands that take `--local`.
        (noun, verb) => CommandEffect::of(noun, verb).is_some(),
    }
}

fn needs_cluster(command: &SuggestedCommand) -> bool {
    matches!(
        command.noun_and_verb(),
        ("auth" | "cluster" | "dashboard", _)
            | ("node", "approve" | "decommission" | "token")
            | ("plugin", "promote")
            // The only node cannot be excused.
            | ("operation", "excuse")
    )
}

/// The first clause that suggests a command for a cluster and can be left out.
fn find_cluster_clause(line: &str) -> Option<Range<usize>> {
    find_suggestions(line)
        .into_iter()
        .filter(|(_, command)| needs_cluster(command))
        .find_map(|(range, _)| find_clause(line, range))
}

/// The clause around `command`, with one of its separators. `None` if it has no neighbour.
fn find_clause(line: &str, command: Range<usize>) -> Option<Range<usize>> {
    // A clause never reaches into another column.
    let before = line[..command.start].rsplit(COLUMN_GAP).next()?;
    let after = line[command.end..].split(COLUMN_GAP).next()?;
    let column_start = command.start - before.len();

    // In a list of commands, a comma is enough to separate them.
    if let Some(list) = before.strip_suffix(", ") {
        return Some(column_start + list.len()..command.end);
    }

    // All positions below refer to `line`.
    let previous_separator = find_last_separator(before).map(|at| column_start + at);
    let next_separator =
        find_first_separator(after).map(|at| command.end + at.start..command.end + at.end);
    let sentence_end = command.end + after.trim_end_matches('.').len();
    match (previous_separator, next_separator) {
        // "A; CLAUSE; B" becomes "A; B".
        (Some(previous), Some(next)) => Some(previous..next.start),
        // "A; CLAUSE." becomes "A."
        (Some(previous), None) => Some(previous..sentence_end),
        // "CLAUSE; B" becomes "B".
        (None, Some(next)) => Some(column_start..next.end),
        (None, None) => None,
    }
}

fn find_last_separator(text: &str) -> Option<usize> {
    CLAUSE_SEPARATORS
        .iter()
        .filter_map(|separator| text.rfind(separator))
        .max()
}

fn find_first_separator(text: &str) -> Option<Range<usize>> {
    CLAUSE_SEPARATORS
        .iter()
        .filter_map(|separator| text.find(separator).map(|at| at..at + separator.len()))
        .min_by_key(|separator| separator.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adapted_commands_work_without_a_cluster() {
        for (text, expected) in [
            (
                "try: kctl plugin remove x --all-nodes\n",
                "try: kctl plugin remove x --local\n",
            ),
            (
                "kctl plugin list; or kctl status.",
                "kctl plugin list --local; or kctl status --local.",
            ),
            (
                "kctl operation status 01 -w",
                "kctl operation status --local 01 -w",
            ),
            ("kctl doctor --node local", "kctl doctor --local"),
            (
                "kctl plugin lint --installed",
                "kctl plugin lint --local --installed",
            ),
        ] {
            assert_eq!(adapt_for_local(text), expected);
            assert_eq!(adapt_for_local(expected), expected);
        }
        for text in [
            "kctl explain X",
            "kctl plugin lint",
            "kctl configures it",
            "kctl node init",
            "kctl ✔",
        ] {
            assert_eq!(adapt_for_local(text), text);
        }
    }

    #[test]
    fn an_alternative_that_needs_a_cluster_is_left_out() {
        for (text, expected) in [
            ("held; to go on: EXCUSE   NODE_HELD", "held   NODE_HELD"),
            ("wait, or continue without it: EXCUSE.", "wait."),
            ("retry, EXCUSE, or abort", "retry, or abort"),
            ("It waits. To go on: EXCUSE", "It waits"),
            ("EXCUSE; or kctl status", "kctl status --local"),
        ] {
            let text = text.replace("EXCUSE", "kctl operation excuse 1 --node local -m REASON");
            assert_eq!(adapt_for_local(&text), expected);
        }
    }

    #[test]
    fn quoted_words_of_a_user_are_not_adapted() {
        for text in [
            "held (see kctl status; kctl cluster status)",
            "invalid value \"run kctl status now\"",
        ] {
            assert_eq!(adapt_for_local(text), text);
        }
    }
}
