//! Installs and upgrades.

use std::cmp::Ordering;

use kctl_package::refuse_shadows;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::proto::v1;
use kctl_shared::version;

use super::{Decision, OperationRequest, order, ownership, request, wish};
use crate::rollout::runbook;
use crate::state::installed::InstalledRelease;
use crate::state::model::{ClusterState, Plugin, Target};
use crate::state::operation::OperationKind;
use crate::state::{is_signed, no_conflict, not_pinned, same_content};
use crate::views::ViewSources;

pub(crate) fn install(s: ViewSources<'_>, r: &v1::InstallRequest) -> Result<Decision, Fault> {
    let state = s.state;
    let mut wish = wish!(OperationKind::Install, r);
    if let Some(known) = wish.known(state)? {
        return Ok(known);
    }
    let digest: Digest = r.digest.parse().map_err(|e| Fault::new(Code::INVALID_DIGEST, format!("{e}")))?;
    let version = version_of(state, &wish, &digest, r)?;
    wish.busy(state)?;
    no_conflict(state, &wish.group, &wish.plugin, &digest)?;
    let new = if r.dry_run { r.signature.as_str() } else { "" };
    is_signed(state, &wish.group, &wish.plugin, &digest, new)?;
    not_pinned(state, &wish.group, &wish.plugin, &version)?;
    if let Some(release) = state.releases.get(&digest).filter(|_| !r.allow_shadow) {
        refuse_shadows(release.extras.iter().map(|e| e.path.as_str()))?;
    }
    let present = state.plugin(&wish.group, &wish.plugin);
    let before = present.and_then(Plugin::installed);
    let method = method(r, before, &digest)?;
    let set_nginx = r.set_nginx.unwrap_or(before.is_some_and(|b| b.set_nginx));
    let wanted = InstalledRelease { release: digest, method: &method, set_nginx };
    wish.adopt = r.adopt;
    wish.allow_downgrade = r.allow_downgrade;
    wish.force_config = r.force_config;
    if before == Some(wanted) && present.is_some_and(|p| p.target == wish.target) {
        request::resolve(state, &wish.group, &wish.target)?;
        return Ok(Decision::Satisfied);
    }
    if let (Some(present), Some(installed)) = (present, before.and_then(|b| state.releases.get(&b.release))) {
        wish.kind = OperationKind::Upgrade;
        check_upgrade(state, &wish, present, &installed.version, &version)?;
    }
    let decision = wish.operation(s, version, wanted, before, |nodes, waves| {
        runbook::install(state, &order::canaries_first(s, nodes), waves)
    })?;
    if let Decision::Start(operation) = &decision {
        ownership::check(s, operation)?;
    }
    Ok(decision)
}

/// The version of the release to install. A dry run may name a release that is not uploaded yet.
fn version_of(
    state: &ClusterState,
    wish: &OperationRequest,
    digest: &Digest,
    r: &v1::InstallRequest,
) -> Result<String, Fault> {
    match state.releases.get(digest).filter(|release| release.plugin == wish.plugin) {
        Some(release) => Ok(release.version.clone()),
        None if r.dry_run => {
            same_content(state, &wish.plugin, &r.version, digest)?;
            Ok(r.version.clone())
        }
        None => {
            let message = format!("no release {digest} of {} is registered", wish.plugin);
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

fn check_upgrade(
    state: &ClusterState,
    wish: &OperationRequest,
    present: &Plugin,
    installed: &str,
    version: &str,
) -> Result<(), Fault> {
    if !wish.allow_downgrade && version::compare(version, installed) == Some(Ordering::Less) {
        let message =
            format!("{version} is lower than {installed}, the installed version of {}", wish.plugin);
        return Err(Fault::new(Code::DOWNGRADE, message).hint("to install it anyway, add --allow-downgrade"));
    }
    let Target::Nodes(named) = &wish.target else { return Ok(()) };
    let mut having = state.staying_in(&wish.group).filter(|(id, _)| present.target.includes(id));
    match having.find(|(id, _)| !named.contains(*id)) {
        None => Ok(()),
        Some((node, _)) => {
            let message = format!("node {node} also has {} and would keep the old release", wish.plugin);
            Err(Fault::new(Code::PARTIAL_UPGRADE, message)
                .hint("name all nodes that have the plugin, or use --all-nodes"))
        }
    }
}
