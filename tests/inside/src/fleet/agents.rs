//! Simulated agents without a Kong, so that thousands fit into one process.
//!
//! Each runs the real agent's [`AgentSession`] against real members. It answers every spec (the desired
//! state of its node) at once with a status in which the change is done and verified. An
//! [`ExpectedRelease`] records how fast a release reaches them all.
//!
//! An install first *stages* the release: each node fetches its files. The *barrier* is passed when
//! all nodes have reported that. The leader then asks for the *preflight*, a test of the release.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use kctl_net::network::{Dialer, Tcp, dialer};
use kctl_node_agent::artifact_source::ArtifactSource as _;
use kctl_node_agent::certificates::Certificates;
use kctl_node_agent::leader::CurrentMember;
use kctl_node_agent::members::KnownMembers;
use kctl_node_agent::packages::Packages;
use kctl_node_agent::session::{AgentSession, Downloads, SessionIdentity};
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{
    Failure, KongFacts, KongLibraries, KongState, NodeSpec, NodeStatus, PluginSpec, PluginStatus,
    Stage, StepWord,
};
use kctl_tests::resources::raise_open_files;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::members::Members as Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Open files of a process besides one connection for each agent.
const OTHER_FILES: u64 = 500;
/// How long to wait for all agents before the run ends as broken.
const TIMEOUT: Duration = Duration::from_mins(3);

/// The Lua modules that each agent reports for its Kong, once in a session. The names are made up,
/// but there are as many as in Kong 3.9, so that the message has a realistic size.
static SHIPPED: LazyLock<Arc<KongLibraries>> = LazyLock::new(|| {
    let fake_modules = (0..1400).map(|n| format!("kong.plugins.bundled-{n:04}.handler"));
    // The linter looks for this one, which the plugins of tests require.
    let modules = fake_modules
        .chain(["kong.db.schema.typedefs".to_owned()])
        .collect();
    Arc::new(KongLibraries {
        modules,
        ..KongLibraries::default()
    })
});

pub fn node_name(number: usize) -> String {
    format!("gateway-{number:05}")
}

/// The status of a node on which everything in the spec is done and verified.
pub fn verified_statuses(spec: &NodeSpec) -> BTreeMap<PluginName, PluginStatus> {
    spec.plugins
        .iter()
        .map(|(name, plugin)| (name.clone(), verified_status(plugin)))
        .collect()
}

fn verified_status(plugin: &PluginSpec) -> PluginStatus {
    let (stage, word) = match (&plugin.enabled, plugin.staged.is_empty()) {
        (Some(_), _) => (Stage::Enabled, StepWord::Healthy),
        (None, false) => (Stage::Installed, StepWord::Staged),
        (None, true) => (Stage::Absent, StepWord::Absent),
    };
    PluginStatus {
        grant: plugin.grant,
        stage,
        word,
        loaded: plugin.enabled.clone(),
        staged: plugin.staged.clone(),
        preflighted: plugin.preflight.clone(),
        ..PluginStatus::default()
    }
}

/// Whether the agents download the artifact of a release before they acknowledge it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Download {
    Skip,
    Fetch,
}

/// The agents' reports that they have a release.
#[derive(Debug, Default)]
struct Acknowledgements {
    count: usize,
    latest_at: Option<Instant>,
}

/// A release that is about to be announced, and the agents' answers.
#[derive(Debug)]
pub struct ExpectedRelease {
    digest: Digest,
    download: Download,
    acknowledgements: Mutex<Acknowledgements>,
    /// When the first agent was told to take the next step, which starts once all agents have the
    /// release.
    barrier_passed_at: Mutex<Option<Instant>>,
}

impl ExpectedRelease {
    fn acknowledge(&self) {
        let mut acknowledgements = self.acknowledgements.lock().unwrap();
        acknowledgements.count += 1;
        acknowledgements.latest_at = Some(Instant::now());
    }

    fn is_staged_in(&self, spec: &NodeSpec) -> bool {
        spec.plugins
            .values()
            .flat_map(|plugin| &plugin.staged)
            .any(|release| release.digest == self.digest)
    }

    /// Records the time of the first spec that asks for the next step, the release's preflight.
    fn record_barrier(&self, spec: &NodeSpec) {
        let asks_for_preflight = spec
            .plugins
            .values()
            .filter_map(|plugin| plugin.preflight.as_ref())
            .any(|release| release.digest == self.digest);
        if asks_for_preflight {
            self.barrier_passed_at
                .lock()
                .unwrap()
                .get_or_insert_with(Instant::now);
        }
    }

