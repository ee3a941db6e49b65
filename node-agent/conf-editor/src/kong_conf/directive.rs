//! Adds names to the directives that list plugins and removes names from them, and keeps the notation of the text.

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
    at: Range<usize>,
    /// Place of the comma after it, or the end of the value.
    end: usize,
}

fn tokens(conf: &KongConf, entry: &Entry) -> Vec<Token> {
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
        let at = start + text.start..start + text.end;
        let name = String::from_utf8_lossy(&grammar::unescape(&joined[at.clone()])).into_owned();
        tokens.push(Token { name, at, end });
        if end == entry.raw.end {
            return tokens;
        }
        start = end + 1;
    }
}

/// In `plugins`, `off` as the first name switches everything off, elsewhere it means nothing.
fn effective(key: &str, tokens: &[Token]) -> Vec<String> {
    let switched = key == PLUGINS;
    match tokens {
        [] => Vec::new(),
        [only] if only.name.is_empty() => Vec::new(),
        [first, ..] if switched && first.name == "off" => Vec::new(),
        all => all
            .iter()
            .filter(|t| !(switched && t.name == "off"))
            .map(|t| t.name.clone())
            .collect(),
    }
}

pub(super) fn names_in(conf: &KongConf, key: &str) -> Result<Vec<String>, Failure> {
    if !conf.is_managed(key) {
        return Err(unmanaged(key));
    }
    Ok(match conf.entry(key) {
        Some(entry) => effective(key, &tokens(conf, entry)),
        None if key == PLUGINS => vec!["bundled".into()],
        None => Vec::new(),
    })
}

impl KongConf {
    /// Names of the plugins as Kong reads them, in order. `bundled` is among them if the file lists it, or if Kong
    /// always adds the plugins that come with it. Empty when the list is empty or switched `off`.
    ///
    /// # Errors
    /// `UNMANAGED_VALUE` when the text does not say what the list is (a vault reference, a number).
    pub fn plugins(&self) -> Result<Vec<String>, Failure> {
        let mut names: Vec<String> = match self.style.lists {
            Lists::Custom => vec!["bundled".into()],
            Lists::Plugins | Lists::PluginsAndCustom => Vec::new(),
        };
        for key in self.style.lists.keys() {
            names.extend(names_in(self, key)?);
        }
        Ok(names)
    }
}

/// The names that must be listed after the edit.
pub(super) fn expected(conf: &KongConf, change: &ConfChange) -> Result<BTreeSet<String>, Failure> {
    if change.add.is_empty() && change.remove.is_empty() {
        return Ok(conf.plugins().unwrap_or_default().into_iter().collect());
    }
    let mut set: BTreeSet<String> = conf.plugins()?.into_iter().collect();
    set.retain(|name| !change.remove.contains(name));
    set.extend(change.add.iter().cloned());
    Ok(set)
}

/// Removes names from every key that lists plugins, and adds names to the one that is not deprecated.
pub(super) fn edit(conf: &KongConf, change: &ConfChange) -> Result<KongConf, Failure> {
    let listed: BTreeSet<String> = conf.plugins().unwrap_or_default().into_iter().collect();
    let add: BTreeSet<&str> = change
        .add
        .iter()
        .map(String::as_str)
        .filter(|name| !listed.contains(*name))
        .collect();
    // A name in quotation marks also counts as listed when it is added or removed.
    let asked = |name: &String| change.add.contains(name) || change.remove.contains(name);
    let mut misread = conf
        .style
        .lists
        .keys()
        .iter()
        .filter_map(|key| conf.misread(key));
    if let Some(list) = misread.find(|list| list.names.iter().any(asked)) {
        return Err(list.error());
    }
    let mut edited = conf.clone();
    for key in conf.style.lists.keys() {
        let add = if *key == conf.style.lists.key() {
            &add
        } else {
            &BTreeSet::new()
        };
        edited = edited.again(edit_key(&edited, key, add, &change.remove)?)?;
    }
    Ok(edited)
}

