//! Checks that a group contains all nodes of one database, and no others.
//!
//! The configuration in a database applies to every node that uses it. If such a node is in another group, or unknown
//! to kctl, it lacks the plugin and its Kong refuses to reload.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::plural;

use super::model::{ClusterState, Node};

/// # Errors
/// - `WRONG_GROUPING` when nodes of the group use different databases, or when another group uses the same one without
///   being declared to share it
/// - `UNEXPECTED_NODES` when the group has more or fewer nodes than declared
pub fn check(state: &ClusterState, group: &GroupName) -> Result<(), Fault> {
    let wrong = |message: String| Fault::new(Code::WRONG_GROUPING, message);
    let known = |n: &Node| !n.facts.datastore.is_empty();
    let mut stores = state.nodes_of(group).filter(|(_, n)| known(n));
    let record = state.groups.get(group);

    // Check the database within the group first, so that one node can stand for it against other groups.
    if let Some((first, node)) = stores.next() {
        let same = |n: &Node| n.facts.datastore == node.facts.datastore;
        if let Some((other, _)) = stores.find(|(_, n)| !same(n)) {
            let message =
                format!("nodes {first} and {other} of group {group} use different databases");
            return Err(wrong(message).hint("put nodes that share a database in one group"));
        }
        let shares = record.is_some_and(|g| g.shares_database);
        let mut others = state
            .nodes
            .iter()
            .filter(|(_, n)| !shares && &n.group != group);
        if let Some((other, there)) = others.find(|(_, n)| same(n)) {
            let message = format!(
                "node {first} of group {group} and node {other} of group {} use the same database, so both get the same \
                 configuration",
                there.group
            );
            return Err(wrong(message).hint(format!(
                "put them in one group; if they share it on purpose: kctl group set {group} --shared-database"
            )));
        }
    }

    let present = state.staying_in(group).count();
    match record.and_then(|g| g.expected_nodes) {
        Some(expected) if present != expected as usize => {
            let nodes = plural::count(present, "node");
            let are = plural::verb(expected, "are");
            let message = format!("group {group} has {nodes}, but {expected} {are} expected");
            Err(Fault::new(Code::UNEXPECTED_NODES, message).hint(format!(
                "find the difference: kctl node list; or change the number: kctl group set {group} --expect-nodes {present}"
            )))
        }
        _ => Ok(()),
    }
}
