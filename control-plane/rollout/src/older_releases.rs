//! Reads facts from sentences that older members stored. From feature level 5 on, the state has
//! fields for these facts.
//!
//! The stored sentences can no longer change, so do not adapt these parsers when a message is
//! reworded.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;

/// Finds what was checked on traffic in the summary of a step.
pub(super) fn parse_checked(summary: &str) -> Option<&str> {
    summary
        .split_once("; traffic: ")
        .map(|(_, sentence)| sentence)
}

/// Whether the reason of a pause says that `node` failed with `code`.
pub(super) fn is_pause_for(reason: &str, node: &NodeId, code: &Code) -> bool {
    reason.starts_with(&format!("{code} {node}: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_summary_yields_what_was_checked() {
        let summary = "1/1 node runs it; traffic: 250 requests, no errors; 2 probes passed";
        assert_eq!(
            parse_checked(summary),
            Some("250 requests, no errors; 2 probes passed")
        );
        assert_eq!(parse_checked("3/3 nodes have the files"), None);
    }

    #[test]
    fn a_released_pause_matches_only_its_node_and_code() {
        let reason = "PLUGIN_THROWS kong-10: 3 uncaught errors";
        let node = NodeId::parse("kong-10").unwrap();
        let other_node = NodeId::parse("kong-1").unwrap();
        assert!(is_pause_for(reason, &node, &Code::PLUGIN_THROWS));
        assert!(!is_pause_for(reason, &other_node, &Code::PLUGIN_THROWS));
        assert!(!is_pause_for(reason, &node, &Code::ERRORS_ROSE));
    }
}
