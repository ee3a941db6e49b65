//! Gets the desired state (the *spec*) and the plugin files for an ephemeral node, such as a
//! container, without registering the node. The boot gate calls this before Kong starts.
//!
//! These requests write nothing to the Raft log, so any member of the control plane can answer
//! them, even without a leader. The join token serves in place of a certificate.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kctl_net::blob::{Blob, Spool};
use kctl_net::network::Dialer;
use kctl_net::tls::{Material, Token};
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::spec::NodeSpec;
use tokio::time::Instant;

use crate::artifact_source::ArtifactSource;
use crate::certificates::{self, Certificates};
use crate::config::NodeAgentConfig;
use crate::leader::{self, connect, with_stall_timeout};
use crate::ledger::Ledger;
use crate::packages::Packages;
use crate::session::SessionIdentity;

/// Time limit for one member's spec.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// One member, and what to ask it.
#[derive(Clone, Debug)]
pub(super) struct BootSource {
    url: String,
    dialer: Dialer,
    request: pb::BootRequest,
}

/// A member's answer to a request for the spec.
struct SpecAnswer {
    spec: NodeSpec,
    /// False if the member has no leader, so that its state may be out of date.
    is_current: bool,
}

/// Prepares a request, with the node's credentials, for each member that the node knows.
pub(super) fn list_sources(
    config: &NodeAgentConfig,
    identity: &SessionIdentity,
) -> Result<Vec<BootSource>, Fault> {
    let mut certificates = Certificates::load(config)?;
    let mut token = String::new();
    if let Some(join_token) = certificates::read_join_token(config)? {
        // A usable certificate comes with the authorities to trust. Otherwise the token names them.
        if !is_usable(&certificates, identity) {
            certificates = trust_members_by_token(config, &join_token)?;
        }
        // The token must not travel in the clear.
        let always_uses_tls = certificates.keys().material().always;
        if always_uses_tls {
            token = join_token.to_string();
        }
    }
    let (dialer, members) = certificates.dialer_and_members(config)?;

    let no_spec_yet = None;
    let request = pb::BootRequest {
        node: identity.node.clone(),
        group: identity.group.clone(),
        install_nonce: identity.nonce.clone(),
        // This tells the member which plugins have files on the node.
        ephemeral: identity.ephemeral(&Packages::read_only(&config.lua_dir), no_spec_yet),
        token,
        // Only the request for an artifact has one; see `fetch`.
        digest: String::new(),
    };
    let source = |url| BootSource {
        url,
        dialer: dialer.clone(),
        request: request.clone(),
    };
    Ok(members.all().into_iter().map(source).collect())
}

/// Whether the node has an unexpired certificate for its nonce, the random id of this installation
/// of the agent.
fn is_usable(stored: &Certificates, identity: &SessionIdentity) -> bool {
    let keys = stored.keys();
    let Some(holder) = keys.holder() else {
        return false;
    };
    holder.is_valid_for_nonce(&identity.nonce) && keys.expired_at().is_none()
}

/// Sets up TLS without a certificate of the node. It verifies the members by the fingerprint that
/// the token contains.
fn trust_members_by_token(config: &NodeAgentConfig, token: &Token) -> Result<Certificates, Fault> {
    let material = Material {
        pins: token.pin().into_iter().collect(),
        members: token.members.clone(),
        // Use TLS even for addresses with `http://`.
        always: true,
        ..Material::default()
    };
    Certificates::from_material(config.node.clone(), material)
}

/// Asks until a member answers or `deadline` has passed, and at least once. Moves that member to
/// the front of `sources`, so that downloads try it first.
pub(super) async fn request_spec(
    sources: &mut [BootSource],
    deadline: Instant,
) -> Result<NodeSpec, Fault> {
    let poller = Poller::every(RETRY_PAUSE).with_deadline(deadline);
    loop {
        match ask_all_members(sources).await {
            Ok((member, spec)) => {
                sources.swap(0, member);
                return Ok(spec);
            }
            // Retry even after a rejection: a new cluster may not have stored its tokens yet.
            Err(fault) => {
                if let Err(TimedOut) = poller.pause().await {
                    return Err(fault);
                }
            }
        }
    }
}