pub(super) fn edit_key(
    conf: &KongConf,
    key: &'static str,
    add: &BTreeSet<&str>,
    remove: &BTreeSet<String>,
) -> Result<Vec<u8>, Failure> {
    let added = add.iter().copied().collect::<Vec<_>>().join(",");
    let Some(entry) = conf.entry(key) else {
        let bundled = key == PLUGINS && !remove.contains("bundled");
        return match (add.is_empty(), bundled) {
            // Without the line Kong loads its own plugins.
            (true, false) if key == PLUGINS => Err(would_be_empty()),
            (true, _) => Ok(conf.text.clone()),
            (false, true) => Ok(conf.with_line(key, format!("bundled,{added}").as_bytes())),
            (false, false) => Ok(conf.with_line(key, added.as_bytes())),
        };
    };
    let tokens = tokens(conf, entry);
    let kept: Vec<usize> = (0..tokens.len())
        .filter(|i| !remove.contains(&tokens[*i].name))
        .collect();
    if add.is_empty() && kept.len() == tokens.len() {
        return Ok(conf.text.clone());
    }
    refuse(key, &tokens, &kept, !add.is_empty())?;
    if let Some(list) = conf.misread(key) {
        return Err(list.error());
    }

    let nothing_own = kept
        .iter()
        .all(|i| key == PLUGINS && tokens[*i].name == "bundled");
    if add.is_empty() && nothing_own && conf.is_marked(entry) {
        return Ok(conf.without_line(entry));
    }
    let mut splices = Vec::new();
    let mut cut = |range: Range<usize>| {
        splices.extend(
            entry
                .line
                .ranges(&conf.text, range)
                .into_iter()
                .map(|place| (place, Vec::new())),
        );
    };
    if kept.is_empty() && key != PLUGINS {
        // Also cut the blanks before the list. The first new name brings its own.
        let joined = entry.line.joined(&conf.text);
        let equals = joined
            .iter()
            .position(|b| *b == b'=')
            .unwrap_or(entry.raw.start);
        cut(equals + 1..entry.raw.end);
    } else {
        for i in (0..tokens.len()).filter(|i| !kept.contains(i)) {
            // Also cut the separator before the name, or the one after it if no name before it stays.
            cut(if kept.iter().any(|k| *k < i) {
                tokens[i - 1].at.end..tokens[i].at.end
            } else {
                tokens[i].at.start
                    ..tokens
                        .get(i + 1)
                        .map_or(tokens[i].end, |next| next.at.start)
            });
        }
    }
    if !add.is_empty() {
        let at = entry.line.place(entry.raw.end - 1) + 1;
        let empty = kept.is_empty() || (tokens.len() == 1 && tokens[0].name.is_empty());
        let before = if empty && key != PLUGINS {
            " "
        } else if kept.is_empty() {
            ""
        } else {
            ","
        };
        splices.push((at..at, format!("{before}{added}").into_bytes()));
    }
    Ok(conf.spliced(splices))
}

/// Returns an error when the edit would change the meaning of the line beyond the requested names.
fn refuse(key: &str, tokens: &[Token], kept: &[usize], adding: bool) -> Result<(), Failure> {
    let first_kept = kept.first().map(|i| tokens[*i].name.as_str());
    if key == PLUGINS {
        if effective(key, tokens).is_empty() && adding {
            return Err(match tokens.first() {
                Some(token) if token.name == "off" => Failure::new(
                    Code::PLUGINS_OFF,
                    "`plugins` begins with `off`, so Kong loads no plugins; remove `off` first if you want to add some",
                ),
                _ => Failure::new(
                    Code::PLUGINS_EMPTY,
                    "`plugins` is empty; write `bundled`, or delete the line, before you add plugins to it",
                ),
            });
        }
        if first_kept == Some("off") && tokens[0].name != "off" {
            let message = "without the name before it, `off` would switch all plugins off; remove `off` from `plugins` first";
            return Err(Failure::new(Code::PLUGINS_OFF, message));
        }
        if kept.is_empty() && !adding {
            return Err(would_be_empty());
        }
    }
    Ok(())
}

fn would_be_empty() -> Failure {
    let message = "`plugins` would be empty, and Kong would load its bundled plugins; write the plugins that it should load, or `off`";
    Failure::new(Code::PLUGINS_WOULD_BE_EMPTY, message)
}
