//! Reads kong.conf line by line as a person would, so that the checks can compare that with what
//! Kong reads. For example, Kong cuts a value at any `#`, while a person sees no comment in
//! `summer#26`.

use kctl_conf_editor::kong_conf::intended_names;

/// A `key = value` or `[section]` line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingLine {
    /// From 1.
    pub number: usize,
    /// The section that contains the line. Kong ignores such lines.
    pub section: Option<String>,
    /// Empty for a section's own line.
    pub key: String,
    /// Cut at the first unescaped `#`, as Kong does. See also [`Self::intended_value`].
    pub value: String,
    /// Whether a `#` ends the value.
    pub has_comment: bool,
    /// The value with its `#` escaped, if Kong would take a `#` inside it for the start of a
    /// comment.
    pub escaped_value: Option<String>,
}

impl SettingLine {
    pub fn is_section_header(&self) -> bool {
        self.section.is_some() && self.key.is_empty()
    }

    pub fn is_setting_in_section(&self) -> bool {
        self.section.is_some() && !self.key.is_empty()
    }

    /// The value as a list of names, however the user has separated or quoted them.
    pub fn names(&self) -> Vec<String> {
        intended_names(&self.value)
    }

    /// The whole value, if it has a `#` that is not meant as a comment.
    pub fn intended_value(&self) -> Option<String> {
        Some(
            without_comment(self.escaped_value.as_ref()?)
                .trim()
                .replace("\\#", "#"),
        )
    }
}

/// Lists the settings and section headers. Of a setting that continues after a `\`, only the first
/// line is read.
pub fn scan(text: &[u8]) -> Vec<SettingLine> {
    let text = String::from_utf8_lossy(text);
    let mut lines = Vec::new();
    let mut section = None;
    let mut ends_with_backslash = false;

    for (index, raw) in text.lines().enumerate() {
        let line = raw.trim();
        let is_continuation = ends_with_backslash;
        ends_with_backslash = line.ends_with('\\');
        if is_continuation || line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }

        let number = index + 1;
        if let Some(name) = line.strip_prefix('[') {
            section = Some(name.split(']').next().unwrap_or(name).to_owned());
            lines.push(SettingLine {
                number,
                section: section.clone(),
                ..SettingLine::default()
            });
        } else if let Some((key, value)) = line.split_once('=') {
            // As in Kong, `lua-package-path` is the same key as `lua_package_path`.
            let key: String = key
                .trim()
                .chars()
                .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
                .collect();
            let escaped_value = escape_hashes(&key, value.trim());
            let has_comment = unescaped_hashes(value).next().is_some();
            let value = without_comment(value).trim().to_owned();
            lines.push(SettingLine {
                number,
                section: section.clone(),
                key,
                value,
                has_comment,
                escaped_value,
            });
        }
    }
    lines
}

fn without_comment(value: &str) -> &str {
    unescaped_hashes(value)
        .next()
        .map_or(value, |at| &value[..at])
}

/// Positions of each `#` without a backslash before it.
fn unescaped_hashes(value: &str) -> impl Iterator<Item = usize> {
    value
        .match_indices('#')
        .map(|(at, _)| at)
        .filter(|at| !value[..*at].ends_with('\\'))
}

/// Whether the value of a key must not be shown.
pub fn is_secret(key: &str) -> bool {
    let has_secret_name = ["password", "secret", "token", "passphrase"]
        .iter()
        .any(|word| key.contains(word));
    // nginx's `server_tokens` only decides whether responses show its version.
    let only_sounds_secret = key.ends_with("server_tokens");
    // The URL of a proxy may contain a password.
    (has_secret_name && !only_sounds_secret) || key == "proxy_server"
}

/// Puts a backslash before each `#` that the value's writer did not mean as the start of a comment.
/// So `summer#26 # a note` becomes `summer\#26 # a note`. `None` if there is no such `#`.
fn escape_hashes(key: &str, value: &str) -> Option<String> {
    let (intended, comment) = split_quoted(value).unwrap_or_else(|| split_unquoted(key, value));
    let needs_escape = unescaped_hashes(intended).next().is_some();
    // Unescape first, so that an existing `\#` gets no second backslash.
    needs_escape.then(|| intended.replace("\\#", "#").replace('#', "\\#") + comment)
}

