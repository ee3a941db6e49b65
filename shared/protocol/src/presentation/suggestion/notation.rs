//! Finds the commands inside a message, so that kctl can adapt or highlight them. Messages follow
//! this notation:
//!
//! - A command **begins** at the start of a word, with `kctl` and one of [`TOP_LEVEL_COMMANDS`], or
//!   with one of [`OTHER_PROGRAMS`]. So "kctl cannot read it" is a sentence.
//! - It **ends** before one of [`TERMINATORS`] or [`PROSE_WORDS`], or before a full stop.
//!   Punctuation inside an argument in single quotes does not end it.
//! - Messages put a user's words in parentheses or double quotes. A command there is **quoted**,
//!   and must not be rewritten.
//!
//! In a new message, put the command last in its clause: "to give up: kctl operation abort ID".

use std::ops::Range;

use super::SuggestedCommand;

/// A test of the command line compares this list with clap's.
const TOP_LEVEL_COMMANDS: &[&str] = &[
    "apply",
    "audit",
    "auth",
    "cluster",
    "completion",
    "conf",
    "config",
    "context",
    "dashboard",
    "dev",
    "diff",
    "doctor",
    "explain",
    "group",
    "history",
    "manual",
    "node",
    "operation",
    "plugin",
    "status",
    "undo",
    "version",
];
const OTHER_PROGRAMS: &[&str] = &["kubectl", "systemctl"];
/// Punctuation of a sentence or of the shell. Two spaces separate columns.
const TERMINATORS: &[&str] = &[
    "\n", ";", ", ", ": ", " (", ")", "`", "  ", " && ", " | ", " || ", " > ", " <", " # ",
];
/// Words with which a sentence may continue directly after a command.
const PROSE_WORDS: &[&str] = &[
    "and",
    "as",
    "before",
    "describes",
    "lists",
    "names",
    "on",
    "or",
    "shows",
    "to",
    "was",
    "with",
    "without",
    "wrote",
];

/// A command inside a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandMention<'a> {
    pub text: &'a str,
    /// Its bytes in the whole text.
    pub range: Range<usize>,
    /// It stands in parentheses or double quotes, so a user may have written it.
    pub is_quoted: bool,
}

impl CommandMention<'_> {
    /// `None` for a command of another program.
    pub fn parse(&self) -> Option<SuggestedCommand> {
        self.text
            .strip_prefix("kctl ")
            .map(SuggestedCommand::from_words)
    }

    /// Whether the text was cut in the middle of this command.
    pub fn is_clipped(&self) -> bool {
        self.text.ends_with('…')
    }
}

/// The commands in `text`, in order.
pub fn find_commands(text: &str) -> impl Iterator<Item = CommandMention<'_>> {
    let mut previous_end = 0;
    text.char_indices().filter_map(move |(start, _)| {
        let (before, rest) = text.split_at(start);
        let begins_word = before.is_empty() || before.ends_with([' ', '\n', '`', '(']);
        if start < previous_end || !begins_word || !begins_with_command(rest) {
            return None;
        }

        let command = cut_at_prose(cut_at_punctuation(rest));
        previous_end = start + command.len();
        Some(CommandMention {
            text: command,
            range: start..previous_end,
            is_quoted: ends_inside_quotation(before),
        })
    })
}

/// Cuts `text` after the word that reaches `max_bytes`. A command with a long list of nodes still
/// runs afterwards, because no `--node` is left without its value.
pub fn shorten(text: &str, max_bytes: usize) -> &str {
    match text.match_indices(' ').find(|(at, _)| *at > max_bytes) {
        Some((at, _)) => text[..at].trim_end_matches(" --node"),
        None => text,
    }
}

fn begins_with_command(text: &str) -> bool {
    match text.strip_prefix("kctl ") {
        Some(rest) => TOP_LEVEL_COMMANDS.contains(&first_word(rest)),
        None => OTHER_PROGRAMS.contains(&first_word(text)),
    }
}

fn first_word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '-');
    &text[..end.unwrap_or(text.len())]
}

/// Returns `text` up to its first terminator or full stop outside of single quotes.
fn cut_at_punctuation(text: &str) -> &str {
    let mut is_in_quotes = false;
    for (at, character) in text.char_indices() {
        let (command, rest) = text.split_at(at);
        match character {
            '\'' if is_in_quotes => is_in_quotes = false,
            // Only a quote at the start of a word opens an argument; others may be apostrophes.
            '\'' if command.ends_with(' ') => is_in_quotes = true,
            _ => {}
        }
        // A line end closes the command even if a quote is still open.
        if is_in_quotes && character != '\n' {
            continue;
        }
        if TERMINATORS.iter().any(|end| rest.starts_with(end)) || is_full_stop(command, rest) {
            return command.trim_end();
        }
    }
    text.trim_end()
}

/// Whether `rest` begins with a dot that ends a sentence, unlike those in `kong.conf` or `..`.
fn is_full_stop(before: &str, rest: &str) -> bool {
    let ends_word = rest == "." || rest.starts_with(". ") || rest.starts_with(".\n");
    ends_word && !before.ends_with([' ', '.'])
}

/// Returns `command` up to the first of [`PROSE_WORDS`], where the sentence continues.
fn cut_at_prose(command: &str) -> &str {
    for (at, _) in command.match_indices(' ') {
        let mut words = command[at + 1..].split(' ');
        let word = words.next().unwrap_or_default();
        // In `kctl plugin remove names --all-nodes`, the word `names` is a plugin, not prose.
        let precedes_target = matches!(
            words.next(),
            Some("--all-nodes" | "--node" | "--group" | "--local")
        );
        if PROSE_WORDS.contains(&word) && !precedes_target {
            return &command[..at];
        }
    }
    command
}

fn ends_inside_quotation(text: &str) -> bool {
    let line = text.rsplit('\n').next().unwrap_or_default();
    let has_open_parenthesis = line.matches('(').count() > line.matches(')').count();
    let has_open_quote = line.matches('"').count() % 2 == 1;
    has_open_parenthesis || has_open_quote
}

/// `text` up to the clause that has its first command. Returns all of `text` if it has no command,
/// or has one in its first clause.
pub fn before_commands(text: &str) -> &str {
    let Some(command) = find_commands(text).next() else {
        return text;
    };
    match text[..command.range.start].rsplit_once("; ") {
        Some((earlier_clauses, _)) => earlier_clauses,
        None => text,
    }
}
