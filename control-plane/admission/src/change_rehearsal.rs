//! Checks a request to rehearse a whole change, and lists the releases and removals in it.
//!
//! The rehearsal runs those releases on a node, so each must pass the checks of an install.

use std::collections::BTreeSet;

use kctl_kong_config::exchange::{ComingRelease, RehearsalRequest};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::ReleaseRef;
use kctl_state::desired::signature_policy;
use kctl_state::state::ensure_no_conflict;
use kctl_state::state::operation::Accepted;
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;

use crate::configs::parse_intended;
use crate::{Decision, install, request};

/// # Errors
/// Those of an install, and `PLUGIN_TWICE`.
pub fn admit_rehearsal(
    sources: ViewSources<'_>,
    group: &GroupName,
    request: &v1::RehearseConfigsRequest,
) -> Result<RehearsalRequest, Fault> {
    let state = sources.state;
    let record = state
        .groups
        .get(group)
        .ok_or_else(|| unknown_group(group))?;
    let releases = admit_releases(sources, group, request)?
        .into_iter()
        .map(|(plugin, release)| ComingRelease {
            plugin,
            // The agent checks the release's signature against the group's keys.
            signed: signature_policy(state, record, [&release]),
            release,
        });
    let removed = request
        .removed_plugins
        .iter()
        .map(|name| request::parse_plugin(name));
    Ok(RehearsalRequest {
        // The effects that the user has named with `--accept` do not fail the rehearsal.
        intended: parse_intended(&request.accept)?,
        removed: removed.collect::<Result<_, _>>()?,
        releases: releases.collect(),
    })
}

/// Checks each release as an install would, and returns the releases that the group lacks.
fn admit_releases(
    sources: ViewSources<'_>,
    group: &GroupName,
    request: &v1::RehearseConfigsRequest,
) -> Result<Vec<(PluginName, ReleaseRef)>, Fault> {
    let changed_plugins = list_changed_plugins(request)?;
    let mut admitted = Vec::new();
    for coming in &request.releases {
        if let Decision::Start(operation) = install(sources, &build_install(group, coming))?
            && let Some(release) = sources.state.release_ref(operation.subject_release())
        {
            // Its Lua modules must not clash with those of the plugins that stay as they are.
            ensure_no_conflict(sources.state, group, &release.digest, &changed_plugins)?;
            admitted.push((operation.plugin, release));
        }
    }
    Ok(admitted)
}

fn list_changed_plugins(request: &v1::RehearseConfigsRequest) -> Result<Vec<PluginName>, Fault> {
    let installed = request.releases.iter().map(|coming| &coming.plugin);
    let mut plugins = BTreeSet::new();
    for name in installed.chain(&request.removed_plugins) {
        if !plugins.insert(request::parse_plugin(name)?) {
            return Err(request::named_twice(name));
        }
    }
    Ok(Vec::from_iter(plugins))
}

/// Builds an install request only to run its checks; its operation is never proposed. `dry_run`
/// stays unset, because a dry run would accept a release that is not uploaded.
fn build_install(group: &GroupName, coming: &v1::ComingRelease) -> v1::InstallRequest {
    v1::InstallRequest {
        request_id: request::derive_request_id(&coming.digest, group.as_str(), &coming.plugin),
        plugin: coming.plugin.clone(),
        digest: coming.digest.clone(),
        group: group.to_string(),
        target: Some(v1::Target {
            all_nodes: true,
            nodes: Vec::new(),
        }),
        // Skip the checks that protect only the running Kong, which a rehearsal leaves alone.
        // This grants nothing, because every operator may set these flags.
        allow_downgrade: true,
        allow_shadow: true,
        adopt: true,
        policy: Some(v1::RolloutPolicy {
            accept: vec![Accepted::Harm.into()],
            ..v1::RolloutPolicy::default()
        }),
        ..v1::InstallRequest::default()
    }
}
