//! Tells where the bad value of an uncaught error comes from. A plugin may read an invented part,
//! such as the consumer, and then throw because of its configuration.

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
/// These stand in many lines, and carry no value from one to another.
const COMMON_WORDS: [&str; 12] = [
    "and", "end", "for", "if", "kong", "local", "ngx", "not", "or", "return", "self", "then",
];

/// Whether the error is about a malformed pattern, or names a field of the configuration.
pub(super) fn is_about_configured_value(run: &Run, call: &Call) -> bool {
    let error = call.expose_error().unwrap_or_default();
    SYNTAX_ERRORS.iter().any(|words| error.contains(words))
        || names_configured_field(run, call).unwrap_or(false)
}

/// As in `attempt to concatenate field 'suffix' (a nil value)`, for a line with `conf.suffix`.
fn names_configured_field(run: &Run, call: &Call) -> Option<bool> {
    let (_, rest) = call.expose_error()?.split_once(" field '")?;
    let (field, _) = rest.split_once('\'')?;
    let line = list_lines_to_error(run, call)?.pop()?;
    let words = Vec::from_iter(split_into_words(line));
    let uses = Vec::from_iter(words.windows(2).filter(|pair| pair[1] == field));
    Some(!uses.is_empty() && uses.iter().all(|pair| CONFIG_NAMES.contains(&pair[0])))
}

/// Whether the bad value may be data of the consumer. Follows the names in the error's line back
/// through their assignments. True in doubt.
pub(super) fn may_come_from_consumer(run: &Run, call: &Call) -> bool {
    let mut lines = list_lines_to_error(run, call).unwrap_or_default();
    let Some(last) = lines.pop() else {
        return true;
    };
    let mut names = list_names(last);
    // A call of `error` has its reason in the nearest condition above, so follow that too.
    let mut seeks_condition = names.contains("error") && !is_condition(last);
    for line in lines.into_iter().rev() {
        let own_names = list_names(line);
        if own_names.contains("function") && !own_names.is_disjoint(&names) {
            // The value is an argument or the result of a function.
            return true;
        }
        let is_reason = seeks_condition && is_condition(line);
        if is_reason {
            seeks_condition = false;
        }
        if is_reason || !list_assigned_names(line).is_disjoint(&names) {
            names.extend(own_names);
        }
    }
    names.into_iter().any(may_be_consumer_source)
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
