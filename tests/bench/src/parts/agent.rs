//! Measures the time that the agent adds to Kong's own commands.
//!
//! Two nodes install, upgrade and remove the same plugin in turns. One runs `kctl node-agent`,
//! which gets its specs from a scripted [`leader`]. The other runs the [`baseline`]: only the steps
//! that every change needs. [`rounds`] compares their times.
//!
//! A *spec* is the desired state of a node. Its *grant* identifies the change, and the agent
//! repeats it in its report. The *stand-in* is kctl's imitation of Kong.

mod baseline;
mod leader;
mod rounds;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kctl_kong::process::{ProcessTree, event_broker};
use kctl_net::tls::Authority;
use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::{Grant, NodeSpec, NodeStatus, PluginSpec, ReleaseRef};
use kctl_tests::cluster::kctl_binary;
use kctl_tests::resources::ChildGuard;

use self::baseline::BaselineLoop;
use self::leader::{EPOCH, ScriptedLeader};
use self::rounds::{Change, Measurement, Round, record};
use crate::harness;
use crate::harness::commands::now;
use crate::harness::figures::millis;
use crate::harness::node::{ConfigSource, Node};
use crate::harness::report::Report;
use crate::harness::{certificates, plugin};

const TIMEOUT: Duration = Duration::from_mins(1);
const NODE: &str = "n1";

/// An agent with its leader and its node.
struct AgentNode {
    _agent: ChildGuard,
    leader: ScriptedLeader,
    node: Node,
    releases: BTreeMap<&'static str, ReleaseRef>,
    generation: u64,
}

/// Measures `rounds` of install, upgrade and remove, with a real Kong or the stand-in.
pub fn run(report: &mut Report, real_kong: Option<&Path>, rounds: usize) {
    let sources = harness::create_temp_dir("kctl-bench-sources-");
    for version in Change::ALL.into_iter().filter_map(Change::version) {
        plugin::write(sources.path(), version);
    }
    // Under this name, kctl is the stand-in.
    let stand_in = sources.path().join("kong");
    std::os::unix::fs::symlink(kctl_binary(), &stand_in).unwrap();

    let kong = real_kong.unwrap_or(&stand_in);
    for (config, label) in [
        (ConfigSource::File, "Kong with a file"),
        (ConfigSource::Posted, "Kong for `POST /config`"),
    ] {
        let results = harness::runtime().block_on(compare(kong, config, sources.path(), rounds));
        for (change, rounds) in Change::ALL.into_iter().zip(results) {
            record(report, label, config, change, &rounds);
        }
    }
}

/// Returns the rounds of each change, in the order of [`Change::ALL`].
async fn compare(
    kong: &Path,
    config: ConfigSource,
    sources: &Path,
    rounds: usize,
) -> [Vec<Round>; 3] {
    let mut agent_node = AgentNode::new(Node::start(kong, config).await, sources).await;
    let mut baseline_loop = BaselineLoop::new(Node::start(kong, config).await, sources.to_owned());
    let mut results = Change::ALL.map(|_| Vec::new());
    // The first round does not count: in it the agent connects, detects Kong's version and creates
    // directories.
    for round in 0..=rounds {
        for (change, change_results) in Change::ALL.into_iter().zip(&mut results) {
            // Each side goes first in every other round.
            let result = if round % 2 == 0 {
                let agent = agent_node.measure(change).await;
                let baseline = measure_baseline(&mut baseline_loop, change).await;
                Round { agent, baseline }
            } else {
                let baseline = measure_baseline(&mut baseline_loop, change).await;
                let agent = agent_node.measure(change).await;
                Round { agent, baseline }
            };
            if round > 0 {
                change_results.push(result);
            }
        }
    }
    results
}

async fn measure_baseline(baseline_loop: &mut BaselineLoop, change: Change) -> Measurement {
    let scratch = baseline_loop.create_scratch_dir();
    // Discards the commands from before the change.
    baseline_loop.node.kong.take_commands();

    let start = now();
    baseline_loop.apply(change, &scratch).await;
    let mut measurement = Measurement::new(start, now(), &baseline_loop.node.kong.take_commands());

    let tree = ProcessTree::of(&baseline_loop.node.prefix()).unwrap();
    event_broker::wait_until_connected(&tree).await;
    measurement.broker_wait = millis(now() - start) - measurement.total;

    baseline_loop.node.wait_until_drained().await;
    fs::remove_dir_all(scratch).unwrap();
    measurement
}

/// Whether the agent reports the plugin as its spec demands. Panics if it reports a failure.
fn has_applied(status: &NodeStatus, plugin: &PluginName, spec: &PluginSpec) -> bool {
    let Some(report) = status.plugins.get(plugin) else {
        return false;
    };
    assert!(report.failure.is_none(), "{report:?}");

    let loaded_digest = report.loaded.as_ref().map(|release| release.digest);
    let wanted_digest = spec.enabled.as_ref().map(|release| release.digest);
    let has_files_to_remove = spec.enabled.is_none() && !report.staged.is_empty();
    report.grant == spec.grant
        && loaded_digest == wanted_digest
        && !has_files_to_remove
        && report.waiting.is_none()
}

