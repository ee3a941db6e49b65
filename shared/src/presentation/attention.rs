//! Lists the problems of a cluster, worst first. `kctl status`, `kctl doctor` and the dashboard all show this list.

mod find;
mod remedy;

use std::collections::{BTreeMap, BTreeSet};

use crate::codes::Code;
use crate::proto::v1::{AttentionView, FoundPluginView, NodeView, StatusView};
use crate::word_enum;

pub use find::{found, members};
pub use remedy::group_flag;

/// Stands between the message of a node's condition and the command that undoes its likely cause.
pub const UNDO: &str = "; to undo the change: ";

/// One problem, of a node or of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttentionItem {
    /// Something does not work, or will not after the next restart.
    pub grave: bool,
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
    /// Sorts errors before warnings. The database comes first, because nothing can be mended without it.
    fn rank(&self) -> impl Ord + use<> {
        (self.code != Code::DATABASE_UNREACHABLE, !self.grave)
    }
}

word_enum! {
    enum Severity {
        Error = "error",
        Warning = "warning",
    }
}

impl AttentionView {
    /// See [`AttentionItem::grave`].
    pub fn is_grave(&self) -> bool {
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
    pub fn on<'a>(&'a self, nodes: impl IntoIterator<Item = &'a str>) -> String {
        let nodes = nodes.into_iter().filter(|_| self.names_nodes);
        std::iter::once(self.text.as_str())
            .chain(nodes)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// (consequence, cause): a consequence is not listed for a node whose cause is.
const FOLLOWS: &[(Code, Code)] = &[
    (Code::STALE_ITERATOR, Code::IN_USE_NOT_ENABLED),
    (Code::NOT_READY, Code::KONG_DOWN),
    (Code::NOT_READY, Code::KONG_STOPPED),
    (Code::NOT_READY, Code::IN_USE_NOT_ENABLED),
];

/// Everything that [`found`] finds, with nodes that have the same problem grouped.
pub fn list(view: &StatusView) -> Vec<AttentionView> {
    let all = found(view);
    let codes: BTreeSet<(Option<&str>, &Code)> =
        all.iter().map(|t| (t.node.as_deref(), &t.code)).collect();
    let follows = |t: &AttentionItem| {
        let mut causes = FOLLOWS.iter().filter(|(code, _)| *code == t.code);
        causes.any(|(_, cause)| codes.contains(&(t.node.as_deref(), cause)))
    };
    let mut groups: Vec<(&AttentionItem, Vec<&str>)> = Vec::new();
    let mut places = BTreeMap::new();
    for trouble in all.iter().filter(|t| !follows(t)) {
        let same = (
            &trouble.code,
            &trouble.subject,
            &trouble.message,
            &trouble.remedy,
        );
        let place = *places.entry(same).or_insert_with(|| {
            groups.push((trouble, Vec::new()));
            groups.len() - 1
        });
        groups[place].1.extend(trouble.node.as_deref());
    }
    // The list is already sorted by severity. Within that, problems of more nodes come first.
    groups.sort_by_key(|(trouble, nodes)| (trouble.rank(), std::cmp::Reverse(nodes.len())));
    let view = |(trouble, nodes): (&AttentionItem, Vec<&str>)| AttentionView {
        severity: if trouble.grave {
            Severity::Error
        } else {
            Severity::Warning
        }
        .into(),
        code: trouble.code.to_string(),
        subject: trouble.subject.clone().unwrap_or_default(),
        message: trouble.message.clone(),
        fix: trouble.remedy.on(nodes.iter().copied()),
        nodes: nodes.into_iter().map(str::to_owned).collect(),
    };
    groups.into_iter().map(view).collect()
}

/// How many nodes a sentence names at most.
const NODES_NAMED: usize = 12;

/// Joins names as `a, b, c`; of a long list only the first ones and the number of others.
pub fn names<T: AsRef<str>>(nodes: &[T]) -> String {
    let named = nodes
        .iter()
        .take(NODES_NAMED)
        .map(AsRef::as_ref)
        .collect::<Vec<_>>()
        .join(", ");
    match nodes.len().saturating_sub(NODES_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Whether the node's Kong would come up again after a restart, as far as its agent knows.
pub fn would_restart(node: &NodeView) -> bool {
    node.conditions
        .iter()
        .all(|c| c.code != Code::IN_USE_NOT_ENABLED && c.code != Code::RESTART_WOULD_FAIL)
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
    pub fn places(&self) -> String {
        names(&self.nodes)
    }

    /// The command with which kctl adopts it.
    pub fn adopt(&self) -> String {
        format!(
            "kctl node adopt {} {}",
            self.nodes.first().unwrap_or(&"NODE"),
            self.name
        )
    }
}

/// Lua plugins on the nodes that kctl does not manage, by name.
pub fn by_hand(view: &StatusView) -> Vec<UnmanagedPlugin<'_>> {
    unmanaged(view, |found| found.method.is_empty() && !found.external)
}

/// Plugins that plugin servers run, by name. kctl cannot adopt them.
pub fn external(view: &StatusView) -> Vec<UnmanagedPlugin<'_>> {
    unmanaged(view, |found| found.external)
}

fn unmanaged(view: &StatusView, which: fn(&FoundPluginView) -> bool) -> Vec<UnmanagedPlugin<'_>> {
    let mut all: BTreeMap<&str, UnmanagedPlugin<'_>> = BTreeMap::new();
    for node in &view.nodes {
        for found in node.found.iter().filter(|found| which(found)) {
            let none = UnmanagedPlugin {
                name: &found.name,
                ..UnmanagedPlugin::default()
            };
            let plugin = all.entry(&found.name).or_insert(none);
            plugin
                .versions
                .extend(Some(found.version.as_str()).filter(|v| !v.is_empty()));
            plugin.nodes.push(&node.id);
            plugin.loaded += usize::from(found.loaded);
        }
    }
    all.into_values().collect()
}
