//! Finds the release in the cluster that `NAME` or `NAME@VERSION` stands for.

use kctl_package::{MAX_VERSION, is_version};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::v1::{PluginView, ReleaseView, ReleasesRequest};

use crate::cli::ClusterReleaseArgs;
use crate::client::PluginApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::query::{all_plugins, get_plugin};

/// Splits `NAME[@VERSION]`.
pub fn split(reference: &str) -> Result<(&str, Option<&str>), Fault> {
    match reference.split_once('@') {
        None => Ok((reference, None)),
        Some((name, version)) if is_version(version) => Ok((name, Some(version))),
        Some((_, version)) => Err(Fault::new(
            Code::VERSION_INVALID,
            format!("{version:?} is not a version"),
        )
        .hint(format!(
            "use 1 to {MAX_VERSION} letters, digits, `.`, `_`, `+` or `-`"
        ))),
    }
}

/// All releases of a plugin, oldest first.
async fn releases(ctx: &CommandContext, name: &str) -> Result<Vec<ReleaseView>, Fault> {
    let request = ReleasesRequest {
        name: name.to_owned(),
    };
    Ok(ctx
        .client
        .unary(PluginApi::releases, request)
        .await?
        .releases)
}

/// The release with this version. An older leader does not know the method; the upload then reports a conflict.
pub async fn with_version(ctx: &CommandContext, name: &str, version: &str) -> Option<ReleaseView> {
    releases(ctx, name)
        .await
        .ok()?
        .into_iter()
        .find(|release| release.version == version)
}

/// # Errors
/// `PLUGIN_NOT_INSTALLED`, `GROUP_AMBIGUOUS`, `ARTIFACT_NOT_FOUND`.
pub async fn find(ctx: &CommandContext, args: &ClusterReleaseArgs) -> Outcome<ReleaseView> {
    let (name, version) = split(&args.release)?;
    let version = match (version, &args.group) {
        (Some(version), _) => version.to_owned(),
        (None, Some(group)) => get_plugin(ctx, name, group).await?.version,
        (None, None) => in_any_group(all_plugins(&ctx.client).await?, name)?.version,
    };

    // An older leader does not know the method.
    ctx.client
        .require_level(Level::THREE, "reading a release from the cluster")
        .await?;
    let all = releases(ctx, name).await?;
    if let Some(release) = all.iter().find(|release| release.version == version) {
        return Ok(release.clone());
    }
    let known: Vec<&str> = all.iter().map(|release| release.version.as_str()).collect();
    let hint = match known.as_slice() {
        [] => "kctl plugin list".to_owned(),
        known => format!("it has {}", known.join(", ")),
    };
    Err(Fault::new(
        Code::ARTIFACT_NOT_FOUND,
        format!("the cluster has no release {version} of {name}"),
    )
    .hint(hint)
    .into())
}

/// The plugin in the default group, else in the other groups if they agree on its release.
fn in_any_group(mut plugins: Vec<PluginView>, name: &str) -> Result<PluginView, Fault> {
    plugins.retain(|plugin| plugin.name == name);
    plugins.sort_by_key(|plugin| plugin.group != "default");
    match plugins.first() {
        None => Err(Fault::new(
            Code::PLUGIN_NOT_INSTALLED,
            format!("{name} is not installed in any group"),
        )
        .hint(format!(
            "kctl plugin list; for a removed plugin, name its version: {name}@VERSION"
        ))),
        Some(first)
            if first.group == "default" || plugins.iter().all(|p| p.digest == first.digest) =>
        {
            Ok(first.clone())
        }
        Some(_) => {
            let each: Vec<_> = plugins
                .iter()
                .map(|p| format!("{} in {}", p.version, p.group))
                .collect();
            Err(Fault::new(
                Code::GROUP_AMBIGUOUS,
                format!("{name} is {}", each.join(", ")),
            )
            .hint(format!(
                "add --group GROUP, or name the version: {name}@VERSION"
            )))
        }
    }
}
