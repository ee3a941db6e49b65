//! Installs and upgrades.

use std::cmp::Ordering;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::name::PluginName;
use kctl_shared::proto::v1;
use kctl_shared::version;

use super::{
    Decision, OperationRequest, executables, known, operation_request, order, ownership, purpose,
    request,
};
use crate::rollout::runbook;
use crate::state::installed::InstalledRelease;
use crate::state::model::{ClusterState, Plugin, Target};
use crate::state::operation::OperationKind;
use crate::state::{is_signed, not_pinned, same_content};
use crate::views::ViewSources;

pub(crate) fn install(s: ViewSources<'_>, r: &v1::InstallRequest) -> Result<Decision, Fault> {
    install_revision(s, r, None)
}

/// `undo_to`: the revision that an undo brings back.
pub(super) fn install_revision(
    s: ViewSources<'_>,
    r: &v1::InstallRequest,
    undo_to: Option<u32>,
) -> Result<Decision, Fault> {
    let state = s.state;
    let mut requested = operation_request!(OperationKind::Install, r);

    // Recognize a retry first: the operation that it started would make the plugin look busy.
    if let Some(known) = known(state, requested.id.as_str(), &requested.body)? {
        return Ok(known);
    }

    let digest = request::digest(&r.digest)?;
    let version = version_of(state, &requested, &digest, r)?;
    requested.busy(state)?;
    let new = if r.dry_run { r.signature.as_str() } else { "" };
    is_signed(state, &requested.group, &requested.plugin, &digest, new)?;
    not_pinned(state, &requested.group, &requested.plugin, &version)?;

    let present = state.plugin(&requested.group, &requested.plugin);
    let before = present.and_then(Plugin::installed);
    let built = executables::of(state, &digest, r);
    let method = method(r, before.filter(|_| built.is_empty()), &digest)?;
    let set_nginx = r.set_nginx.unwrap_or(before.is_some_and(|b| b.set_nginx));
    let wanted = InstalledRelease {
        release: digest,
        method: &method,
        set_nginx,
    };

    if before == Some(wanted) && present.is_some_and(|p| p.target == requested.target) {
        request::resolve(state, &requested.group, &requested.target)?;
        return Ok(Decision::Satisfied);
    }

    if let (Some(present), Some(installed)) =
        (present, before.and_then(|b| state.releases.get(&b.release)))
    {
        requested.kind = OperationKind::Upgrade;
        if !r.allow_downgrade {
            no_downgrade(&requested.plugin, &installed.version, &version)?;
        }
        not_partial(state, &requested, present)?;
    }

    let mut operation = requested.operation(s, version, wanted, before, |nodes, waves| {
        runbook::install(state, &order::canaries_first(s, nodes), waves)
    })?;
    operation.adopt = r.adopt;
    operation.allow_downgrade = r.allow_downgrade;
    operation.force_config = r.force_config;
    operation.undo_to = undo_to;
    purpose::assign(s, &mut operation, &r.policy.clone().unwrap_or_default())?;

    executables::check(s, &operation, &built)?;
    ownership::check(s, &operation, built.is_empty())?;
    if let Some(release) = state.releases.get(&digest).filter(|_| !r.allow_shadow) {
        ownership::check_modules(s, &operation, release)?;
    }
    Ok(Decision::Start(operation))
}

/// The version of the release to install. A dry run may name a release that is not uploaded yet.
fn version_of(
    state: &ClusterState,
    requested: &OperationRequest,
    digest: &Digest,
    r: &v1::InstallRequest,
) -> Result<String, Fault> {
    match state
        .releases
        .get(digest)
        .filter(|release| release.plugin == requested.plugin)
    {
        Some(release) => Ok(release.version.clone()),
        None if r.dry_run => {
            same_content(state, &requested.plugin, &r.version, digest)?;
            Ok(r.version.clone())
        }
        None => {
            let message = format!("no release {digest} of {} is registered", requested.plugin);
            Err(Fault::new(Code::ARTIFACT_NOT_FOUND, message)
                .hint("upload it again: kctl plugin install PATH"))
        }
    }
}

/// The requested method. Without one, a plugin keeps the method with which it is installed.
fn method(
    r: &v1::InstallRequest,
    before: Option<InstalledRelease<'_>>,
    release: &Digest,
) -> Result<Method, Fault> {
    match (r.method.as_str(), r.place.as_str(), r.make) {
        ("", "", false) => Ok(match before {
            // Files that were already on the nodes belong to one release; kctl has to bring any other release itself.
            Some(b) if *b.method == (Method::Path { dir: None }) && b.release != *release => {
                Method::default()
            }
            Some(before) => before.method.clone(),
            None => Method::default(),
        }),
        (name, place, make) => Ok(Method::parse(name, place, make)?),
    }
}

fn no_downgrade(plugin: &PluginName, installed: &str, version: &str) -> Result<(), Fault> {
    if version::compare(version, installed) != Some(Ordering::Less) {
        return Ok(());
    }
    let message = format!("{version} is lower than {installed}, the installed version of {plugin}");
    Err(Fault::new(Code::DOWNGRADE, message).hint("to install it anyway, add --allow-downgrade"))
}

fn not_partial(
    state: &ClusterState,
    requested: &OperationRequest,
    present: &Plugin,
) -> Result<(), Fault> {
    let Target::Nodes(named) = &requested.target else {
        return Ok(());
    };
    let mut having = state
        .staying_in(&requested.group)
        .filter(|(id, _)| present.target.includes(id));
    match having.find(|(id, _)| !named.contains(*id)) {
        None => Ok(()),
        Some((node, _)) => {
            let message = format!(
                "node {node} also has {} and would keep the old release",
                requested.plugin
            );
            Err(Fault::new(Code::PARTIAL_UPGRADE, message)
                .hint("name all nodes that have the plugin, or use --all-nodes"))
        }
    }
}
