//! Builds the URLs of the dashboard's pages. Names are percent-encoded, so that each stays one
//! segment.

use std::fmt::Display;

use askama::Template;
use kctl_protocol::proto::v1::OperationView;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

fn encode(text: &str) -> impl Display {
    utf8_percent_encode(text, RESERVED)
}

/// `path` with the parameters that are not empty.
pub(super) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let non_empty = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<_> = non_empty
        .map(|(key, value)| format!("{key}={}", encode(value)))
        .collect();
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", query.join("&"))
    }
}

pub(super) fn node(id: &str) -> String {
    format!("/nodes/{}", encode(id))
}

/// The nodes that pass one filter.
pub(super) fn nodes(filter: &str, value: &str) -> String {
    with_query("/nodes", &[(filter, value)])
}

/// What people did to a node or plugin.
pub(super) fn audit(filter: &str, value: &str) -> String {
    with_query("/audit", &[(filter, value)])
}

/// The changes of a group; with a `plugin`, only the changes of that plugin.
pub(super) fn history(group: &str, plugin: &str) -> String {
    with_query("/history", &[("group", group), ("plugin", plugin)])
}

/// `id` is a number, or the reference to it that a template passes.
pub(super) fn change(group: &str, id: impl Display) -> String {
    with_query(&format!("/history/{id}"), &[("group", group)])
}

pub(super) fn change_action(
    group: &str,
    id: u32,
    verb: &str,
    parameters: &[(&str, &str)],
) -> String {
    with_query(
        &format!("/history/{id}/{verb}"),
        &[&[("group", group)], parameters].concat(),
    )
}

pub(super) fn code(code: &str) -> String {
    format!("/codes/{}", encode(code))
}

/// The page of the operation's change, with the progress of this operation. An operation without a
/// change, such as a mere rehearsal, is on its plugin's page.
pub(super) fn operation(operation: &OperationView) -> String {
    let label = operation.label();
    match label.change {
        Some(id) => progress(&label.group, id, &label.plugin),
        None => plugin(&label.plugin, &label.group),
    }
}

/// The page of a change, with the progress of its operation on `plugin`.
pub(super) fn progress(group: &str, id: u32, plugin: &str) -> String {
    with_query(
        &format!("/history/{id}"),
        &[("group", group), ("plugin", plugin)],
    )
}

pub(super) fn plugin(name: &str, group: &str) -> String {
    with_query(&format!("/plugins/{}", encode(name)), &[("group", group)])
}

/// A page below that of a plugin.
pub(super) fn plugin_subpage(
    name: &str,
    group: &str,
    page: &str,
    parameters: &[(&str, &str)],
) -> String {
    with_query(
        &format!("/plugins/{}/{page}", encode(name)),
        &[&[("group", group)], parameters].concat(),
    )
}

/// The differences between two releases; `None` if they are the same.
pub(super) fn diff(name: &str, group: &str, from: &str, to: &str) -> Option<String> {
    (from != to).then(|| plugin_subpage(name, group, "diff", &[("from", from), ("to", to)]))
}

/// The base of the addresses of a group's buttons.
pub(super) fn group(name: &str) -> String {
    format!("/groups/{}", encode(name))
}

/// Links to the previews of changes, each with its verb.
#[derive(Debug, Default, Template)]
#[template(path = "buttons.html")]
pub(super) struct Buttons(pub Vec<(&'static str, String)>);
