//! Guesses from an uncaught error's message and Lua source which value has caused it.
//!
//! A rehearsal invents data such as the consumer, so an error in a plugin that reads this data may
//! not occur on the real gateway. But the error is real if a configured value has caused it.

use std::collections::BTreeSet;

use super::errors::{ConfiguredCode, find_source};
use crate::run::{Call, Run};

/// How LuaJIT and PCRE reject a pattern, a replacement or a format.
const SYNTAX_ERRORS: [&str; 8] = [
    "malformed pattern",
    "unfinished capture",
    "invalid pattern capture",
    "invalid capture index",
    "invalid option '%",
    "missing '[' after",
    "pcre_compile()",
    "pcre2_compile()",
];
const CONFIG_NAMES: [&str; 3] = ["conf", "config", "plugin_conf"];
/// Parts of the names through which a plugin may get the consumer's data.
const CONSUMER_SOURCES: [&str; 9] = [
    "authenticated",
    "consumer",
    "credential",
    "get_header",
    "get_query",
    "http_",
    "plugins",
    "serialize",
    "shared",
];
/// Lua keywords and common names. Two lines that share one of them need not share a value.
const COMMON_WORDS: [&str; 12] = [
    "and", "end", "for", "if", "kong", "local", "ngx", "not", "or", "return", "self", "then",
];

/// Whether the error is about a malformed pattern, or names a field of the configuration.
pub(super) fn is_about_configured_value(run: &Run, call: &Call) -> bool {
    let error = call.expose_error().unwrap_or_default();
    SYNTAX_ERRORS.iter().any(|words| error.contains(words))
        || names_configured_field(run, call).unwrap_or(false)
}

/// Whether the error names a field that its line reads only from the configuration. For example,
/// the error is `attempt to concatenate field 'suffix'`, and the line has `conf.suffix`.
fn names_configured_field(run: &Run, call: &Call) -> Option<bool> {
    let (_, rest) = call.expose_error()?.split_once(" field '")?;
    let (field, _) = rest.split_once('\'')?;
    let line = list_lines_to_error(run, call)?.pop()?;
    let words = Vec::from_iter(split_into_words(line));
    let uses = Vec::from_iter(words.array_windows().filter(|[_table, key]| *key == field));
    Some(!uses.is_empty() && uses.iter().all(|[table, _]| CONFIG_NAMES.contains(table)))
}

/// Whether the bad value may be data of the consumer. Follows the names in the error's line back
/// through their assignments. Returns true if that trace is impossible.
pub(super) fn may_come_from_consumer(run: &Run, call: &Call) -> bool {
    let mut lines = list_lines_to_error(run, call).unwrap_or_default();
    let Some(error_line) = lines.pop() else {
        return true;
    };
    let mut traced_names = list_names(error_line);
    // A call of `error` has its reason in the nearest condition above, so follow that too.
    let mut seeks_condition = traced_names.contains("error") && !is_condition(error_line);
    for line in lines.into_iter().rev() {
        let names_in_line = list_names(line);
        if names_in_line.contains("function") && !names_in_line.is_disjoint(&traced_names) {
            // The value is an argument or the result of a function, which this cannot trace.
            return true;
        }
        let is_reason = seeks_condition && is_condition(line);
        if is_reason {
            seeks_condition = false;
        }
        if is_reason || !list_assigned_names(line).is_disjoint(&traced_names) {
            traced_names.extend(names_in_line);
        }
    }
    traced_names.into_iter().any(may_be_consumer_source)
}

fn may_be_consumer_source(name: &str) -> bool {
    let name = name.to_lowercase();
    CONSUMER_SOURCES.iter().any(|source| name.contains(source))
}

/// The code from its first line to the line of the error.
fn list_lines_to_error<'a>(run: &'a Run, call: &'a Call) -> Option<Vec<&'a str>> {
    if let Some(code) = ConfiguredCode::find(call) {
        // `secrets` has all texts of the configuration, and so this code too.
        let text = call
            .secrets
            .iter()
            .find(|text| text.starts_with(code.start))?;
        return Some(text.lines().take(code.line).collect());
    }
    let (text, line) = find_source(run, call)?;
    Some(text.lines().take(line).collect())
}

fn is_condition(line: &str) -> bool {
    split_into_words(line).any(|word| matches!(word, "if" | "elseif"))
}

fn list_assigned_names(line: &str) -> BTreeSet<&str> {
    let assignment = line
        .rsplit_once(" = ")
        .or(line.split_once(" in "))
        .or(line.split_once('='));
    assignment
        .map(|(left, _)| list_names(left))
        .unwrap_or_default()
}

fn list_names(line: &str) -> BTreeSet<&str> {
    split_into_words(line)
        .filter(|word| !COMMON_WORDS.contains(word) && !CONFIG_NAMES.contains(word))
        .collect()
}

fn split_into_words(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split_once("--").map_or(line, |(code, _)| code);
    code.split(|sign: char| !sign.is_alphanumeric() && sign != '_')
        .filter(|word| !word.is_empty())
}