/// The text inside quotation marks, and the comment after them.
fn split_quoted(value: &str) -> Option<(&str, &str)> {
    let (inner, rest) = ['"', '\'']
        .iter()
        .find_map(|quote| value.strip_prefix(*quote)?.split_once(*quote))?;
    (rest.is_empty() || rest.trim_start().starts_with('#')).then_some((inner, rest))
}

/// The text that a person reads as the value, and the comment after it.
fn split_unquoted<'a>(key: &str, value: &'a str) -> (&'a str, &'a str) {
    let comment_start =
        unescaped_hashes(value).find(|at| starts_comment(key, &value[..*at], &value[at + 1..]));
    value.split_at(comment_start.unwrap_or(value.len()))
}

/// Whether a person reads the `#` between `before` and `after` as the start of a comment.
fn starts_comment(key: &str, before: &str, after: &str) -> bool {
    let space_before = before.ends_with(char::is_whitespace);
    let space_after = after.starts_with(char::is_whitespace);
    if !is_secret(key) {
        return before.is_empty() || space_before || space_after;
    }
    // A secret may contain spaces and `#`, so only two forms count as a comment.
    // `pg_password = # a comment`
    let replaces_value = before.is_empty() && space_after;
    // `pg_password = secret # a comment`
    let follows_value = space_before && after.contains(char::is_whitespace);
    replaces_value || follows_value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_inside_a_value_is_escaped() {
        let read = |line: &str| scan(line.as_bytes()).remove(0).escaped_value;
        for (line, escaped_value) in [
            ("pg_password = summer#26", Some("summer\\#26")),
            ("pg_password = summer#", Some("summer\\#")),
            ("pg_password = #summer", Some("\\#summer")),
            (
                "pg_password = a#b#c # of the database",
                Some("a\\#b\\#c # of the database"),
            ),
            ("pg_password = \"summer#26\"", Some("summer\\#26")),
            ("pg_password = summer# 26", Some("summer\\# 26")),
            ("pg_password = summer #26", Some("summer \\#26")),
            (
                "pg_password = summer# # of the database",
                Some("summer\\# # of the database"),
            ),
            (
                "pg_password = #summer # of the database",
                Some("\\#summer # of the database"),
            ),
            (
                "pg_password = 'a # b' # of the database",
                Some("a \\# b # of the database"),
            ),
            ("pg_password = a\\#b##", Some("a\\#b\\#\\#")),
            ("nginx_http_server_tokens = off #quiet", None),
            ("pg_user = kong#1", Some("kong\\#1")),
            ("pg_password = summer\\#26", None),
            ("pg_password = summer # of the database", None),
            ("pg_password = # of the database", None),
            ("log_level = notice# or debug", None),
            ("log_level = #notice", None),
        ] {
            assert_eq!(read(line).as_deref(), escaped_value, "{line}");
        }
    }

    #[test]
    fn keys_sections_and_comments_are_distinguished() {
        let text = b"# c\nplugins = bundled, foo # two\n\
            lua-package-path=a\\\n  b = c\n[x]\nplugins = \"bar\"\n";
        let lines: Vec<_> = scan(text)
            .into_iter()
            .map(|line| {
                (
                    line.number,
                    line.section.unwrap_or_default(),
                    line.key.clone(),
                    line.value,
                )
            })
            .collect();
        let expected = [
            (2, "", "plugins", "bundled, foo"),
            (3, "", "lua_package_path", "a\\"),
            (5, "x", "", ""),
            (6, "x", "plugins", "\"bar\""),
        ];
        let expected = expected.map(|(number, section, key, value)| {
            (number, section.to_owned(), key.to_owned(), value.to_owned())
        });
        assert_eq!(lines, expected);
        assert_eq!(scan(text)[3].names(), ["bar"]);
    }
}
