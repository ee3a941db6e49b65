//! Handles groups that share Kong's configuration: nodes with the same database, and data planes whose control plane is
//! in another group.

use std::collections::BTreeSet;

use kctl_shared::attention::{group_flag, names};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::plural;
use kctl_shared::spec::KongRole;

use super::Api;
use crate::state::model::{Node, NodeFacts};
use crate::state::operation::{Operation, OperationKind};
use crate::views::ViewSources;

/// Other groups with nodes of `role` in the hybrid cluster of `group`.
fn others(s: &ViewSources<'_>, group: &GroupName, role: &KongRole) -> BTreeSet<GroupName> {
    let kong = |node| s.fleet.status(node).map(|status| &status.kong);
    let own = s.state.nodes_of(group).filter_map(|(node, _)| kong(node));
    let clusters: BTreeSet<&str> = own.map(|kong| kong.cluster.as_str()).filter(|c| !c.is_empty()).collect();
    let theirs = s.state.nodes.iter().filter(|(_, record)| &record.group != group);
    let theirs = theirs.filter(|(node, _)| {
        kong(node).is_some_and(|kong| kong.role == *role && clusters.contains(kong.cluster.as_str()))
    });
    theirs.map(|(_, record)| record.group.clone()).collect()
}

/// Nodes that use the same database as the operation's nodes but will lack its plugin.
fn without<'a>(s: &'a ViewSources<'_>, operation: &Operation) -> Vec<&'a str> {
    let Operation { plugin, group, target, .. } = operation;
    let staying = || s.state.nodes.iter().filter(|(_, node)| node.stays());
    let has = |(id, node): &(&NodeId, &Node)| {
        let target = if &node.group == group {
            Some(target)
        } else {
            s.state.plugin(&node.group, plugin).map(|p| &p.target)
        };
        target.is_some_and(|target| target.includes(id))
    };
    let stores: BTreeSet<&str> = staying()
        .filter(|(id, node)| &node.group == group && target.includes(id))
        .map(|(_, node)| node.facts.datastore.as_str())
        .filter(|store| !store.is_empty())
        .collect();
    let same = staying().filter(|(_, node)| stores.contains(node.facts.datastore.as_str()));
    same.filter(|each| !has(each)).map(|(id, _)| id.as_str()).collect()
}

impl Api {
    /// Checks that the plugin's configurations can be deleted: by a node of the group, or, for a group of data planes,
    /// by their control plane. In that case the plugin must be removed from the control plane's group first.
    ///
    /// # Errors
    /// `NO_ADMIN_API`, `CONTROL_PLANE_FIRST`.
    pub(super) fn can_detach(&self, operation: &Operation) -> Result<(), Fault> {
        let Operation { plugin, group, .. } = operation;
        self.publisher.view(|s| {
            if operation.kind != OperationKind::Remove
                || s.state.nodes_of(group).any(|(_, node)| node.facts.has_admin_api)
            {
                return Ok(());
            }
            let control = others(&s, group, &KongRole::ControlPlane);
            if control.is_empty() {
                let message =
                    format!("no node of group {group} has an Admin API, which kctl needs to delete plugin configurations");
                return Err(Fault::new(Code::NO_ADMIN_API, message)
                    .hint("set admin_listen on one node of the group; for data planes, put them into the group of their control plane"));
            }
            let has = |group: &&GroupName| s.state.plugin(group, plugin).is_some_and(|p| p.release.is_some());
            match control.iter().find(has) {
                None => Ok(()),
                Some(first) => {
                    let message = format!(
                        "the data planes of group {group} get their configuration from group {first}, which still has {plugin}"
                    );
                    Err(Fault::new(Code::CONTROL_PLANE_FIRST, message)
                        .hint(format!("kctl plugin remove {plugin} --group {first}")))
                }
            }
        })
    }

    /// What the user still has to do before the plugin can be used; empty if nothing.
    pub(super) fn left_to_do(&self, operation: &Operation) -> String {
        let Operation { plugin, group, release, .. } = operation;
        self.publisher.view(|s| {
            if operation.kind == OperationKind::Remove {
                return String::new();
            }

            let lacks = |group: &&GroupName| s.state.plugin(group, plugin).and_then(|p| p.release) != Some(*release);
            if let Some(data) = others(&s, group, &KongRole::DataPlane).iter().find(lacks) {
                return format!(
                    "The data planes of group {data} use the configuration of this group, but do not have {plugin} {}. Install it there \
                     too before you configure it (--group {data}).",
                    operation.version
                );
            }

            let without = without(&s, operation);
            if !without.is_empty() {
                return format!(
                    "Do not configure the plugin yet: {} {} the same database without it, and Kong would \
                     not start again there. First run: kctl plugin enable {plugin} --all-nodes{}.", names(&without), plural::verb(without.len(), "use"),
                    group_flag(group.as_str())
                );
            }

            let own = |node: &NodeFacts| node.has_admin_api && node.datastore.is_empty();
            let in_files = s.state.configures_files(group);
            let declared = !in_files && s.state.nodes_of(group).any(|(_, node)| own(&node.facts));
            if declared && operation.undo_to.is_some() && operation.previous.is_none() {
                return format!(
                    "The nodes have no database, so kctl cannot restore configurations of {plugin}: \
                     add them to the declarative configuration."
                );
            }
            String::new()
        })
    }
}
