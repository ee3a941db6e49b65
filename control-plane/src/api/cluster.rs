//! The gRPC service for the cluster as a whole: status, members, audit, backup.

mod membership;

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use kctl_net::tls::Keys;
use kctl_protocol::codec::chunks;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::cluster_service_server::ClusterService;
use kctl_protocol::time::Timestamp;
use kctl_storage::artifacts::Artifacts;
use kctl_storage::backup::write;
use kctl_storage::vault::Vault;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::LocalMember;

pub struct ClusterApi {
    pub member: Arc<LocalMember>,
    /// The status. On a follower, it is the last one from the leader.
    pub views: watch::Receiver<Arc<v1::StatusView>>,
    pub artifacts: Artifacts,
    pub vault: Vault,
    pub keys: Keys,
    pub shutdown: CancellationToken,
}

impl ClusterService for ClusterApi {
    async fn cluster(
        &self,
        _: Request<v1::ClusterRequest>,
    ) -> Result<Response<v1::ClusterView>, Status> {
        let mut view = self.member.publisher.cluster();
        // Only the leader asks members what they have stored. The other members take it from the
        // leader's view.
        let leader_view = if view.leader.is_some() {
            self.views.borrow().cluster.clone().unwrap_or_default()
        } else {
            // Without a leader, the last view from one may be out of date.
            v1::ClusterView::default()
        };
        fill_in_member_reports(&mut view, &leader_view);
        if !self.member.consensus.is_leader() {
            view.conditions = leader_view.conditions;
            view.expiries = leader_view.expiries;
        }
        Ok(Response::new(view))
    }

    async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusView>, Status> {
        self.member.confirm_leadership().await?;
        Ok(Response::new(self.member.publisher.status()))
    }

    type WatchStatusStream = Pin<Box<dyn Stream<Item = Result<v1::StatusView, Status>> + Send>>;

    async fn watch_status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        if !self.member.consensus.is_leader() {
            return Err(self.member.not_leader().into());
        }
        let consensus = self.member.consensus.clone();
        let shutdown = self.shutdown.clone();
        // Ends with the leadership, so that followers and clients look for the new leader.
        let leadership_ended = async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = consensus.wait_until_deposed() => {}
            }
        };
        let views = WatchStream::new(self.views.clone())
            .map(|view| Ok((*view).clone()))
            .take_until(leadership_ended);
        Ok(Response::new(Box::pin(views)))
    }

    async fn identify(
        &self,
        _: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::IdentifyResponse>, Status> {
        let consensus = &self.member.consensus;
        let address = self.member.own_address();
        let member = v1::MemberView {
            id: consensus.id(),
            address: address.grpc,
            http: address.http,
            raft: address.raft,
            version: env!("CARGO_PKG_VERSION").into(),
            format: Format::CURRENT.0,
            ..v1::MemberView::default()
        };

        Ok(Response::new(v1::IdentifyResponse {
            member: Some(member),
            waiting: consensus.is_waiting_to_join(),
            epoch: consensus.epoch(),
            sealing_keys: self.vault.own_ids(),
        }))
    }

    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::MemberChange>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.admit_member(request).await?))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::MemberChange>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.dismiss_member(request).await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.transfer_leadership(request.id).await?))
    }

    async fn audit(
        &self,
        request: Request<v1::AuditRequest>,
    ) -> Result<Response<v1::AuditResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.member.with_state(|state| {
            kctl_views::audit(state, Timestamp::now(), &request)
        })))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::Chunk, Status>> + Send>>;

    async fn backup(
        &self,
        _: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        self.member.confirm_leadership().await?;
        let parts = write::stream(self.member.consensus.capture(), self.artifacts.clone());
        let messages = parts.flat_map(|part| tokio_stream::iter(split_into_messages(part)));
        Ok(Response::new(Box::pin(messages)))
    }

    async fn version(
        &self,
        _: Request<v1::VersionRequest>,
    ) -> Result<Response<v1::VersionView>, Status> {
        Ok(Response::new(v1::VersionView {
            version: env!("CARGO_PKG_VERSION").into(),
            format: Format::CURRENT.0,
        }))
    }
}

/// Splits one part of a backup into chunks that each fit into a gRPC message.
fn split_into_messages(part: Result<Bytes, Fault>) -> Vec<Result<v1::Chunk, Status>> {
    match part {
        Ok(bytes) => chunks(&bytes)
            .map(|data| v1::Chunk {
                data: data.to_vec(),
            })
            .map(Ok)
            .collect(),
        Err(fault) => {
            let leader_url = None;
            vec![Err(fault.to_status(leader_url))]
        }
    }
}

/// Copies what members have reported to the leader, for each member whose report `view` lacks.
fn fill_in_member_reports(view: &mut v1::ClusterView, leader_view: &v1::ClusterView) {
    for member in &mut view.members {
        if member.artifacts_missing.is_none()
            && let Some(seen_by_leader) = leader_view.members.iter().find(|m| m.id == member.id)
        {
            member.artifacts_missing = seen_by_leader.artifacts_missing;
            member.format = seen_by_leader.format;
            member.disk.clone_from(&seen_by_leader.disk);
            member.version.clone_from(&seen_by_leader.version);
        }
    }
}
