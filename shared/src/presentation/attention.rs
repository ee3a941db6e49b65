//! Lists the problems of a cluster, worst first. `kctl status`, `kctl doctor` and the dashboard all
//! show this list.
//!
//! [`find_problems`] collects one item for each problem of each node. [`list`] then hides
//! consequences of other problems, and merges the nodes that share a problem into one entry. The
//! plugins that kctl does not manage are listed separately, as [`UnmanagedPlugin`]s.

mod disks;
mod find;
mod remedy;
mod unseen;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::codes::Code;
use crate::proto::v1::{AttentionView, FoundPluginView, NodeView, StatusView};
use crate::word_enum;

pub use find::{find_member_problems, find_problems};
pub use unseen::find_blind_spots;

/// Stands between the message of a node's condition and the command that undoes its likely cause.
/// Clients before 0.4.0 split the message here.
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

impl AttentionItem {
    /// Sorts errors before warnings. A database outage comes first, because it blocks every fix.
    fn sort_key(&self) -> impl Ord + use<> {
        let is_outage = self.code == Code::DATABASE_UNREACHABLE;
        (Reverse(is_outage), Reverse(self.is_error))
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
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remedy {
    pub text: String,
    /// The text is a command, and the names of the nodes must be appended.
    pub names_nodes: bool,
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
    let node_code_pairs = items
        .iter()
        .map(|item| (item.node.as_deref(), &item.code))
        .collect();

    // Each group has the first item with its problem, and the names of all nodes with it.
    let mut groups: Vec<(&AttentionItem, Vec<&str>)> = Vec::new();
    let mut index_by_problem = BTreeMap::new();
    for item in &items {
        if is_consequence(item, &node_code_pairs) {
            continue;
        }
        let problem = (&item.code, &item.subject, &item.message, &item.remedy);
        let index = *index_by_problem.entry(problem).or_insert_with(|| {
            groups.push((item, Vec::new()));
            groups.len() - 1
        });
        let (_, nodes) = &mut groups[index];
        nodes.extend(item.node.as_deref());
    }

    // Within one severity, problems of more nodes come first.
    groups.sort_by_key(|(item, nodes)| (item.sort_key(), Reverse(nodes.len())));
    groups
        .into_iter()
        .map(|(item, nodes)| item.to_view(nodes))
        .collect()
}

/// Whether the item's node also has a problem that causes this one.
fn is_consequence(item: &AttentionItem, node_code_pairs: &BTreeSet<(Option<&str>, &Code)>) -> bool {
    CONSEQUENCES.iter().any(|(consequence, cause)| {
        *consequence == item.code && node_code_pairs.contains(&(item.node.as_deref(), cause))
    })
}

/// How many items a list for people names. It counts the others.
pub const MAX_NAMED: usize = 3;

/// Joins names as `a, b, c`, or as `a, b, c and 2 more`. Not for commands, which need every name.
pub fn join_names<T: AsRef<str>>(names: &[T]) -> String {
    let named = names
        .iter()
        .take(MAX_NAMED)
        .map(AsRef::as_ref)
        .collect::<Vec<_>>()
        .join(", ");
    match names.len().saturating_sub(MAX_NAMED) {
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

/// A plugin that was installed on nodes without kctl.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnmanagedPlugin<'a> {
    pub name: &'a str,
    pub versions: BTreeSet<&'a str>,
    pub nodes: Vec<&'a str>,
    /// On how many of these nodes the running Kong has loaded it.
    pub loaded: usize,
}

impl UnmanagedPlugin<'_> {
    pub fn node_names(&self) -> String {
        join_names(&self.nodes)
    }

    /// The command with which kctl adopts it.
    pub fn adopt_command(&self) -> String {
        format!(
            "kctl node adopt {} {}",
            self.nodes.first().unwrap_or(&"NODE"),
            self.name
        )
    }
}

/// Lua plugins on the nodes that kctl does not manage, by name.
pub fn unmanaged_lua_plugins(view: &StatusView) -> Vec<UnmanagedPlugin<'_>> {
    // Only a plugin that kctl has placed has a method.
    collect_unmanaged(view, |found| found.method.is_empty() && !found.external)
}

/// Plugins that plugin servers run, by name. kctl cannot adopt them.
pub fn external_plugins(view: &StatusView) -> Vec<UnmanagedPlugin<'_>> {
    collect_unmanaged(view, |found| found.external)
}

fn collect_unmanaged(
    view: &StatusView,
    is_wanted: fn(&FoundPluginView) -> bool,
) -> Vec<UnmanagedPlugin<'_>> {
    let mut by_name: BTreeMap<&str, UnmanagedPlugin<'_>> = BTreeMap::new();
    for node in &view.nodes {
        for found in node.found.iter().filter(|found| is_wanted(found)) {
            let plugin = by_name.entry(&found.name).or_insert(UnmanagedPlugin {
                name: &found.name,
                ..UnmanagedPlugin::default()
            });
            if !found.version.is_empty() {
                plugin.versions.insert(&found.version);
            }
            plugin.nodes.push(&node.id);
            plugin.loaded += usize::from(found.loaded);
        }
    }
    by_name.into_values().collect()
}
