//! Breaks lines between words, so that they fit a terminal.
//!
//! What people copy stays whole, even if it is wider than the terminal: a command, a path, a token
//! or a line for kong.conf. A continuation is indented, so quoted text never looks like a result.

use console::measure_text_width;
use kctl_protocol::rehearsal_text::PROMPT;
use kctl_protocol::suggestion::find_commands;

/// How much further than its first row the other rows of a line are indented.
const CONTINUATION_INDENT: usize = 2;

/// Changes nothing without a `width`.
pub fn fold(text: &str, width: Option<usize>) -> String {
    let Some(width) = width else {
        return text.to_owned();
    };
    let lines: Vec<_> = text
        .split('\n')
        .map(|line| fold_line(line, width))
        .collect();
    lines.join("\n")
}

fn fold_line(line: &str, width: usize) -> String {
    let text = line.trim_start_matches(' ');
    let is_shell_command = text.starts_with(PROMPT);
    if measure_text_width(line) <= width || is_shell_command {
        return line.to_owned();
    }
    let indent = line.len() - text.len();
    let room = width.saturating_sub(indent);
    let rows = wrap(text, room, room.saturating_sub(CONTINUATION_INDENT));
    let separator = format!("\n{}", " ".repeat(indent + CONTINUATION_INDENT));
    line[..indent].to_owned() + &rows.join(&separator)
}

/// Fills a first row of `first_width` columns, and further ones of `width`.
pub(super) fn wrap(text: &str, first_width: usize, width: usize) -> Vec<String> {
    let mut rows = Vec::new();
    let mut row = String::new();
    for piece in split_pieces(text) {
        let room = if rows.is_empty() { first_width } else { width };
        if !row.is_empty() && measure_text_width(&row) + measure_text_width(piece) > room {
            rows.push(std::mem::replace(&mut row, piece.trim_start().to_owned()));
        } else {
            row += piece;
        }
    }
    rows.push(row);
    rows
}

/// Splits before the spaces at which a line may break.
pub(super) fn split_pieces(text: &str) -> Vec<&str> {
    let commands: Vec<_> = find_commands(text).map(|command| command.range).collect();
    let mut pieces = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(' ') {
        let (before, after) = text.split_at(at);
        let is_in_command = commands.iter().any(|command| command.contains(&at));
        let last_word = before.rsplit(' ').next().unwrap_or_default();
        let next_word = after[1..].split(' ').next().unwrap_or_default();
        if !is_in_command && !must_stay_together(last_word, next_word) {
            pieces.push(&text[start..at]);
            start = at;
        }
    }
    pieces.push(&text[start..]);
    pieces
}

/// An operator stays with both operands, an option with its value, and a symbol with its word.
fn must_stay_together(word: &str, next_word: &str) -> bool {
    const OPERATORS: [&str; 3] = ["=", "&&", "→"];
    let has_operator = OPERATORS.contains(&word) || OPERATORS.contains(&next_word);
    let is_option = word.starts_with("--") && !word.ends_with([',', ';', '.', ':']);
    let is_symbol = !word.chars().any(char::is_alphanumeric);
    has_operator || is_option || is_symbol
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_line_breaks_between_words_and_continues_indented() {
        let folded = fold("  ▲ the header x-app changes on route pay\n", Some(24));

        assert_eq!(folded, "  ▲ the header x-app\n    changes on route pay\n");
    }

    #[test]
    fn what_people_copy_stays_whole() {
        for copied in [
            "kctl plugin install ./gate --all-nodes",
            "kctl plugin pull gate --file a.rock && kctl plugin try ./gate",
            "plugins = bundled,gate,rate-guard",
            "/usr/local/share/lua/5.1/kong/plugins",
        ] {
            let folded = fold(&format!("to go on: {copied}; then wait"), Some(20));

            assert!(folded.contains(copied), "{folded}");
        }
        let request = "    $ curl -i http://localhost:8000/pay -H 'host: a b'";
        assert_eq!(fold(request, Some(20)), request);
    }

    #[test]
    fn nothing_is_broken_without_a_terminal() {
        let line = "word ".repeat(100);

        assert_eq!(fold(&line, None), line);
    }

    proptest! {
        #[test]
        fn short_words_fit_and_none_is_lost(text in " {0,4}([a-zä語]{1,6} {1,3}){0,30}[a-z]", width in 20..60_usize) {
            let folded = fold(&text, Some(width));

            prop_assert!(folded.split_whitespace().eq(text.split_whitespace()));
            prop_assert!(folded.lines().all(|row| measure_text_width(row) <= width));
        }
    }
}