impl AgentNode {
    /// Packages the plugin's versions, and starts the leader and the agent for `node`.
    async fn new(node: Node, sources: &Path) -> Self {
        let mut artifacts = BTreeMap::new();
        let mut releases = BTreeMap::new();
        for version in Change::ALL.into_iter().filter_map(Change::version) {
            let source = sources.join(format!("{}-{version}", plugin::NAME));
            let package = load(&source, &LoadOptions::default(), &NoEvaluator).unwrap();
            artifacts.insert(
                package.digest().to_string(),
                Bytes::from(package.to_artifact()),
            );
            releases.insert(version, ReleaseRef::new(version, package.digest()));
        }

        let authority = Authority::new(None).unwrap();
        let leader =
            ScriptedLeader::start(certificates::issue(&authority, "member/1"), artifacts).await;

        let certificate = certificates::issue(&authority, &format!("node/{NODE}"));
        let [cert, key, ca] = certificates::write(&certificate, &node.path("tls"));
        let [config, state, lua] = ["agent.toml", "state", "kctl"].map(|name| node.path(name));
        let url = &leader.url;
        let bin = node.kong.bin();
        let conf = node.conf();
        let prefix = node.prefix();
        let text = format!(
            "node = {NODE:?}\n\
             group = \"default\"\n\
             control_plane = [{url:?}]\n\
             state_dir = {state:?}\n\
             lua_dir = {lua:?}\n\
             [kong]\nbin = {bin:?}\n\
             conf = {conf:?}\n\
             prefix = {prefix:?}\n\
             reload_interval_ms = 0\n\
             [tls]\ncert_file = {cert:?}\n\
             key_file = {key:?}\n\
             ca_file = {ca:?}\n"
        );
        fs::write(&config, text).unwrap();

        let log = File::create(node.path("agent.log")).unwrap();
        let mut command = Command::new(kctl_binary());
        let agent = ChildGuard::start(
            command
                .args(["node-agent", "--config"])
                .arg(config)
                .stderr(log),
        );
        Self {
            _agent: agent,
            leader,
            node,
            releases,
            generation: 0,
        }
    }

    /// Measures from sending the spec until the agent reports that it has applied it.
    async fn measure(&mut self, change: Change) -> Measurement {
        let spec = self.next_spec(change);
        let plugin = PluginName::parse(plugin::NAME).unwrap();
        let plugin_spec = spec.plugins[&plugin].clone();
        self.node.kong.take_commands();

        let start = now();
        self.leader.spec.send_replace(Some(spec));
        self.wait_for_status("the change", |status| {
            has_applied(status, &plugin, &plugin_spec)
        })
        .await;
        let measurement = Measurement::new(start, now(), &self.node.kong.take_commands());

        self.wait_for_cleanup(change).await;
        measurement
    }

    fn next_spec(&mut self, change: Change) -> NodeSpec {
        self.generation += 1;
        let enabled = change
            .version()
            .map(|version| self.releases[version].clone());
        let plugin = PluginSpec {
            grant: Grant {
                index: self.generation,
                offset: 0,
            },
            operation: OperationId::new(format!("{change:?}")),
            staged: enabled.iter().cloned().collect(),
            enabled,
            ..PluginSpec::default()
        };
        NodeSpec {
            plugins: [(PluginName::parse(plugin::NAME).unwrap(), plugin)].into(),
            ..NodeSpec::empty(NodeId::parse(NODE).unwrap(), EPOCH, self.generation)
        }
    }

    async fn wait_for_status(&mut self, what: &str, is_done: impl Fn(&NodeStatus) -> bool) {
        let is_in_time = tokio::time::timeout(TIMEOUT, self.leader.status.wait_for(is_done))
            .await
            .is_ok();
        assert!(
            is_in_time,
            "waited for {what}: {:#?}\n{}",
            self.leader.status.borrow(),
            fs::read_to_string(self.node.path("agent.log")).unwrap_or_default()
        );
    }

    /// Waits until nothing of the former configuration is left, so that cleaning up does not slow
    /// the next change down.
    async fn wait_for_cleanup(&self, change: Change) {
        let count_entries =
            |dir: &str| fs::read_dir(self.node.path("kctl").join(dir)).map_or(0, Iterator::count);
        // `gen` has the directories of links through which Kong finds plugins. Only the current one
        // may remain.
        let expected_link_dirs = usize::from(change.version().is_some());
        let start = Instant::now();
        while count_entries("gen") != expected_link_dirs
            || count_entries("trash") + count_entries("staging") > 0
        {
            assert!(
                start.elapsed() < TIMEOUT,
                "directories of former configurations were not deleted"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.node.wait_until_drained().await;
    }
}
