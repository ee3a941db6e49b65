//! Gets the node's spec from the control plane before Kong starts, and stores it in the ledger.
//!
//! A permanent node registers: it opens a session like the agent, and closes it after the first
//! spec. An ephemeral node, such as a container, first asks without registering ([`unregistered`]),
//! which also works while the cluster has no leader.
//!
//! The *spec* is the node's desired state, and the *ledger* is the agent's state file.

use std::sync::Arc;
use std::time::Duration;

use kctl_host::directory_lock::DirectoryLock;
use kctl_kong_adapter::{Kong, Limits};
use kctl_net::network::{Dialer, Tcp};
use kctl_net::tls::Material;
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::NodeStatus;
use kctl_reconcile::gateway::Runtime as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::unregistered::{self, BootSource};
use crate::artifact_source::ArtifactSource;
use crate::certificates::Certificates;
use crate::config::NodeAgentConfig;
use crate::leader::CurrentMember;
use crate::ledger::Ledger;
use crate::packages::Packages;
use crate::session::{AgentSession, Downloads, SessionIdentity};

/// How long an ephemeral node tries to get a certificate, and then a session, before it starts
/// without. It also limits each attempt of [`enroll`].
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of asking for the spec. The spec itself is in the ledger.
pub(super) struct SpecLookup {
    /// Set if the ledger has no current spec.
    pub no_spec_reason: Option<NoSpecReason>,
    /// Where to fetch the spec's releases, best first.
    pub sources: Vec<Box<dyn ArtifactSource>>,
}

impl SpecLookup {
    /// The outcome if no member could be reached, so that there is no source of files either.
    fn failed(reason: NoSpecReason) -> Self {
        Self {
            no_spec_reason: Some(reason),
            sources: Vec::new(),
        }
    }
}

/// Why the boot gate has no current spec.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum NoSpecReason {
    #[error("no control plane member answered within {0:?}")]
    Silence(Duration),
    #[error("no control plane member is available ({0})")]
    Unavailable(Fault),
    #[error("this node cannot ask the control plane ({0})")]
    CannotAsk(Fault),
    #[error("the control plane rejects this agent ({0})")]
    Rejected(Fault),
    #[error("this agent cannot accept the control plane's spec ({0})")]
    BadSpec(Fault),
}

impl NoSpecReason {
    fn from_failed_request(fault: Fault) -> Self {
        if fault.code.class() == Class::Unavailable || fault.code == Code::UNREACHABLE {
            Self::Unavailable(fault)
        } else {
            Self::Rejected(fault)
        }
    }

    /// Whether the members are out of reach. Any other reason needs a person.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Silence(_) | Self::Unavailable(_))
    }

    pub fn hint(&self) -> String {
        match self {
            Self::Silence(_) | Self::Unavailable(_) => {
                "start a member, or check the network to it".to_owned()
            }
            Self::CannotAsk(fault) | Self::Rejected(fault) | Self::BadSpec(fault) => {
                format!("kctl explain {}", fault.code)
            }
        }
    }
}

