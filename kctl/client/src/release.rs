//! Reads releases back from the cluster.

use kctl_package::{KnownKong, Package, module_name};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_label::OperationLabel;
use kctl_protocol::proto::v1::{DownloadRequest, PluginView};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::Client;
use crate::client::{ArtifactApi, ServiceClient as _};

/// Downloads the release with this digest. An artifact carries no version, so the caller names it.
pub async fn download(client: &Client, digest: &str, version: &str) -> Result<Package, Fault> {
    let transfer = client.call(|channel| async move {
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

    let artifact = client
        .artifacts
        .get_or_download(digest, Box::pin(transfer))
        .await?;
    let package = Package::from_artifact(&artifact)?;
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

/// Checks that no operation is changing the plugin's release in its group, and that it has the
/// wanted version.
pub fn ensure_settled(source: &PluginView, wanted: Option<&str>) -> Result<(), Fault> {
    let PluginView {
        name,
        group,
        version,
        operation,
        ..
    } = source;
    if !operation.is_empty() {
        let message = format!("an operation is still changing {name} in group {group}");
        let watch = OperationLabel::of_plugin(name, group).suggest_watch();
        return Err(Fault::new(Code::PLUGIN_BUSY, message).hint(watch));
    }
    if let Some(wanted) = wanted
        && wanted != version
    {
        let message = format!("group {group} runs {name} {version}, not {wanted}");
        let history = SuggestedCommand::new("history").arg("--plugin").arg(name);
        let hint = history.explicit_group(group);
        return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint(hint));
    }
    Ok(())
}

/// Whether a packed module has the name of one of Kong's own, which needs `--allow-shadow`.
pub fn has_shadows(package: &Package) -> bool {
    package
        .extras
        .iter()
        .any(|extra| KnownKong::any_version_has(&module_name(&extra.entry.path)))
}
