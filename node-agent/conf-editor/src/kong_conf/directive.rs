//! Adds names to a comma-separated list such as `plugins`, and removes names from it.
//!
//! The rest of the line keeps its notation: new names go to the end, and a removed name takes one
//! separator along. Positions are in the *joined* line, in which continued lines are one.
//!
//! `plugins` has rules of its own: its default is `bundled`, it knows the keyword `off`, and it
//! must not become empty. Other lists, such as the older `custom_plugins`, are empty by default.

use std::collections::BTreeSet;
use std::ops::Range;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::grammar::{self, Entry};
use super::style::PLUGINS;
use super::{KongConf, unmanaged};

/// A name with its place in the joined line.
struct Token {
    name: String,
    span: Range<usize>,
    /// Place of the comma after it, or the end of the value.
    separator_at: usize,
}

/// Splits the value of `entry` at its commas.
fn tokenize(conf: &KongConf, entry: &Entry) -> Vec<Token> {
    let joined = entry.line.joined(&conf.text);
    let mut tokens = Vec::new();
    let mut start = entry.value_range.start;
    loop {
        let rest = &joined[start..entry.value_range.end];
        let end = rest
            .iter()
            .position(|b| *b == b',')
            .map_or(entry.value_range.end, |i| start + i);
        let text = grammar::trim(&joined[start..end]);
        let span = start + text.start..start + text.end;
        let name = String::from_utf8_lossy(&grammar::unescape(&joined[span.clone()])).into_owned();
        tokens.push(Token {
            name,
            span,
            separator_at: end,
        });
        if end == entry.value_range.end {
            return tokens;
        }
        start = end + 1;
    }
}

/// The names that Kong takes from a list. In `plugins`, `off` as the first name switches everything
/// off, and means nothing in another position.
fn effective_names(key: &str, tokens: &[Token]) -> Vec<String> {
    let is_off = |token: &Token| key == PLUGINS && token.name == "off";
    if is_blank(tokens) || tokens.first().is_some_and(is_off) {
        return Vec::new();
    }
    tokens
        .iter()
        .filter(|token| !is_off(token))
        .map(|token| token.name.clone())
        .collect()
}

/// A value without text still has one token.
fn is_blank(tokens: &[Token]) -> bool {
    matches!(tokens, [only] if only.name.is_empty())
}

/// The names that Kong takes from the list `key`, or from its default if the file has no such line.
pub(super) fn names_in(conf: &KongConf, key: &str) -> Result<Vec<String>, Failure> {
    if !conf.is_plain_text(key) {
        return Err(unmanaged(key));
    }
    Ok(match conf.entry(key) {
        Some(entry) => effective_names(key, &tokenize(conf, entry)),
        None if key == PLUGINS => vec!["bundled".into()],
        None => Vec::new(),
    })
}

/// The text of the file after an edit of the list `key`.
pub(super) fn edit_list(
    conf: &KongConf,
    key: &'static str,
    add: &BTreeSet<&str>,
    remove: &BTreeSet<String>,
) -> Result<Vec<u8>, Failure> {
    let Some(entry) = conf.entry(key) else {
        return add_missing_line(conf, key, &join_names(add), remove);
    };

    let edit = LineEdit {
        conf,
        key,
        entry,
        tokens: tokenize(conf, entry),
        add,
        remove,
    };
    if edit.changes_nothing() {
        return Ok(conf.text.clone());
    }
    if key == PLUGINS {
        edit.check_rules_of_plugins()?;
    }
    // Do not rewrite a list that Kong misreads, such as one in quotation marks.
    if let Some(list) = conf.find_misreading(key) {
        return Err(list.error());
    }

    // kctl marks the lines that it adds with a comment, and deletes them once they are no longer
    // needed.
    if edit.leaves_only_default() && conf.is_marked(entry) {
        return Ok(conf.without_lines([entry]));
    }
    Ok(edit.apply())
}

fn join_names(names: &BTreeSet<&str>) -> String {
    names.iter().copied().collect::<Vec<_>>().join(",")
}

/// Edits a file that has no line for `key`. `added` has the new names, joined by commas.
fn add_missing_line(
    conf: &KongConf,
    key: &str,
    added: &str,
    remove: &BTreeSet<String>,
) -> Result<Vec<u8>, Failure> {
    // Without a line, `plugins` is `bundled`.
    let keeps_bundled = key == PLUGINS && !remove.contains("bundled");
    if added.is_empty() {
        if key == PLUGINS && !keeps_bundled {
            return Err(would_be_empty());
        }
        return Ok(conf.text.clone());
    }

    let value = if keeps_bundled {
        format!("bundled,{added}")
    } else {
        added.to_owned()
    };
    Ok(conf.with_line(key, value.as_bytes()))
}

