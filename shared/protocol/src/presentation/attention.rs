//! Lists the problems of a cluster, worst first. `kctl status`, `kctl doctor` and the dashboard all
//! show this list.
//!
//! [`find_problems`] collects one item for each problem of each node. [`list`] then hides
//! consequences of other problems, and merges the nodes that share a problem into one entry. The
//! plugins that kctl does not manage are listed separately, as [`UnmanagedPlugin`]s.

mod changes;
mod disks;
mod find;
mod remedy;
mod unmanaged;
mod unseen;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::codes::Code;
use crate::proto::v1::{AttentionView, NodeView, StatusView, SuggestedUndo};
use crate::word_enum;

pub use find::{find_member_problems, find_problems, is_other_format};
pub use unmanaged::{UnmanagedPlugin, external_plugins, unmanaged_lua_plugins};
pub use unseen::find_blind_spots;

/// Stands between the message of a node's condition and the command that undoes its likely cause.
pub const UNDO_SEPARATOR: &str = "; to undo the change: ";

/// One problem, of a node or of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttentionItem {
    /// Something does not work, or will not after the next restart.
    pub is_error: bool,
    pub code: Code,
    pub node: Option<String>,
    /// The plugin, operation, member or group that has the problem.
    pub subject: Option<String>,
    /// One sentence, the same for every node with this problem.
    pub message: String,
    pub details: Vec<String>,
    pub remedy: Remedy,
}

/// The order in which problems are listed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// It comes first, because it blocks every fix.
    DatabaseOutage,
    Error,
    Warning,
}

impl AttentionItem {
    fn urgency(&self) -> Urgency {
        if self.code == Code::DATABASE_UNREACHABLE {
            Urgency::DatabaseOutage
        } else if self.is_error {
            Urgency::Error
        } else {
            Urgency::Warning
        }
    }

    fn to_view(&self, nodes: Vec<&str>) -> AttentionView {
        let severity = if self.is_error {
            Severity::Error
        } else {
            Severity::Warning
        };
        AttentionView {
            severity: severity.into(),
            code: self.code.to_string(),
            subject: self.subject.clone().unwrap_or_default(),
            message: self.message.clone(),
            fix: self.remedy.text_for(nodes.iter().copied()),
            undo: self.remedy.undo.clone(),
            nodes: nodes.into_iter().map(str::to_owned).collect(),
        }
    }
}

word_enum! {
    enum Severity {
        Error = "error",
        Warning = "warning",
    }
}

impl AttentionView {
    /// See [`AttentionItem::is_error`].
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}

/// How to fix a problem.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remedy {
    pub text: String,
    /// The text is a command, and the names of the nodes must be appended.
    pub names_nodes: bool,
    /// Set if the text is a `kctl undo`.
    pub undo: Option<SuggestedUndo>,
}

impl Remedy {
    /// The full text of the fix for these nodes.
    pub fn text_for<'a>(&'a self, nodes: impl IntoIterator<Item = &'a str>) -> String {
        let mut words = vec![self.text.as_str()];
        if self.names_nodes {
            words.extend(nodes);
        }
        words.join(" ")
    }
}

/// (consequence, cause): a consequence is not listed for a node whose cause is.
const CONSEQUENCES: &[(Code, Code)] = &[
    (Code::STALE_ITERATOR, Code::IN_USE_NOT_ENABLED),
    (Code::NOT_READY, Code::KONG_DOWN),
    (Code::NOT_READY, Code::KONG_STOPPED),
    (Code::NOT_READY, Code::IN_USE_NOT_ENABLED),
];

/// Lists the problems, worst first. Nodes that have the same problem share one entry.
pub fn list(view: &StatusView) -> Vec<AttentionView> {
    let mut items = find_problems(view);
    // Add the nodes on which kctl cannot see the statuses of responses. `find_problems` omits them,
    // because Kong itself works and so `kctl doctor` must not count them.
    items.extend(view.nodes.iter().filter_map(unseen::find_unseen_statuses));
    // The same holds for a change that has stopped halfway.
    items.extend(changes::find_incomplete(&view.changes));
    items.extend(changes::find_waiting(view));
    items.extend(changes::find_automatic_undos(&view.changes));

    let mut problems = merge_across_nodes(without_consequences(&items));
    problems.sort_by_key(|problem| (problem.first_item.urgency(), Reverse(problem.nodes.len())));
    problems
        .into_iter()
        .map(|problem| problem.first_item.to_view(problem.nodes))
        .collect()
}

/// One problem, and all nodes that have it.
struct MergedProblem<'a> {
    first_item: &'a AttentionItem,
    nodes: Vec<&'a str>,
}

/// Merges the items that describe the same problem, and keeps their order.
fn merge_across_nodes(items: Vec<&AttentionItem>) -> Vec<MergedProblem<'_>> {
    let mut problems: Vec<MergedProblem<'_>> = Vec::new();
    let mut index_by_key = BTreeMap::new();
    for item in items {
        let key = (&item.code, &item.subject, &item.message, &item.remedy.text);
        let index = *index_by_key.entry(key).or_insert_with(|| {
            problems.push(MergedProblem {
                first_item: item,
                nodes: Vec::new(),
            });
            problems.len() - 1
        });
        problems[index].nodes.extend(item.node.as_deref());
    }
    problems
}

fn without_consequences(items: &[AttentionItem]) -> Vec<&AttentionItem> {
    let node_code_pairs: BTreeSet<_> = items
        .iter()
        .map(|item| (item.node.as_deref(), &item.code))
        .collect();
    items
        .iter()
        .filter(|item| !is_consequence(item, &node_code_pairs))
        .collect()
}

/// Whether the item's node also has a problem that causes this one.
fn is_consequence(item: &AttentionItem, node_code_pairs: &BTreeSet<(Option<&str>, &Code)>) -> bool {
    CONSEQUENCES.iter().any(|(consequence, cause)| {
        *consequence == item.code && node_code_pairs.contains(&(item.node.as_deref(), cause))
    })
}

/// A message names at most this many items, and then says "and 2 more".
pub const MAX_NAMED: usize = 3;

/// Joins names as `a, b, c`, or as `a, b, c and 2 more`. Not for commands, which need every name.
pub fn join_names<T: AsRef<str>>(names: &[T]) -> String {
    join_first(names, MAX_NAMED)
}

/// Like [`join_names`], but names up to `limit` items.
pub fn join_first<T: AsRef<str>>(names: &[T], limit: usize) -> String {
    let named = names
        .iter()
        .take(limit)
        .map(AsRef::as_ref)
        .collect::<Vec<_>>()
        .join(", ");
    match names.len().saturating_sub(limit) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Whether the node's Kong would come up again after a restart, as far as its agent knows.
pub fn would_restart(node: &NodeView) -> bool {
    node.conditions.iter().all(|condition| {
        condition.code != Code::IN_USE_NOT_ENABLED && condition.code != Code::RESTART_WOULD_FAIL
    })
}
