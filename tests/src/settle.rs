//! A command returns when a majority has its change. A test that then turns to one member or agent waits here first.

use std::path::Path;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::process::{State, state};
use crate::shapes::text;
use crate::wait::{saw, until};

impl Cluster {
    /// Waits until every member has applied what the leader has now and stores the artifacts of the installed plugins,
    /// and until every agent has reported on its newest spec. Processes that are held or have ended do not count.
    #[track_caller]
    pub fn settle(&self) {
        let (index, digests) = until("a leader", || {
            let status = self.try_json(&["status"])?;
            let members = status["cluster"]["members"].as_array()?;
            let leader = members.iter().find(|member| member["state"] == "leader")?;
            let digests = status["plugins"]
                .as_array()?
                .iter()
                .map(|plugin| text(plugin, "digest").to_owned());
            Some((
                leader["applied_index"].as_u64()?,
                digests.collect::<Vec<_>>(),
            ))
        });

        for member in self.members() {
            until(
                &format!(
                    "member {} to have index {index} and {digests:?}",
                    member["id"]
                ),
                || {
                    let has_all = || digests.iter().all(|digest| has_artifact(&member, digest));
                    let is_away = state(&member["pid"]) != State::Running;
                    // The leader knows only what it has sent to the member.
                    let applied = || self.metric(text(&member, "http"), "kctl_raft_applied_index");
                    (is_away || applied()? >= index && has_all()).then_some(())
                },
            );
        }
        for node in self.nodes() {
            until(&format!("{} to have its newest spec", node["id"]), || {
                let is_away = state(&node["agent_pid"]) != State::Running;
                (is_away
                    || self.try_json(&["node", "get", text(&node, "id")])?["has_newest_spec"]
                        == true)
                    .then_some(())
            });
        }
    }
}

fn has_artifact(member: &Value, digest: &str) -> bool {
    let file = format!("artifacts/{}.tar", digest.trim_start_matches("sha256:"));
    digest.is_empty()
        || saw(Path::new(text(member, "data_dir"))
            .join(file)
            .metadata()
            .map(drop))
        .is_ok()
}
