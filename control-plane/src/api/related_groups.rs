//! Handles groups that share Kong's configuration: nodes with the same database, and data planes whose control plane is
//! in another group.

use std::collections::BTreeSet;

use kctl_shared::attention::{group_flag, names};
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::plural;
use kctl_shared::spec::KongRole;

use super::Api;
use crate::admission::hybrid::{ConfigOwner, others};
use crate::state::model::{Node, NodeFacts};
use crate::state::operation::{Operation, OperationKind};
use crate::views::ViewSources;

/// Nodes that use the same database as the operation's nodes but will lack its plugin.
fn without<'a>(s: &'a ViewSources<'_>, operation: &Operation) -> Vec<&'a str> {
    let Operation {
        plugin,
        group,
        target,
        ..
    } = operation;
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
    same.filter(|each| !has(each))
        .map(|(id, _)| id.as_str())
        .collect()
}

/// What is left to do on a control plane that has no agent.
fn on_control_plane(operation: &Operation) -> String {
    let what = match operation.kind {
        OperationKind::Upgrade => {
            "kctl did not check the configurations there, and they need this release's schema"
        }
        _ => "it needs the plugin before you configure it",
    };
    format!(
        "The control plane of these data planes has no agent: {what} (Konnect: upload schema.lua)."
    )
}

impl Api {
    /// What the user still has to do before the plugin can be used; empty if nothing.
    pub(super) fn left_to_do(&self, operation: &Operation) -> String {
        let Operation {
            plugin,
            group,
            release,
            ..
        } = operation;
        self.publisher.view(|s| {
            if operation.kind == OperationKind::Remove {
                return String::new();
            }

            if ConfigOwner::of(&s, group) == ConfigOwner::Unmanaged {
                return on_control_plane(operation);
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
                     not start again there. First run: kctl plugin enable {plugin} --all-nodes{}.",
                    names(&without),
                    plural::verb(without.len(), "use"),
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
