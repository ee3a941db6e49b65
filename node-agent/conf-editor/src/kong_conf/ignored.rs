//! Finds lines that look like settings but that Kong silently ignores:
//!
//! ```text
//! export KONG_PLUGINS=bundled,my-auth
//! plugins: bundled,my-auth
//! log_level debug
//! ```

use std::ops::Range;

use super::style::{CUSTOM, PLUGINS};
use super::{Comments, KongConf, grammar, names};

/// Kong's keys that consist of one word; all others have a `_`.
const ONE_WORD_KEYS: [&str; 9] = [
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
    pub reason: &'static str,
}

impl IgnoredSetting {
    /// The number of its first line.
    pub fn line_number(&self) -> usize {
        self.lines.first().copied().unwrap_or_default()
    }

    /// The corrected line, which Kong reads.
    pub fn corrected_line(&self) -> String {
        format!("{} = {}", self.key, self.value)
    }

    /// The corrected line for display. It hides the value, which may be a secret, unless it is a
    /// list of plugins.
    pub fn masked_line(&self) -> String {
        if [PLUGINS, CUSTOM].contains(&self.key.as_str()) {
            self.corrected_line()
        } else {
            format!("{} = …", self.key)
        }
    }
}

/// A line with its continuations.
struct TextLine {
    numbers: Range<usize>,
    text: String,
}

impl KongConf {
    /// Settings at the top level without a `=` behind the key, or with a key in another spelling.
    pub fn ignored_settings(&self) -> Vec<IgnoredSetting> {
        let (lines, _) = grammar::lines(&self.text);
        let top_level: Vec<TextLine> = lines
            .iter()
            .map(|line| TextLine {
                numbers: line.numbers.clone(),
                text: String::from_utf8_lossy(&line.joined(&self.text)).into_owned(),
            })
            // The first `[section]` ends the top level.
            .take_while(|line| !line.text.starts_with('['))
            .collect();

        let mut settings = Vec::new();
        for (index, line) in top_level.iter().enumerate() {
            let Some(mut setting) = parse_intended_setting(line) else {
                continue;
            };
            // `plugins:` may be followed by a list in YAML.
            if setting.value.is_empty() {
                add_yaml_items(&mut setting, &top_level[index + 1..]);
            }
            if [PLUGINS, CUSTOM].contains(&setting.key.as_str()) {
                setting.value = names::intended_names(&setting.value).join(",");
            }
            settings.push(setting);
        }
        settings
    }
}

/// Takes the value from the `- item` lines that follow, as in YAML.
fn add_yaml_items(setting: &mut IgnoredSetting, following: &[TextLine]) {
    let mut items = Vec::new();
    for line in following {
        let Some(item) = line.text.trim().strip_prefix("- ") else {
            break;
        };
        items.push(item.trim().trim_matches(names::is_quote));
        setting.lines.extend(line.numbers.clone());
    }
    setting.value = items.join(",");
}

/// The setting that `line` is meant to be, if Kong ignores it.
fn parse_intended_setting(line: &TextLine) -> Option<IgnoredSetting> {
    let text = line.text.trim_ascii();
    let (word, after_word) = split_first_word(text);
    let normalized = word.replace('-', "_").to_ascii_lowercase();
    let key = normalized.trim_prefix("kong_");
    if !looks_like_key(key) {
        return None;
    }

    let rest = after_word.trim_start();
    let (reason, value) = if let Some(value) = rest.strip_prefix('=') {
        // Without a mistake in its key, this is a line that Kong reads.
        let mistake = find_key_mistake(text, word, key)?;
        (mistake, value)
    } else if let Some(value) = rest.strip_prefix(':') {
        ("it has a colon instead of `=`", value.trim_prefix('='))
    } else if after_word.starts_with(char::is_whitespace) && lacks_equals_sign(key, rest) {
        ("it has no `=`", rest)
    } else {
        return None;
    };

    let end = grammar::comment_start(value.as_bytes(), Comments::Unescaped).unwrap_or(value.len());
    Some(IgnoredSetting {
        lines: line.numbers.clone().collect(),
        key: key.to_owned(),
        value: value[..end].trim().to_owned(),
        reason,
    })
}

/// Splits a line after its first word, which may follow invisible characters and `export`.
fn split_first_word(line: &str) -> (&str, &str) {
    let visible = line.trim_start_matches(is_invisible);
    let assignment = visible.trim_prefix("export ").trim_start();
    let word_end = assignment.find(|c: char| !(c.is_ascii_alphanumeric() || "_-".contains(c)));
    assignment.split_at(word_end.unwrap_or(assignment.len()))
}

/// A rough test for characters such as a no-break space. It also matches symbols outside ASCII.
fn is_invisible(c: char) -> bool {
    !c.is_ascii() && !c.is_alphanumeric()
}

fn looks_like_key(word: &str) -> bool {
    ONE_WORD_KEYS.contains(&word) || (word.contains('_') && !word.starts_with('_'))
}

/// Why Kong does not recognize `word`, the first word of `line`, as `key`; `None` if it does.
fn find_key_mistake(line: &str, word: &str, key: &str) -> Option<&'static str> {
    // `key` is `word` in Kong's spelling, and only dropping `KONG_` makes it shorter.
    let has_kong_prefix = key.len() < word.len();
    if line.starts_with('\u{feff}') {
        Some("a byte order mark stands before the key; save the file as UTF-8 without one")
    } else if line.starts_with(is_invisible) {
        Some("an invisible character stands before the key")
    } else if word.starts_with(|c: char| c.is_ascii_uppercase())
        || has_kong_prefix
        || line.starts_with("export ")
    {
        Some("keys are written in lower case, without `KONG_` or `export`")
    } else {
        None
    }
}

/// Whether `KEY REST` is a setting without its `=`.
fn lacks_equals_sign(key: &str, rest: &str) -> bool {
    // Other single words, such as `database` or `role`, may just begin a sentence.
    let is_clearly_key = key.contains('_') || key == "plugins";
    is_clearly_key && !rest.is_empty() && !continues_key(rest)
}

/// Whether a key of several words continues here: Kong reads `lua package path = x` as
/// `lua_package_path = x`.
fn continues_key(rest: &str) -> bool {
    let is_only_words = |key: &str| {
        key.chars()
            .all(|c| c.is_ascii_alphanumeric() || " _-".contains(c))
    };
    rest.split_once('=')
        .is_some_and(|(key, _)| is_only_words(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_ignored(text: &str) -> Vec<IgnoredSetting> {
        KongConf::parse(text.as_bytes()).unwrap().ignored_settings()
    }

    #[test]
    fn ignored_settings_are_found_and_corrected() {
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
            let found = find_ignored(text);
            assert_eq!(found.len(), 1, "{text:?}: {found:?}");
            let found = &found[0];
            assert_eq!(found.lines, lines, "{text:?}");
            assert_eq!(found.key, key, "{text:?}");
            assert_eq!(found.value, value, "{text:?}");
        }
    }

    #[test]
    fn valid_settings_and_other_text_are_not_reported() {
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
            assert_eq!(find_ignored(text), [], "{text:?}");
        }
    }
}