/// Records the node's spec in the ledger, if a member gives one within `wait`. `status` is what the
/// node reports when it registers. `registers` is false for a container that only needs the
/// plugins, such as a migration job.
pub(super) async fn look_up_spec(
    config: &NodeAgentConfig,
    wait: Duration,
    registers: bool,
    ledger: &mut Ledger,
    status: NodeStatus,
) -> SpecLookup {
    if !config.ephemeral {
        return register(config, wait, ledger, status).await;
    }

    // First ask without registering.
    let identity = SessionIdentity::new(config, ledger.record());
    let mut unregistered_sources = match unregistered::list_sources(config, &identity) {
        Ok(sources) => sources,
        Err(fault) => return SpecLookup::failed(NoSpecReason::CannotAsk(fault)),
    };

    let outcome = ask_unregistered(&mut unregistered_sources, wait, ledger).await;
    if let Err(outage @ NoSpecReason::Unavailable(_)) = outcome {
        // With no member in reach, registering would fail too.
        return SpecLookup::failed(outage);
    }
    let mut lookup = SpecLookup {
        no_spec_reason: outcome.err(),
        sources: Vec::new(),
    };

    // Then register, so that running operations include this node. Kong may start even if that
    // fails. If it succeeds, its spec is current, whatever the first request gave.
    if registers {
        let registration = register(config, wait.min(REGISTER_TIMEOUT), ledger, status).await;
        if let Some(why) = &registration.no_spec_reason {
            tracing::warn!("{why}; the node registers when it can");
        } else {
            lookup = registration;
        }
    }

    // The sources that need no registration come last. Registering may have used up their join
    // token in exchange for a certificate, so add them once more with the current credentials.
    let renewed_sources = unregistered::list_sources(config, &identity).unwrap_or_default();
    for source in unregistered_sources.into_iter().chain(renewed_sources) {
        lookup.sources.push(Box::new(source));
    }
    lookup
}

/// Asks the members for the spec without registering, and stores it in the ledger.
async fn ask_unregistered(
    sources: &mut [BootSource],
    wait: Duration,
    ledger: &mut Ledger,
) -> Result<(), NoSpecReason> {
    // A node with an earlier spec asks only once, because Kong can start with that spec.
    let retry_time = if ledger.record().spec.is_some() {
        Duration::ZERO
    } else {
        wait
    };
    let spec = unregistered::request_spec(sources, Instant::now() + retry_time)
        .await
        .map_err(NoSpecReason::from_failed_request)?;
    ledger.accept(spec).map_err(NoSpecReason::BadSpec)?;
    Ok(())
}

/// Registers the node and records its spec, and changes nothing about Kong. From then on the boot
/// gate passes even if no member answers. Waits for a member without a time limit.
///
/// # Errors
/// `AGENT_RUNNING`, `STATE_DIR`, and why the control plane rejects the token or the node.
pub async fn enroll(config: &NodeAgentConfig) -> Result<(), Fault> {
    let kong_config = config.kong()?;
    let _prefix_lock = DirectoryLock::acquire(&[&kong_config.prefix])?;
    let mut ledger = Ledger::lock(config)?;
    let certificates = Certificates::open(config, ledger.durable_nonce()?, Arc::new(Tcp)).await?;

    let mut ledger = ledger.start(&config.node);
    let kong = Kong::with_limits(kong_config, Limits::default())
        .observe()
        .await
        .facts;
    loop {
        let status = NodeStatus {
            kong: kong.clone(),
            ..NodeStatus::default()
        };
        let certificates = certificates.clone();
        let lookup =
            receive_spec(config, certificates, REGISTER_TIMEOUT, &mut ledger, status).await;
        match lookup.no_spec_reason {
            None => return Ok(()),
            // The ledger numbers the agent's starts, and the retry has to count as a new one. The
            // leader would take a second session under the same number for a cloned machine.
            Some(NoSpecReason::Silence(_) | NoSpecReason::Unavailable(_)) => {
                ledger = ledger.start(&config.node)
            }
            Some(
                NoSpecReason::CannotAsk(fault)
                | NoSpecReason::Rejected(fault)
                | NoSpecReason::BadSpec(fault),
            ) => return Err(fault),
        }
    }
}

/// Gets the node's certificate, and then its spec over a session.
async fn register(
    config: &NodeAgentConfig,
    wait: Duration,
    ledger: &mut Ledger,
    status: NodeStatus,
) -> SpecLookup {
    let join_outcome = join_cluster(config, &ledger.record().nonce, wait).await;
    let join_failure = match join_outcome {
        Ok(certificates) => return receive_spec(config, certificates, wait, ledger, status).await,
        Err(join_failure) => join_failure,
    };

    // A failed join must not keep Kong from starting, so try a session without a certificate.
    let Ok(empty) = Certificates::from_material(config.node.clone(), Material::default()) else {
        return SpecLookup::failed(join_failure);
    };
    let mut lookup = receive_spec(config, empty, wait, ledger, status).await;
    if lookup.no_spec_reason.is_some() {
        // Report the failed join, which is the cause.
        lookup.no_spec_reason = Some(join_failure);
    }
    lookup
}