/// An edit of a list that already has a line, `entry`.
struct LineEdit<'a> {
    conf: &'a KongConf,
    key: &'static str,
    entry: &'a Entry,
    /// The names in the line before the edit.
    tokens: Vec<Token>,
    add: &'a BTreeSet<&'a str>,
    remove: &'a BTreeSet<String>,
}

impl LineEdit<'_> {
    fn kept_names(&self) -> impl Iterator<Item = &str> {
        let names = self.tokens.iter().map(|token| token.name.as_str());
        names.filter(move |name| !self.remove.contains(*name))
    }

    fn keeps_no_name(&self) -> bool {
        self.kept_names().next().is_none()
    }

    fn changes_nothing(&self) -> bool {
        self.add.is_empty() && self.kept_names().count() == self.tokens.len()
    }

    /// Fails if the edit would change the meaning of `plugins` beyond the requested names.
    fn check_rules_of_plugins(&self) -> Result<(), Failure> {
        let begins_with_off = self.tokens.first().is_some_and(|token| token.name == "off");
        if !self.add.is_empty() && begins_with_off {
            let message = "`plugins` begins with `off`, so Kong loads no plugins; \
                remove `off` first if you want to add some";
            return Err(Failure::new(Code::PLUGINS_OFF, message));
        }
        if !self.add.is_empty() && is_blank(&self.tokens) {
            let message = "`plugins` is empty; write `bundled`, or delete the line, \
                before you add plugins to it";
            return Err(Failure::new(Code::PLUGINS_EMPTY, message));
        }

        let would_begin_with_off = self.kept_names().next() == Some("off");
        if would_begin_with_off && !begins_with_off {
            let message = "without the name before it, `off` would switch all plugins off; \
                remove `off` from `plugins` first";
            return Err(Failure::new(Code::PLUGINS_OFF, message));
        }
        if self.keeps_no_name() && self.add.is_empty() {
            return Err(would_be_empty());
        }
        Ok(())
    }

    /// Whether the edited list has no name beyond those that Kong assumes without the line.
    fn leaves_only_default(&self) -> bool {
        if !self.add.is_empty() {
            return false;
        }
        match self.key {
            PLUGINS => self.kept_names().all(|name| name == "bundled"),
            _ => self.keeps_no_name(),
        }
    }

    /// The text of the file, with the removed names cut out and the new ones appended.
    fn apply(&self) -> Vec<u8> {
        let cuts = if self.keeps_no_name() && self.key != PLUGINS {
            // This list may stay empty, so leave `custom_plugins =` without a trailing blank.
            vec![self.range_after_equals_sign()]
        } else {
            self.ranges_of_removed_names()
        };
        let mut splices = self.conf.deletions(self.entry, cuts);

        if !self.add.is_empty() {
            let appended = format!(
                "{}{}",
                self.separator_before_new_names(),
                join_names(self.add)
            );
            // Map the value's last byte, because the position after it may be in the next line of
            // the file.
            let last_byte_in_line = self.entry.value_range.end - 1;
            let end_in_file = self.entry.line.file_position(last_byte_in_line) + 1;
            splices.push((end_in_file..end_in_file, appended.into_bytes()));
        }
        self.conf.spliced(splices)
    }

    /// The range from the `=` to the end of the value, without the `=` itself.
    fn range_after_equals_sign(&self) -> Range<usize> {
        let joined = self.entry.line.joined(&self.conf.text);
        let equals = joined.iter().position(|byte| *byte == b'=');
        equals.unwrap_or(self.entry.value_range.start) + 1..self.entry.value_range.end
    }

    /// The range of each removed name, with one separator. In `a, b`, removing `b` cuts `, b`, and
    /// removing `a` cuts `a, `.
    fn ranges_of_removed_names(&self) -> Vec<Range<usize>> {
        let mut ranges = Vec::new();
        let mut keeps_earlier_name = false;
        for (i, token) in self.tokens.iter().enumerate() {
            if !self.remove.contains(&token.name) {
                keeps_earlier_name = true;
            } else if keeps_earlier_name {
                let previous = &self.tokens[i - 1];
                ranges.push(previous.span.end..token.span.end);
            } else {
                let next = self.tokens.get(i + 1);
                let end = next.map_or(token.separator_at, |next| next.span.start);
                ranges.push(token.span.start..end);
            }
        }
        ranges
    }

    /// The text between what the cuts leave of the line and the names that are appended to it.
    fn separator_before_new_names(&self) -> &'static str {
        match self.key {
            // `plugins = ` is left, with its blank.
            PLUGINS if self.keeps_no_name() => "",
            PLUGINS => ",",
            // `custom_plugins =` is left, without a blank.
            _ if self.keeps_no_name() || is_blank(&self.tokens) => " ",
            _ => ",",
        }
    }
}

fn would_be_empty() -> Failure {
    let message = "`plugins` would be empty, and Kong would load its bundled plugins; \
        write the plugins that it should load, or `off`";
    Failure::new(Code::PLUGINS_WOULD_BE_EMPTY, message)
}
