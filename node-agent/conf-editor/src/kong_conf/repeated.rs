//! Finds keys that occur more than once. Kong uses the last line and silently ignores the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kctl_protocol::nginx::{NginxSetting, find_contradiction, split_settings};

use super::style::{CUSTOM, PLUGINS};
use super::{KongConf, intended_names, nginx};

/// The most nginx directives to merge into one line. A longer line is useless as advice, and the
/// search for contradictions takes quadratic time.
const MAX_MERGED_DIRECTIVES: usize = 200;

/// A line that sets a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Numbers of its lines in the file, from 1.
    pub lines: Range<usize>,
    pub value: String,
}

/// A key with several lines, at least two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicateKey {
    pub key: String,
    /// In the order of the file. Only the last one counts.
    pub settings: Vec<Setting>,
}

impl KongConf {
    /// Finds the keys that are set more than once outside any `[section]`. Skips the `nginx_*`
    /// lines that kctl has added: they repeat the user's key on purpose, to extend its value.
    pub fn duplicate_keys(&self) -> Vec<DuplicateKey> {
        let mut keys: Vec<DuplicateKey> = Vec::new();
        let mut index_by_key: BTreeMap<&str, usize> = BTreeMap::new();
        for entry in self
            .parsed
            .entries
            .iter()
            .filter(|entry| !nginx::is_own(self, entry))
        {
            let value = String::from_utf8_lossy(&entry.value).into_owned();
            let setting = Setting {
                lines: entry.line.numbers.clone(),
                value,
            };
            if let Some(&index) = index_by_key.get(entry.key.as_str()) {
                keys[index].settings.push(setting);
            } else {
                index_by_key.insert(&entry.key, keys.len());
                keys.push(DuplicateKey {
                    key: entry.key.clone(),
                    settings: vec![setting],
                });
            }
        }
        keys.retain(|repeated| repeated.settings.len() > 1);
        keys
    }
}

