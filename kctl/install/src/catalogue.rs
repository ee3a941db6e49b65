//! Finds the release in the cluster that `NAME` or `NAME@VERSION` stands for.
//!
//! The catalogue is the control plane's list of all uploaded releases, installed or not.

use kctl_client::query::{all_plugins, get_plugin, list_releases};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_package::{Package, check_version, without_revision};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{PluginView, ReleaseView};

/// Splits `NAME[@VERSION]`.
pub fn split_reference(reference: &str) -> Result<(&str, Option<&str>), Fault> {
    match reference.split_once('@') {
        None => Ok((reference, None)),
        Some((name, version)) => Ok((name, Some(check_version(version)?))),
    }
}

/// Finds the release with this version. Errors count as "not found": if the version is taken after
/// all, a later upload reports the conflict.
pub async fn find_version(ctx: &CommandContext, name: &str, version: &str) -> Option<ReleaseView> {
    list_releases(&ctx.client, name)
        .await
        .ok()?
        .into_iter()
        .find(|release| release.version == version)
}

/// Turns a rock's version such as `1.0-2` into `1.0` if the cluster has the same files under that
/// version. kctl up to 0.4.0 uploaded most rocks without the revision.
pub(crate) async fn keep_unrevised_version(ctx: &CommandContext, package: &mut Package) {
    let unrevised = without_revision(&package.version);
    if unrevised != package.version
        && let Some(release) = find_version(ctx, package.plugin.as_str(), unrevised).await
        && release.digest == package.digest().to_string()
    {
        package.version = release.version;
    }
}

/// Finds the release that `NAME[@VERSION]` names. Without a version, that is the installed release.
///
/// # Errors
/// `PLUGIN_NOT_INSTALLED`, `GROUP_AMBIGUOUS`, `ARTIFACT_NOT_FOUND`.
pub async fn find(
    ctx: &CommandContext,
    reference: &str,
    group: Option<&str>,
) -> CommandOutcome<ReleaseView> {
    let (name, version) = split_reference(reference)?;
    let version = match (version, group) {
        (Some(version), _) => version.to_owned(),
        (None, Some(group)) => get_plugin(ctx, name, group).await?.version,
        (None, None) => find_in_any_group(all_plugins(&ctx.client).await?, name)?.version,
    };

    let releases = list_releases(&ctx.client, name).await?;
    if let Some(release) = releases.iter().find(|release| release.version == version) {
        return Ok(release.clone());
    }
    let versions: Vec<&str> = releases
        .iter()
        .map(|release| release.version.as_str())
        .collect();
    let hint = match versions.as_slice() {
        [] => "kctl plugin list".to_owned(),
        versions => format!("it has {}", versions.join(", ")),
    };
    Err(Fault::new(
        Code::ARTIFACT_NOT_FOUND,
        format!("the cluster has no release {version} of {name}"),
    )
    .hint(hint)
    .into())
}

/// The plugin in the default group, else in the other groups if they agree on its release.
fn find_in_any_group(mut plugins: Vec<PluginView>, name: &str) -> Result<PluginView, Fault> {
    plugins.retain(|plugin| plugin.name == name);
    if let Some(plugin) = plugins.iter().find(|plugin| plugin.group == "default") {
        return Ok(plugin.clone());
    }
    let Some(first) = plugins.first() else {
        let message = format!("{name} is not installed in any group");
        let hint =
            format!("kctl plugin list; for a removed plugin, name its version: {name}@VERSION");
        return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint(hint));
    };
    if plugins.iter().all(|plugin| plugin.digest == first.digest) {
        return Ok(first.clone());
    }

    let versions: Vec<_> = plugins
        .iter()
        .map(|plugin| format!("{} in {}", plugin.version, plugin.group))
        .collect();
    let message = format!("{name} is {}", versions.join(", "));
    let hint = format!("add --group GROUP, or name the version: {name}@VERSION");
    Err(Fault::new(Code::GROUP_AMBIGUOUS, message).hint(hint))
}
