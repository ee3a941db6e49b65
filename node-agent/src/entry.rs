//! The entry point of `kctl node-agent`: dispatches its subcommands, and starts the daemon.
//!
//! The daemon has four tasks, which [`run`] connects with channels:
//!
//! - The session receives the node's desired state (its *spec*) from the leader, and sends its
//!   status.
//! - The main loop saves each spec in the agent's state file (the *ledger*), and makes Kong match
//!   it.
//! - The entity worker deletes and restores a plugin's configurations in Kong for a removal.
//! - The config worker compares and writes the plugin configurations that kctl manages.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Command;
use futures_util::future::LocalBoxFuture;
use kctl_host::directory_lock::DirectoryLock;
use kctl_kong_adapter::Kong;
use kctl_net::daemon::Daemon;
use kctl_net::network::{Network, Tcp, dialer};
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::Gateway;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::agent::{Agent, Balancer, NodeStatusPublisher};
use crate::certificates::Certificates;
use crate::config::NodeAgentConfig;
use crate::entities::references::References;
use crate::entities::{applier, configs};
use crate::goodbye::{self, KongEnding};
use crate::leader::{CurrentMember, LeaderClient};
use crate::ledger::Ledger;
use crate::members::KnownMembers;
use crate::packages::Packages;
use crate::session::{AgentSession, Downloads, SessionIdentity};
use crate::traffic::Monitor;
use crate::{DAEMON, boot_gate, container};

/// Capacity for specs between the stream and the loop. Only the newest matters.
const SPEC_QUEUE_CAPACITY: usize = 16;

/// A command that runs instead of the daemon.
struct Subcommand {
    name: &'static str,
    command_line: fn(Daemon) -> Command,
    main: fn(Daemon, Vec<OsString>) -> ExitCode,
}

const SUBCOMMANDS: [Subcommand; 3] = [
    Subcommand {
        name: "sync",
        command_line: boot_gate::command,
        main: boot_gate::main,
    },
    Subcommand {
        name: "run",
        command_line: container::command,
        main: container::main,
    },
    Subcommand {
        name: "copy-to",
        command_line: container::install::command,
        main: container::install::main,
    },
];

/// The daemon's command line, with the other commands for its help.
pub fn command() -> Command {
    let subcommands =
        SUBCOMMANDS.map(|subcommand| (subcommand.command_line)(DAEMON).name(subcommand.name));
    DAEMON
        .command()
        .subcommands(subcommands)
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
}

/// Runs the subcommand in `args`, or else the daemon, with the exit codes of [`Daemon::run_main`].
pub fn main(mut args: Vec<OsString>) -> ExitCode {
    for subcommand in SUBCOMMANDS {
        if args.get(1).is_some_and(|word| word == subcommand.name) {
            args.remove(1);
            return (subcommand.main)(DAEMON, args);
        }
    }
    DAEMON.run_main(command(), args, |_, config_file, shutdown| async move {
        run_daemon(NodeAgentConfig::load(&config_file)?, shutdown).await
    })
}

/// Runs an agent with the real Kong and network.
async fn run_daemon(config: NodeAgentConfig, shutdown: CancellationToken) -> Result<(), Fault> {
    let kong = config.kong()?;
    tracing::info!(
        bin = %kong.bin.display(),
        conf = %kong.conf.display(),
        prefix = %kong.prefix.display(),
        "the Kong of this node"
    );
    // Keep other agents away from this Kong. If it was never started, it has no prefix yet, and
    // this locks nothing.
    let _prefix_lock = DirectoryLock::acquire(&[&kong.prefix])?;
    let gateway = Arc::new(Kong::new(kong));

    // If the user installs another Kong while the old one runs, test the plugins with the new one.
    let upgrade_watcher = tokio::spawn({
        let gateway = gateway.clone();
        let shutdown = shutdown.clone();
        async move { shutdown.run_until_cancelled(gateway.watch_upgrades()).await }
    });
    let ports = AgentPorts {
        gateway: gateway.clone(),
        network: Arc::new(Tcp),
        // No receiver is needed: the session logs each rejection itself.
        rejection: Default::default(),
    };
    run(config.clone(), ports, shutdown).await?;
    drop(upgrade_watcher.await);

    // If the Kong of an ephemeral node, such as a container, has ended too, tell the leader that
    // the node is gone.
    if config.ephemeral && goodbye::is_due(&*gateway).await {
        goodbye::say(&config, KongEnding::Stopped).await;
    }
    Ok(())
}

/// The agent's connections to Kong and the network. Simulations pass their own.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct AgentPorts {
    pub gateway: Arc<dyn Gateway>,
    pub network: Arc<dyn Network>,
    /// Receives why the control plane rejects the agent, which keeps trying.
    pub rejection: watch::Sender<Option<Fault>>,
}

/// Runs an agent until `shutdown`.
///
/// # Errors
/// If it cannot start: `AGENT_RUNNING`, `LEDGER_CORRUPT`, `STATE_DIR`, `LUA_DIR`.
pub fn run(
    config: NodeAgentConfig,
    ports: AgentPorts,
    shutdown: CancellationToken,
) -> LocalBoxFuture<'static, Result<(), Fault>> {
    // A `pub async fn` would be compiled into the unit tests too, with all that it calls.
    Box::pin(run_agent(config, ports, shutdown))
}

