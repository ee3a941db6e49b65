//! Reads releases back from the cluster.

use kctl_package::Package;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::DownloadRequest;

use crate::client::{Api as _, ArtifactApi, Client};

/// Downloads the release with this digest. An artifact carries no version, so the caller names it.
pub async fn download(client: &Client, digest: &str, version: &str) -> Result<Package, Fault> {
    let artifact = client.call(|channel| async move {
        let request = DownloadRequest {
            digest: digest.to_owned(),
        };
        let mut chunks = ArtifactApi::over(channel)
            .download(request)
            .await?
            .into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            bytes.extend(chunk.data);
        }
        Ok(bytes)
    });

    let package = Package::from_artifact(&artifact.await?)?;
    if package.digest().to_string() != digest {
        let message = format!(
            "the member sent the release {}, not {digest}",
            package.digest()
        );
        return Err(Fault::new(Code::DIGEST_MISMATCH, message).hint("kctl doctor"));
    }
    Ok(Package {
        version: version.to_owned(),
        ..package
    })
}
