//! The agent's task that writes a revision of plugin configurations to Kong.
//!
//! The task works in rounds, and reports after each. The fake leader here never concludes the
//! revision, so the test can compare the reports of several rounds.

use std::sync::Arc;

use kctl_kong_config::exchange::{ConfigAnswer, ConfigSet, Question};
use kctl_node_agent::entities::configs::exchange::LeaderExchange;
use kctl_node_agent::entities::configs::run;
use kctl_node_agent::traffic::Monitor;
use kctl_protocol::configs::{ConfigReport, ConfigTask};
use kctl_protocol::digest::Digest;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, Grant, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_state::desired::node_spec;
use kctl_state::state::ClusterState;
use kctl_tests::single_node::Node;
use kctl_tests::wait::deadline;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::fixtures::adapter::WithAdapter as _;

const CONFIG_ID: &str = "5b1f6f0e-3c1d-4a53-9d5e-0c2f3a7b8c9d";

/// A leader whose revision configures a plugin that Kong does not load.
struct FakeLeader;

#[async_trait::async_trait]
impl LeaderExchange for FakeLeader {
    async fn fetch_set(&self, _: &ConfigTask) -> Result<ConfigSet, Failure> {
        let set = json!({
            "entries": [{"name": "hello", "id": CONFIG_ID, "config": {}}],
            "owned": [CONFIG_ID],
            "changed": [CONFIG_ID],
        });
        Ok(serde_json::from_str(&set.to_string()).unwrap())
    }

    async fn confirm(&self, _: &ConfigTask) -> Result<(), Failure> {
        Ok(())
    }

    async fn amend_set(&self, _: &ConfigTask, _: &ConfigSet) -> Result<(), Failure> {
        unreachable!("Kong stores nothing")
    }

    async fn fetch_question(&self, _: u64) -> Result<Question, Failure> {
        unreachable!("the rounds ask no questions")
    }

    async fn send_answer(&self, _: u64, _: Result<ConfigAnswer, Failure>) -> Result<(), Failure> {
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
        keeps_edits: false,
    };
    let idle_spec = node_spec(&ClusterState::default(), &NodeId::parse("kong-1").unwrap());

    // Start the task with a lease that outlasts the test.
    let (spec_sender, spec_receiver) = watch::channel(None);
    let (_lease_sender, lease) = watch::channel(Some(Instant::now() + 10 * deadline()));
    let (report_sender, mut report_receiver) = watch::channel(None);
    let is_passive = false;
    tokio::spawn(run(
        Arc::new(node.gateway()),
        Arc::new(FakeLeader),
        spec_receiver,
        (lease, Arc::new(Monitor::new(Timestamp::steady()))),
        report_sender,
        is_passive,
        CancellationToken::new(),
    ));

    // Taking the task away and giving it back starts the next round without its pause.
    for round in 1..=2 {
        spec_sender.send_replace(Some(NodeSpec {
            configs: Some(task.clone()),
            ..idle_spec.clone()
        }));
        let final_report =
            report_receiver.wait_for(|report| report.as_ref().is_some_and(ConfigReport::is_done));
        let report = timeout(deadline(), final_report)
            .await
            .unwrap()
            .unwrap()
            .clone()
            .unwrap();
        assert!(
            report.refused.contains_key(CONFIG_ID),
            "round {round}: {report:?}"
        );

        spec_sender.send_replace(Some(idle_spec.clone()));
        timeout(deadline(), report_receiver.wait_for(Option::is_none))
            .await
            .unwrap()
            .unwrap();
    }
}
