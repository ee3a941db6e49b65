//! Finds lists of plugins that Kong does not read as they were meant.

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::names::{is_quote, misread, names_meant};
use super::style::PLUGINS;
use super::{KongConf, grammar};

/// A list in which Kong reads wrong names, with the names that were meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MisreadList {
    pub key: &'static str,
    /// Numbers of its lines in the file, from 1.
    pub lines: Vec<usize>,
    /// Never empty: `bundled` where the list names nothing.
    pub names: Vec<String>,
    /// The first wrong name that Kong reads; `None`: it reads only the first line of the list.
    taken: Option<String>,
}

impl KongConf {
    /// The first list of plugins that has quotes, brackets or separators other than commas, or that continues in a line
    /// that Kong does not add to it.
    pub fn misread_list(&self) -> Option<MisreadList> {
        self.style
            .lists
            .keys()
            .iter()
            .find_map(|key| self.misread(key))
    }

    pub(super) fn misread(&self, key: &'static str) -> Option<MisreadList> {
        let entry = self.entry(key).filter(|_| self.is_managed(key))?;
        let value = String::from_utf8_lossy(&entry.value).into_owned();
        let (more, mut lines) = self.continuation(entry, &value);
        // An extra comma makes Kong look for a plugin without a name.
        let nameless = || {
            let mut names = value.split(',').map(str::trim);
            let empty = names.clone().any(str::is_empty) && names.next() != Some("off");
            (key == PLUGINS && !value.is_empty() && empty).then_some("")
        };
        let taken = misread(&value)
            .or_else(|| nameless().filter(|_| more.is_empty()))
            .map(str::to_owned);
        if taken.is_none() && more.is_empty() {
            return None;
        }
        lines.splice(0..0, entry.line.numbers.clone());
        let mut names = names_meant(&format!("{value} {more}"));
        if names.is_empty() && key == PLUGINS {
            names.push("bundled".into());
        }
        Some(MisreadList {
            key,
            lines,
            names,
            taken,
        })
    }

    /// The text of the lines below a list that looks unfinished, up to the next setting, with the numbers of these
    /// lines.
    fn continuation(&self, entry: &grammar::Entry, value: &str) -> (String, Vec<usize>) {
        let open = |pair: [char; 2]| value.contains(pair[0]) && !value.contains(pair[1]);
        let unfinished = value.is_empty()
            || value.ends_with(',')
            || open(['[', ']'])
            || open(['{', '}'])
            || open(['(', ')']);
        let mut more = String::new();
        let mut numbers = Vec::new();
        if !unfinished {
            return (more, numbers);
        }
        let (lines, _) = grammar::lines(&self.text);
        for line in lines
            .iter()
            .filter(|line| line.span.start >= entry.line.span.end)
        {
            let text = line.joined(&self.text);
            if text.starts_with(b"[") || text.iter().any(|b| matches!(b, b'=' | b':')) {
                break;
            }
            let end =
                grammar::comment_start(&text, super::Comments::Unescaped).unwrap_or(text.len());
            more.push_str(&String::from_utf8_lossy(&text[..end]));
            more.push(' ');
            numbers.extend(line.numbers.clone());
        }
        (more, numbers)
    }
}

impl MisreadList {
    /// The corrected line.
    pub fn line(&self) -> String {
        format!("{} = {}", self.key, self.names.join(","))
    }

    pub fn code(&self) -> Code {
        let quoted = self
            .taken
            .as_ref()
            .is_some_and(|name| name.contains(is_quote));
        if quoted {
            Code::PLUGINS_QUOTED
        } else {
            Code::PLUGINS_MALFORMED
        }
    }

    /// How Kong misreads the list, as a sentence.
    pub fn why(&self) -> String {
        let key = self.key;
        let line = self.lines.first().copied().unwrap_or_default();
        match &self.taken {
            Some(name) if self.code() == Code::PLUGINS_QUOTED => {
                format!(
                    "Kong reads the quotation marks in `{key}` (line {line}) as part of the names: {}",
                    shown(name)
                )
            }
            Some(name) if name.is_empty() => {
                format!(
                    "`{key}` (line {line}) has an extra comma, so Kong looks for a plugin without a name"
                )
            }
            Some(name) => format!(
                "`{key}` (line {line}) must separate names with commas; Kong looks for a plugin {}",
                shown(name)
            ),
            None => format!(
                "`{key}` (line {line}) continues in the next line, which Kong does not read as part of it"
            ),
        }
    }

    pub fn error(&self) -> Failure {
        Failure::new(
            self.code(),
            format!("{}; write `{}`", self.why(), self.line()),
        )
    }
}

/// The name in backticks, with invisible characters escaped.
fn shown(name: &str) -> String {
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

    #[test]
    fn misread_lists_come_with_the_corrected_line() {
        let read = |text: &str| KongConf::parse(text.as_bytes()).unwrap().misread_list();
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
            assert_eq!(
                (found.error().code, found.line()),
                (code, format!("plugins = {line}")),
                "{text}"
            );
            assert_eq!(found.lines, lines, "{text}");
            assert!(found.error().message.contains(&found.line()), "{text}");
        }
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
