//! Addresses of pages. Names are encoded, so that they stay one part of an address.

use std::fmt::Display;

use askama::Template;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

fn encoded(text: &str) -> impl Display {
    utf8_percent_encode(text, RESERVED)
}

/// `path` with the parameters that are not empty.
pub(super) fn with(path: &str, parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<_> = given
        .map(|(key, value)| format!("{key}={}", encoded(value)))
        .collect();
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", query.join("&"))
    }
}

pub(super) fn node(id: &str) -> String {
    format!("/nodes/{}", encoded(id))
}

/// The nodes that pass one filter.
pub(super) fn nodes(filter: &str, value: &str) -> String {
    with("/nodes", &[(filter, value)])
}

/// What people did to a node, plugin or operation.
pub(super) fn audit(filter: &str, value: &str) -> String {
    with("/audit", &[(filter, value)])
}

pub(super) fn code(code: &str) -> String {
    format!("/codes/{}", encoded(code))
}

pub(super) fn operation(id: &str) -> String {
    format!("/operations/{}", encoded(id))
}

pub(super) fn operations(plugin: &str, group: &str) -> String {
    with("/operations", &[("plugin", plugin), ("group", group)])
}

pub(super) fn plugin(name: &str, group: &str) -> String {
    with(&format!("/plugins/{}", encoded(name)), &[("group", group)])
}

/// A page below that of a plugin.
pub(super) fn of_plugin(
    name: &str,
    group: &str,
    page: &str,
    parameters: &[(&str, &str)],
) -> String {
    with(
        &format!("/plugins/{}/{page}", encoded(name)),
        &[&[("group", group)], parameters].concat(),
    )
}

/// The differences between two releases; `None` if they are the same.
pub(super) fn diff(name: &str, group: &str, from: &str, to: &str) -> Option<String> {
    (from != to).then(|| of_plugin(name, group, "diff", &[("from", from), ("to", to)]))
}

pub(super) fn of_group(name: &str, verb: &str) -> String {
    format!("/groups/{}/{verb}", encoded(name))
}

/// Links to the previews of changes, each with its verb.
#[derive(Debug, Default, Template)]
#[template(path = "buttons.html")]
pub(super) struct Buttons(pub Vec<(&'static str, String)>);
