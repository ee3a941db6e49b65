//! Checks that a group contains all nodes of one database, and no others.
//!
//! The configuration in a database applies to every node that uses it. If such a node is in another
//! group, or unknown to kctl, it lacks the plugin and its Kong refuses to reload.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::plural;

use super::model::ClusterState;

/// Checks the group before an operation starts in it.
///
/// # Errors
/// - `WRONG_GROUPING` when nodes of the group use different databases, or when another group uses
///   the same one without being declared to share it
/// - `UNEXPECTED_NODES` when the group has more or fewer nodes than declared
pub fn check(state: &ClusterState, group: &GroupName) -> Result<(), Fault> {
    check_database(state, group)?;
    check_node_count(state, group)
}

fn check_database(state: &ClusterState, group: &GroupName) -> Result<(), Fault> {
    // `datastore` is a hash of the database's address, and empty on a node without a database.
    let mut database_nodes = state
        .nodes_of(group)
        .filter(|(_, node)| !node.facts.datastore.is_empty());
    let Some((first, first_record)) = database_nodes.next() else {
        return Ok(());
    };
    let datastore = &first_record.facts.datastore;

    // Check within the group first, so that one node can stand for it against other groups.
    if let Some((other, _)) = database_nodes.find(|(_, node)| node.facts.datastore != *datastore) {
        let message = format!("nodes {first} and {other} of group {group} use different databases");
        return Err(Fault::new(Code::WRONG_GROUPING, message)
            .hint("put nodes that share a database in one group"));
    }

    if state
        .groups
        .get(group)
        .is_some_and(|record| record.shares_database)
    {
        return Ok(());
    }
    let outsider = state
        .nodes
        .iter()
        .find(|(_, node)| node.group != *group && node.facts.datastore == *datastore);
    let Some((other, other_record)) = outsider else {
        return Ok(());
    };
    let message = format!(
        "node {first} of group {group} and node {other} of group {} use the same database, \
         so both get the same configuration",
        other_record.group
    );
    let hint = format!(
        "put them in one group; if they share it on purpose: \
         kctl group set {group} --shared-database"
    );
    Err(Fault::new(Code::WRONG_GROUPING, message).hint(hint))
}

fn check_node_count(state: &ClusterState, group: &GroupName) -> Result<(), Fault> {
    let Some(expected) = state
        .groups
        .get(group)
        .and_then(|record| record.expected_nodes)
    else {
        return Ok(());
    };
    let actual = state.staying_nodes_of(group).count();
    if actual == expected as usize {
        return Ok(());
    }
    let nodes = plural::count(actual, "node");
    let are = plural::verb(expected, "are");
    let message = format!("group {group} has {nodes}, but {expected} {are} expected");
    let hint = format!(
        "find the difference: kctl node list; or change the number: \
         kctl group set {group} --expect-nodes {actual}"
    );
    Err(Fault::new(Code::UNEXPECTED_NODES, message).hint(hint))
}
