//! The gRPC service for artifacts, the tar files of releases: upload, import and download.
//!
//! The leader checks an upload against its header, and stores it on a majority of members. Only
//! then does it commit the release, so that the loss of a minority cannot lose a release's files.

pub(super) mod import;

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use kctl_admission::declared;
use kctl_admission::release::{fit_to_level, validate};
use kctl_net::blob::Blob;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::artifact_service_server::ArtifactService;
use kctl_protocol::proto::v1::upload_message::Part;
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::model::Release;
use kctl_storage::artifacts::outline;
use tonic::{Request, Response, Status, Streaming};

use super::{Api, request};
use crate::access::caller;
use crate::http::state::MemberReads as _;
use import::{PackedRelease, pack};

fn bad_upload(message: &str) -> Status {
    Fault::new(Code::BAD_UPLOAD, message)
        .hint("upload it again with kctl")
        .into()
}

impl Api {
    /// Reads an upload: one header, then chunks of exactly the size that it announces.
    async fn receive_upload(
        &self,
        mut stream: Streaming<v1::UploadMessage>,
    ) -> Result<(Blob, v1::UploadHeader), Status> {
        let limit = MAX_ARTIFACT;
        let header = match stream.message().await?.and_then(|m| m.part) {
            Some(Part::Header(header)) => header,
            _ => return Err(bad_upload("the upload does not start with a header")),
        };
        if header.size > limit {
            let fault = Fault::new(
                Code::ARCHIVE_TOO_LARGE,
                format!(
                    "the artifact has {} bytes, the limit is {limit}",
                    header.size
                ),
            );
            return Err(fault
                .hint("remove files that the plugin does not need at run time")
                .into());
        }

        let mut spool = self.artifacts.spool();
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

    /// Tries `start` after the uploads that the dry runs in `requests` leave out. Does nothing
    /// unless each of them declares its release.
    pub(super) async fn try_after_uploads(
        &self,
        requests: &[v1::InstallRequest],
        start: Command,
    ) -> Result<(), Fault> {
        let level = self.consensus.with_state(|state| state.level());
        let mut commands = Vec::new();
        for request in requests {
            let Some(mut release) = declared::read_release(request)? else {
                return Ok(());
            };
            fit_to_level(&mut release, level)?;
            commands.push(Command::RegisterRelease { release });
        }
        commands.push(start);
        self.dry_run(commands, |_| ()).await
    }

    /// Stores the artifact on a majority of members, and then adds its release to the catalogue.
    async fn register_release(
        &self,
        mut release: Release,
        artifact: Blob,
    ) -> Result<v1::UploadResponse, Fault> {
        let level = self.consensus.with_state(|state| state.level());
        fit_to_level(&mut release, level)?;

        // An agent may upload only a plugin that `kctl node adopt` has asked it for.
        let digest = release.digest;
        if let Some(node) = caller()?.node().cloned()
            && !self.inventory.is_upload_expected(&node, &digest)
        {
            let message = format!("node {node} was not asked to upload {digest}");
            return Err(Fault::new(Code::NOT_ALLOWED, message).hint("kctl node adopt"));
        }

        let was_registered = self
            .consensus
            .with_state(|state| state.releases.contains_key(&digest));
        // Until the catalogue has the release, only this keeps members from deleting its file.
        let reservation = self.artifacts.reserve_for_upload(digest);
        self.artifacts.put(&digest, artifact).await?;
        let copies = self.artifacts.replicate(&digest).await?;
        self.propose(Command::RegisterRelease { release }).await?;
        reservation.end();
        Ok(v1::UploadResponse {
            digest: digest.to_string(),
            copies: copies as u32,
            stored: !was_registered,
        })
    }
}

impl ArtifactService for Api {
    async fn upload(
        &self,
        request: Request<Streaming<v1::UploadMessage>>,
    ) -> Result<Response<v1::UploadResponse>, Status> {
        self.confirm_leadership().await?;
        let (blob, header) = self.receive_upload(request.into_inner()).await?;
        // `outline` parses and checks the tar.
        let release = validate(&outline(blob.clone()).await?, &header, Timestamp::now())?;
        Ok(Response::new(self.register_release(release, blob).await?))
    }

    async fn import(
        &self,
        request: Request<v1::ImportRequest>,
    ) -> Result<Response<v1::ImportResponse>, Status> {
        self.confirm_leadership().await?;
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
        let artifact = self.artifact(digest, Some(caller()?)).await?;
        Ok(Response::new(
            artifact
                .pieces()
                .map(|data| Ok(v1::Chunk { data: data?.into() }))
                .boxed(),
        ))
    }
}
