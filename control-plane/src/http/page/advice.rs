//! Renders a message or hint so that each shell command in it gets a button that copies it.

use askama::Template;
use kctl_protocol::suggestion::{SuggestedCommand, find_commands};

#[derive(Debug, Template)]
#[template(path = "advice.html")]
pub(super) struct Advice {
    /// Words, and the command that follows them. Either may be empty.
    parts: Vec<(String, String)>,
}

impl Advice {
    /// Splits `text` at its commands, and drops the backticks around them. For example,
    /// `to roll back: kctl operation abort 1; then wait` has these parts:
    ///
    /// ```text
    /// ("to roll back: ", "kctl operation abort 1")
    /// ("; then wait",    "")
    /// ```
    pub fn new(text: &str) -> Self {
        let mut parts: Vec<(String, String)> = Vec::new();
        let mut position = 0;
        // A command that was cut short with `…` would not run, so it stays plain text.
        for command in find_commands(text).filter(|command| !command.is_clipped()) {
            let words = &text[position..command.range.start];
            match parts.last_mut() {
                // One button copies a whole chain of commands.
                Some((_, chain)) if words == " && " => {
                    chain.push_str(&text[position..command.range.end])
                }
                _ => parts.push((words.replace('`', ""), command.text.to_owned())),
            }
            position = command.range.end;
        }
        parts.push((text[position..].replace('`', ""), String::new()));
        Self { parts }
    }

    /// Replaces `command` with a pointer to the page's button for `verb`, which does the same.
    pub fn with_button(mut self, command: &SuggestedCommand, verb: &str) -> Self {
        let command = command.to_string();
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
