//! Runs the embedded member and agent of `--local`, connected by a network inside this process.
//!
//! With `--local`, kctl manages the Kong of this machine without a cluster. For the length of one
//! command, it is itself the control plane and the node's agent.
//!
//! Each has a thread of its own, because the command blocks while it lints or asks a question. The
//! agent's thread also handles signals, so that it can end its child processes before kctl exits.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kctl_client::client::{ClusterApi, ClusterConnection, NodeApi, ServiceClient as _};
use kctl_client::command_effect::CommandEffect;
use kctl_client::{Client, plain_note};
use kctl_control_plane::config::{Listen, MemberConfig};
use kctl_control_plane::{ports, server};
use kctl_host::directory_lock::DirectoryLock;
use kctl_kong::scratch;
use kctl_kong_adapter::Kong;
use kctl_net::in_process::InProcess;
use kctl_node_agent::config::NodeAgentConfig;
use kctl_node_agent::entry;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1::{ClusterRequest, GetNodeRequest};
use kctl_protocol::spec::KongFacts;
use kctl_raft::MemberAddress;
use kctl_reconcile::gateway::Runtime as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Response;

use super::directory::LocalDirectory;
use super::{LocalRequest, settle};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time limit for the start. It includes Kong's first commands, which have limits of their own.
const START_TIMEOUT: Duration = Duration::from_mins(3);
/// As much as a main thread has.
const STACK_BYTES: usize = 8 << 20;
/// Shells report a death by signal as this number plus that of the signal.
const SIGNAL_EXIT_BASE: i32 = 128;
const SEE_LOG: &str = "see the file state/log in KCTL_LOCAL_DIR";

pub struct Daemons {
    pub client: Client,
    pub gateway: Arc<Kong>,
    node: NodeId,
    prefix: PathBuf,
    /// What the agent first observed of Kong.
    kong_facts: watch::Receiver<Option<KongFacts>>,
    /// The error with which a daemon has ended.
    failure: watch::Receiver<Option<Fault>>,
    stop: CancellationToken,
    agent: JoinHandle<()>,
    member: EmbeddedMember,
    _kong_lock: DirectoryLock,
}

/// How a daemon's thread ends without an error.
enum DaemonEnd {
    Stopped,
    /// The process has received this signal, and has to exit.
    Signal(SignalKind),
}

/// The member's addresses exist only inside this process.
fn address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn member_config(directory: &LocalDirectory) -> MemberConfig {
    // No socket is opened, so the ports only have to differ.
    let [grpc, http, raft] = [1, 2, 3].map(address);
    let url = |address| format!("http://{address}");
    MemberConfig {
        id: 1,
        data_dir: directory.member(),
        insecure: false,
        listen: Listen { grpc, http, raft },
        members: [(
            "1".into(),
            MemberAddress {
                grpc: url(grpc),
                http: url(http),
                raft: url(raft),
                ..Default::default()
            },
        )]
        .into(),
        sealing_key_file: None,
        join: None,
        join_token: None,
        tls: Default::default(),
        node_tokens: Default::default(),
        keep_releases: None,
        webhook: None,
    }
}

impl Daemons {
    /// Starts both threads. `config` is the agent's, and `lock` keeps other agents away from Kong.
    pub fn start(
        directory: &LocalDirectory,
        (config, lock): (NodeAgentConfig, DirectoryLock),
        request: &LocalRequest,
    ) -> Result<Self, Fault> {
        kctl_control_plane::DAEMON.log_to_file(directory.open_log()?);
        let member = member_config(directory);
        let url = member.address()?.grpc;
        let network = Arc::new(InProcess::new(member.listen.grpc));
        let client = Client::local(url.clone(), network.clone())?;
        let (failure_sender, failure) = watch::channel(None);

        let member = EmbeddedMember::start(member, network.clone(), failure_sender.clone())?;

        // The agent may repair Kong only in a command that changes it anyway.
        let config = NodeAgentConfig {
            control_plane: vec![url],
            is_passive: request.effect != CommandEffect::Changes,
            ends_with_command: true,
            ..config
        };
        let kong_config = config.kong()?;
        let prefix = kong_config.prefix.clone();
        let gateway = Arc::new(Kong::new(kong_config));
        let (facts_sender, kong_facts) = watch::channel(None);
        let stop = CancellationToken::new();
        let node = config.node.clone();
        let embedded_agent = EmbeddedAgent {
            config,
            client: client.clone(),
            gateway: gateway.clone(),
            network,
            needs_kong_settings: request.changes_plugins || request.may_rehearse,
            facts_sender,
            stop: stop.clone(),
        };
        let agent = spawn(failure_sender, async move || embedded_agent.run().await)?;

        Ok(Self {
            client,
            gateway,
            node,
            prefix,
            kong_facts,
            failure,
            stop,
            agent,
            member,
            _kong_lock: lock,
        })
    }