/// Tells the leader that Kong did not start. Asks all members at once, because one that is down
/// would take all the time.
///
/// # Errors
/// Why no leader has taken the report.
pub(crate) async fn report_failed_start(
    config: &NodeAgentConfig,
    report: &pb::FailedStartRequest,
) -> Result<(), Fault> {
    let identity = SessionIdentity::new(config, &Ledger::peek(&config.state_dir)?);
    let sources = list_sources(config, &identity)?;
    let mut answers: FuturesUnordered<_> = sources
        .into_iter()
        .map(|source| source.report_failed_start(report))
        .collect();

    let mut fault = Fault::new(Code::UNREACHABLE, "no leader answered in time");
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, answers.next()).await {
        match answer {
            Ok(()) => return Ok(()),
            Err(other) if other.code != Code::NOT_LEADER => fault = other,
            // Every follower answers `NOT_LEADER`, which explains nothing.
            Err(_) => {}
        }
    }
    Err(fault)
}

/// Asks all members at once. Returns the first current spec, or else the newest of all, with the
/// index of its source.
async fn ask_all_members(sources: &[BootSource]) -> Result<(usize, NodeSpec), Fault> {
    let mut answers = FuturesUnordered::new();
    for (member, source) in sources.iter().enumerate() {
        answers.push(async move { (member, source.ask().await) });
    }
    let mut specs = Vec::new();
    let mut faults = Vec::new();
    while let Some((member, answer)) = answers.next().await {
        match answer {
            Ok(answer) if answer.is_current => return Ok((member, answer.spec)),
            Ok(answer) => specs.push((member, answer.spec)),
            Err(fault) => faults.push(fault),
        }
    }

    // The generation grows with each change, and the epoch with each restore of the cluster.
    let newest = specs
        .into_iter()
        .max_by_key(|(_, spec)| (spec.epoch, spec.generation));
    newest.ok_or_else(|| choose_fault_to_report(&faults))
}

/// Prefers a rejection, which explains more than a member that is unavailable.
fn choose_fault_to_report(faults: &[Fault]) -> Fault {
    let rejection = faults
        .iter()
        .find(|fault| fault.code.class() != Class::Unavailable);
    match rejection.or(faults.first()) {
        Some(fault) => fault.clone(),
        None => Fault::new(Code::UNREACHABLE, "the node knows no member"),
    }
}

impl BootSource {
    async fn report_failed_start(self, report: &pb::FailedStartRequest) -> Result<(), Fault> {
        let report = pb::FailedStartRequest {
            boot: Some(self.request),
            ..report.clone()
        };
        let mut client = connect(&self.dialer, &self.url).await?;
        let answer = client.report_failed_start(report).await;
        answer.map(drop).map_err(leader::fault)
    }

    async fn ask(&self) -> Result<SpecAnswer, Fault> {
        let request = async {
            let answer = connect(&self.dialer, &self.url)
                .await?
                .boot_spec(self.request.clone())
                .await;
            let answer = answer.map_err(leader::fault)?.into_inner();
            Ok(SpecAnswer {
                spec: answer.spec.unwrap_or_default().try_into()?,
                is_current: answer.current,
            })
        };
        match tokio::time::timeout(ANSWER_TIMEOUT, request).await {
            Ok(answer) => answer,
            Err(_elapsed) => Err(Fault::new(
                Code::UNREACHABLE,
                format!("{} did not answer in time", self.url),
            )),
        }
    }
}

#[async_trait]
impl ArtifactSource for BootSource {
    async fn fetch(&self, digest: &Digest, temporary: &Path) -> Result<Blob, Fault> {
        let request = pb::BootRequest {
            digest: digest.to_string(),
            ..self.request.clone()
        };
        let mut client = connect(&self.dialer, &self.url).await?;
        let mut chunks = with_stall_timeout(&self.url, client.boot_artifact(request))
            .await?
            .into_inner();

        let mut spool = Spool::new(temporary, MAX_ARTIFACT);
        while let Some(chunk) = with_stall_timeout(&self.url, chunks.message()).await? {
            spool.push(&chunk.data).await?;
        }
        spool.finish().await
    }
}
