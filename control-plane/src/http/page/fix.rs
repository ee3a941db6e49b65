//! Advice for people, whose commands get a button that copies them.

use askama::Template;

/// How commands begin. A sentence can begin with "kctl" too, so the word after it counts.
const COMMANDS: [&str; 16] = [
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
const ENDS: [&str; 6] = ["; ", ", ", " (", "`", "\n", " or "];

#[derive(Debug, Template)]
#[template(path = "fix.html")]
pub(super) struct Fix {
    /// Words, and the command that follows them. Either may be empty.
    parts: Vec<(String, String)>,
}

impl Fix {
    pub fn new(text: &str) -> Self {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(start) = next_command(rest) {
            let (words, tail) = rest.split_at(start);
            let end = ENDS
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

    /// Names a button in the place of the command that does the same.
    pub fn with_button(mut self, command: &str, verb: &str) -> Self {
        for (words, own) in self
            .parts
            .iter_mut()
            .filter(|(_, own)| own.as_str() == command)
        {
            own.clear();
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

fn next_command(text: &str) -> Option<usize> {
    let is_whole = |&(at, command): &(usize, &str)| {
        let before = text[..at].chars().next_back();
        let after = text[at + command.len()..].chars().next();
        before.is_none_or(|c| " `".contains(c)) && after.is_none_or(|c| " `;,.".contains(c))
    };
    COMMANDS
        .iter()
        .flat_map(|command| text.match_indices(command))
        .filter(is_whole)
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
            let parts = Fix::new(text).parts;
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
