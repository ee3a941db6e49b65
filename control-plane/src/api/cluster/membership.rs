//! Adds and removes members, and transfers leadership.
//!
//! Adding and removing only record the intent in the replicated state. [`crate::membership`] then
//! changes Raft's configuration step by step.

use std::time::Duration;

use kctl_admission::request;
use kctl_net::endpoint::is_encrypted;
use kctl_net::network::Dialer;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_protocol::proto::v1::{
    IdentifyRequest, IdentifyResponse, JoinRequest, MemberChange, MemberView, RemoveMemberRequest,
    TransferLeaderResponse,
};
use kctl_raft::PEER_TIMEOUTS;
use kctl_state::state::Command;
use kctl_state::state::members::MemberAddress;

use super::ClusterApi;
use crate::membership::controller::with_members;
use crate::membership::{MembershipView, ensure_quorum_without, successor};

/// Time limit for a member to identify itself.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a transfer of leadership; afterwards the old leader continues.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks that the member is a voter that the leader can reach.
fn ensure_can_lead(view: MembershipView<'_>, id: u64) -> Result<(), Fault> {
    let Some(member) = view.actual.get(&id) else {
        let message = format!("there is no member {id}");
        return Err(Fault::new(Code::MEMBER_NOT_FOUND, message).hint("kctl cluster members"));
    };
    if !member.voter || member.reachable != Some(true) {
        let message = format!("member {id} cannot lead: it must be a voter and in reach");
        return Err(Fault::new(Code::NO_SUCCESSOR, message).hint("kctl cluster members"));
    }
    Ok(())
}

impl ClusterApi {
    /// Checks that the member at the request's address can join, and records its admission.
    pub(super) async fn admit_member(&self, request: JoinRequest) -> Result<MemberChange, Fault> {
        let reason = request::parse_reason(&request.reason)?;
        let identity = identify(&self.member.publisher.dialer, &request.address).await?;
        let member = identity.member.unwrap_or_default();
        ensure_same_format(&member)?;
        // The new member needs the key that decrypts the cluster's secrets.
        self.vault.check_joiner(member.id, &identity.sealing_keys)?;

        let address = MemberAddress {
            raft: member.raft,
            grpc: member.address,
            http: member.http,
            founding: false,
        };
        self.check_addresses(member.id, &address)?;

        // Repeating the request for an admitted member is not an error.
        let id = member.id;
        let record = self
            .member
            .with_state(|state| state.members.get(&id).cloned());
        let is_admitted =
            record.is_some_and(|member| member.is_wanted() && member.address == address);
        let belongs_to_a_cluster = !identity.waiting;
        if belongs_to_a_cluster && !is_admitted {
            let message = format!(
                "member {id} at {} belongs to a cluster already",
                request.address
            );
            return Err(Fault::new(Code::MEMBER_NOT_WAITING, message).hint(
                "start it with a new id, an empty data_dir and `join` in its configuration",
            ));
        }

        let command = Command::AdmitMember {
            id,
            address,
            reason,
        };
        self.member
            .propose_or_dry_run(vec![command], request.dry_run, |_| ())
            .await?;
        Ok(MemberChange {
            id,
            changed: !is_admitted && !request.dry_run,
        })
    }

    /// Rejects a new member with addresses that this cluster may not dial.
    fn check_addresses(&self, id: u64, address: &MemberAddress) -> Result<(), Fault> {
        let is_cluster_encrypted = self.keys.can_serve();
        if is_cluster_encrypted && !is_encrypted(&address.grpc) {
            let message =
                format!("member {id} has http:// addresses, but this cluster is encrypted");
            return Err(Fault::new(Code::NOT_ENCRYPTED, message).hint(
                "start it with https:// addresses and the token of: kctl cluster token create",
            ));
        }
        for url in [&address.raft, &address.grpc, &address.http] {
            self.member.publisher.dialer.check(url)?;
        }
        Ok(())
    }

    /// Records that a member should leave, unless that would cost the quorum.
    pub(super) async fn dismiss_member(
        &self,
        request: RemoveMemberRequest,
    ) -> Result<MemberChange, Fault> {
        let reason = request::parse_reason(&request.reason)?;
        let record = self
            .member
            .with_state(|state| state.members.get(&request.id).cloned());
        let is_member = record.is_some_and(|member| member.is_wanted());
        if is_member {
            let member_reports = self.member.publisher.member_reports.borrow().clone();
            with_members(&self.member.consensus, &member_reports, |view| {
                ensure_quorum_without(view, request.id)
            })?;
        }

        let command = Command::DismissMember {
            id: request.id,
            reason,
        };
        self.member
            .propose_or_dry_run(vec![command], request.dry_run, |_| ())
            .await?;
        Ok(MemberChange {
            id: request.id,
            changed: is_member && !request.dry_run,
        })
    }

    /// Transfers leadership to member `to`, or to the best successor, and waits until it leads.
    pub(super) async fn transfer_leadership(
        &self,
        to: Option<u64>,
    ) -> Result<TransferLeaderResponse, Fault> {
        let consensus = &self.member.consensus;
        let member_reports = self.member.publisher.member_reports.borrow().clone();
        let to = with_members(consensus, &member_reports, |view| match to {
            None => successor(view).ok_or_else(|| {
                Fault::new(Code::NO_SUCCESSOR, "no other voter is in reach")
                    .hint("kctl cluster members")
            }),
            Some(id) if id == view.me => Ok(id),
            Some(id) => ensure_can_lead(view, id).map(|()| id),
        })?;

        let mut leadership = consensus.watch_leadership();
        if to != consensus.id() {
            consensus.transfer_leadership(to).await?;
        }
        let takeover = tokio::time::timeout(
            TRANSFER_TIMEOUT,
            leadership.wait_for(|l| l.leader == Some(to)),
        )
        .await;
        match takeover {
            Ok(Ok(leadership)) => Ok(TransferLeaderResponse {
                leader: to,
                term: leadership.term,
            }),
            _ => Err(Fault::new(
                Code::TRANSFER_FAILED,
                format!("member {to} did not take over in time"),
            )
            .hint("kctl cluster status")),
        }
    }
}

/// Rejects a new member that could not talk to the others.
fn ensure_same_format(member: &MemberView) -> Result<(), Fault> {
    if Format(member.format) == Format::CURRENT {
        return Ok(());
    }
    let version = env!("CARGO_PKG_VERSION");
    let message = format!(
        "member {} runs kctl {}, which has another format than the cluster's {version}",
        member.id, member.version
    );
    Err(Fault::new(Code::FORMAT_MISMATCH, message)
        .hint(format!("install kctl {version} there, then start it again")))
}

/// Asks the member at `url` for its id, addresses and format.
async fn identify(dialer: &Dialer, url: &str) -> Result<IdentifyResponse, Fault> {
    let mut client = ClusterServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let response =
        tokio::time::timeout(IDENTIFY_TIMEOUT, client.identify(IdentifyRequest {})).await;
    let unreachable = |cause: String| {
        Fault::new(
            Code::MEMBER_UNREACHABLE,
            format!("nobody answers as a member at {url}: {cause}"),
        )
        .hint("start the new member first, with `join` in its configuration")
    };
    match response {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(unreachable(status.message().to_owned())),
        Err(_) => Err(unreachable("no answer in time".into())),
    }
}
