//! Breaks long lines for people, and loses no character. This is the last resort for text whose
//! length kctl does not control, such as Kong's errors.
//!
//! A sentence continues after `↪`, so quoted text never looks like a line of kctl's own. A command
//! stays on one line if it fits, and otherwise continues after a backslash, as in a shell. So does
//! a variable such as `KONG_PLUGINS=a,b` or a line for kong.conf, which people copy too. A line
//! that holds only a shell command, after `$ `, is never broken.
//!
//! ```text
//! a long sentence;       kctl node hold kong-1 \       KONG_PLUGINS=bundled,\
//!     ↪ and its end            kong-2                  gate
//! ```

use std::ops::Range;

use kctl_shared::rehearsal_text::PROMPT;
use kctl_shared::suggestion::find_commands;

/// The most characters in a line.
pub const MAX_WIDTH: usize = 200;
/// This needs no space after the arrow, because the space at a break moves to the next line.
const SENTENCE_INDENT: &str = "    ↪";
const COMMAND_INDENT: &str = "     ";
const BACKSLASH: &str = " \\";

/// The kind of text in which a line is broken, with the offset of the break in bytes.
enum Break {
    Sentence(usize),
    Command(usize),
    Variable(usize),
}

pub fn fold(text: &str) -> String {
    fold_to(text, MAX_WIDTH)
}

pub fn fold_to(text: &str, width: usize) -> String {
    let lines: Vec<_> = text
        .split('\n')
        .map(|line| fold_line(line, width))
        .collect();
    lines.join("\n")
}

fn fold_line(line: &str, width: usize) -> String {
    if line.chars().count() <= width || line.trim_start().starts_with(PROMPT) {
        return line.to_owned();
    }

    let commands: Vec<_> = find_commands(line).map(|command| command.range).collect();
    let mut folded = String::new();
    let mut start = 0;
    let mut room = width;
    while let Some(overflow) = find_overflow(line, start, room) {
        let (end, suffix, indent) = match find_break(line, start..overflow, &commands) {
            Some(Break::Sentence(at)) => (at, "", SENTENCE_INDENT),
            Some(Break::Command(at)) => (at, BACKSLASH, COMMAND_INDENT),
            // No space and no indent, because a shell would end the value there.
            Some(Break::Variable(at)) => (at, "\\", ""),
            // The rest is one argument of a command, which has to stay whole.
            None => break,
        };
        folded.extend([&line[start..end], suffix, "\n", indent]);
        start = end;
        room = width - indent.chars().count();
    }
    folded + &line[start..]
}

/// The offset of the first character that does not fit, if `room` characters fit from `start` on.
fn find_overflow(line: &str, start: usize, room: usize) -> Option<usize> {
    let (offset, _) = line[start..].char_indices().nth(room)?;
    Some(start + offset)
}

/// Chooses where to break. `fitting` is the part of `line` that fits on the current output line.
/// The break comes later only for an argument of a command, which would not work in two pieces.
fn find_break(line: &str, fitting: Range<usize>, commands: &[Range<usize>]) -> Option<Break> {
    let command_at = |at: usize| commands.iter().find(|command| command.contains(&at));
    // Take the best kind of pause, and the last one of that kind.
    let best_in_sentence = list_word_ends(line, fitting.start)
        .take_while(|&at| at <= fitting.end)
        .filter(|&at| command_at(at).is_none() && !is_inside_setting(line, at))
        .max_by_key(|&at| (rate_pause(line, &fitting, at), at));
    if let Some(at) = best_in_sentence {
        return Some(Break::Sentence(at));
    }
    match command_at(fitting.end) {
        Some(command) => break_command(line, fitting, command),
        None => Some(cut_word(line, fitting)),
    }
}

/// The offset of the first space after each word, from `start` on.
fn list_word_ends(line: &str, start: usize) -> impl Iterator<Item = usize> + Clone {
    let bytes = line.as_bytes();
    (start + 1..bytes.len()).filter(move |&at| bytes[at] == b' ' && bytes[at - 1] != b' ')
}

/// Whether the space is next to the `=` of a line for kong.conf.
fn is_inside_setting(line: &str, at: usize) -> bool {
    line[..at].ends_with(" =") || line[at..].starts_with(" = ")
}

/// What ends at a space, from the worst place for a break to the best. A break between clauses
/// keeps a phrase together for those who search a log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Pause {
    Word,
    Phrase,
    Clause,
    /// A phrase before the gap between two columns.
    Label,
}

