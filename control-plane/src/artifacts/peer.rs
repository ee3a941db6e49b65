//! Transfers artifacts between members.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::Stream;
use kctl_net::network::Dialer;
use kctl_net::tls::Keys;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_shared::codec::pieces;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::raft::peer_service_client::PeerServiceClient;
use kctl_shared::proto::raft::{self as pb, peer_service_server::PeerService};
use tonic::{Request, Response, Status, Streaming};

use super::Artifacts;
use crate::admission::request;
use crate::raft::PEER_TIMEOUTS;
use crate::state::members::MemberState;

const LIMIT: usize = MAX_ARTIFACT as usize;

pub(super) async fn send(url: &str, dialer: &Dialer, digest: Digest, bytes: Bytes) -> Result<(), Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let size = bytes.len() as u64;
    let part = move |data: Bytes| pb::ArtifactPart { digest: digest.to_string(), size, data: data.to_vec() };
    let parts: Vec<_> = pieces(&bytes).map(part).collect();
    let answer =
        client.store_artifact(tokio_stream::iter(parts)).await.map_err(|s| Fault::from_status(&s).0)?;
    if answer.into_inner().present {
        Ok(())
    } else {
        Err(Fault::new(Code::ARTIFACT_STORE, "the peer did not store the artifact"))
    }
}

pub(super) async fn fetch(url: &str, dialer: &Dialer, digest: &Digest) -> Result<Bytes, Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let request = pb::FetchArtifactRequest { digest: digest.to_string() };
    let stream = client.fetch_artifact(request).await.map_err(|s| Fault::from_status(&s).0)?;
    let mut stream = stream.into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.message().await.map_err(|s| Fault::from_status(&s).0)? {
        if bytes.len() + chunk.data.len() > LIMIT {
            return Err(Fault::new(
                Code::ARCHIVE_TOO_LARGE,
                "the peer sent more bytes than an artifact may have",
            ));
        }
        bytes.extend_from_slice(&chunk.data);
    }
    Ok(bytes.into())
}

pub(super) async fn holdings(
    url: &str,
    dialer: &Dialer,
    asked: pb::HoldingsRequest,
) -> Result<pb::HoldingsResponse, Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let answer = client.holdings(asked).await;
    answer.map(Response::into_inner).map_err(|s| Fault::from_status(&s).0)
}

/// The keys that a member reports on to the leader.
#[derive(Clone, Debug)]
pub struct MemberKeys {
    pub keys: Keys,
    /// Public ids.
    pub sealing_keys: Vec<String>,
}

impl Artifacts {
    /// What this member tells the others about itself. `artifacts`: also count the missing ones.
    pub(super) fn report(&self, artifacts: bool) -> pb::HoldingsResponse {
        let (validity, renewal_failure) =
            self.own.keys.report().map(|r| (r.validity, r.failure)).unwrap_or_default();
        pb::HoldingsResponse {
            // Read the index first: the count of missing artifacts may then belong to a later index, but never to an
            // earlier one.
            applied_index: self.consensus.applied_index(),
            artifacts_missing: if artifacts { self.store.missing(&self.consensus) } else { 0 },
            removed: false,
            epoch: self.consensus.epoch(),
            version: env!("CARGO_PKG_VERSION").into(),
            feature_level: Level::SUPPORTED.0,
            valid_from_ms: validity.from.0,
            valid_until_ms: validity.until.0,
            renewal_failure,
            sealing_keys: self.own.sealing_keys.clone(),
        }
    }
}

#[tonic::async_trait]
impl PeerService for Artifacts {
    async fn store_artifact(
        &self,
        r: Request<Streaming<pb::ArtifactPart>>,
    ) -> Result<Response<pb::StoreArtifactResponse>, Status> {
        let mut stream = r.into_inner();
        let mut digest = None;
        let mut bytes = Vec::new();
        while let Some(part) = stream.message().await? {
            if bytes.len() + part.data.len() > LIMIT {
                return Err(Status::resource_exhausted("the artifact is too large"));
            }
            digest = Some(request::digest(&part.digest)?);
            bytes.extend_from_slice(&part.data);
        }
        let digest = digest.ok_or_else(|| Status::invalid_argument("the upload is empty"))?;
        self.put(&digest, bytes.into()).await?;
        Ok(Response::new(pb::StoreArtifactResponse { present: true }))
    }

    type FetchArtifactStream = Pin<Box<dyn Stream<Item = Result<pb::ArtifactChunk, Status>> + Send>>;

    async fn fetch_artifact(
        &self,
        r: Request<pb::FetchArtifactRequest>,
    ) -> Result<Response<Self::FetchArtifactStream>, Status> {
        let digest = request::digest(&r.into_inner().digest)?;
        let bytes = self.get(&digest).await?;
        let chunks = pieces(&bytes).map(|data| Ok(pb::ArtifactChunk { data: data.to_vec() }));
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks))))
    }

    async fn has_artifact(
        &self,
        r: Request<pb::FetchArtifactRequest>,
    ) -> Result<Response<pb::StoreArtifactResponse>, Status> {
        let digest = request::digest(&r.into_inner().digest)?;
        Ok(Response::new(pb::StoreArtifactResponse { present: self.store.has(&digest) }))
    }

    async fn holdings(
        &self,
        r: Request<pb::HoldingsRequest>,
    ) -> Result<Response<pb::HoldingsResponse>, Status> {
        let pb::HoldingsRequest { member: asks, artifacts } = r.into_inner();
        let removed = |m: &crate::state::members::Member| m.standing == MemberState::Removed;
        let removed = self.consensus.with_state(|s| s.members.get(&asks).is_some_and(removed));
        Ok(Response::new(pb::HoldingsResponse { removed, ..self.report(artifacts) }))
    }
}