    /// Waits until `count` agents have acknowledged the release, and returns when the last one did.
    pub async fn wait_for_acknowledgements(&self, count: usize) -> Instant {
        poll(|| {
            let acknowledgements = self.acknowledgements.lock().unwrap();
            if acknowledgements.count < count {
                return None;
            }
            acknowledgements.latest_at
        })
        .await
    }

    /// Waits until the leader has all acknowledgements, and returns when it began the next step.
    pub async fn wait_for_barrier(&self) -> Instant {
        poll(|| *self.barrier_passed_at.lock().unwrap()).await
    }
}

async fn poll<T>(mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "waited in vain for all agents; on an overloaded machine the leader may change"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, Default)]
struct Shared {
    expected: watch::Sender<Option<Arc<ExpectedRelease>>>,
    /// The member that each agent is connected to, by its number; `None` between sessions.
    member_urls: Mutex<Vec<Option<String>>>,
}

#[derive(Debug)]
pub struct Agents {
    shared: Arc<Shared>,
    statuses: Vec<watch::Sender<NodeStatus>>,
    tasks: JoinSet<()>,
    shutdown: CancellationToken,
}

impl Agents {
    /// Starts agents, which begin to connect. `lua` is a place for files, but they never write any.
    pub fn start(count: usize, members: &Cluster, lua: &Path) -> Self {
        let open_files_limit = raise_open_files();
        assert!(
            open_files_limit > count as u64 + OTHER_FILES,
            "{count} agents need more than {open_files_limit} open files: ulimit -Hn"
        );

        let packages = Packages::open(lua, None).unwrap();
        let shared = Arc::new(Shared {
            member_urls: Mutex::new(vec![None; count]),
            ..Shared::default()
        });
        let mut tasks = JoinSet::new();
        let shutdown = CancellationToken::new();
        let mut statuses = Vec::new();
        for number in 0..count {
            let agent = Agent::spawn_session(
                number,
                members,
                packages.clone(),
                shutdown.clone(),
                &mut tasks,
            );
            statuses.push(agent.status.clone());
            tasks.spawn(agent.run(shared.clone()));
        }
        Self {
            shared,
            statuses,
            tasks,
            shutdown,
        }
    }

    /// Waits until each agent has a session. An agent that found the leader too busy has it through
    /// a follower.
    pub async fn wait_until_connected(&self) {
        self.wait_until_connected_to(|_| true).await;
    }

    /// Waits until each agent is connected to a member for which `is_wanted` is true.
    pub async fn wait_until_connected_to(&self, is_wanted: impl Fn(&String) -> bool) {
        poll(|| {
            let urls = self.shared.member_urls.lock().unwrap();
            urls.iter()
                .all(|url| url.as_ref().is_some_and(&is_wanted))
                .then_some(())
        })
        .await;
    }

    /// Makes an agent report a condition of its node, until it gets another spec.
    pub fn fail(&self, number: usize, condition: Failure) {
        self.statuses[number].send_modify(|status| status.conditions = vec![condition]);
    }

    /// Starts to record the progress of a release. Call it before the install.
    pub fn expect_release(&self, digest: &Digest, download: Download) -> Arc<ExpectedRelease> {
        let expected = ExpectedRelease {
            digest: *digest,
            download,
            acknowledgements: Mutex::default(),
            barrier_passed_at: Mutex::default(),
        };
        let expected = Arc::new(expected);
        self.shared.expected.send_replace(Some(expected.clone()));
        expected
    }

    pub async fn stop(mut self) {
        self.shutdown.cancel();
        self.tasks.shutdown().await;
    }
}

/// The simulated half of an agent: the other ends of its session's channels.
struct Agent {
    number: usize,
    specs: mpsc::Receiver<NodeSpec>,
    accepted: watch::Sender<Option<NodeSpec>>,
    status: watch::Sender<NodeStatus>,
    current: watch::Receiver<CurrentMember>,
    dialer: Dialer,
}