fn rate_pause(line: &str, fitting: &Range<usize>, at: usize) -> Pause {
    let leaves_short_line = at - fitting.start <= fitting.len() / 3;
    if leaves_short_line {
        // The lowest rank lets any later space win.
        return Pause::Word;
    }
    let ends_column = line[at..].starts_with("  ");
    match line[..at].chars().next_back() {
        Some(':' | ',') if ends_column => Pause::Label,
        Some(':' | ',') => Pause::Phrase,
        Some(';' | '.') => Pause::Clause,
        _ if ends_column => Pause::Clause,
        _ => Pause::Word,
    }
}

/// Breaks after the last argument that fits, or else after the first one.
fn break_command(line: &str, fitting: Range<usize>, command: &Range<usize>) -> Option<Break> {
    let mut outside_quotes =
        list_word_ends(line, fitting.start).filter(|&at| !is_inside_quotes(line, command, at));
    let last_fitting = outside_quotes
        .clone()
        .take_while(|at| at + BACKSLASH.len() <= fitting.end)
        .last();
    let at = last_fitting.or_else(|| outside_quotes.next())?;
    Some(if at < command.end {
        Break::Command(at)
    } else {
        // The command ends here, and ordinary text follows.
        Break::Sentence(at)
    })
}

/// Breaks a word that is longer than a line.
fn cut_word(line: &str, fitting: Range<usize>) -> Break {
    let head = &line[..fitting.end];
    let (before, word) = head.rsplit_once(' ').unwrap_or(("", head));
    let is_variable_or_setting = word.starts_with("KONG_") || before.ends_with(" =");
    if is_variable_or_setting && let Some(at) = find_end_of_last_comma(line, &fitting) {
        return Break::Variable(at);
    }
    Break::Sentence(fitting.end)
}

/// The offset after the last comma in `fitting` that leaves room for a backslash.
fn find_end_of_last_comma(line: &str, fitting: &Range<usize>) -> Option<usize> {
    let without_final_commas = line[fitting.clone()].trim_end_matches(',');
    let comma = fitting.start + without_final_commas.rfind(',')?;
    Some(comma + 1)
}

fn is_inside_quotes(line: &str, command: &Range<usize>, at: usize) -> bool {
    command.contains(&at) && has_open_quote(&line[command.start..at])
}

fn has_open_quote(command: &str) -> bool {
    command.matches('\'').count() % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn longest_line(text: &str) -> usize {
        text.lines().map(|line| line.chars().count()).max().unwrap()
    }

    #[test]
    fn any_sentence_fits_and_loses_nothing() {
        for part in ["é", " ", "word ", "a clause;   ", "try: kctl node list; "] {
            let text = part.repeat(500);
            let folded = fold(&text);
            assert!(longest_line(&folded) <= MAX_WIDTH, "{folded}");
            assert_eq!(folded.replace("\n    ↪", ""), text);
        }
    }

    #[test]
    fn a_command_that_fits_stays_on_one_line() {
        let command = "kctl plugin undo gate --all-nodes";
        for length in 150..420 {
            let folded = fold(&format!("{} {command}", "x".repeat(length)));
            assert!(folded.ends_with(command), "{folded}");
        }
    }

    #[test]
    fn a_long_command_continues_as_in_a_shell() {
        let command = format!("kctl node hold{}", " kong-1 -m 'a b c'".repeat(50));
        let folded = fold(&command);
        assert!(longest_line(&folded) <= MAX_WIDTH, "{folded}");
        assert_eq!(folded.replace(" \\\n     ", ""), command);
        assert!(!folded.lines().any(has_open_quote), "{folded}");
    }

    #[test]
    fn a_shell_command_stays_whole() {
        let command = format!("    $ curl{}", " -H 'x-key: a b'".repeat(50));
        assert_eq!(fold(&command), command);
    }

    #[test]
    fn a_long_variable_continues_as_in_a_shell() {
        let variable = format!("KONG_PLUGINS=bundled{}", ",gate".repeat(200));
        let folded = fold(&variable);
        assert!(longest_line(&folded) <= MAX_WIDTH, "{folded}");
        assert_eq!(folded.replace("\\\n", ""), variable);
    }

    #[test]
    fn a_long_setting_continues_as_in_kong_conf() {
        let setting = format!("plugins = bundled{}", ",gate".repeat(200));
        let folded = fold(&format!("write this: {setting}"));
        assert!(folded.replace("\\\n", "").ends_with(&setting), "{folded}");
    }
}
