//! Finds lists of plugins that Kong does not read as they were meant.
//!
//! Kong only splits one line at its commas. So `plugins = "bundled,a"` names a plugin `"bundled`,
//! and a list that goes on in the next line without a `\` loses that line. The error for such a
//! list shows the corrected line.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::names::{find_wrong_name, intended_names, is_quote};
use super::style::PLUGINS;
use super::{KongConf, grammar};

/// A list in which Kong reads wrong names, with the names that were meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MisreadList {
    pub key: &'static str,
    /// Numbers of its lines in the file, from 1.
    pub lines: Vec<usize>,
    /// The names that were meant. If `plugins` names nothing, this has Kong's default, `bundled`.
    pub names: Vec<String>,
    mistake: Mistake,
}

/// Why Kong misreads a list.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Mistake {
    /// Kong reads this name with its quotation marks.
    QuotedName(String),
    /// Kong reads this text, which has blanks, brackets or the like, as one name.
    MalformedName(String),
    /// Kong looks for a plugin without a name.
    ExtraComma,
    /// The list continues in lines that Kong does not join to it.
    LostLines,
}

impl KongConf {
    /// The first list of plugins that has quotes, brackets or separators other than commas, or that
    /// continues in a line that Kong does not add to it.
    pub fn misread_list(&self) -> Option<MisreadList> {
        self.style
            .lists
            .all_keys()
            .iter()
            .find_map(|key| self.find_misreading(key))
    }

    /// As [`Self::misread_list`], for the list `key`.
    pub(super) fn find_misreading(&self, key: &'static str) -> Option<MisreadList> {
        // A value that Kong computes, such as a reference to a vault, cannot be judged by its text.
        if !self.is_plain_text(key) {
            return None;
        }
        let entry = self.entry(key)?;
        let value = String::from_utf8_lossy(&entry.value).into_owned();
        let (lost_text, lost_lines) = self.find_lost_lines(entry, &value);

        let mistake = match find_wrong_name(&value) {
            Some(name) if name.contains(is_quote) => Mistake::QuotedName(name.to_owned()),
            Some(name) => Mistake::MalformedName(name.to_owned()),
            None if !lost_text.is_empty() => Mistake::LostLines,
            None if key == PLUGINS && has_extra_comma(&value) => Mistake::ExtraComma,
            None => return None,
        };

        let lines = entry.line.numbers.clone().chain(lost_lines).collect();
        let mut names = intended_names(&format!("{value} {lost_text}"));
        if names.is_empty() && key == PLUGINS {
            names.push("bundled".into());
        }
        Some(MisreadList {
            key,
            lines,
            names,
            mistake,
        })
    }

    /// The text of the lines below a list that looks unfinished, up to the next setting, with the
    /// numbers of these lines.
    fn find_lost_lines(&self, entry: &grammar::Entry, value: &str) -> (String, Vec<usize>) {
        let mut lost_text = String::new();
        let mut numbers = Vec::new();
        if !looks_unfinished(value) {
            return (lost_text, numbers);
        }
        let (lines, _) = grammar::lines(&self.text);
        for line in lines
            .iter()
            .filter(|line| line.span.start >= entry.line.span.end)
        {
            let text = line.joined(&self.text);
            // A section or another setting ends the list.
            if text.starts_with(b"[") || text.iter().any(|b| matches!(b, b'=' | b':')) {
                break;
            }
            let end =
                grammar::comment_start(&text, super::Comments::Unescaped).unwrap_or(text.len());
            lost_text.push_str(&String::from_utf8_lossy(&text[..end]));
            lost_text.push(' ');
            numbers.extend(line.numbers.clone());
        }
        (lost_text, numbers)
    }
}

fn has_extra_comma(list: &str) -> bool {
    let names: Vec<_> = list.split(',').map(str::trim).collect();
    // Kong looks up no names in a list that is empty or begins with `off`.
    if list.is_empty() || names[0] == "off" {
        return false;
    }
    names.contains(&"")
}

fn looks_unfinished(list: &str) -> bool {
    let has_open_bracket = [('[', ']'), ('{', '}'), ('(', ')')]
        .into_iter()
        .any(|(open, close)| list.contains(open) && !list.contains(close));
    list.is_empty() || list.ends_with(',') || has_open_bracket
}