impl Agent {
    /// Starts a real session in `tasks`, and returns the agent that will answer it.
    fn spawn_session(
        number: usize,
        cluster: &Cluster,
        packages: Packages,
        shutdown: CancellationToken,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let node = node_name(number);
        let material = cluster
            .access
            .as_ref()
            .map(|access| access.certify(&node).unwrap())
            .unwrap_or_default();
        let certificates = Certificates::from_material(node.parse().unwrap(), material).unwrap();
        let dialer = dialer(Arc::new(Tcp), false).with_keys(certificates.keys());

        let (specs, spec_receiver) = mpsc::channel(4);
        let (accepted, accepted_receiver) = watch::channel(None);
        let (status, status_receiver) = watch::channel(NodeStatus {
            kong: ready_kong(),
            shipped: SHIPPED.clone(),
            ..NodeStatus::default()
        });
        let (current, current_receiver) = watch::channel(CurrentMember::default());

        let session = AgentSession {
            identity: SessionIdentity {
                node,
                group: "default".into(),
                nonce: format!("{number:032x}"),
                boot: 1,
                forget_after: None,
                is_supervised: false,
            },
            // Nothing can be created below this path, so the agents keep no list of members between
            // runs.
            members: KnownMembers::open(cluster.urls(), Path::new("/dev/null"), dialer.clone()),
            certificates,
            dialer: dialer.clone(),
            specs,
            accepted: accepted_receiver,
            status: status_receiver,
            lease: watch::Sender::new(None),
            current,
            rejection: watch::Sender::new(None),
            packages,
            references: None,
            monitor: None,
            configs: None,
        };
        tasks.spawn(session.run(shutdown));
        Self {
            number,
            specs: spec_receiver,
            accepted,
            status,
            current: current_receiver,
            dialer,
        }
    }

    async fn run(mut self, shared: Arc<Shared>) {
        let mut last_acknowledged = None;
        loop {
            // Both are cancel-safe.
            tokio::select! {
                changed = self.current.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let CurrentMember { grpc, channel } = self.current.borrow_and_update().clone();
                    let url = channel.is_some().then_some(grpc);
                    shared.member_urls.lock().unwrap()[self.number] = url;
                }
                spec = self.specs.recv() => {
                    let Some(spec) = spec else { return };
                    let expected = shared.expected.borrow().clone();
                    self.handle_spec(spec, expected, &mut last_acknowledged).await;
                }
            }
        }
    }

    /// Reports the spec as done. `last_acknowledged` keeps the agent from acknowledging a release
    /// twice.
    async fn handle_spec(
        &self,
        spec: NodeSpec,
        expected: Option<Arc<ExpectedRelease>>,
        last_acknowledged: &mut Option<Digest>,
    ) {
        if let Some(release) = &expected {
            release.record_barrier(&spec);
        }
        let new_release = expected.filter(|release| {
            release.is_staged_in(&spec) && *last_acknowledged != Some(release.digest)
        });
        if let Some(release) = &new_release
            && release.download == Download::Fetch
        {
            self.download(&release.digest).await;
        }

        self.report_done(spec);
        if let Some(release) = new_release {
            *last_acknowledged = Some(release.digest);
            release.acknowledge();
        }
    }

    async fn download(&self, digest: &Digest) {
        let source = Downloads {
            current: self.current.clone(),
            dialer: self.dialer.clone(),
        };
        while let Err(fault) = source.fetch(digest, &std::env::temp_dir()).await {
            eprintln!("{fault}");
        }
    }

    fn report_done(&self, spec: NodeSpec) {
        let plugins: Vec<&str> = ["bundled"]
            .into_iter()
            .chain(spec.plugins.keys().map(PluginName::as_str))
            .collect();
        let status = NodeStatus {
            observed_generation: spec.generation,
            spec_hash: spec.hash(),
            kong: KongFacts {
                plugins: plugins.join(","),
                plugins_origin: "/etc/kong/kong.conf".into(),
                ..ready_kong()
            },
            plugins: verified_statuses(&spec).into(),
            shipped: SHIPPED.clone(),
            ..NodeStatus::default()
        };
        self.accepted.send_replace(Some(spec));
        self.status.send_replace(status);
    }
}

/// A running, ready Kong.
pub fn ready_kong() -> KongFacts {
    KongFacts {
        version: "3.9.1".into(),
        state: KongState::Running,
        ready: true,
        has_admin_api: true,
        database: "postgres".into(),
        datastore: "d".repeat(64),
        propagation_ms: 5_000,
        ..KongFacts::default()
    }
}
