//! Waits until a change has reached every member and agent.
//!
//! A command returns as soon as a majority of the members has its change. A test that then inspects
//! one particular member or agent would race with the replication, so it waits here first.

use std::path::Path;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::dev_node::DevNode;
use crate::kong_nodes::str_field;
use crate::process::{State, state};
use crate::wait::{record_observation, until};

impl Cluster {
    /// Waits until every member has applied what the leader has now and stores the artifacts of the
    /// installed plugins, and until every agent has reported on its newest spec. Processes that are
    /// frozen or have ended do not count.
    #[track_caller]
    pub fn settle(&self) {
        let (index, digests) = until("a leader", || self.leader_progress());

        for member in self.members() {
            self.wait_for_member(&member, index, &digests);
        }
        for node in self.nodes() {
            self.wait_for_agent(&node);
        }
    }

    /// The leader's applied index, and the digests of the installed plugins.
    fn leader_progress(&self) -> Option<(u64, Vec<String>)> {
        let status = self.try_json(&["status"])?;
        let members = status["cluster"]["members"].as_array()?;
        let leader = members.iter().find(|member| member["state"] == "leader")?;
        let digests = status["plugins"]
            .as_array()?
            .iter()
            .map(|plugin| str_field(plugin, "digest").to_owned());
        Some((
            leader["applied_index"].as_u64()?,
            digests.collect::<Vec<_>>(),
        ))
    }

    #[track_caller]
    fn wait_for_member(&self, member: &Value, index: u64, digests: &[String]) {
        let what = format!(
            "member {} to have index {index} and {digests:?}",
            member["id"]
        );
        until(&what, || {
            if state(&member["pid"]) != State::Running {
                return Some(());
            }
            // Ask the member itself: the leader knows only what it has sent there.
            let applied_index =
                self.metric(str_field(member, "http"), "kctl_raft_applied_index")?;
            if applied_index < index {
                return None;
            }
            digests
                .iter()
                .all(|digest| has_artifact(member, digest))
                .then_some(())
        });
    }

    #[track_caller]
    fn wait_for_agent(&self, node: &DevNode) {
        until(&format!("{} to have its newest spec", node.id), || {
            if state(&node.agent_pid) != State::Running {
                return Some(());
            }
            let view = self.try_json(&["node", "get", &node.id])?;
            (view["has_newest_spec"] == true).then_some(())
        });
    }
}

fn has_artifact(member: &Value, digest: &str) -> bool {
    if digest.is_empty() {
        return true;
    }
    let file = format!("artifacts/{}.tar", digest.trim_start_matches("sha256:"));
    let path = Path::new(str_field(member, "data_dir")).join(file);
    record_observation(path.metadata().map(drop)).is_ok()
}
