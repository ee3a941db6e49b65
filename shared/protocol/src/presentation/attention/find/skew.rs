//! Finds version skew: nodes or control-plane members that run different versions of Kong or kctl.
//!
//! Versions of kctl with the same [`Format`] work together, so they get only a warning.

use std::collections::{BTreeMap, BTreeSet};

use crate::codes::Code;
use crate::format::Format;
use crate::presentation::attention::{AttentionItem, Severity};
use crate::proto::v1::{MemberView, NodeView, StatusView};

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
    let is_other_version = |version: &str| !version.is_empty() && version != leader.version;
    let mut items = Vec::new();
    for member in &cluster.members {
        // A member of another format is listed as unreachable.
        if is_other_version(&member.version) && !is_other_format(member.format) {
            let message = format!(
                "member {} runs kctl {}, the leader {}",
                member.id, member.version, leader.version
            );
            items.push(kctl_skew_item(message).with_subject(member.id));
        }
    }
    for node in &view.nodes {
        if is_other_format(node.format) {
            items.push(agent_format_item(node));
        } else if is_other_version(&node.agent_version) {
            let message = format!(
                "its agent runs kctl {}, the leader {}",
                node.agent_version, leader.version
            );
            items.push(kctl_skew_item(message).with_node(&node.id));
        }
    }
    items
}

/// Whether the `format` in a view differs from that of this build. Zero is unknown, not different.
pub fn is_other_format(format: u32) -> bool {
    format != 0 && Format(format) != Format::CURRENT
}

/// Why a member of another format is unreachable, and the remedy. The reason follows its name.
pub(super) fn explain_unreachable_by_format(member: &MemberView) -> Option<(String, &'static str)> {
    if !is_other_format(member.format) {
        return None;
    }
    let why = format!(
        "is unreachable because it runs kctl {}, which has another format",
        member.version
    );
    let remedy = if Format(member.format) < Format::CURRENT {
        "upgrade kctl on its machine, and restart the member"
    } else {
        "upgrade the other members, one at a time"
    };
    Some((why, remedy))
}

fn agent_format_item(node: &NodeView) -> AttentionItem {
    // The version is unknown until the agent has connected to this leader.
    let agent = match node.agent_version.as_str() {
        "" => "its agent last ran a kctl with".to_owned(),
        version => format!("its agent runs kctl {version}, which has"),
    };
    let message = format!(
        "{agent} another format than the members; changes in group {} are refused, except the \
         undo of a release",
        node.group
    );
    let remedy = if Format(node.format) > Format::CURRENT {
        "upgrade the members, one at a time"
    } else if node.ephemeral {
        "give the container the members' version of kctl, and recreate it"
    } else {
        "upgrade kctl on the node, and restart its agent"
    };
    AttentionItem::new(Severity::Error, Code::FORMAT_MISMATCH, message, remedy).with_node(&node.id)
}

fn kctl_skew_item(message: String) -> AttentionItem {
    let remedy = "finish the upgrade: members first, one at a time, then agents";
    AttentionItem::new(Severity::Warning, Code::VERSION_SKEW, message, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::presentation::attention::find_problems;
    use crate::proto::v1::ClusterView;

    const FORMER: u32 = Format::CURRENT.0 - 1;

    fn build_view() -> StatusView {
        let leader = MemberView {
            id: 1,
            version: "0.7.0".into(),
            format: Format::CURRENT.0,
            ..MemberView::default()
        };
        StatusView {
            cluster: Some(ClusterView {
                leader: Some(1),
                members: vec![leader],
                ..ClusterView::default()
            }),
            ..StatusView::default()
        }
    }

    fn find_for_agent(version: &str, format: u32) -> Vec<AttentionItem> {
        let mut view = build_view();
        view.nodes.push(NodeView {
            id: "a".into(),
            group: "edge".into(),
            agent_version: version.into(),
            format,
            ..NodeView::default()
        });
        find_kctl_skew(&view)
    }

    #[test]
    fn an_agent_of_another_format_is_an_error_that_names_the_side_to_upgrade() {
        let [item] = &find_for_agent("0.6.0", FORMER)[..] else {
            panic!("expected one item");
        };
        assert_eq!(item.code, Code::FORMAT_MISMATCH);
        assert!(item.is_error);
        assert!(item.message.contains("0.6.0"));
        assert!(item.message.contains("changes in group edge are refused"));
        assert!(item.remedy.text.contains("on the node"));

        let later = find_for_agent("9.0.0", Format::CURRENT.0 + 1);
        assert!(later[0].remedy.text.contains("upgrade the members"));
    }

    #[test]
    fn another_version_of_the_same_format_is_only_a_warning() {
        let items = find_for_agent("0.7.1", Format::CURRENT.0);
        assert_eq!(items[0].code, Code::VERSION_SKEW);
        assert_eq!(find_for_agent("", 0), []);
    }

    #[test]
    fn a_member_of_another_format_is_listed_once_with_that_reason() {
        let mut view = build_view();
        view.cluster.as_mut().unwrap().members.push(MemberView {
            id: 2,
            state: "unreachable".into(),
            version: "0.6.0".into(),
            format: FORMER,
            ..MemberView::default()
        });
        let [item] = &find_problems(&view)[..] else {
            panic!("expected one item");
        };
        assert_eq!(item.code, Code::MEMBER_UNREACHABLE);
        assert!(item.message.contains("0.6.0, which has another format"));
    }
}
