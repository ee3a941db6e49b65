//! Adds names to a comma-separated list such as `plugins`, and removes names from it.
//!
//! The rest of the line keeps its notation: new names go to the end, and a removed name takes one
//! separator along. Positions are in the *joined* line, in which continued lines are one.
//!
//! `plugins` has rules of its own: its default is `bundled`, it knows the keyword `off`, and it
//! must not become empty. Other lists, such as the older `custom_plugins`, are empty by default.

use std::collections::BTreeSet;
use std::ops::Range;

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::grammar::{self, Entry};
use super::style::{Lists, PLUGINS};
use super::{ConfChange, KongConf, unmanaged};

/// A name with its place in the joined line.
struct Token {
    name: String,
    span: Range<usize>,
    /// Place of the comma after it, or the end of the value.
    end: usize,
}

/// Splits the value of `entry` at its commas.
fn tokenize(conf: &KongConf, entry: &Entry) -> Vec<Token> {
    let joined = entry.line.joined(&conf.text);
    let mut tokens = Vec::new();
    let mut start = entry.raw.start;
    loop {
        let rest = &joined[start..entry.raw.end];
        let end = rest
            .iter()
            .position(|b| *b == b',')
            .map_or(entry.raw.end, |i| start + i);
        let text = grammar::trim(&joined[start..end]);
        let span = start + text.start..start + text.end;
        let name = String::from_utf8_lossy(&grammar::unescape(&joined[span.clone()])).into_owned();
        tokens.push(Token { name, span, end });
        if end == entry.raw.end {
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

impl KongConf {
    /// Names of the plugins as Kong reads them, in order. `bundled` is among them if the file lists
    /// it, or if Kong always adds the plugins that come with it. Empty when the list is empty or
    /// switched `off`.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE` when the text does not say what the list is (a vault reference, a number).
    pub fn plugins(&self) -> Result<Vec<String>, Failure> {
        let mut names: Vec<String> = match self.style.lists {
            // A Kong that knows only `custom_plugins` always loads its bundled plugins.
            Lists::Custom => vec!["bundled".into()],
            Lists::Plugins | Lists::PluginsAndCustom => Vec::new(),
        };
        for key in self.style.lists.all_keys() {
            names.extend(names_in(self, key)?);
        }
        Ok(names)
    }
}

/// The names that must be listed after the edit.
pub(super) fn expected_plugins(
    conf: &KongConf,
    change: &ConfChange,
) -> Result<BTreeSet<String>, Failure> {
    if change.add.is_empty() && change.remove.is_empty() {
        // An edit of other settings must work even if the list cannot be read.
        return Ok(conf.plugins().unwrap_or_default().into_iter().collect());
    }
    let mut names: BTreeSet<String> = conf.plugins()?.into_iter().collect();
    names.retain(|name| !change.remove.contains(name));
    names.extend(change.add.iter().cloned());
    Ok(names)
}

/// Removes names from every key that lists plugins, and adds names to the one that is not
/// deprecated.
pub(super) fn edit(conf: &KongConf, change: &ConfChange) -> Result<KongConf, Failure> {
    let listed: BTreeSet<String> = conf.plugins().unwrap_or_default().into_iter().collect();
    let add: BTreeSet<&str> = change
        .add
        .iter()
        .map(String::as_str)
        .filter(|name| !listed.contains(*name))
        .collect();

    ensure_no_changed_name_is_misread(conf, change)?;

    let mut edited = conf.clone();
    for key in conf.style.lists.all_keys() {
        let takes_new_names = *key == conf.style.lists.key_for_new_names();
        let add = if takes_new_names {
            &add
        } else {
            &BTreeSet::new()
        };
        edited = edited.reparse(edit_list(&edited, key, add, &change.remove)?)?;
    }
    Ok(edited)
}

/// Refuses a change about a name that Kong misreads, such as one in quotation marks.
///
/// [`edit_list`] only refuses to rewrite a misread line. That is not enough: asked to remove `a`
/// from the list `"a"`, it would find no such name and succeed without an edit.
fn ensure_no_changed_name_is_misread(conf: &KongConf, change: &ConfChange) -> Result<(), Failure> {
    let is_in_change = |name: &String| change.add.contains(name) || change.remove.contains(name);
    for key in conf.style.lists.all_keys() {
        if let Some(list) = conf.find_misreading(key)
            && list.names.iter().any(is_in_change)
        {
            return Err(list.error());
        }
    }
    Ok(())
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

    let tokens = tokenize(conf, entry);

    let kept_indexes: Vec<usize> = (0..tokens.len())
        .filter(|i| !remove.contains(&tokens[*i].name))
        .collect();
    if add.is_empty() && kept_indexes.len() == tokens.len() {
        return Ok(conf.text.clone());
    }
    ensure_editable(conf, key, &tokens, &kept_indexes, add)?;

    // kctl marks the lines that it adds, and deletes them once they are no longer needed.
    if add.is_empty() && keeps_only_default(key, &tokens, &kept_indexes) && conf.is_marked(entry) {
        return Ok(conf.without_line(entry));
    }
    Ok(rewrite_value(conf, key, entry, &tokens, &kept_indexes, add))
}

fn join_names(names: &BTreeSet<&str>) -> String {
    names.iter().copied().collect::<Vec<_>>().join(",")
}

/// Refuses an edit that breaks a rule of `plugins`, and any edit of a line that Kong misreads.
fn ensure_editable(
    conf: &KongConf,
    key: &'static str,
    tokens: &[Token],
    kept_indexes: &[usize],
    add: &BTreeSet<&str>,
) -> Result<(), Failure> {
    if key == PLUGINS {
        check_plugins_edit(tokens, kept_indexes, add)?;
    }
    if let Some(list) = conf.find_misreading(key) {
        return Err(list.error());
    }
    Ok(())
}

/// Whether no name stays beyond those that Kong assumes without the line.
fn keeps_only_default(key: &str, tokens: &[Token], kept_indexes: &[usize]) -> bool {
    if key == PLUGINS {
        kept_indexes.iter().all(|i| tokens[*i].name == "bundled")
    } else {
        kept_indexes.is_empty()
    }
}

/// The text of the file, with the removed names cut out of `entry` and those of `add` appended.
fn rewrite_value(
    conf: &KongConf,
    key: &str,
    entry: &Entry,
    tokens: &[Token],
    kept_indexes: &[usize],
    add: &BTreeSet<&str>,
) -> Vec<u8> {
    let cuts = if kept_indexes.is_empty() && key != PLUGINS {
        // No name stays, so delete everything after the `=`, including the blanks.
        vec![after_equals_sign(conf, entry)]
    } else {
        ranges_of_removed(tokens, kept_indexes)
    };
    let mut splices = conf.deletions(entry, cuts);

    if !add.is_empty() {
        let added = join_names(add);
        let separator = separator_before_new_names(key, tokens, kept_indexes);
        // Map the value's last byte (`raw` is its range) from the joined line to the file.
        let after_last_byte = entry.line.file_position(entry.raw.end - 1) + 1;
        splices.push((
            after_last_byte..after_last_byte,
            format!("{separator}{added}").into_bytes(),
        ));
    }
    conf.spliced(splices)
}

/// The text between the remaining value and the names that are appended to it.
fn separator_before_new_names(key: &str, tokens: &[Token], kept_indexes: &[usize]) -> &'static str {
    if key != PLUGINS && (kept_indexes.is_empty() || is_blank(tokens)) {
        // Any empty list other than `plugins` ends right after its `=`.
        " "
    } else if kept_indexes.is_empty() {
        // An emptied `plugins` line has kept the blanks after its `=`.
        ""
    } else {
        ","
    }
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

/// The range from the `=` to the end of the value, without the `=` itself.
fn after_equals_sign(conf: &KongConf, entry: &Entry) -> Range<usize> {
    let joined = entry.line.joined(&conf.text);
    let equals = joined.iter().position(|byte| *byte == b'=');
    equals.unwrap_or(entry.raw.start) + 1..entry.raw.end
}

/// The range of each token whose index is not in `kept_indexes`. It includes the separator before
/// the name, or the one after it if no earlier name stays.
fn ranges_of_removed(tokens: &[Token], kept_indexes: &[usize]) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    for (i, token) in tokens.iter().enumerate() {
        if kept_indexes.contains(&i) {
            continue;
        }
        if kept_indexes.iter().any(|earlier| *earlier < i) {
            ranges.push(tokens[i - 1].span.end..token.span.end);
        } else {
            let end = tokens.get(i + 1).map_or(token.end, |next| next.span.start);
            ranges.push(token.span.start..end);
        }
    }
    ranges
}

/// Returns an error if the edit would change the meaning of `plugins` beyond the requested names.
fn check_plugins_edit(
    tokens: &[Token],
    kept_indexes: &[usize],
    add: &BTreeSet<&str>,
) -> Result<(), Failure> {
    let begins_with_off = tokens.first().is_some_and(|token| token.name == "off");
    if !add.is_empty() && begins_with_off {
        let message = "`plugins` begins with `off`, so Kong loads no plugins; \
            remove `off` first if you want to add some";
        return Err(Failure::new(Code::PLUGINS_OFF, message));
    }
    if !add.is_empty() && is_blank(tokens) {
        let message =
            "`plugins` is empty; write `bundled`, or delete the line, before you add plugins to it";
        return Err(Failure::new(Code::PLUGINS_EMPTY, message));
    }

    let would_begin_with_off = kept_indexes
        .first()
        .is_some_and(|i| tokens[*i].name == "off");
    if would_begin_with_off && !begins_with_off {
        let message = "without the name before it, `off` would switch all plugins off; \
            remove `off` from `plugins` first";
        return Err(Failure::new(Code::PLUGINS_OFF, message));
    }
    if kept_indexes.is_empty() && add.is_empty() {
        return Err(would_be_empty());
    }
    Ok(())
}

fn would_be_empty() -> Failure {
    let message = "`plugins` would be empty, and Kong would load its bundled plugins; \
        write the plugins that it should load, or `off`";
    Failure::new(Code::PLUGINS_WOULD_BE_EMPTY, message)
}
