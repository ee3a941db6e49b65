//! The state that the HTTP handlers of one control-plane member share.
//!
//! Handlers get the cluster's status ([`StatusView`]) from a channel, and read other data through
//! [`MemberReads`].

use std::fmt;
use std::sync::Arc;

use axum::extract::State;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    AuditRequest, AuditResponse, ChangeView, OperationView, StatusView,
};
use kctl_storage::artifacts::CachedArtifact;
use kctl_storage::vault::Vault;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::{assets, cookie};
use crate::access::{Authorizer, Caller};
use crate::metrics::Counters;

/// Whether this member can answer reads. The fault says what is missing; `/readyz` returns it.
pub type MemberReadiness = Result<(), Fault>;

/// Metrics of this member that are not part of the view.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauges {
    pub term: u64,
    /// Whether this member leads.
    pub is_leader: bool,
    pub applied_index: u64,
}

/// A plugin of which kctl manages configurations.
#[derive(Clone, Debug)]
pub struct ConfiguredPlugin {
    pub name: String,
    pub group: String,
}

/// What a member knows besides the view.
#[tonic::async_trait]
pub trait MemberReads: Send + Sync {
    fn readiness(&self) -> MemberReadiness;

    fn gauges(&self) -> Gauges;

    /// At most `limit` ended operations of a group (`None`: all groups), newest first.
    fn ended_operations(&self, limit: usize, group: Option<&str>) -> Vec<OperationView>;

    /// The newest operations, running or ended, of a node (`None`: all). To keep them small,
    /// their steps leave out the results of other nodes.
    fn operation_outlines(&self, limit: usize, node: Option<&str>) -> Vec<OperationView>;

    /// An operation, running or ended.
    fn operation(&self, id: &str) -> Option<OperationView>;

    /// The changes of a group, newest first.
    fn changes(&self, group: &str) -> Vec<ChangeView>;

    /// Leaves out removed plugins, whose configurations are suspended.
    fn configured_plugins(&self) -> Vec<ConfiguredPlugin>;

    /// Whether the cluster still keeps the release with this digest.
    fn has_release(&self, digest: &str) -> bool;

    fn audit(&self, request: &AuditRequest) -> AuditResponse;

    /// Reads the artifact of a release for `caller`. Fails if `caller` is `None`.
    async fn artifact(
        &self,
        digest: Digest,
        caller: Option<Caller>,
    ) -> Result<CachedArtifact, Fault>;
}

/// Everything the router needs.
#[derive(Clone)]
pub struct HttpState {
    pub views: watch::Receiver<Arc<StatusView>>,
    /// The gRPC services of this member, with their permission checks. A follower forwards calls to
    /// the leader.
    pub grpc: Routes,
    /// Id of the member that answers.
    pub member: u64,
    pub version: &'static str,
    pub reads: Arc<dyn MemberReads>,
    pub counters: Counters,
    /// Absent: requests need no credentials.
    pub authorizer: Option<Authorizer>,
    /// Encrypts the cookies of the dashboard. Absent: there are no sessions.
    pub vault: Option<Vault>,
    /// Host names (without port) that requests may use; `None` accepts all. See [`super::hosts_for`].
    pub allowed_hosts: Option<Vec<String>>,
    /// Ends the event streams, which would otherwise block a graceful shutdown.
    pub shutdown: CancellationToken,
}

impl fmt::Debug for HttpState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpState")
            .field("member", &self.member)
            .finish_non_exhaustive()
    }
}

/// State shared by all handlers.
pub(super) struct HandlerState {
    pub state: HttpState,
    pub assets: assets::Assets,
    pub sessions: Option<cookie::Sessions>,
    /// One permit for each event stream that may still be opened.
    pub streams: Arc<Semaphore>,
}

/// The extractor with which a handler gets the shared state.
pub(super) type Context = State<Arc<HandlerState>>;
