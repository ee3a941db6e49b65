//! The command line of the daemon; connects the parts of the agent.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Command;
use kctl_net::daemon::Daemon;
use kctl_net::network::{Network, Tcp, dialer};
use kctl_shared::fault::Fault;
use kctl_shared::spec::NodeStatus;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::agent::{Agent, Balancer};
use crate::certificates::Certificates;
use crate::config::Config;
use crate::directory_lock::DirectoryLock;
use crate::entities::references::References;
use crate::entities::{applier, configs};
use crate::gateway::{Gateway, KongObservation, kong};
use crate::goodbye::{self, Ending};
use crate::leader::{CurrentMember, LeaderClient};
use crate::ledger::Ledger;
use crate::members::Members;
use crate::packages::Packages;
use crate::session::{Downloads, Identity, Session};
use crate::{DAEMON, boot_gate, container};

/// Capacity for specs between the stream and the loop. Only the newest matters.
const SPECS: usize = 16;

/// A command beside the daemon: its name, its command line, and the function that runs it.
type Verb = (
    &'static str,
    fn(Daemon) -> Command,
    fn(Daemon, Vec<OsString>) -> ExitCode,
);

const VERBS: [Verb; 3] = [
    ("sync", boot_gate::command, boot_gate::main),
    ("run", container::command, container::main),
    (
        "copy-to",
        container::install::command,
        container::install::main,
    ),
];

/// The daemon's command line, with the other commands for its help.
pub fn command() -> Command {
    let verbs = VERBS.map(|(verb, command, _)| command(DAEMON).name(verb));
    DAEMON
        .command()
        .subcommands(verbs)
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
}

/// Runs the daemon; exit codes as [`Daemon::main`].
pub fn main(mut args: Vec<OsString>) -> ExitCode {
    if let Some((_, _, main)) = VERBS
        .iter()
        .find(|(verb, ..)| args.get(1).is_some_and(|word| word == verb))
    {
        args.remove(1);
        return main(DAEMON, args);
    }
    DAEMON.main_of(command(), args, |_, config, shutdown| async move {
        let config = Config::load(&config)?;
        let kong = config.kong()?;
        tracing::info!(bin = %kong.bin.display(), conf = %kong.conf.display(), prefix = %kong.prefix.display(), "the Kong of this node");
        // A Kong that was never started has no prefix, so there is nothing to lock.
        let _ours = DirectoryLock::on(&[&kong.prefix])?;
        let gateway = Arc::new(kong::Kong::new(kong));
        let watched = gateway.clone();
        let stop = shutdown.clone();
        let watching = tokio::spawn(async move { stop.run_until_cancelled(watched.watch_upgrades()).await });
        let ports = Ports { gateway: gateway.clone(), network: Arc::new(Tcp), rejection: Default::default() };
        run(config.clone(), ports, shutdown).await?;
        drop(watching.await);

        if config.ephemeral && goodbye::is_due(&*gateway).await {
            goodbye::say(&config, Ending::Stopped).await;
        }
        Ok(())
    })
}

/// The agent's connections to Kong and the network. Simulations pass their own.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct Ports {
    pub gateway: Arc<dyn Gateway>,
    pub network: Arc<dyn Network>,
    /// Receives why the control plane rejects the agent, which keeps trying.
    pub rejection: watch::Sender<Option<Fault>>,
}

/// Runs an agent until `shutdown`.
///
/// # Errors
/// If it cannot start: `AGENT_RUNNING`, `LEDGER_CORRUPT`, `STATE_DIR`, `LUA_DIR`.
pub async fn run(config: Config, ports: Ports, shutdown: CancellationToken) -> Result<(), Fault> {
    let Ports {
        gateway,
        network,
        rejection,
    } = ports;
    let mut ledger = Ledger::lock(&config)?;
    let certificates = tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        opened = Certificates::open(&config, ledger.durable_nonce(), network.clone()) => opened?,
    };
    let dialer = dialer(network, config.insecure).with_keys(certificates.keys());
    let control_plane = certificates.members(&config)?;
    let ledger = ledger.start(&config.node);
    let packages = Packages::of(&config)?;
    let _ours = DirectoryLock::on(&[&config.lua_dir])?;
    let identity = Identity::new(&config, ledger.record());
    // Observe Kong before the first message to the control plane, so that its first status is correct.
    let KongObservation {
        facts: kong,
        shipped,
        ..
    } = gateway.observe().await;
    let first = NodeStatus {
        kong,
        shipped,
        configures: true,
        ..NodeStatus::default()
    };
    let (specs, incoming) = mpsc::channel(SPECS);
    let (status, reported) = watch::channel(first);
    let (lease, leased) = watch::channel(None);
    let (accepted, current_spec) = watch::channel(ledger.record().spec.clone());
    let (report, entities) = watch::channel(None);
    let (compared, comparisons) = watch::channel(None);
    let (current, source) = watch::channel(CurrentMember::configured(&control_plane[0]));

    let leader = LeaderClient {
        node: config.node.clone(),
        current: source.clone(),
        dialer: dialer.clone(),
    };
    let leader = Arc::new(leader);
    let session = Session {
        identity,
        members: Members::open(control_plane, &config.state_dir, dialer.clone()),
        certificates,
        dialer: dialer.clone(),
        specs,
        accepted: current_spec.clone(),
        status: reported,
        lease,
        current,
        rejection,
        packages: packages.clone(),
        references: Some(References::new(gateway.clone())),
        configs: Some(configs::Questions::new(gateway.clone(), leader.clone())),
    };
    let session = tokio::spawn(session.run(shutdown.clone()));
    let spec = current_spec.clone();
    let lease = leased.clone();
    let comparing = configs::run(
        gateway.clone(),
        leader.clone(),
        spec,
        lease,
        compared,
        shutdown.clone(),
    );
    let comparing = tokio::spawn(comparing);
    let worker = applier::run(
        gateway.clone(),
        leader,
        current_spec,
        leased,
        report,
        shutdown.clone(),
    );
    let worker = tokio::spawn(worker);
    let artifacts = Arc::new(Downloads {
        current: source,
        dialer,
    });
    let agent = Agent {
        gateway,
        artifacts,
        packages,
        ledger,
        specs: incoming,
        status,
        entities,
        comparisons,
        accepted,
        policy: config.policy(),
        signers: config.signed_by.clone(),
        balancer: Balancer::new(config.hooks.clone()),
        monitor: Default::default(),
    };
    tokio::select! {
        // An action in progress may be dropped: every durable step can be repeated.
        () = shutdown.cancelled() => {}
        () = agent.run(shutdown.clone()) => {}
    }
    shutdown.cancel();
    drop(session.await);
    drop(worker.await);
    drop(comparing.await);
    Ok(())
}
