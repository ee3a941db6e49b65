//! Checks that keep a change of the certificate authority from locking machines out.
//!
//! A rotation first adds the new authority, so that both are trusted. Members and agents then renew
//! their certificates, and only afterwards is the old authority retired. Turning on encryption
//! waits for the machines in the same way.

use std::time::Duration;

use futures_util::future::join_all;
use kctl_net::network::Dialer;
use kctl_net::tls::{Authority, Keys, Material, fingerprint};
use kctl_protocol::attention::join_names;
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1::RotateAuthorityRequest;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::time::Timestamp;
use kctl_raft::PEER_TIMEOUTS;
use kctl_storage::artifacts::Artifacts;

use crate::access::CertificateNames;
use crate::access::identity::RENEWAL_CHECK_INTERVAL;
use crate::api::LocalMember;

/// How long members and connected agents need to follow a new authority.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the authority that follows `current`: a new one, or that of the request.
pub(super) async fn next_authority(
    member: &LocalMember,
    artifacts: &Artifacts,
    current: &Authority,
    request: &RotateAuthorityRequest,
) -> Result<Authority, Fault> {
    if request.certificate.is_empty() {
        return Authority::new(Some(current));
    }
    let next = Authority::from_pem(&request.certificate, request.key.clone())?;

    ensure_members_can_follow(member, artifacts, &next, request.force).await?;
    // Only with `force` may the new authority have another root than the current one.
    if !request.force {
        current.check_successor(&next)?;
    }
    Ok(next)
}

/// Checks that `next` can certify every member. `force` allows another root, so with it every
/// member must also be up: one that misses a change of the root is locked out for good.
async fn ensure_members_can_follow(
    member: &LocalMember,
    artifacts: &Artifacts,
    next: &Authority,
    force: bool,
) -> Result<(), Fault> {
    let members = member.consensus.members();
    // The question about stored artifacts only serves to see which members answer.
    let answering_members = artifacts.collect_reports().await;
    for (id, info) in &members {
        // Only a test: the certificate is thrown away.
        CertificateNames::from_address(&info.address)?.certify(*id, next)?;
        if force && !answering_members.contains_key(id) {
            return Err(Fault::new(
                Code::AUTHORITY_IN_USE,
                format!("member {id} does not answer"),
            )
            .hint("start it, or remove it"));
        }
    }
    Ok(())
}

/// Lists the members and nodes that have not shown a certificate of the newest authority.
///
/// `force` leaves out disconnected nodes, which can rejoin with a token. Members are always
/// listed, because a member that is locked out cannot rejoin that way.
pub(super) async fn machines_without_newest_certificate(
    member: &LocalMember,
    dialer: &Dialer,
    force: bool,
) -> Result<Vec<String>, Fault> {
    let Some(newest_pem) = member.with_state(|state| state.access.issuer().map(str::to_owned))
    else {
        // The cluster has no authority, so no machine can be behind.
        return Ok(Vec::new());
    };
    let newest = fingerprint(&newest_pem)?;

    let members = find_members_not_certified_by(member, dialer, newest_pem).await?;
    let nodes = find_nodes_not_certified_by(member, newest, force);
    Ok(members
        .iter()
        .chain(&nodes)
        .map(ToString::to_string)
        .collect())
}

/// Dials each member while trusting only this authority, and returns those where that fails.
async fn find_members_not_certified_by(
    member: &LocalMember,
    dialer: &Dialer,
    authority_pem: String,
) -> Result<Vec<CertificateSubject>, Fault> {
    let keys = Keys::new(Material {
        trusted: authority_pem,
        ..Material::default()
    })?;
    let dialer = &dialer.clone().with_keys(keys);
    let members = member.consensus.members();
    let probes = members.into_iter().map(|(id, info)| async move {
        let url = info.address.encrypted().grpc;
        let connection = dialer.connect(&url, PEER_TIMEOUTS).await;
        connection
            .is_err()
            .then_some(CertificateSubject::Member(id))
    });
    Ok(join_all(probes).await.into_iter().flatten().collect())
}

fn find_nodes_not_certified_by(
    member: &LocalMember,
    authority: Digest,
    only_connected: bool,
) -> Vec<CertificateSubject> {
    let authority_by_node = member.inventory.authorities_by_node();
    let mut nodes: Vec<NodeId> = member.with_state(|state| state.nodes.keys().cloned().collect());
    nodes.retain(|node| authority_by_node.get(node) != Some(&authority));
    if only_connected {
        nodes.retain(|node| member.inventory.is_connected(node));
    }
    nodes.into_iter().map(CertificateSubject::Node).collect()
}

/// Waits until retiring the former authorities locks no machine out.
pub(super) async fn wait_for_renewals(
    member: &LocalMember,
    dialer: &Dialer,
    force: bool,
) -> Result<(), Fault> {
    // A member logs a warning if it is probed before it has renewed its certificate. So first
    // wait until the authority is old enough for every member to have noticed it.
    let authority_age_ms = member
        .with_state(|state| Some(Timestamp::now().since(state.access.authorities.last()?.since)));
    let authority_age = Duration::from_millis(authority_age_ms.unwrap_or_default());
    let time_to_notice = RENEWAL_CHECK_INTERVAL + POLL_INTERVAL;
    tokio::time::sleep(time_to_notice.saturating_sub(authority_age)).await;

    let poller = Poller::every(POLL_INTERVAL).for_at_most(RENEWAL_TIMEOUT);
    loop {
        let behind = machines_without_newest_certificate(member, dialer, force).await?;
        if behind.is_empty() {
            return Ok(());
        }
        if let Err(TimedOut) = poller.pause().await {
            let message = format!(
                "no certificate of the newest authority was seen from {}",
                join_names(&behind)
            );
            return Err(Fault::new(Code::AUTHORITY_IN_USE, message)
                .hint("start them; or remove such members, and lock such nodes out with --force"));
        }
    }
}
