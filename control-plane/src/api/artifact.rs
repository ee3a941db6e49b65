//! The gRPC service for artifacts, the tar files of releases: upload, import and download.
//!
//! The leader checks an upload against its header, and stores it on a majority of members. Only
//! then does it commit the release, so that the loss of a minority cannot lose a release's files.

pub mod import;

use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use kctl_admission::release::validate;
use kctl_admission::request;
use kctl_net::blob::Blob;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::artifact_service_server::ArtifactService;
use kctl_protocol::proto::v1::upload_message::Part;
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::model::Release;
use kctl_storage::artifacts::{Artifacts, CachedArtifact, outline};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::LocalMember;
use crate::access::{Caller, caller, ensure_artifact_allowed};
use crate::api::comparisons::OpenQuestions;
use import::{PackedRelease, pack};

fn bad_upload(message: &str) -> Status {
    Fault::new(Code::BAD_UPLOAD, message)
        .hint("upload it again with kctl")
        .into()
}

#[derive(Clone)]
pub struct ArtifactApi {
    pub member: Arc<LocalMember>,
    pub artifacts: Artifacts,
    /// The requests to compare or rehearse that agents are working on.
    pub questions: Arc<Mutex<OpenQuestions>>,
}

impl ArtifactApi {
    /// Opens the artifact of a release, if the caller may read it.
    pub(super) async fn open(
        &self,
        digest: &Digest,
        caller: &Caller,
    ) -> Result<CachedArtifact, Fault> {
        // A node that is asked to rehearse a change needs releases that its spec lacks.
        let is_for_rehearsal = caller
            .node()
            .is_some_and(|node| self.questions.lock().is_rehearsing(node, digest));
        if !is_for_rehearsal {
            self.member
                .with_state(|state| ensure_artifact_allowed(caller, state, digest))?;
        }
        self.artifacts.open_release(digest).await
    }

    /// Stores the artifact on a majority of members, and then adds its release to the catalogue.
    async fn register_release(
        &self,
        release: Release,
        artifact: Blob,
    ) -> Result<v1::UploadResponse, Fault> {
        // An agent may upload only a plugin that `kctl node adopt` has asked it for.
        let digest = release.digest;
        if let Some(node) = caller()?.node().cloned()
            && !self.member.inventory.is_upload_expected(&node, &digest)
        {
            let message = format!("node {node} was not asked to upload {digest}");
            return Err(Fault::new(Code::NOT_ALLOWED, message).hint("kctl node adopt"));
        }

        let was_registered = self
            .member
            .with_state(|state| state.releases.contains_key(&digest));
        // Until the catalogue has the release, only this keeps members from deleting its file.
        let reservation = self.artifacts.reserve_for_upload(digest);
        self.artifacts.put(&digest, artifact).await?;
        let copies = self.artifacts.replicate(&digest).await?;
        self.member
            .propose(Command::RegisterRelease { release })
            .await?;
        reservation.end();
        Ok(v1::UploadResponse {
            digest: digest.to_string(),
            copies: copies as u32,
            stored: !was_registered,
        })
    }
}

impl ArtifactService for ArtifactApi {
    async fn upload(
        &self,
        request: Request<Streaming<v1::UploadMessage>>,
    ) -> Result<Response<v1::UploadResponse>, Status> {
        self.member.confirm_leadership().await?;
        let (blob, header) = receive_upload(&self.artifacts, request.into_inner()).await?;
        // `outline` parses and checks the tar.
        let release = validate(&outline(blob.clone()).await?, &header, Timestamp::now())?;
        Ok(Response::new(self.register_release(release, blob).await?))
    }

    async fn import(
        &self,
        request: Request<v1::ImportRequest>,
    ) -> Result<Response<v1::ImportResponse>, Status> {
        self.member.confirm_leadership().await?;
        let PackedRelease {
            release,
            artifact,
            warnings,
        } = pack(request.into_inner()).await?;

        let plugin = release.plugin.to_string();
        let version = release.version.clone();
        let v1::UploadResponse {
            digest,
            copies,
            stored,
        } = self.register_release(release, artifact.into()).await?;
        Ok(Response::new(v1::ImportResponse {
            plugin,
            version,
            digest,
            copies,
            stored,
            warnings,
        }))
    }

    type DownloadStream = Pin<Box<dyn Stream<Item = Result<v1::Chunk, Status>> + Send>>;

    async fn download(
        &self,
        request: Request<v1::DownloadRequest>,
    ) -> Result<Response<Self::DownloadStream>, Status> {
        let digest = request::parse_digest(&request.into_inner().digest)?;
        let artifact = self.open(&digest, &caller()?).await?;
        Ok(Response::new(
            artifact
                .pieces()
                .map(|data| Ok(v1::Chunk { data: data?.into() }))
                .boxed(),
        ))
    }
}

/// Reads an upload: one header, then chunks of exactly the size that it announces.
async fn receive_upload(
    artifacts: &Artifacts,
    mut stream: Streaming<v1::UploadMessage>,
) -> Result<(Blob, v1::UploadHeader), Status> {
    let Some(Part::Header(header)) = stream.message().await?.and_then(|m| m.part) else {
        return Err(bad_upload("the upload does not start with a header"));
    };
    if header.size > MAX_ARTIFACT {
        let fault = Fault::new(
            Code::ARCHIVE_TOO_LARGE,
            format!(
                "the artifact has {} bytes, the limit is {MAX_ARTIFACT}",
                header.size
            ),
        );
        return Err(fault
            .hint("remove files that the plugin does not need at run time")
            .into());
    }

    let mut spool = artifacts.spool();
    while let Some(message) = stream.message().await? {
        let Some(Part::Chunk(chunk)) = message.part else {
            return Err(bad_upload("the upload has a second header"));
        };
        if spool.size() + chunk.len() as u64 > header.size {
            return Err(bad_upload("the upload has more bytes than its header says"));
        }
        spool.push(&chunk).await?;
    }
    if spool.size() != header.size {
        return Err(bad_upload(
            "the upload has fewer bytes than its header says",
        ));
    }
    Ok((spool.finish().await?, header))
}