impl MisreadList {
    /// The corrected line.
    pub fn corrected_line(&self) -> String {
        format!("{} = {}", self.key, self.names.join(","))
    }

    pub fn code(&self) -> Code {
        if matches!(self.mistake, Mistake::QuotedName(_)) {
            Code::PLUGINS_QUOTED
        } else {
            Code::PLUGINS_MALFORMED
        }
    }

    /// How Kong misreads the list, as a sentence.
    pub fn explanation(&self) -> String {
        let key = self.key;
        let line = self.lines.first().copied().unwrap_or_default();
        match &self.mistake {
            Mistake::QuotedName(name) => {
                format!(
                    "Kong reads the quotation marks in `{key}` (line {line}) as part of the \
                     names: {}",
                    quote_name(name)
                )
            }
            Mistake::ExtraComma => {
                format!(
                    "`{key}` (line {line}) has an extra comma, so Kong looks for a plugin \
                     without a name"
                )
            }
            Mistake::MalformedName(name) => format!(
                "`{key}` (line {line}) must separate names with commas; Kong looks for a plugin {}",
                quote_name(name)
            ),
            Mistake::LostLines => format!(
                "`{key}` (line {line}) continues in the next line, which Kong does not read as \
                 part of it"
            ),
        }
    }

    pub fn error(&self) -> Failure {
        Failure::new(
            self.code(),
            format!("{}; write `{}`", self.explanation(), self.corrected_line()),
        )
    }
}

/// The name in backticks, with invisible characters escaped.
fn quote_name(name: &str) -> String {
    let escaped: String = name
        .chars()
        .flat_map(|c| {
            if c.is_ascii() {
                vec![c]
            } else {
                c.escape_debug().collect()
            }
        })
        .collect();
    format!("`{escaped}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<MisreadList> {
        KongConf::parse(text.as_bytes()).unwrap().misread_list()
    }

    #[test]
    fn misread_lists_come_with_the_corrected_line() {
        // Each case has the file, the error's code, the corrected list and the lines it replaces.
        for (text, code, line, lines) in [
            (
                "plugins = \"bundled,my-auth\"",
                Code::PLUGINS_QUOTED,
                "bundled,my-auth",
                &[1][..],
            ),
            (
                "plugins = bundled,'my-auth' # c",
                Code::PLUGINS_QUOTED,
                "bundled,my-auth",
                &[1],
            ),
            (
                "plugins = [\"bundled\", \"my-auth\"]",
                Code::PLUGINS_QUOTED,
                "bundled,my-auth",
                &[1],
            ),
            (
                "plugins = bundled my-auth",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[1],
            ),
            (
                "plugins = bundled;my-auth;",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[1],
            ),
            (
                "plugins = bundled,\u{a0}my-auth",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[1],
            ),
            (
                "plugins = bundled,,my-auth,",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[1],
            ),
            (
                "plugins = (bundled)",
                Code::PLUGINS_MALFORMED,
                "bundled",
                &[1],
            ),
            ("plugins = []", Code::PLUGINS_MALFORMED, "bundled", &[1]),
            (
                "a = 1\nplugins = bundled,\n  # and\n  my-auth\nb = 2",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[2, 4],
            ),
            (
                "plugins = [\n  bundled,\n  my-auth\n]\nb = 2",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[1, 2, 3, 4],
            ),
            (
                "plugins =\n  - bundled\n  - my-auth\n",
                Code::PLUGINS_MALFORMED,
                "bundled,my-auth",
                &[1, 2, 3],
            ),
        ] {
            let found = read(text).unwrap();
            assert_eq!(found.error().code, code, "{text}");
            assert_eq!(
                found.corrected_line(),
                format!("plugins = {line}"),
                "{text}"
            );
            assert_eq!(found.lines, lines, "{text}");
            assert!(
                found.error().message.contains(&found.corrected_line()),
                "{text}"
            );
        }
    }

    #[test]
    fn lists_that_kong_reads_as_meant_are_not_reported() {
        for text in [
            "plugins = a , b",
            "plugins = off,",
            "plugins =\n",
            "plugins = a,\\\n  b\nc",
            "plugins = a\nb",
            "plugins = {vault://env/x y}",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
