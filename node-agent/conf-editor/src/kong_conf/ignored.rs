//! Finds lines that look like settings but that Kong silently ignores.

use super::style::{CUSTOM, PLUGINS};
use super::{Comments, KongConf, grammar, names};

/// Keys of one word; all others have a `_`.
const WORDS: [&str; 9] = [
    "plugins", "database", "prefix", "role", "headers", "vaults", "wasm", "portal", "vitals",
];

/// A setting that Kong ignores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IgnoredSetting {
    /// Numbers of its lines, from 1.
    pub lines: Vec<usize>,
    /// The key in Kong's spelling.
    pub key: String,
    pub value: String,
    /// What is wrong with the line.
    pub why: &'static str,
}

impl IgnoredSetting {
    /// The number of its first line.
    pub fn number(&self) -> usize {
        self.lines.first().copied().unwrap_or_default()
    }

    /// The corrected line, which Kong reads.
    pub fn line(&self) -> String {
        format!("{} = {}", self.key, self.value)
    }

    /// The corrected line for display. It hides the value, which may be a secret, unless it is a list of plugins.
    pub fn shown(&self) -> String {
        if [PLUGINS, CUSTOM].contains(&self.key.as_str()) {
            self.line()
        } else {
            format!("{} = …", self.key)
        }
    }
}

impl KongConf {
    /// Settings at the top level without a `=` behind the key, or with a key in another spelling.
    pub fn ignored(&self) -> Vec<IgnoredSetting> {
        let (lines, _) = grammar::lines(&self.text);
        let text =
            |line: &grammar::Line| String::from_utf8_lossy(&line.joined(&self.text)).into_owned();
        let lines: Vec<_> = lines
            .iter()
            .map(|line| (line.numbers.clone(), text(line)))
            .collect();
        let top = lines
            .iter()
            .position(|(_, text)| text.starts_with('['))
            .unwrap_or(lines.len());
        let mut found = Vec::new();
        for (at, (numbers, text)) in lines[..top].iter().enumerate() {
            let Some(mut setting) = meant(text.trim_ascii()) else {
                continue;
            };
            setting.lines = numbers.clone().collect();
            if setting.value.is_empty() {
                // A list as in YAML, one item a line.
                let items = lines[at + 1..top]
                    .iter()
                    .map_while(|(n, text)| Some((n, text.trim().strip_prefix("- ")?)));
                let items: Vec<_> = items.collect();
                let values = items
                    .iter()
                    .map(|(_, item)| item.trim().trim_matches(names::is_quote));
                setting.value = values.collect::<Vec<_>>().join(",");
                setting
                    .lines
                    .extend(items.iter().flat_map(|(numbers, _)| (*numbers).clone()));
            }
            if [PLUGINS, CUSTOM].contains(&setting.key.as_str()) {
                setting.value = names::names_meant(&setting.value).join(",");
            }
            found.push(setting);
        }
        found
    }
}

/// The setting that `line` is meant to be, if Kong ignores it.
fn meant(line: &str) -> Option<IgnoredSetting> {
    let visible = line.trim_start_matches(|c: char| !c.is_ascii() && !c.is_alphanumeric());
    let bare = visible
        .strip_prefix("export ")
        .unwrap_or(visible)
        .trim_start();
    let end = bare
        .find(|c: char| !(c.is_ascii_alphanumeric() || "_-".contains(c)))
        .unwrap_or(bare.len());
    let (word, rest) = bare.split_at(end);
    let word = word.replace('-', "_");
    let lower = word.to_ascii_lowercase();
    let key = lower.strip_prefix("kong_").unwrap_or(&lower);
    if !WORDS.contains(&key) && (!key.contains('_') || key.starts_with('_')) {
        return None;
    }

    let (space, rest) = rest.split_at(rest.len() - rest.trim_start().len());
    let (why, value) = if let Some(value) = rest.strip_prefix('=') {
        if line.starts_with('\u{feff}') {
            (
                "a byte order mark stands before the key; save the file as UTF-8 without one",
                value,
            )
        } else if visible.len() < line.len() {
            ("an invisible character stands before the key", value)
        } else if word.starts_with(|c: char| c.is_ascii_uppercase())
            || key.len() < word.len()
            || visible.starts_with("export ")
        {
            (
                "keys are written in lower case, without `KONG_` or `export`",
                value,
            )
        } else {
            return None;
        }
    } else if let Some(value) = rest.strip_prefix(':') {
        (
            "it has a colon instead of `=`",
            value.strip_prefix('=').unwrap_or(value),
        )
    } else if !space.is_empty()
        && !rest.is_empty()
        && !is_key(rest)
        && (key.contains('_') || key == "plugins")
    {
        ("it has no `=`", rest)
    } else {
        return None;
    };

    let end = grammar::comment_start(value.as_bytes(), Comments::Unescaped).unwrap_or(value.len());
    let value = value[..end].trim().to_owned();
    Some(IgnoredSetting {
        lines: Vec::new(),
        key: key.to_owned(),
        value,
        why,
    })
}

/// Whether a key of several words continues here: Kong reads `lua package path = x` as `lua_package_path = x`.
fn is_key(rest: &str) -> bool {
    let words = |key: &str| {
        key.chars()
            .all(|c| c.is_ascii_alphanumeric() || " _-".contains(c))
    };
    rest.split_once('=').is_some_and(|(key, _)| words(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_settings_are_found_and_corrected() {
        let read = |text: &str| KongConf::parse(text.as_bytes()).unwrap().ignored();
        for (text, lines, key, value) in [
            (
                "plugins: bundled,stamp # mine",
                &[1][..],
                "plugins",
                "bundled,stamp",
            ),
            ("a = 1\n\n  log_level : debug\n", &[3], "log_level", "debug"),
            (
                "proxy_listen: 0.0.0.0:80 backlog=9\n",
                &[1],
                "proxy_listen",
                "0.0.0.0:80 backlog=9",
            ),
            (
                "plugins: ['bundled', stamp]",
                &[1],
                "plugins",
                "bundled,stamp",
            ),
            ("plugins := a", &[1], "plugins", "a"),
            (
                "plugins:\n  - bundled\n  - 'stamp'\nx = 1\n",
                &[1, 2, 3],
                "plugins",
                "bundled,stamp",
            ),
            ("plugins bundled,stamp", &[1], "plugins", "bundled,stamp"),
            (
                "proxy_listen 0.0.0.0:80 backlog=9\n",
                &[1],
                "proxy_listen",
                "0.0.0.0:80 backlog=9",
            ),
            ("\u{feff}plugins = a\r\n", &[1], "plugins", "a"),
            ("\u{a0}log_level = debug", &[1], "log_level", "debug"),
            ("export KONG_PG_HOST=db", &[1], "pg_host", "db"),
            ("export prefix=/srv", &[1], "prefix", "/srv"),
            ("Plugins = a", &[1], "plugins", "a"),
            ("plugins: a,\\\n  b\n", &[1, 2], "plugins", "a,b"),
        ] {
            let found = read(text);
            assert_eq!(found.len(), 1, "{text:?}: {found:?}");
            let found = &found[0];
            assert_eq!(
                (&found.lines[..], &*found.key, &*found.value),
                (lines, key, value),
                "{text:?}"
            );
        }
        for text in [
            "plugins = a:b",
            "lua-package-path = x",
            "lua package path = x",
            "pluginserver_Go_socket = /x",
            "# plugins: a",
            "note: plugins are below",
            "[s]\nplugins: a",
            "http://example.com/",
            "\u{feff}# comment",
            "",
        ] {
            assert_eq!(read(text), [], "{text:?}");
        }
    }
}
