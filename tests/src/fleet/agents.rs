//! Agents without a node: each has the real agent's session, and reports every requested change as done and verified.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use kctl_net::network::{Dialer, Tcp, dialer};
use kctl_node_agent::agent::ArtifactSource as _;
use kctl_node_agent::certificates::Certificates;
use kctl_node_agent::leader::CurrentMember;
use kctl_node_agent::members::Members;
use kctl_node_agent::packages::Packages;
use kctl_node_agent::session::{Downloads, Identity, Session};
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{
    Failure, KongFacts, KongState, NodeSpec, NodeStatus, PluginStatus, Shipped, Stage, StepWord,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::members::Members as Cluster;
use crate::resources::raise_open_files;

const POLL: Duration = Duration::from_millis(5);
/// Open files of a process besides one connection for each agent.
const OTHER_FILES: u64 = 500;
/// How long to wait for all agents before the run ends as broken.
const TIMEOUT: Duration = Duration::from_secs(180);

/// As many names of modules as Kong 3.9 has. Each agent sends them once in a session.
static SHIPPED: LazyLock<Arc<Shipped>> = LazyLock::new(|| {
    let made_up = (0..1400).map(|n| format!("kong.plugins.bundled-{n:04}.handler"));
    // The linter looks for this one, which the plugins of tests require.
    let modules = made_up
        .chain(["kong.db.schema.typedefs".to_owned()])
        .collect();
    Arc::new(Shipped {
        modules,
        ..Shipped::default()
    })
});

pub fn node_name(number: usize) -> String {
    format!("gateway-{number:05}")
}

/// The status of a node on which everything in the spec is done and verified.
pub fn answers(spec: &NodeSpec) -> BTreeMap<PluginName, PluginStatus> {
    let answer = |(name, plugin): (&PluginName, &kctl_shared::spec::PluginSpec)| {
        let (stage, word) = match (&plugin.enabled, plugin.staged.is_empty()) {
            (Some(_), _) => (Stage::Enabled, StepWord::Healthy),
            (None, false) => (Stage::Installed, StepWord::Staged),
            (None, true) => (Stage::Absent, StepWord::Absent),
        };
        let status = PluginStatus {
            grant: plugin.grant,
            stage,
            word,
            loaded: plugin.enabled.clone(),
            staged: plugin.staged.clone(),
            preflighted: plugin.preflight.clone(),
            ..PluginStatus::default()
        };
        (name.clone(), status)
    };
    spec.plugins.iter().map(answer).collect()
}

/// A release that is about to be announced, and the agents' answers.
#[derive(Debug)]
pub struct ExpectedRelease {
    digest: Digest,
    fetching: bool,
    /// How many agents have reported that they have it, and the time of the latest report.
    answered: Mutex<(usize, Option<Instant>)>,
    /// When the first agent was told to take the next step, which starts once all agents have the release.
    passed: Mutex<Option<Instant>>,
}

impl ExpectedRelease {
    fn answered(&self) {
        let mut answered = self.answered.lock().unwrap();
        *answered = (answered.0 + 1, Some(Instant::now()));
    }

    fn passes(&self, spec: &NodeSpec) {
        let asks = spec.plugins.values().any(|p| {
            p.preflight
                .as_ref()
                .is_some_and(|r| r.digest == self.digest)
        });
        if asks {
            self.passed.lock().unwrap().get_or_insert_with(Instant::now);
        }
    }

    /// When the last of `count` agents answered.
    pub async fn acknowledged(&self, count: usize) -> Instant {
        let all = || {
            Some(*self.answered.lock().unwrap())
                .filter(|(n, _)| *n >= count)
                .and_then(|(_, at)| at)
        };
        poll(all).await
    }

    /// When the control plane had all answers and began the next step.
    pub async fn passed(&self) -> Instant {
        poll(|| *self.passed.lock().unwrap()).await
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
        tokio::time::sleep(POLL).await;
    }
}

#[derive(Debug, Default)]
struct Shared {
    expected: watch::Sender<Option<Arc<ExpectedRelease>>>,
    /// The member that each agent is connected to; empty between sessions.
    homes: Mutex<Vec<String>>,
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
        let open = raise_open_files();
        assert!(
            open > count as u64 + OTHER_FILES,
            "{count} agents need more than {open} open files: ulimit -Hn"
        );

        let packages = Packages::open(lua, None).unwrap();
        let shared = Arc::new(Shared {
            homes: Mutex::new(vec![String::new(); count]),
            ..Shared::default()
        });
        let mut tasks = JoinSet::new();
        let shutdown = CancellationToken::new();
        let mut statuses = Vec::new();
        for number in 0..count {
            let agent = Agent::new(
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

    /// Waits until each agent has a session. An agent that found the leader too busy has it through a follower.
    pub async fn are_connected(&self) {
        self.are_with(|_| true).await;
    }

    /// Waits until each agent is connected to a member for which `right` is true.
    pub async fn are_with(&self, right: impl Fn(&String) -> bool) {
        let all = |home: &String| !home.is_empty() && right(home);
        poll(|| {
            self.shared
                .homes
                .lock()
                .unwrap()
                .iter()
                .all(all)
                .then_some(())
        })
        .await;
    }

    /// Makes an agent report a condition of its node, until it gets another spec.
    pub fn fail(&self, number: usize, condition: Failure) {
        self.statuses[number].send_modify(|status| status.conditions = vec![condition]);
    }

    pub fn expect(&self, digest: &Digest, fetching: bool) -> Arc<ExpectedRelease> {
        let expected = ExpectedRelease {
            digest: *digest,
            fetching,
            answered: Mutex::default(),
            passed: Mutex::default(),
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

struct Agent {
    number: usize,
    specs: mpsc::Receiver<NodeSpec>,
    accepted: watch::Sender<Option<NodeSpec>>,
    status: watch::Sender<NodeStatus>,
    current: watch::Receiver<CurrentMember>,
    dialer: Dialer,
}

impl Agent {
    fn new(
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
        let certificates = Certificates::given(node.parse().unwrap(), material).unwrap();
        let dialer = dialer(Arc::new(Tcp), false).with_keys(certificates.keys());
        let (specs, incoming) = mpsc::channel(4);
        let (accepted, accepts) = watch::channel(None);
        let (status, says) = watch::channel(NodeStatus {
            kong: kong(),
            shipped: SHIPPED.clone(),
            ..NodeStatus::default()
        });
        let (current, at) = watch::channel(CurrentMember::default());
        let session = Session {
            identity: Identity {
                node,
                group: "default".into(),
                nonce: format!("{number:032x}"),
                boot: 1,
                forget_after: None,
                is_supervised: false,
            },
            // Nothing can be created below this path, so the agents keep no list of members between runs.
            members: Members::open(cluster.urls(), Path::new("/dev/null"), dialer.clone()),
            certificates,
            dialer: dialer.clone(),
            specs,
            accepted: accepts,
            status: says,
            lease: watch::Sender::new(None),
            current,
            rejection: watch::Sender::new(None),
            packages,
            references: None,
            configs: None,
        };
        tasks.spawn(session.run(shutdown));
        Self {
            number,
            specs: incoming,
            accepted,
            status,
            current: at,
            dialer,
        }
    }

    async fn run(mut self, shared: Arc<Shared>) {
        let mut had = None;
        loop {
            // Both are cancel-safe.
            tokio::select! {
                changed = self.current.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let CurrentMember { grpc, channel } = self.current.borrow_and_update().clone();
                    shared.homes.lock().unwrap()[self.number] = channel.map(|_| grpc).unwrap_or_default();
                }
                spec = self.specs.recv() => {
                    let Some(spec) = spec else { return };
                    let expected = shared.expected.borrow().clone();
                    self.take(spec, expected, &mut had).await;
                }
            }
        }
    }

    async fn take(
        &self,
        spec: NodeSpec,
        expected: Option<Arc<ExpectedRelease>>,
        had: &mut Option<Digest>,
    ) {
        let asked = expected.filter(|e| {
            e.passes(&spec);
            spec.plugins
                .values()
                .any(|p| p.staged.iter().any(|r| r.digest == e.digest))
        });
        let new = asked.filter(|e| *had != Some(e.digest));
        if let Some(new) = new.as_ref().filter(|e| e.fetching) {
            let source = Downloads {
                current: self.current.clone(),
                dialer: self.dialer.clone(),
            };
            while let Err(fault) = source.fetch(&new.digest, &std::env::temp_dir()).await {
                eprintln!("{fault}");
            }
        }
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
                ..kong()
            },
            plugins: answers(&spec).into(),
            shipped: SHIPPED.clone(),
            ..NodeStatus::default()
        };
        self.accepted.send_replace(Some(spec));
        self.status.send_replace(status);
        if let Some(new) = new {
            *had = Some(new.digest);
            new.answered();
        }
    }
}

/// A running, ready Kong.
pub fn kong() -> KongFacts {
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
