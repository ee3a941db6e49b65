//! The report on a cluster, from its status. It tries nothing on the nodes.

use kctl_protocol::attention::find_blind_spots;
use kctl_protocol::proto::v1::{NodeView, StatusView};

use super::{BugReport, Check, DoctorCause, NodeReport, Version, list_findings, require};
use crate::DoctorFinding;

impl BugReport {
    pub fn of_cluster(kernel_release: &str, view: &StatusView, findings: &[DoctorFinding]) -> Self {
        let nodes = view.nodes.iter().map(|node| describe_node(node, findings));
        let members = view.cluster.iter().flat_map(|cluster| &cluster.members);
        Self {
            members: members
                .map(|member| Version::parse(&member.version))
                .collect(),
            findings: list_findings(findings, None),
            ..Self::new(kernel_release, nodes.collect())
        }
    }
}

fn describe_node(node: &NodeView, findings: &[DoctorFinding]) -> NodeReport {
    let readiness = require(node.ready, "Kong is not ready, or its agent is silent.");
    // A blind spot is something that the agent cannot see in the node's traffic, such as statuses.
    let traffic = match find_blind_spots(node) {
        Some(blind_spot) => Err(DoctorCause::of_code(&blind_spot.code)),
        // Only for a ready Kong does the lack of blind spots prove that the checks work.
        None => readiness,
    };
    let checks = vec![
        Check::new("running Kong", readiness),
        Check::new(
            "Admin API",
            require(node.has_admin_api, "The agent can use none."),
        ),
        Check::new("all checks on traffic", traffic),
    ];
    NodeReport {
        agent: Some(Version::parse(&node.agent_version)),
        ..NodeReport::new(
            &node.kong_version,
            checks,
            list_findings(findings, Some(&node.id)),
        )
    }
}

#[cfg(test)]
mod tests {
    use kctl_protocol::codes::Code;

    use super::*;

    #[test]
    fn no_text_of_a_node_gets_into_the_report() {
        let node = NodeView {
            id: "PLANTED".into(),
            kong_version: "3.14.0.2-PLANTED".into(),
            agent_version: "0.5.0+PLANTED".into(),
            ..NodeView::default()
        };
        let view = StatusView {
            nodes: vec![node],
            ..StatusView::default()
        };
        let findings = [Code::NO_QUORUM, Code::parse("PLANTED")]
            .map(|code| DoctorFinding::error(code, "PLANTED"));
        let report = BugReport::of_cluster("6.1.0-PLANTED", &view, &findings);
        let text = format!("{report}{}", serde_json::json!(report));
        assert!(!text.contains("PLANTED"), "{text}");
        assert!(
            text.contains("Kong 3.14.0.2, edition: Enterprise"),
            "{text}"
        );
        assert!(text.contains("NO_QUORUM"), "{text}");
    }
}
