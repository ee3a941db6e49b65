//! The agent's rounds on plugin configurations, with a leader that never concludes the revision.

use std::sync::Arc;

use kctl_control_plane::desired::node_spec;
use kctl_control_plane::state::ClusterState;
use kctl_kong_config::exchange::{Answer, ConfigSet, Question};
use kctl_node_agent::entities::configs::exchange::Exchange;
use kctl_node_agent::entities::configs::run;
use kctl_shared::configs::{ConfigReport, ConfigTask};
use kctl_shared::digest::Digest;
use kctl_shared::name::NodeId;
use kctl_shared::spec::{Failure, Grant, NodeSpec};
use kctl_tests::wait::deadline;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::fixtures::node::Node;

const ID: &str = "5b1f6f0e-3c1d-4a53-9d5e-0c2f3a7b8c9d";

/// Its revision configures a plugin that Kong does not load.
struct Leader;

#[async_trait::async_trait]
impl Exchange for Leader {
    async fn set(&self, _: &ConfigTask) -> Result<ConfigSet, Failure> {
        let set = json!({"entries": [{"name": "hello", "id": ID, "config": {}}], "owned": [ID], "changed": [ID]});
        Ok(serde_json::from_str(&set.to_string()).unwrap())
    }

    async fn confirm(&self, _: &ConfigTask) -> Result<(), Failure> {
        Ok(())
    }

    async fn question(&self, _: u64) -> Result<Question, Failure> {
        unreachable!("the rounds ask no questions")
    }

    async fn answer(&self, _: u64, _: Result<Answer, Failure>) -> Result<(), Failure> {
        unreachable!("the rounds ask no questions")
    }
}

#[tokio::test]
async fn every_report_on_a_revision_names_what_kong_rejected() {
    let Some((node, _database)) = Node::on_database() else {
        return;
    };
    let task = ConfigTask {
        grant: Grant::default(),
        revision: 1,
        set: Digest::of(b"set"),
        write: true,
        heal: false,
        except: <_>::default(),
        held: false,
        refused: <_>::default(),
    };
    let idle = node_spec(&ClusterState::default(), &NodeId::parse("kong-1").unwrap());
    let (spec, accepted) = watch::channel(None);
    let (_renewed, lease) = watch::channel(Some(Instant::now() + 10 * deadline()));
    let (report, mut reported) = watch::channel(None);
    tokio::spawn(run(
        Arc::new(node.gateway()),
        Arc::new(Leader),
        accepted,
        lease,
        report,
        CancellationToken::new(),
    ));

    // Taking the task away and giving it back starts the next round without its pause.
    for round in 1..=2 {
        spec.send_replace(Some(NodeSpec {
            configs: Some(task.clone()),
            ..idle.clone()
        }));
        let done = reported.wait_for(|report| report.as_ref().is_some_and(ConfigReport::is_done));
        let report = timeout(deadline(), done)
            .await
            .unwrap()
            .unwrap()
            .clone()
            .unwrap();
        assert!(report.refused.contains_key(ID), "round {round}: {report:?}");

        spec.send_replace(Some(idle.clone()));
        timeout(deadline(), reported.wait_for(Option::is_none))
            .await
            .unwrap()
            .unwrap();
    }
}
