//! Warns of version skew: nodes or control-plane members that run different versions of Kong or
//! kctl.

use std::collections::{BTreeMap, BTreeSet};

use crate::codes::Code;
use crate::presentation::attention::{AttentionItem, Severity};
use crate::proto::v1::StatusView;

/// A warning for each group whose nodes run different versions of Kong.
pub(super) fn find_kong_skew(view: &StatusView) -> Vec<AttentionItem> {
    let mut groups: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in view
        .nodes
        .iter()
        .filter(|node| !node.kong_version.is_empty())
    {
        groups
            .entry(&node.group)
            .or_default()
            .insert(crate::version::kong_numbers(&node.kong_version));
    }

    let mixed_groups = groups
        .into_iter()
        .filter(|(_, versions)| versions.len() > 1);
    let items = mixed_groups.map(|(group, versions)| {
        let list = versions.into_iter().collect::<Vec<_>>().join(", ");
        let message = format!("nodes of group {group} run different versions of Kong: {list}");
        let remedy =
            "run one version on all of them; until then a plugin may load on some of them only";
        AttentionItem::new(Severity::Warning, Code::VERSION_SKEW, message, remedy)
            .with_subject(group)
    });
    items.collect()
}

/// Members of different versions, and agents of another version than the leader.
pub(super) fn find_kctl_skew(view: &StatusView) -> Vec<AttentionItem> {
    let Some(cluster) = &view.cluster else {
        return Vec::new();
    };
    let Some(leader) = cluster
        .members
        .iter()
        .find(|member| Some(member.id) == cluster.leader && !member.version.is_empty())
    else {
        return Vec::new();
    };

    // An empty version is unknown, not different.
    let mut items = Vec::new();
    for member in &cluster.members {
        if !member.version.is_empty() && member.version != leader.version {
            let message = format!(
                "member {} runs kctl {}, the leader {}; the cluster stays at feature level {}",
                member.id, member.version, leader.version, cluster.feature_level
            );
            items.push(kctl_skew_item(message).with_subject(member.id));
        }
    }
    for node in &view.nodes {
        if !node.agent_version.is_empty() && node.agent_version != leader.version {
            let message = format!(
                "its agent runs kctl {}, the leader {}",
                node.agent_version, leader.version
            );
            items.push(kctl_skew_item(message).with_node(&node.id));
        }
    }
    items
}

fn kctl_skew_item(message: String) -> AttentionItem {
    let remedy = "finish the upgrade: members first, one at a time, then agents";
    AttentionItem::new(Severity::Warning, Code::VERSION_SKEW, message, remedy)
}
