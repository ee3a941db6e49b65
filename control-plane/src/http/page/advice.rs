//! Renders a message or hint so that each shell command in it gets a button that copies it.
//!
//! Commands are not marked in the text. One starts at a known prefix, and ends at the punctuation
//! with which the sentence continues.

use askama::Template;

/// How commands begin. A sentence can begin with "kctl" too, so the word after it counts.
const COMMAND_PREFIXES: [&str; 16] = [
    "kctl apply",
    "kctl audit",
    "kctl auth",
    "kctl cluster",
    "kctl config",
    "kctl dashboard",
    "kctl diff",
    "kctl doctor",
    "kctl explain",
    "kctl group",
    "kctl node",
    "kctl operation",
    "kctl plugin",
    "kctl status",
    "kubectl",
    "systemctl",
];
/// What continues the sentence after a command.
const COMMAND_ENDS: [&str; 6] = ["; ", ", ", " (", "`", "\n", " or "];

#[derive(Debug, Template)]
#[template(path = "advice.html")]
pub(super) struct Advice {
    /// Words, and the command that follows them. Either may be empty.
    parts: Vec<(String, String)>,
}

impl Advice {
    pub fn new(text: &str) -> Self {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(start) = next_command(rest) {
            let (words, tail) = rest.split_at(start);
            let end = COMMAND_ENDS
                .iter()
                .filter_map(|end| tail.find(end))
                .min()
                .unwrap_or(tail.len());
            let command = tail[..end].trim_end_matches('.');
            // The text was clipped in the middle of this command.
            if command.ends_with('…') {
                break;
            }
            parts.push((words.replace('`', ""), command.to_owned()));
            rest = &tail[command.len()..];
        }
        parts.push((rest.replace('`', ""), String::new()));
        Self { parts }
    }

    /// Replaces `command` with a pointer to the page's button for `verb`, which does the same.
    pub fn with_button(mut self, command: &str, verb: &str) -> Self {
        for (words, part_command) in self
            .parts
            .iter_mut()
            .filter(|(_, part_command)| part_command.as_str() == command)
        {
            part_command.clear();
            words.push_str(&format!("press “{verb}”"));
        }
        self
    }

    pub fn has_commands(&self) -> bool {
        self.parts.len() > 1
    }
}

/// `text` up to the clause that has its first command.
pub(super) fn before_commands(text: &str) -> &str {
    let clause = next_command(text).and_then(|at| text[..at].rfind("; "));
    &text[..clause.unwrap_or(text.len())]
}

/// Whether the `len` bytes at `start` begin and end at the boundary of a word.
fn is_whole_word(text: &str, start: usize, len: usize) -> bool {
    let before = text[..start].chars().next_back();
    let after = text[start + len..].chars().next();
    before.is_none_or(|c| " `".contains(c)) && after.is_none_or(|c| " `;,.".contains(c))
}

/// The byte offset of the first command.
fn next_command(text: &str) -> Option<usize> {
    COMMAND_PREFIXES
        .iter()
        .flat_map(|command| text.match_indices(command))
        .filter(|(at, prefix)| is_whole_word(text, *at, prefix.len()))
        .map(|(at, _)| at)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_are_copied() {
        for (text, commands) in [
            ("kctl node unhold a b", &["kctl node unhold a b"][..]),
            (
                "kctl operation promote 1, or roll back: kctl operation abort 1",
                &["kctl operation promote 1", "kctl operation abort 1"],
            ),
            (
                "on the node: systemctl start kong; then wait",
                &["systemctl start kong"],
            ),
            (
                "Run `kctl doctor`. Then kctl status.",
                &["kctl doctor", "kctl status"],
            ),
            ("to give up: kctl operation abort 01a …", &[]),
            ("kctl cannot see how kctl configures it", &[]),
        ] {
            let parts = Advice::new(text).parts;
            let found: Vec<_> = parts
                .iter()
                .map(|(_, command)| command)
                .filter(|c| !c.is_empty())
                .collect();
            assert_eq!(found, commands);
            let whole: String = parts
                .iter()
                .map(|(words, command)| format!("{words}{command}"))
                .collect();
            assert_eq!(whole, text.replace('`', ""));
        }
    }
}