async fn run_agent(
    config: NodeAgentConfig,
    ports: AgentPorts,
    shutdown: CancellationToken,
) -> Result<(), Fault> {
    let AgentPorts {
        gateway,
        network,
        rejection,
    } = ports;

    // Open the node's state, its certificate and its plugin files.
    let mut ledger = Ledger::lock(&config)?;
    // The certificate is bound to the nonce, the random id of this installation of the agent.
    let nonce = ledger.durable_nonce()?;
    let certificates = tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        opened = Certificates::open(&config, nonce, network.clone()) => opened?,
    };
    let dialer = dialer(network, config.insecure).with_keys(certificates.keys());
    let control_plane = certificates.members(&config)?;
    // Count this start only now, so that one that fails to join does not count.
    let ledger = ledger.start(&config.node);
    let packages = Packages::from_config(&config)?;
    let _lua_dir_lock = DirectoryLock::acquire(&[&config.lua_dir])?;
    let identity = SessionIdentity::new(&config, ledger.record());

    let first_status = observe_first_status(&*gateway).await;

    // The session sends new specs, the member of the control plane that it talks to, and the end of
    // the lease under which the workers may write to Kong.
    // `members` never returns an empty list.
    let first_member = CurrentMember::configured(&control_plane[0]);
    let (specs_tx, specs_rx) = mpsc::channel(SPEC_QUEUE_CAPACITY);
    let (member_tx, member_rx) = watch::channel(first_member);
    let (lease_tx, lease_rx) = watch::channel(None);
    // The main loop sends the node's status, and the spec that it has saved and now follows.
    let (status_tx, status_rx) = watch::channel(first_status);
    let (accepted_spec_tx, accepted_spec_rx) = watch::channel(ledger.record().spec.clone());
    // The workers send their progress to the main loop.
    let (entity_report_tx, entity_report_rx) = watch::channel(Vec::new());
    let (config_report_tx, config_report_rx) = watch::channel(None);

    // Start the session and the two workers.
    let leader = Arc::new(LeaderClient {
        node: config.node.clone(),
        current: member_rx.clone(),
        dialer: dialer.clone(),
    });
    let artifacts = Arc::new(Downloads {
        current: member_rx,
        dialer: dialer.clone(),
    });
    let rehearsals = configs::ConfigRehearser::new(
        gateway.clone(),
        artifacts.clone(),
        packages.clone(),
        config.signed_by.clone(),
    );
    let traffic_monitor = Arc::new(Monitor::new(Timestamp::steady()));
    let session = AgentSession {
        identity,
        members: KnownMembers::open(control_plane, &config.state_dir, dialer.clone()),
        certificates,
        dialer,
        specs: specs_tx,
        accepted: accepted_spec_rx.clone(),
        status: status_rx,
        lease: lease_tx,
        current: member_tx,
        rejection,
        packages: packages.clone(),
        references: Some(References::new(gateway.clone())),
        configs: Some(configs::Questions::new(
            gateway.clone(),
            leader.clone(),
            rehearsals,
        )),
        monitor: Some(Arc::clone(&traffic_monitor)),
    };
    let session = tokio::spawn(session.run(shutdown.clone()));

    let config_worker = tokio::spawn(configs::run(
        gateway.clone(),
        leader.clone(),
        accepted_spec_rx.clone(),
        (lease_rx.clone(), Arc::clone(&traffic_monitor)),
        config_report_tx,
        config.is_passive,
        shutdown.clone(),
    ));
    let entity_worker = tokio::spawn(applier::run(
        gateway.clone(),
        leader,
        accepted_spec_rx,
        lease_rx.clone(),
        entity_report_tx,
        shutdown.clone(),
    ));

    // The main loop runs in this task.
    let agent = Agent {
        gateway,
        artifacts,
        packages,
        ledger,
        specs: specs_rx,
        publisher: NodeStatusPublisher {
            status: status_tx,
            entities: entity_report_rx,
            comparisons: config_report_rx,
            directories: config.written_directories(),
        },
        accepted: accepted_spec_tx,
        policy: config.policy(),
        signers: config.signed_by.clone(),
        balancer: Balancer::new(config.hooks.clone()),
        monitor: traffic_monitor,
        lease: lease_rx,
    };
    tokio::select! {
        // An action in progress may be dropped: every durable step can be repeated.
        () = shutdown.cancelled() => {}
        () = agent.run(shutdown.clone()) => {}
    }

    shutdown.cancel();
    drop(session.await);
    drop(entity_worker.await);
    drop(config_worker.await);
    Ok(())
}

/// Observes Kong before the first message to the control plane, so that the first status is
/// correct.
async fn observe_first_status(gateway: &dyn Gateway) -> NodeStatus {
    let observed = gateway.observe().await;
    NodeStatus {
        kong: observed.facts,
        // The Lua libraries that come with this Kong.
        shipped: observed.shipped,
        configures: true,
        ..NodeStatus::default()
    }
}
