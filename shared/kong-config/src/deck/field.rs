//! Reads fields of a known type, and reports what does not fit.

use std::collections::BTreeSet;

use super::node::{Kind, Node};
use super::problem::{DeckProblems, FIELD_INVALID, FIELD_TYPE};

/// Text as it is written; `None` for `null` and after a problem. A key without a value is a problem: the value may have
/// been forgotten, or a variable is empty, and a plugin without its service would apply to every request.
pub(super) fn text(node: &Node, path: &str, problems: &mut DeckProblems) -> Option<String> {
    match node.written() {
        Some("") => {}
        Some(text) => return Some(text.to_owned()),
        None if node.is_null() && !node.is_missing() => return None,
        None if node.is_missing() => {}
        None => {
            expected("text", node, path, problems);
            return None;
        }
    }
    problems.add(
        FIELD_INVALID,
        node.at,
        path,
        "the field has no value",
        "give it a value, or remove the line",
    );
    None
}

/// A list of text; empty for `null`.
pub(super) fn texts(node: &Node, path: &str, problems: &mut DeckProblems) -> BTreeSet<String> {
    if !node.is_list() && !node.is_null() {
        expected("a list", node, path, problems);
    }
    let elements = node.elements().iter().enumerate();
    elements.filter_map(|(index, element)| text(element, &format!("{path}[{index}]"), problems)).collect()
}

pub(super) fn expected(what: &str, node: &Node, path: &str, problems: &mut DeckProblems) {
    let hint = match (what, &node.kind) {
        ("a list", Kind::Map(_)) => "begin each entry with `- `",
        ("a list", _) => "write it as a list: [value]",
        ("true or false", Kind::Text(_)) => "remove the quotes",
        _ => "correct the value, or the indentation below it",
    };
    problems.add(FIELD_TYPE, node.at, path, format!("expected {what}, found {}", node.description()), hint);
}
