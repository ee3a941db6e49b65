//! Compares `kctl node-agent` on one node with the bare loop of the same Kong commands on another, in turns.

mod baseline;
mod leader;
mod rounds;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kctl_net::tls::Authority;
use kctl_package::{LoadOptions, NoEvaluator, load};
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Grant, NodeSpec, NodeStatus, PluginSpec, ReleaseRef};
use kctl_tests::cluster::kctl_binary;
use kctl_tests::resources::ChildGuard;
use leader::{EPOCH, ScriptedLeader};

use self::baseline::BaselineLoop;
use self::rounds::{Change, Measurement, record};
use crate::harness;
use crate::harness::commands::now;
use crate::harness::node::Node;
use crate::harness::report::Report;
use crate::harness::{certificates, plugin};

const TIMEOUT: Duration = Duration::from_secs(60);
const NODE: &str = "n1";

/// An agent with its leader and its node.
struct Driven {
    _agent: ChildGuard,
    leader: ScriptedLeader,
    node: Node,
    releases: BTreeMap<&'static str, ReleaseRef>,
    generation: u64,
}

/// Measures `rounds` of install, upgrade and remove, with a real Kong or the stand-in.
pub fn run(report: &mut Report, real: Option<&Path>, rounds: usize) {
    let sources = harness::directory("kctl-bench-sources-");
    for change in Change::ALL {
        change
            .version()
            .map(|version| plugin::write(sources.path(), version));
    }
    // Under this name, kctl is the stand-in.
    let stand_in = sources.path().join("kong");
    std::os::unix::fs::symlink(kctl_binary(), &stand_in).unwrap();

    let found =
        harness::runtime().block_on(compare(real.unwrap_or(&stand_in), sources.path(), rounds));
    for (change, rounds) in Change::ALL.into_iter().zip(found) {
        record(report, change, &rounds);
    }
}

/// For each change, the times of the agent and of the bare loop in each round.
async fn compare(
    kong: &Path,
    sources: &Path,
    rounds: usize,
) -> [Vec<(Measurement, Measurement)>; 3] {
    let mut driven = Driven::new(Node::start(kong).await, sources).await;
    let mut bare = BaselineLoop::new(Node::start(kong).await, sources.to_owned());
    let mut found = Change::ALL.map(|_| Vec::new());
    // The first round does not count: in it the agent connects, detects Kong's version and creates directories.
    for round in 0..=rounds {
        for (change, found) in Change::ALL.into_iter().zip(&mut found) {
            let (agent, loop_) = if round % 2 == 0 {
                let agent = driven.measure(change).await;
                (agent, measure_bare(&mut bare, change).await)
            } else {
                let loop_ = measure_bare(&mut bare, change).await;
                (driven.measure(change).await, loop_)
            };
            if round > 0 {
                found.push((agent, loop_));
            }
        }
    }
    found
}

async fn measure_bare(bare: &mut BaselineLoop, change: Change) -> Measurement {
    let scratch = bare.scratch();
    bare.node.kong.take();
    let from = now();
    bare.go(change, &scratch).await;
    let measured = Measurement::new(from, now(), &bare.node.kong.take());
    bare.node.drained().await;
    fs::remove_dir_all(scratch).unwrap();
    measured
}

impl Driven {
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
            "node = {NODE:?}\ngroup = \"default\"\ncontrol_plane = [{url:?}]\nstate_dir = {state:?}\nlua_dir = {lua:?}\n\
             [kong]\nbin = {bin:?}\nconf = {conf:?}\nprefix = {prefix:?}\nreload_interval_ms = 0\n\
             [tls]\ncert_file = {cert:?}\nkey_file = {key:?}\nca_file = {ca:?}\n"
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

    async fn measure(&mut self, change: Change) -> Measurement {
        let spec = self.spec(change);
        let plugin = PluginName::parse(plugin::NAME).unwrap();
        let wanted = spec.plugins[&plugin].clone();
        self.node.kong.take();
        let from = now();
        self.leader.spec.send_replace(Some(spec));
        self.reported("the change", |status| {
            status.plugins.get(&plugin).is_some_and(|answer| {
                let digest = |release: &Option<ReleaseRef>| release.as_ref().map(|r| r.digest);
                assert!(answer.failure.is_none(), "{answer:?}");
                answer.grant == wanted.grant
                    && digest(&answer.loaded) == digest(&wanted.enabled)
                    && (wanted.enabled.is_some() || answer.staged.is_empty())
                    && answer.waiting.is_none()
            })
        })
        .await;
        let measured = Measurement::new(from, now(), &self.node.kong.take());
        self.tidied_up(change).await;
        measured
    }

    fn spec(&mut self, change: Change) -> NodeSpec {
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

    async fn reported(&mut self, what: &str, done: impl Fn(&NodeStatus) -> bool) {
        let waited = tokio::time::timeout(TIMEOUT, self.leader.status.wait_for(done))
            .await
            .is_ok();
        let log = || fs::read_to_string(self.node.path("agent.log")).unwrap_or_default();
        assert!(
            waited,
            "waited for {what}: {:#?}\n{}",
            self.leader.status.borrow(),
            log()
        );
    }

    /// Waits until nothing of the former configuration is left, so that cleaning up does not slow the next change down.
    async fn tidied_up(&self, change: Change) {
        let entries =
            |dir: &str| fs::read_dir(self.node.path("kctl").join(dir)).map_or(0, Iterator::count);
        let start = Instant::now();
        while entries("gen") != usize::from(change.version().is_some())
            || entries("trash") + entries("staging") > 0
        {
            assert!(
                start.elapsed() < TIMEOUT,
                "directories of former configurations were not deleted"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.node.drained().await;
    }
}
