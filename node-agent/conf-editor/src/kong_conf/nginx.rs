//! Writes the nginx settings that plugins need, in kctl's own lines below the user's.
//!
//! Only the last line of a key counts. So kctl's line stands below the user's, repeats its value
//! and adds to it. The user's line never changes, and kctl's can be deleted as a whole. A comment
//! marks each of kctl's own lines:
//!
//! ```text
//! nginx_http_lua_shared_dict = mine 1m
//! nginx_http_lua_shared_dict = mine 1m; lua_shared_dict cache 5m # added by kctl
//! ```

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::nginx::{NginxSetting, find_contradiction, split_settings};
use kctl_protocol::spec::Failure;

use super::grammar::{self, Entry};
use super::{KongConf, has_vault_reference, unmanaged};

impl KongConf {
    /// The nginx settings in effect, from the user's lines and kctl's.
    pub fn nginx(&self) -> BTreeSet<NginxSetting> {
        keys(self)
            .into_iter()
            .filter_map(|key| find_current_line(self, key))
            .flat_map(settings_in)
            .collect()
    }

    /// The nginx settings of the user's lines.
    pub fn users_nginx(&self) -> BTreeSet<NginxSetting> {
        keys(self)
            .into_iter()
            .filter_map(|key| find_users_line(self, key))
            .flat_map(settings_in)
            .collect()
    }

    /// Keys that kctl's own lines for nginx set.
    pub fn own_nginx_keys(&self) -> BTreeSet<String> {
        let entries = self
            .parsed
            .entries
            .iter()
            .filter(|entry| is_own(self, entry));
        entries.map(|entry| entry.key.clone()).collect()
    }
}

/// The last line for `key`, unless it is kctl's and out of date.
///
/// If the user has edited their line, kctl's below it still repeats the old value and hides the
/// edit. Then this returns the user's line, so that kctl's settings seem to be missing and the
/// agent writes them again.
fn find_current_line<'a>(conf: &'a KongConf, key: &str) -> Option<&'a Entry> {
    let last = conf.entry(key)?;
    if is_own(conf, last)
        && let Some(users_line) = find_users_line(conf, key)
    {
        let expected_start = format!("{};", trimmed_value(users_line));
        let is_stale = !trimmed_value(last).starts_with(&expected_start);
        if is_stale {
            return Some(users_line);
        }
    }
    Some(last)
}

/// Whether `entry` is a line for nginx that kctl has added.
pub(super) fn is_own(conf: &KongConf, entry: &Entry) -> bool {
    is_nginx_key(&entry.key) && conf.is_marked(entry)
}

/// Whether `key` has the form `nginx_<block>_<directive>`. Only such a key parses into settings.
fn is_nginx_key(key: &str) -> bool {
    let dummy_value = "x";
    !split_settings(key, dummy_value).is_empty()
}

fn own_lines<'a>(conf: &'a KongConf, key: &str) -> Vec<&'a Entry> {
    conf.entries_of(key)
        .filter(|entry| is_own(conf, entry))
        .collect()
}

/// Whether further directives can be appended to the value of this line. That needs a value that is
/// set, and that Kong uses as written: neither converted to a number or a list, nor from a vault.
fn can_be_extended(entry: &Entry) -> bool {
    // Kong reads `NONE` as no value.
    let is_unset = matches!(trimmed_value(entry).as_str(), "" | "NONE");
    !entry.is_converted_by_kong && !has_vault_reference(&entry.value) && !is_unset
}

/// The user's line that would be in effect without kctl's.
fn find_users_line<'a>(conf: &'a KongConf, key: &str) -> Option<&'a Entry> {
    conf.entries_of(key).rfind(|entry| !is_own(conf, entry))
}

fn trimmed_value(entry: &Entry) -> String {
    String::from_utf8_lossy(&entry.value)
        .trim()
        .trim_end_matches([';', ' ', '\t'])
        .to_owned()
}

