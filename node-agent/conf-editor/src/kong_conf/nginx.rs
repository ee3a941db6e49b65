//! Writes the nginx settings that plugins need, in lines of our own below the user's.
//!
//! Only the last line of a key counts. So our line stands below the user's, repeats its value and adds to it. The
//! user's line never changes, and ours can be deleted as a whole. A mark identifies each line of ours.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::nginx::{NginxSetting, contradiction, settings_of};
use kctl_shared::spec::Failure;

use super::grammar::{self, Entry};
use super::{KongConf, has_reference, unmanaged};

impl KongConf {
    /// The settings of all lines. If the user has edited their line, the line of ours below it still repeats the old value
    /// and hides the edit. Then only the user's line counts here, so that ours is written again.
    pub fn nginx(&self) -> BTreeSet<NginxSetting> {
        let counts = |key: &str| {
            let last = self.entry(key)?;
            let users = users(self, key).filter(|_| is_own(self, last));
            Some(
                users
                    .filter(|users| !text(last).starts_with(&format!("{};", text(users))))
                    .unwrap_or(last),
            )
        };
        keys(self)
            .into_iter()
            .filter_map(counts)
            .flat_map(of)
            .collect()
    }

    /// The nginx settings of the user's lines.
    pub fn users_nginx(&self) -> BTreeSet<NginxSetting> {
        keys(self)
            .into_iter()
            .filter_map(|key| users(self, key))
            .flat_map(of)
            .collect()
    }

    /// Keys that kctl's own lines for nginx set.
    pub fn own_nginx_keys(&self) -> BTreeSet<String> {
        let ours = self.parsed.entries.iter().filter(|e| is_own(self, e));
        ours.map(|e| e.key.clone()).collect()
    }
}

pub(super) fn is_own(conf: &KongConf, entry: &Entry) -> bool {
    !settings_of(&entry.key, "x").is_empty() && conf.is_marked(entry)
}

/// The user's line that would be in effect without ours.
fn users<'a>(conf: &'a KongConf, key: &str) -> Option<&'a Entry> {
    conf.parsed
        .entries
        .iter()
        .rev()
        .find(|e| e.key == key && !is_own(conf, e))
}

fn text(entry: &Entry) -> String {
    String::from_utf8_lossy(&entry.value)
        .trim()
        .trim_end_matches([';', ' ', '\t'])
        .to_owned()
}

fn of(entry: &Entry) -> BTreeSet<NginxSetting> {
    settings_of(&entry.key, &String::from_utf8_lossy(&entry.value))
}

fn keys(conf: &KongConf) -> BTreeSet<&str> {
    conf.parsed.entries.iter().map(|e| e.key.as_str()).collect()
}

/// The file with lines of ours that set exactly `wanted`, except for settings that the user's lines already have.
///
/// # Errors
/// `NGINX_CONFLICT`, `UNMANAGED_VALUE`.
pub(super) fn edit(conf: &KongConf, wanted: &BTreeSet<NginxSetting>) -> Result<KongConf, Failure> {
    let theirs = conf.users_nginx();
    let clash = wanted
        .iter()
        .find_map(|s| Some((s, theirs.iter().find(|t| t.contradicts(s))?)));
    if let Some((ours, users)) = clash {
        let message = format!("a plugin needs `{ours}`, but this node's kong.conf has `{users}`");
        return Err(Failure::new(Code::NGINX_CONFLICT, message));
    }
    if let Some((one, other)) = contradiction(wanted.iter()) {
        let message =
            format!("two plugins of this node contradict each other: `{one}` and `{other}`");
        return Err(Failure::new(Code::NGINX_CONFLICT, message));
    }
    let mut lines: BTreeMap<String, Vec<&NginxSetting>> = conf
        .own_nginx_keys()
        .into_iter()
        .map(|key| (key, Vec::new()))
        .collect();
    for setting in wanted.iter().filter(|s| !theirs.contains(s)) {
        lines.entry(setting.key.clone()).or_default().push(setting);
    }
    let mut edited = conf.clone();
    for (key, more) in lines {
        edited = line(&edited, &key, &more)?;
    }
    Ok(edited)
}

/// The file with one line of ours for `key` that adds `more`, or with none if `more` is empty.
fn line(conf: &KongConf, key: &str, more: &[&NginxSetting]) -> Result<KongConf, Failure> {
    let users_line = users(conf, key);
    if !more.is_empty()
        && users_line.is_some_and(|e| {
            e.transformed || has_reference(&e.value) || text(e).is_empty() || text(e) == "NONE"
        })
    {
        return Err(unmanaged(key));
    }

    let mut value = users_line.map(text).unwrap_or_default();
    for setting in more {
        match value.is_empty() {
            true => value.push_str(&setting.value),
            false => value.push_str(&format!("; {} {}", setting.directive(), setting.value)),
        }
    }

    let own: Vec<&Entry> = conf
        .parsed
        .entries
        .iter()
        .filter(|e| e.key == key && is_own(conf, e))
        .collect();
    let last = conf.entry(key);
    let kept = |e: &&Entry| last.is_some_and(|l| l.line.span == e.line.span) && text(e) == value;
    match own.as_slice() {
        [only] if !more.is_empty() && kept(only) => return Ok(conf.clone()),
        [] if more.is_empty() => return Ok(conf.clone()),
        _ => {}
    }

    let mut bare = conf.clone();
    while let Some(entry) = bare
        .parsed
        .entries
        .iter()
        .find(|e| e.key == key && is_own(&bare, e))
    {
        bare = bare.again(bare.without_line(entry))?;
    }
    if more.is_empty() {
        return Ok(bare);
    }

    let value = grammar::escape(value.as_bytes());
    let text = match users(&bare, key) {
        Some(users) => bare.with_line_at(Some(users.line.span.end), key, &value),
        None => bare.with_line(key, &value),
    };
    bare.again(text)
}
