//! Both ends of `PeerService`, with which members transfer artifacts and report about themselves.
//! The free functions are the client, and the trait implementation is the server.
//!
//! `Holdings` is the method for a member's report: how much of the log and of the artifacts it has,
//! its version, its disk and its keys. `Sweep` deletes the files of releases that nothing needs.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use kctl_net::blob::{Blob, Spool};
use kctl_net::network::Dialer;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::raft as pb;
use kctl_protocol::proto::raft::peer_service_client::PeerServiceClient;
use kctl_protocol::proto::raft::peer_service_server::PeerService;
use kctl_raft::PEER_TIMEOUTS;
use kctl_state::state::members::MemberState;
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};

use super::Artifacts;

/// How long a peer may take to answer, or to send the next piece.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest rate at which a peer is expected to verify and sync an artifact after its last piece.
const STORED_BYTES_PER_SECOND: u64 = 1 << 20;

async fn with_timeout<T>(
    limit: Duration,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Fault> {
    let answer = tokio::time::timeout(limit, answer).await;
    let answer =
        answer.map_err(|_| Fault::new(Code::UNREACHABLE, "the peer did not answer in time"))?;
    answer.map_err(to_fault)
}

fn to_fault(status: Status) -> Fault {
    let (fault, _leader_url) = Fault::from_status(&status);
    fault
}

/// Copies an artifact to the member at `url`.
pub(super) async fn send(
    url: &str,
    dialer: &Dialer,
    digest: Digest,
    blob: &Blob,
) -> Result<(), Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let size = blob.size();
    let (progress, mut sent_pieces) = watch::channel(());
    // A read error only ends the stream early. The peer then rejects the artifact, because its
    // digest does not match.
    let parts: BoxStream<'static, _> = Box::pin(blob.pieces().map_while(move |data| {
        progress.send_replace(());
        Some(pb::ArtifactPart {
            digest: digest.to_string(),
            size,
            data: data.ok()?.into(),
        })
    }));

    let mut upload: BoxFuture<'_, _> = Box::pin(client.store_artifact(parts));
    let stall_limit = RESPONSE_TIMEOUT + Duration::from_secs(size / STORED_BYTES_PER_SECOND);
    // Each sent piece restarts the timeout, so a slow upload fails only if it stalls.
    let answer = loop {
        tokio::select! {
            answer = with_timeout(stall_limit, &mut upload) => break answer?,
            Ok(()) = sent_pieces.changed() => {}
        }
    };
    if !answer.into_inner().present {
        let message = "the peer did not store the artifact";
        return Err(Fault::new(Code::ARTIFACT_STORE, message));
    }
    Ok(())
}

/// Downloads an artifact from the member at `url`. The caller verifies its digest.
pub(super) async fn fetch(
    url: &str,
    dialer: &Dialer,
    digest: &Digest,
    mut spool: Spool,
) -> Result<Blob, Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let request = pb::FetchArtifactRequest {
        digest: digest.to_string(),
    };
    let mut stream = with_timeout(RESPONSE_TIMEOUT, client.fetch_artifact(request))
        .await?
        .into_inner();
    while let Some(chunk) = with_timeout(RESPONSE_TIMEOUT, stream.message()).await? {
        spool.push(&chunk.data).await?;
    }
    spool.finish().await
}

/// Asks the member at `url` for its report about itself. The caller limits the time.
pub(super) async fn fetch_report(
    url: &str,
    dialer: &Dialer,
    request: pb::HoldingsRequest,
) -> Result<pb::HoldingsResponse, Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let answer = client.holdings(request).await.map_err(to_fault)?;
    Ok(answer.into_inner())
}

/// Asks the leader at `url` which of `digests` no release, upload or backup needs.
pub(super) async fn find_unneeded(
    url: &str,
    dialer: &Dialer,
    digests: &BTreeSet<Digest>,
) -> Result<BTreeSet<Digest>, Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let answer = with_timeout(RESPONSE_TIMEOUT, client.find_unneeded(to_message(digests))).await?;
    parse_digests(answer.get_ref())
}