fn settings_in(entry: &Entry) -> BTreeSet<NginxSetting> {
    split_settings(&entry.key, &String::from_utf8_lossy(&entry.value))
}

fn keys(conf: &KongConf) -> BTreeSet<&str> {
    conf.parsed
        .entries
        .iter()
        .map(|entry| entry.key.as_str())
        .collect()
}

/// The file with kctl's own lines, which set exactly `wanted`, except for settings that the user's
/// lines already have.
///
/// # Errors
/// `NGINX_CONFLICT`, `UNMANAGED_VALUE`.
pub(super) fn edit(conf: &KongConf, wanted: &BTreeSet<NginxSetting>) -> Result<KongConf, Failure> {
    let user_settings = conf.users_nginx();
    check_conflicts(wanted, &user_settings)?;

    let mut additions_by_key: BTreeMap<String, Vec<&NginxSetting>> = BTreeMap::new();
    for setting in wanted
        .iter()
        .filter(|setting| !user_settings.contains(setting))
    {
        additions_by_key
            .entry(setting.key.clone())
            .or_default()
            .push(setting);
    }
    let unwanted = conf
        .parsed
        .entries
        .iter()
        .filter(|entry| is_own(conf, entry) && !additions_by_key.contains_key(&entry.key));
    let mut edited = conf.reparse(conf.without_lines(unwanted))?;
    for (key, additions) in additions_by_key {
        edited = set_own_line(&edited, &key, &additions)?;
    }
    Ok(edited)
}

/// Fails if a wanted setting contradicts one of the user's, or another wanted one.
fn check_conflicts(
    wanted: &BTreeSet<NginxSetting>,
    user_settings: &BTreeSet<NginxSetting>,
) -> Result<(), Failure> {
    for needed in wanted {
        if let Some(existing) = user_settings
            .iter()
            .find(|setting| setting.contradicts(needed))
        {
            let message =
                format!("a plugin needs `{needed}`, but this node's kong.conf has `{existing}`");
            return Err(Failure::new(Code::NGINX_CONFLICT, message));
        }
    }
    if let Some((one, other)) = find_contradiction(wanted.iter()) {
        let message =
            format!("two plugins of this node contradict each other: `{one}` and `{other}`");
        return Err(Failure::new(Code::NGINX_CONFLICT, message));
    }
    Ok(())
}

/// The file with one line of kctl's for `key` that adds `additions`.
fn set_own_line(
    conf: &KongConf,
    key: &str,
    additions: &[&NginxSetting],
) -> Result<KongConf, Failure> {
    let users_line = find_users_line(conf, key);
    if users_line.is_some_and(|entry| !can_be_extended(entry)) {
        return Err(unmanaged(key));
    }

    // Kong renders the line as `DIRECTIVE VALUE;`, so only later values need the directive's name.
    let mut value = users_line.map(trimmed_value).unwrap_or_default();
    for setting in additions {
        if !value.is_empty() {
            value.push_str(&format!("; {} ", setting.directive()));
        }
        value.push_str(&setting.value);
    }

    if is_up_to_date(conf, key, &value) {
        return Ok(conf.clone());
    }

    let conf = conf.reparse(conf.without_lines(own_lines(conf, key)))?;
    let value = grammar::escape(value.as_bytes());
    conf.reparse(match find_users_line(&conf, key) {
        Some(users_line) => conf.with_line_at(Some(users_line.line.span.end), key, &value),
        None => conf.with_line(key, &value),
    })
}

/// Whether kctl has exactly one line for `key`, which is in effect and has `value`.
fn is_up_to_date(conf: &KongConf, key: &str, value: &str) -> bool {
    let [own_line] = own_lines(conf, key)[..] else {
        return false;
    };
    let is_in_effect = conf
        .entry(key)
        .is_some_and(|last| last.line.span == own_line.line.span);
    is_in_effect && trimmed_value(own_line) == value
}