impl DuplicateKey {
    /// Numbers of the lines, such as `3, 7`.
    pub fn line_numbers(&self) -> String {
        self.settings
            .iter()
            .map(|setting| setting.lines.start.to_string())
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// The number of the line in effect.
    pub fn effective_line(&self) -> usize {
        self.settings
            .last()
            .map_or(0, |setting| setting.lines.start)
    }

    /// How to fix it. Shows one line that combines all of them, where that is possible.
    pub fn advice(&self) -> String {
        let key = &self.key;
        match self.merged_value() {
            Some(value) if self.settings.last().is_some_and(|last| last.value == value) => {
                "delete the earlier lines".into()
            }
            // The value of a header may be a secret.
            Some(_) if key.contains("header") => {
                // `nginx_proxy_add_header` stands for the directive `add_header`.
                let directive = key.splitn(3, '_').last().unwrap_or_default();
                format!("keep one line: `{key} = FIRST; {directive} SECOND`")
            }
            Some(value) => format!("keep one line: `{key} = {value}`"),
            None => "keep only the line that you want".into(),
        }
    }

    /// One value that combines all lines. That is possible for equal values, lists of plugins, Lua
    /// paths and repeatable nginx directives.
    pub fn merged_value(&self) -> Option<String> {
        let values: Vec<&str> = self
            .settings
            .iter()
            .map(|setting| setting.value.as_str())
            .collect();
        let last = *values.last()?;
        if values.iter().all(|value| *value == last) {
            return Some(last.to_owned());
        }
        match self.key.as_str() {
            PLUGINS | CUSTOM => Some(merge_names(&values)),
            "lua_package_path" | "lua_package_cpath" => Some(merge_paths(&values)),
            key => merge_directives(key, &values),
        }
    }
}

/// The last list, followed by the names that only the others have.
fn merge_names(values: &[&str]) -> String {
    let last_list = values.last().copied().unwrap_or_default();
    let lists_last_first: Vec<&str> = values.iter().rev().copied().collect();
    let unique_names = intended_names(&lists_last_first.join(","));
    if unique_names.len() == intended_names(last_list).len() {
        // The other lists add nothing, so keep the user's spelling.
        return last_list.to_owned();
    }
    unique_names.join(",")
}

/// The entries of all paths. Those of the last line come first, because that line is in effect.
fn merge_paths(values: &[&str]) -> String {
    let mut entries = Vec::new();
    let mut seen = BTreeSet::new();
    for entry in values
        .iter()
        .rev()
        .flat_map(|value| value.split(';'))
        .map(str::trim)
    {
        if !entry.is_empty() && seen.insert(entry) {
            entries.push(entry);
        }
    }
    // `;;` stands for Lua's default path, and the split above has dropped it.
    let default_path = if values.iter().any(|value| value.contains(";;")) {
        ";;"
    } else {
        ""
    };
    entries.join(";") + default_path
}

/// All nginx directives in one value, such as `a 1m; lua_shared_dict b 5m`. That works because Kong
/// copies a value unchanged behind the directive's name. `None` if `key` is no directive that nginx
/// allows several times, or if the values contradict each other.
fn merge_directives(key: &str, values: &[&str]) -> Option<String> {
    let mut all: Vec<NginxSetting> = Vec::new();
    for setting in values.iter().flat_map(|value| split_settings(key, value)) {
        if !all.contains(&setting) {
            all.push(setting);
        }
        if all.len() > MAX_MERGED_DIRECTIVES {
            return None;
        }
    }
    let is_one_repeatable_directive = all
        .iter()
        .all(|setting| setting.key == key && setting.is_repeatable());
    if !is_one_repeatable_directive || find_contradiction(&all).is_some() {
        return None;
    }
    let (first, rest) = all.split_first()?;
    let rest = rest
        .iter()
        .map(|setting| format!("; {} {}", setting.directive(), setting.value));
    Some(first.value.clone() + &rest.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_combined_where_possible() {
        for (text, joined) in [
            ("x = 1\nx = 1", Some("1")),
            ("plugins = a, b\nplugins = c,a", Some("c,a,b")),
            ("plugins = a\nplugins = b , a", Some("b , a")),
            ("log_level = debug\nlog_level = warn", None),
            (
                "nginx_http_lua_shared_dict = a 1m\nnginx_http_lua_shared_dict = b 2m",
                Some("a 1m; lua_shared_dict b 2m"),
            ),
            (
                "nginx_http_lua_shared_dict = a 1m\nnginx_http_lua_shared_dict = a 2m",
                None,
            ),
            (
                "nginx_main_env = A\nnginx_main_env = B\nnginx_main_env = A",
                Some("A; env B"),
            ),
            ("nginx_http_etag = on\nnginx_http_etag = off", None),
            (
                "lua-package-path = /a/?.lua;;\nlua_package_path = /b/?.lua;;",
                Some("/b/?.lua;/a/?.lua;;"),
            ),
            (
                "lua_package_path = /a/?.lua\nlua_package_path = /b/?.lua;/a/?.lua",
                Some("/b/?.lua;/a/?.lua"),
            ),
        ] {
            let found = KongConf::parse(text.as_bytes()).unwrap().duplicate_keys();
            assert_eq!(found.len(), 1, "{text}");
            assert_eq!(found[0].merged_value().as_deref(), joined, "{text}");
        }
    }

    #[test]
    fn lines_that_kong_uses_are_not_reported() {
        for text in [
            "a = 1\nb = 2",
            "# a = 1\na = 2",
            "a = 1\n[s]\na = 2",
            "nginx_http_lua_shared_dict = a 1m\nnginx_http_lua_shared_dict = a 1m; \
             lua_shared_dict b 1m # added by kctl",
        ] {
            assert_eq!(
                KongConf::parse(text.as_bytes()).unwrap().duplicate_keys(),
                [],
                "{text}"
            );
        }
    }

    #[test]
    fn line_numbers_count_comments_and_continuations() {
        let found = KongConf::parse(b"# c\na = 1,\\\n  2\n\na = 3\n")
            .unwrap()
            .duplicate_keys();
        assert_eq!(found[0].line_numbers(), "2, 5");
        assert_eq!(found[0].effective_line(), 5);
        assert_eq!(found[0].settings[0].lines, 2..4);
    }
}