    /// Waits until the member knows the state of the node.
    pub async fn wait_until_ready(&self) -> Result<KongFacts, Fault> {
        let request = GetNodeRequest {
            id: self.node.to_string(),
            with_modules: false,
        };
        let has_reported = async |connection| {
            let node = NodeApi::over(connection)
                .get(request.clone())
                .await
                .map(Response::into_inner);
            node.is_ok_and(|node| node.has_newest_spec)
        };
        wait_for_start(&self.client, has_reported).await?;
        // The agent's thread sends these facts before the agent connects, so they are present.
        Ok(self.kong_facts.borrow().clone().unwrap_or_default())
    }

    /// Returns the error of a daemon, once one has failed or crashed.
    pub async fn wait_for_failure(&self) -> Fault {
        let mut failures = self.failure.clone();
        let failure = failures
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|fault| fault.clone());
        failure.unwrap_or_else(crash_error)
    }

    /// Stops the agent, and then the member.
    pub async fn stop(self) {
        self.stop.cancel();
        let _crashed = self.agent.join();
        // A killed command may have left a scratch Kong, the temporary Kong that tests plugins.
        // Look for it now, because it may still have been starting when this command began.
        scratch::remove_leftovers(&self.prefix);
        self.member.stop().await;
    }
}

struct EmbeddedMember {
    stop: CancellationToken,
    thread: JoinHandle<()>,
}

impl EmbeddedMember {
    fn start(
        config: MemberConfig,
        network: Arc<InProcess>,
        failure_sender: watch::Sender<Option<Fault>>,
    ) -> Result<Self, Fault> {
        let ports = ports::MemberPorts {
            network,
            ends_with_command: true,
            ..ports::MemberPorts::default()
        };
        let stop = CancellationToken::new();
        let shutdown = stop.clone();
        let thread = spawn(failure_sender, async move || {
            server::run(config, ports, shutdown)
                .await
                .map(|()| DaemonEnd::Stopped)
        })?;
        Ok(Self { stop, thread })
    }

    /// Waits until the member has written its snapshot, from which a later kctl migrates.
    async fn stop(self) {
        self.stop.cancel();
        // The member waits for its connections to close, and the command's runtime drives those.
        let _crashed = tokio::task::spawn_blocking(|| self.thread.join()).await;
    }
}

/// What the agent's thread needs.
struct EmbeddedAgent {
    config: NodeAgentConfig,
    client: Client,
    gateway: Arc<Kong>,
    network: Arc<InProcess>,
    needs_kong_settings: bool,
    facts_sender: watch::Sender<Option<KongFacts>>,
    stop: CancellationToken,
}

impl EmbeddedAgent {
    /// Runs the agent until it fails or is stopped, or until a signal arrives, which it returns.
    async fn run(self) -> Result<DaemonEnd, Fault> {
        // The agent reports here each error with which the member rejects it.
        let (rejection_sender, rejections) = watch::channel(None);
        let agent = async {
            // Wait for the leader here: an agent that finds none pauses before its next try.
            let (_, election) = tokio::join!(
                self.gateway.warm_up(self.needs_kong_settings),
                wait_for_start(&self.client, has_leader)
            );
            election?;

            let facts = self.gateway.observe().await.facts;
            self.facts_sender.send_replace(Some(facts));
            let ports = entry::AgentPorts {
                gateway: self.gateway.clone(),
                network: self.network,
                rejection: rejection_sender,
            };
            // The `select!` below stops the agent by dropping it.
            let never_cancelled = CancellationToken::new();
            entry::run(self.config, ports, never_cancelled).await
        };
        tokio::select! {
            result = agent => result.map(|()| DaemonEnd::Stopped),
            Some(fault) = wait_for_permanent_rejection(rejections) => Err(fault),
            () = self.stop.cancelled() => Ok(DaemonEnd::Stopped),
            signal = wait_for_exit_signal(&self.client) => signal.map(DaemonEnd::Signal),
        }
    }
}