/// Loads the node's certificate. A new node first gets one from the control plane, bound to
/// `nonce`, the random id of this installation of the agent.
async fn join_cluster(
    config: &NodeAgentConfig,
    nonce: &str,
    wait: Duration,
) -> Result<Certificates, NoSpecReason> {
    let opening = Certificates::open(config, nonce, Arc::new(Tcp));
    match tokio::time::timeout(wait, opening).await {
        Ok(outcome) => outcome.map_err(NoSpecReason::CannotAsk),
        Err(_elapsed) => Err(NoSpecReason::Silence(wait)),
    }
}

/// Opens a session until the spec arrives. A rejected agent keeps asking for all of `wait`, because
/// it may be accepted or join again meanwhile.
async fn receive_spec(
    config: &NodeAgentConfig,
    certificates: Certificates,
    wait: Duration,
    ledger: &mut Ledger,
    status: NodeStatus,
) -> SpecLookup {
    let (dialer, members) = match certificates.dialer_and_members(config) {
        Ok(connection) => connection,
        Err(fault) => return SpecLookup::failed(NoSpecReason::CannotAsk(fault)),
    };
    let first_member = CurrentMember::configured(&members.configured(0));
    let (current, session_member) = watch::channel(first_member);
    let sources = list_download_sources(session_member, members.all(), &dialer);

    // The unused ends of these channels stand in for the agent's loop, which does not run here.
    let (rejection, last_rejection) = watch::channel(None);
    let (specs, mut spec_receiver) = mpsc::channel(1);
    let (_status, status_receiver) = watch::channel(status);
    let (lease, _lease) = watch::channel(None);
    let (_accepted, accepted) = watch::channel(ledger.record().spec.clone());
    let identity = SessionIdentity::new(config, ledger.record());
    let session = AgentSession {
        identity,
        members,
        certificates,
        dialer,
        specs,
        accepted,
        status: status_receiver,
        lease,
        current,
        rejection,
        packages: Packages::read_only(&config.lua_dir),
        references: None,
        configs: None,
        monitor: None,
    };

    let shutdown = CancellationToken::new();
    let session_task = tokio::spawn(session.run(shutdown.clone()));
    let first_spec = tokio::time::timeout(wait, spec_receiver.recv()).await;
    shutdown.cancel();
    // Do not wait for a connection attempt that is still in progress.
    session_task.abort();

    let no_spec_reason = if let Ok(Some(spec)) = first_spec {
        ledger.accept(spec).err().map(NoSpecReason::BadSpec)
    } else if let Some(fault) = last_rejection.borrow().clone() {
        Some(NoSpecReason::Rejected(fault))
    } else {
        Some(NoSpecReason::Silence(wait))
    };
    SpecLookup {
        no_spec_reason,
        sources,
    }
}

/// Where to download from: first the member that the session ends up with, then each of `urls`.
fn list_download_sources(
    session_member: watch::Receiver<CurrentMember>,
    urls: Vec<String>,
    dialer: &Dialer,
) -> Vec<Box<dyn ArtifactSource>> {
    let mut members = vec![session_member];
    for url in urls {
        // Without its sender, the channel always names this member.
        let (_sender, member) = watch::channel(CurrentMember::configured(&url));
        members.push(member);
    }
    let mut sources: Vec<Box<dyn ArtifactSource>> = Vec::new();
    for current in members {
        let dialer = dialer.clone();
        sources.push(Box::new(Downloads { current, dialer }));
    }
    sources
}