/// Has the member at `url` delete its unneeded artifacts, once it has applied the log up to
/// `index`. Returns those of `digests` that it still has.
pub(super) async fn sweep(
    url: &str,
    dialer: &Dialer,
    index: u64,
    digests: &BTreeSet<Digest>,
) -> Result<BTreeSet<Digest>, Fault> {
    let mut client = PeerServiceClient::new(dialer.channel(url, PEER_TIMEOUTS)?);
    let request = pb::SweepRequest {
        index,
        releases: Some(to_message(digests)),
    };
    let answer = with_timeout(RESPONSE_TIMEOUT, client.sweep(request)).await?;
    parse_digests(answer.get_ref())
}

fn to_message(digests: &BTreeSet<Digest>) -> pb::Digests {
    pb::Digests {
        digests: digests.iter().map(Digest::to_string).collect(),
    }
}

fn parse_digest(text: &str) -> Result<Digest, Fault> {
    text.parse()
        .map_err(|error| Fault::new(Code::INVALID_DIGEST, format!("{error}")))
}

fn parse_digests(message: &pb::Digests) -> Result<BTreeSet<Digest>, Fault> {
    message
        .digests
        .iter()
        .map(|text| parse_digest(text))
        .collect()
}

impl PeerService for Artifacts {
    async fn store_artifact(
        &self,
        request: Request<Streaming<pb::ArtifactPart>>,
    ) -> Result<Response<pb::StoreArtifactResponse>, Status> {
        let mut stream = request.into_inner();
        let mut digest = None;
        let mut spool = self.spool();
        while let Some(part) = stream.message().await? {
            // Every piece repeats the digest of the whole artifact.
            digest = Some(parse_digest(&part.digest)?);
            spool.push(&part.data).await?;
        }
        let digest = digest.ok_or_else(|| Status::invalid_argument("the upload is empty"))?;
        self.put(&digest, spool.finish().await?).await?;
        Ok(Response::new(pb::StoreArtifactResponse { present: true }))
    }

    type FetchArtifactStream =
        Pin<Box<dyn Stream<Item = Result<pb::ArtifactChunk, Status>> + Send>>;

    async fn fetch_artifact(
        &self,
        request: Request<pb::FetchArtifactRequest>,
    ) -> Result<Response<Self::FetchArtifactStream>, Status> {
        let digest = parse_digest(&request.into_inner().digest)?;
        let chunks = self
            .get(&digest)
            .await?
            .pieces()
            .map(|data| Ok(pb::ArtifactChunk { data: data?.into() }));
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn find_unneeded(
        &self,
        request: Request<pb::Digests>,
    ) -> Result<Response<pb::Digests>, Status> {
        let unneeded = self
            .select_unneeded(parse_digests(request.get_ref())?)
            .await?;
        Ok(Response::new(to_message(&unneeded)))
    }

    async fn sweep(
        &self,
        request: Request<pb::SweepRequest>,
    ) -> Result<Response<pb::Digests>, Status> {
        let request = request.into_inner();
        let digests = parse_digests(&request.releases.unwrap_or_default())?;
        let remaining = self.sweep_after(request.index, digests).await?;
        Ok(Response::new(to_message(&remaining)))
    }

    async fn has_artifact(
        &self,
        request: Request<pb::FetchArtifactRequest>,
    ) -> Result<Response<pb::StoreArtifactResponse>, Status> {
        let digest = parse_digest(&request.into_inner().digest)?;
        Ok(Response::new(pb::StoreArtifactResponse {
            present: self.store.has(&digest),
        }))
    }

    async fn holdings(
        &self,
        request: Request<pb::HoldingsRequest>,
    ) -> Result<Response<pb::HoldingsResponse>, Status> {
        let request = request.into_inner();
        // A removed member may never get the log entry that removes it, so it learns that here.
        let removed = self.consensus.with_state(|state| {
            let caller = state.members.get(&request.member);
            caller.is_some_and(|member| member.standing == MemberState::Removed)
        });

        let counts_missing_artifacts = request.artifacts;
        Ok(Response::new(pb::HoldingsResponse {
            removed,
            ..self.report(counts_missing_artifacts)
        }))
    }
}
