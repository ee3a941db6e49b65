//! Reads a YAML node as text, list or map. A node of another type is reported as a problem and
//! treated as empty, so that reading goes on and finds further problems.

use std::collections::BTreeSet;

use super::node::{Key, Kind, Node};
use super::problem::{DeckProblems, FIELD_INVALID, FIELD_TYPE};

/// Text as it is written; `None` for `null` and after a problem. A key without a value is a
/// problem: the value may have been forgotten, or a variable is empty, and a plugin without its
/// service would apply to every request.
pub(super) fn read_text(node: &Node, path: &str, problems: &mut DeckProblems) -> Option<String> {
    let written = node.scalar_text();
    if node.is_missing() || written == Some("") {
        let hint = "give it a value, or remove the line";
        problems.add(FIELD_INVALID, node.at, path, "the field has no value", hint);
        return None;
    }
    if written.is_none() && !node.is_null() {
        report_wrong_type("text", node, path, problems);
    }
    written.map(str::to_owned)
}

/// A list of text; empty for `null`.
pub(super) fn read_texts(node: &Node, path: &str, problems: &mut DeckProblems) -> BTreeSet<String> {
    let elements = read_list(node, path, problems).iter().enumerate();
    elements
        .filter_map(|(index, element)| read_text(element, &format!("{path}[{index}]"), problems))
        .collect()
}

/// The elements of a list; none for `null` and after a problem.
pub(super) fn read_list<'a>(node: &'a Node, path: &str, problems: &mut DeckProblems) -> &'a [Node] {
    if !node.is_list() && !node.is_null() {
        report_wrong_type("a list", node, path, problems);
    }
    node.elements()
}

/// The entries of a map; none for `null` and after a problem.
pub(super) fn read_map<'a>(
    node: &'a Node,
    path: &str,
    problems: &mut DeckProblems,
) -> &'a [(Key, Node)] {
    if !node.is_map() && !node.is_null() {
        report_wrong_type("a map", node, path, problems);
    }
    node.entries()
}

pub(super) fn report_wrong_type(what: &str, node: &Node, path: &str, problems: &mut DeckProblems) {
    let hint = match (what, &node.kind) {
        ("a list", Kind::Map(_)) => "begin each entry with `- `",
        ("a list", _) => "write it as a list: [value]",
        ("true or false", Kind::Text(_)) => "remove the quotes",
        _ => "correct the value, or the indentation below it",
    };
    let message = format!("expected {what}, found {}", node.description());
    problems.add(FIELD_TYPE, node.at, path, message, hint);
}