/// Runs `daemon` on a new thread. If it returns a signal, the process exits.
fn spawn(
    failure_sender: watch::Sender<Option<Fault>>,
    daemon: impl AsyncFnOnce() -> Result<DaemonEnd, Fault> + Send + 'static,
) -> Result<JoinHandle<()>, Fault> {
    let internal = |error: std::io::Error| {
        Fault::new(Code::INTERNAL, format!("cannot start a thread: {error}"))
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(internal)?;
    let thread_main = move || {
        let result =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| runtime.block_on(daemon())));
        // Dropping the runtime's tasks ends the agent's child processes.
        drop(runtime);
        match result.unwrap_or_else(|_| Err(crash_error())) {
            Ok(DaemonEnd::Signal(signal)) => {
                std::process::exit(SIGNAL_EXIT_BASE + signal.as_raw_value())
            }
            Ok(DaemonEnd::Stopped) => {}
            Err(fault) => drop(failure_sender.send_replace(Some(fault))),
        }
    };
    thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(thread_main)
        .map_err(internal)
}

/// Returns an error once the member rejects the agent in a way that no retry can cure: their stored
/// states do not match. Returns `None` if the agent ends first.
async fn wait_for_permanent_rejection(
    mut rejections: watch::Receiver<Option<Fault>>,
) -> Option<Fault> {
    let permanent_codes = [
        Code::AGENT_AHEAD,
        Code::AGENT_ROLLED_BACK,
        Code::EPOCH_CHANGED,
        Code::NODE_ID_IN_USE,
    ];
    let is_permanent = |fault: &Option<Fault>| {
        fault
            .as_ref()
            .is_some_and(|f| permanent_codes.contains(&f.code))
    };
    let rejection = rejections.wait_for(is_permanent).await.ok()?.clone()?;
    let code = rejection.code;
    let message =
        format!("state/member and state/agent in KCTL_LOCAL_DIR do not belong together ({code})");
    Some(Fault::new(Code::STATE_DIR, message).hint("restore the whole directory from one backup"))
}

fn crash_error() -> Fault {
    Fault::new(Code::INTERNAL, "the embedded member or agent has crashed").hint(SEE_LOG)
}

async fn has_leader(connection: ClusterConnection) -> bool {
    let cluster = ClusterApi::over(connection)
        .cluster(ClusterRequest {})
        .await
        .map(Response::into_inner);
    cluster.is_ok_and(|cluster| cluster.leader.is_some())
}

/// Polls `condition` more often than the client's retries would, to start the command sooner.
async fn wait_for_start(
    client: &Client,
    condition: impl AsyncFn(ClusterConnection) -> bool,
) -> Result<(), Fault> {
    let connection = client.connect_any().await?;
    // Unlike a `Poller`, the timeout also ends a request that hangs.
    let poll = async {
        while !condition(connection.clone()).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(START_TIMEOUT, poll)
        .await
        .map_err(|_| {
            Fault::new(
                Code::UNREACHABLE,
                "the embedded member and agent did not start in time",
            )
            .hint(SEE_LOG)
        })
}

/// Returns the signal that ends the command. During a change, the first Ctrl-C only prints a note,
/// because the agent may still have to roll the change back.
async fn wait_for_exit_signal(client: &Client) -> Result<SignalKind, Fault> {
    let listen = |kind: SignalKind| {
        signal(kind).map_err(|e| Fault::new(Code::INTERNAL, format!("cannot handle signals: {e}")))
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;

    let mut is_first_ctrl_c = true;
    loop {
        let kind = tokio::select! {
            biased;
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
            _ = hangup.recv() => SignalKind::hangup(),
        };
        let view = client.status().await.unwrap_or_default();
        // Only Ctrl-C gets a note. After a hangup there may be no terminal to print to.
        if kind != SignalKind::interrupt() {
            return Ok(kind);
        }
        if is_first_ctrl_c && settle::is_working(&view) {
            is_first_ctrl_c = false;
            plain_note!(
                "\nfinishing the change, which may still be rolled back; to stop at once, \
                 press Ctrl-C again"
            );
            continue;
        }
        if settle::is_unfinished(&view) {
            plain_note!("\nstopped in the middle of a change; to finish it: kctl status --local");
        }
        return Ok(kind);
    }
}
