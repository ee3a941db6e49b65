//! Adds and removes members, and transfers leadership.

use std::time::Duration;

use kctl_net::endpoint::is_encrypted;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_shared::proto::v1::{
    IdentifyRequest, IdentifyResponse, JoinRequest, MemberChange, MemberView, RemoveMemberRequest,
    TransferLeaderResponse,
};

use super::{Api, request};
use crate::membership::controller::with_members;
use crate::membership::{keeps_quorum, levels, successor};
use crate::raft::PEER_TIMEOUTS;
use crate::state::members::MemberAddress;
use crate::state::{ClusterState, Command};

/// Time limit for a member to identify itself.
const IDENTIFY: Duration = Duration::from_secs(5);
/// Time limit for a transfer of leadership; afterwards the old leader continues.
const TRANSFER: Duration = Duration::from_secs(10);

impl Api {
    async fn identify(&self, url: &str) -> Result<IdentifyResponse, Fault> {
        let mut client =
            ClusterServiceClient::new(self.publisher.dialer.channel(url, PEER_TIMEOUTS)?);
        let asked = tokio::time::timeout(IDENTIFY, client.identify(IdentifyRequest {})).await;
        let unreachable = |why: String| {
            Fault::new(
                Code::MEMBER_UNREACHABLE,
                format!("nobody answers as a member at {url}: {why}"),
            )
            .hint("start the new member first, with `join` in its configuration")
        };
        match asked {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(unreachable(status.message().to_owned())),
            Err(_) => Err(unreachable("no answer in time".into())),
        }
    }

    /// Rejects a new member that could not follow the log.
    async fn check_level(&self, member: &MemberView, url: &str) -> Result<(), Fault> {
        let level = match Level::reported(member.feature_level) {
            Some(level) => level,
            None => levels::probe(&self.publisher.dialer, url)
                .await
                .unwrap_or_default(),
        };
        let needed = self.consensus.with_state(ClusterState::level);
        if level >= needed {
            return Ok(());
        }
        let message = format!(
            "member {} supports feature level {level}, but the cluster has {needed}",
            member.id
        );
        Err(Fault::new(Code::FEATURE_LEVEL, message).hint("upgrade it, then start it again"))
    }

    pub(super) async fn let_in(&self, r: JoinRequest) -> Result<MemberChange, Fault> {
        let reason = request::reason(&r.reason)?;
        let who = self.identify(&r.address).await?;
        let member = who.member.unwrap_or_default();
        self.check_level(&member, &r.address).await?;
        // Older members do not say which keys they have.
        if Level::reported(member.feature_level).is_some() {
            self.vault.check_joiner(member.id, &who.sealing_keys)?;
        }

        let address = MemberAddress {
            raft: member.raft,
            grpc: member.address,
            http: member.http,
            founding: false,
        };
        if self.identity.keys.can_serve() && !is_encrypted(&address.grpc) {
            let message = format!(
                "member {} has http:// addresses, but this cluster is encrypted",
                member.id
            );
            return Err(Fault::new(Code::NOT_ENCRYPTED, message).hint(
                "start it with https:// addresses and the token of: kctl cluster token create",
            ));
        }
        for url in [&address.raft, &address.grpc, &address.http] {
            self.publisher.dialer.check(url)?;
        }
        let id = member.id;
        let known = self.consensus.with_state(|s| s.members.get(&id).cloned());
        let here = known.is_some_and(|m| m.is_wanted() && m.address == address);
        if !who.waiting && !here {
            let message = format!("member {id} at {} belongs to a cluster already", r.address);
            return Err(Fault::new(Code::MEMBER_NOT_WAITING, message).hint(
                "start it with a new id, an empty data_dir and `join` in its configuration",
            ));
        }
        self.propose_or_try(
            vec![Command::AdmitMember {
                id,
                address,
                reason,
            }],
            r.dry_run,
            |_| (),
        )
        .await?;
        Ok(MemberChange {
            id,
            changed: !here && !r.dry_run,
        })
    }

    pub(super) async fn take_out(&self, r: RemoveMemberRequest) -> Result<MemberChange, Fault> {
        let reason = request::reason(&r.reason)?;
        let known = self.consensus.with_state(|s| s.members.get(&r.id).cloned());
        let wanted = known.is_some_and(|m| m.is_wanted());
        if wanted {
            let holdings = self.publisher.holdings.borrow().clone();
            with_members(&self.consensus, &holdings, |view| keeps_quorum(view, r.id))?;
        }
        self.propose_or_try(
            vec![Command::DismissMember { id: r.id, reason }],
            r.dry_run,
            |_| (),
        )
        .await?;
        Ok(MemberChange {
            id: r.id,
            changed: wanted && !r.dry_run,
        })
    }

    pub(super) async fn hand_over(&self, to: Option<u64>) -> Result<TransferLeaderResponse, Fault> {
        let consensus = &self.consensus;
        let holdings = self.publisher.holdings.borrow().clone();
        let to = with_members(consensus, &holdings, |view| match to {
            None => successor(view).ok_or_else(|| {
                Fault::new(Code::NO_SUCCESSOR, "no other voter is in reach")
                    .hint("kctl cluster members")
            }),
            Some(id) if id == view.me => Ok(id),
            Some(id) => match view.actual.get(&id) {
                None => Err(
                    Fault::new(Code::MEMBER_NOT_FOUND, format!("there is no member {id}"))
                        .hint("kctl cluster members"),
                ),
                Some(m) if !m.voter || m.reachable != Some(true) => {
                    let message =
                        format!("member {id} cannot lead: it must be a voter and in reach");
                    Err(Fault::new(Code::NO_SUCCESSOR, message).hint("kctl cluster members"))
                }
                Some(_) => Ok(id),
            },
        })?;
        let mut leadership = consensus.watch_leadership();
        if to != consensus.id() {
            consensus.hand_over(to).await?;
        }
        let taken =
            tokio::time::timeout(TRANSFER, leadership.wait_for(|l| l.leader == Some(to))).await;
        match taken {
            Ok(Ok(now)) => Ok(TransferLeaderResponse {
                leader: to,
                term: now.term,
            }),
            _ => Err(Fault::new(
                Code::TRANSFER_FAILED,
                format!("member {to} did not take over in time"),
            )
            .hint("kctl cluster status")),
        }
    }
}
