//! Runs the agent's loop in a process of its own, on a spec from a file, until the node matches the spec.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use kctl_net::blob::Blob;
use kctl_node_agent::agent::{Agent, ArtifactSource, Balancer};
use kctl_node_agent::gateway::Preflight;
use kctl_node_agent::gateway::kong::Apply;
use kctl_node_agent::gateway::kong::{Kong, KongConfig};
use kctl_node_agent::ledger::Ledger;
use kctl_node_agent::packages::Packages;
use kctl_node_agent::reconcile::AgentPolicy;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::spec::{NodeSpec, NodeStatus};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Environment variable with the directory of the [`Job`].
pub const VARIABLE: &str = "KCTL_TEST_AGENT_OF";
/// Exit codes of the process.
pub const GIVEN_UP: i32 = 3;
pub const TOO_LATE: i32 = 4;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The directory with all files of one node.
#[derive(Clone, Debug)]
pub struct Job {
    pub root: PathBuf,
}

impl Job {
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn lua_dir(&self) -> PathBuf {
        self.path("kctl")
    }
}

struct Directory(PathBuf);

#[async_trait]
impl ArtifactSource for Directory {
    async fn fetch(&self, digest: &Digest, _: &std::path::Path) -> Result<Blob, Fault> {
        let bytes = std::fs::read(self.0.join(digest.hex()));
        bytes
            .map(Blob::from)
            .map_err(|e| Fault::new(Code::parse("ARTIFACT_UNKNOWN"), e.to_string()))
    }
}

pub fn run_if_asked() {
    let Some(root) = std::env::var_os(VARIABLE) else {
        return;
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let code = runtime.block_on(run(&Job { root: root.into() }, AgentPolicy::default()));
    std::process::exit(code);
}

/// Runs an agent that follows the spec in `spec.json`. Returns its exit code, and writes its last conditions to
/// `conditions.json`.
pub async fn run(job: &Job, policy: AgentPolicy) -> i32 {
    run_watched(job, policy, |_| None).await
}

/// Like [`run`], but calls `look` with every report. A number from `look` ends the agent and is its exit code.
pub async fn run_watched(
    job: &Job,
    policy: AgentPolicy,
    mut look: impl FnMut(&NodeStatus) -> Option<i32>,
) -> i32 {
    let spec: NodeSpec =
        serde_json::from_slice(&std::fs::read(job.path("spec.json")).unwrap()).unwrap();
    let bin: PathBuf = std::fs::read_to_string(job.path("bin")).unwrap().into();
    let gateway = Arc::new(Kong::new(KongConfig {
        bin,
        conf: job.path("kong.conf"),
        prefix: job.path("p"),
        state_dir: job.path("state"),
        lua_dir: job.lua_dir(),
        nginx_conf: None,
        preflight: Preflight::Parse,
        apply: Apply::default(),
        credentials: Default::default(),
        former_lua_dir: None,
        starts_kong: false,
        server_env: Default::default(),
    }));
    let ledger = Ledger::open(&job.path("state"), &spec.node).unwrap();
    let packages = Packages::open(&job.lua_dir(), None).unwrap();
    let (specs, incoming) = mpsc::channel(1);
    let (status, mut reported) = watch::channel(NodeStatus::default());
    let (accepted, _current) = watch::channel(None);
    let (_report, entities) = watch::channel(None);
    let artifacts = Arc::new(Directory(job.path("artifacts")));
    let agent = Agent {
        gateway,
        artifacts,
        packages,
        ledger,
        specs: incoming,
        status,
        entities,
        comparisons: watch::channel(None).1,
        accepted,
        policy,
        signers: Default::default(),
        balancer: Balancer::default(),
        monitor: Default::default(),
    };
    specs.send(spec.clone()).await.unwrap();
    let running = tokio::spawn(agent.run(CancellationToken::new()));
    let start = Instant::now();
    let code = loop {
        let status = reported.borrow_and_update().clone();
        let mut plugins = status.plugins.values();
        if let Some(code) = look(&status) {
            break code;
        }
        let drifted = policy.heal
            && status
                .conditions
                .iter()
                .any(|c| c.code.as_str().starts_with("DRIFT_"));
        if status.spec_hash == spec.hash() && !drifted && is_done(&spec, &status, &job.lua_dir()) {
            break 0;
        }
        if let Some(failure) = plugins.find_map(|p| p.failure.as_ref()) {
            eprintln!("given up: {failure}");
            break GIVEN_UP;
        }
        if start.elapsed() > TIMEOUT {
            eprintln!("not done: {status:#?}");
            break TOO_LATE;
        }
        // Do not only wait for a change: the agent deletes the last directory without changing its status.
        let _changed = tokio::time::timeout(Duration::from_millis(50), reported.changed()).await;
    };
    running.abort();
    // The agent releases its locks when its task has ended.
    drop(running.await);
    let conditions = reported
        .borrow()
        .conditions
        .iter()
        .map(|c| c.code.clone())
        .collect::<Vec<_>>();
    std::fs::write(
        job.path("conditions.json"),
        serde_json::to_vec(&conditions).unwrap(),
    )
    .unwrap();
    code
}

/// Whether the plugins are verified and all old files are deleted.
fn is_done(spec: &NodeSpec, status: &NodeStatus, lua_dir: &Path) -> bool {
    let entries = |dir: &str| std::fs::read_dir(lua_dir.join(dir)).map_or(0, Iterator::count);
    let listed = spec.plugins.values().any(|p| p.enabled.is_some());
    entries("gen") == usize::from(listed)
        && entries("trash") + entries("staging") == 0
        && spec.plugins.iter().all(|(plugin, wanted)| {
            status.plugins.get(plugin).is_some_and(|answer| {
                let digests = |set: &std::collections::BTreeSet<kctl_shared::spec::ReleaseRef>| {
                    set.iter().map(|r| r.digest).collect::<Vec<_>>()
                };
                answer.grant == wanted.grant
                    && answer.loaded.as_ref().map(|r| r.digest)
                        == wanted.enabled.as_ref().map(|r| r.digest)
                    && digests(&answer.staged) == digests(&wanted.staged)
                    && answer.waiting.is_none()
            })
        })
}
