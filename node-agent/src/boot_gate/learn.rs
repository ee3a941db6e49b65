//! Asks the control plane what the node's Kong has to start with.

use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::Tcp;
use kctl_net::tls::Material;
use kctl_shared::codes::{Class, Code};
use kctl_shared::fault::Fault;
use kctl_shared::spec::NodeStatus;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::unregistered;
use crate::agent::ArtifactSource;
use crate::certificates::Certificates;
use crate::config::Config;
use crate::directory_lock::DirectoryLock;
use crate::gateway::Runtime as _;
use crate::gateway::kong::{Kong, Limits};
use crate::leader::CurrentMember;
use crate::ledger::Ledger;
use crate::packages::Packages;
use crate::session::{Downloads, Identity, Session};

/// How long an ephemeral node tries to get a certificate, and then a session, before it starts without.
const REGISTER: Duration = Duration::from_secs(3);

pub(super) struct Learned {
    /// Set if the ledger has no current spec.
    pub missed: Option<NoSpecReason>,
    /// Where to fetch the spec's releases, best first.
    pub sources: Vec<Box<dyn ArtifactSource>>,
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
    #[error("this agent rejects the control plane's spec ({0})")]
    BadSpec(Fault),
}

impl NoSpecReason {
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

/// Records the node's spec in the ledger, if a member gives one within `wait`.
///
/// An ephemeral node registers if it can, because running operations then wait for it. But it does not depend on that.
pub(super) async fn learn(
    config: &Config,
    wait: Duration,
    registers: bool,
    ledger: &mut Ledger,
    status: NodeStatus,
) -> Learned {
    if !config.ephemeral {
        return register(config, wait, ledger, status).await;
    }
    let identity = Identity::new(config, ledger.record());
    let mut sources = match unregistered::sources(config, &identity) {
        Ok(sources) => sources,
        Err(fault) => {
            return Learned {
                missed: Some(NoSpecReason::CannotAsk(fault)),
                sources: Vec::new(),
            };
        }
    };

    // A node with an earlier spec does not keep its Kong waiting.
    let deadline = Instant::now()
        + if ledger.record().spec.is_some() {
            Duration::ZERO
        } else {
            wait
        };
    let offered = unregistered::spec(&mut sources, deadline).await;
    let mut missed = match offered {
        Ok(spec) => ledger.accept(spec).err().map(NoSpecReason::BadSpec),
        Err(fault)
            if fault.code.class() == Class::Unavailable || fault.code == Code::UNREACHABLE =>
        {
            return Learned {
                missed: Some(NoSpecReason::Unavailable(fault)),
                sources: Vec::new(),
            };
        }
        Err(fault) => Some(NoSpecReason::Rejected(fault)),
    };

    let mut own = Vec::new();
    if registers {
        match register(config, wait.min(REGISTER), ledger, status).await {
            Learned {
                missed: None,
                sources,
            } => (missed, own) = (None, sources),
            Learned {
                missed: Some(why), ..
            } => tracing::warn!("{why}; the node registers when it can"),
        }
    }
    // The token may be used up by now, but then the node has a certificate.
    sources.extend(unregistered::sources(config, &identity).unwrap_or_default());
    own.extend(
        sources
            .into_iter()
            .map(|source| Box::new(source) as Box<dyn ArtifactSource>),
    );
    Learned {
        missed,
        sources: own,
    }
}

/// Registers the node and records its spec, and changes nothing about Kong. From then on the boot gate passes even if no member
/// answers. Waits for a member without a time limit.
///
/// # Errors
/// `AGENT_RUNNING`, `STATE_DIR`, and why the control plane rejects the token or the node.
pub async fn enroll(config: &Config) -> Result<(), Fault> {
    let located = config.kong()?;
    let _ours = DirectoryLock::on(&[&located.prefix])?;
    let mut ledger = Ledger::lock(config)?;
    let certificates = Certificates::open(config, ledger.durable_nonce(), Arc::new(Tcp)).await?;

    let mut ledger = ledger.start(&config.node);
    let kong = Kong::with_limits(located, Limits::default())
        .observe()
        .await
        .facts;
    loop {
        let status = NodeStatus {
            kong: kong.clone(),
            ..NodeStatus::default()
        };
        match session(
            config,
            certificates.clone(),
            REGISTER,
            &mut ledger,
            status,
            &mut Vec::new(),
        )
        .await
        {
            Ok(()) => return Ok(()),
            // Under the same start number, the next session would look like that of a clone.
            Err(NoSpecReason::Silence(_) | NoSpecReason::Unavailable(_)) => {
                ledger = ledger.start(&config.node)
            }
            Err(
                NoSpecReason::CannotAsk(fault)
                | NoSpecReason::Rejected(fault)
                | NoSpecReason::BadSpec(fault),
            ) => {
                return Err(fault);
            }
        }
    }
}

async fn register(
    config: &Config,
    wait: Duration,
    ledger: &mut Ledger,
    status: NodeStatus,
) -> Learned {
    let opening = Certificates::open(config, &ledger.record().nonce, Arc::new(Tcp));
    // Kong must be able to start without the control plane.
    let without = || Certificates::given(config.node.clone(), Material::default());
    let (certificates, unjoined) = match tokio::time::timeout(wait, opening).await {
        Ok(Ok(certificates)) => (Ok(certificates), None),
        Ok(Err(fault)) => (without(), Some(NoSpecReason::CannotAsk(fault))),
        Err(_) => (without(), Some(NoSpecReason::Silence(wait))),
    };

    let mut sources = Vec::new();
    let learned = match certificates {
        Ok(certificates) => session(config, certificates, wait, ledger, status, &mut sources).await,
        Err(fault) => Err(NoSpecReason::CannotAsk(fault)),
    };
    // A missing certificate is the cause of whatever happened without it.
    Learned {
        missed: learned.err().map(|missed| unjoined.unwrap_or(missed)),
        sources,
    }
}

/// Opens a session until the spec arrives. A rejected agent keeps asking for all of `wait`, because it may be accepted or join
/// again meanwhile. Adds the members to `sources`.
async fn session(
    config: &Config,
    certificates: Certificates,
    wait: Duration,
    ledger: &mut Ledger,
    status: NodeStatus,
    sources: &mut Vec<Box<dyn ArtifactSource>>,
) -> Result<(), NoSpecReason> {
    let (dialer, members) = certificates
        .reach(config)
        .map_err(NoSpecReason::CannotAsk)?;
    let (current, answered) = watch::channel(CurrentMember::configured(&members.configured(0)));
    let others = members
        .all()
        .into_iter()
        .map(|url| watch::channel(CurrentMember::configured(&url)).1);
    for current in [answered].into_iter().chain(others) {
        sources.push(Box::new(Downloads {
            current,
            dialer: dialer.clone(),
        }));
    }

    let (rejection, rejected) = watch::channel(None);
    let (specs, mut incoming) = mpsc::channel(1);
    let (_status, reported) = watch::channel(status);
    let (lease, _lease) = watch::channel(None);
    let (_accepted, accepted) = watch::channel(ledger.record().spec.clone());
    let identity = Identity::new(config, ledger.record());
    let session = Session {
        identity,
        members,
        certificates,
        dialer,
        specs,
        accepted,
        status: reported,
        lease,
        current,
        rejection,
        packages: Packages::beside(&config.lua_dir),
        references: None,
        configs: None,
    };

    let shutdown = CancellationToken::new();
    let running = tokio::spawn(session.run(shutdown.clone()));
    let heard = tokio::time::timeout(wait, incoming.recv()).await;
    shutdown.cancel();
    // Do not wait for a connection attempt that is still in progress.
    running.abort();

    match heard {
        Ok(Some(spec)) => ledger.accept(spec).map(drop).map_err(NoSpecReason::BadSpec),
        Ok(None) | Err(_) => Err(rejected
            .borrow()
            .clone()
            .map_or(NoSpecReason::Silence(wait), NoSpecReason::Rejected)),
    }
}
