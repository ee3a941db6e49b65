//! Validates a request to install or upgrade a plugin, and builds its operation.
//!
//! The request names a release by its digest, and may say how its files get onto a node (`store`,
//! `luarocks` or `path`). An undo is decided here too, as the install of an earlier release.

use std::cmp::Ordering;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Architecture, StepWord};
use kctl_protocol::version;
use kctl_rollout::runbook;
use kctl_state::state::installed::InstalledRelease;
use kctl_state::state::model::{ClusterState, Plugin, Release};
use kctl_state::state::operation::{OnFailure, Operation, OperationKind};
use kctl_state::state::target::Target;
use kctl_state::state::{ensure_not_pinned, ensure_same_content, ensure_signed};
use kctl_views::ViewSources;

use crate::{
    Decision, OperationRequest, declared, executables, operation_request, order, ownership,
    purpose, recognize_retry, rehearsal, request,
};

/// Decides on an install. A release that a person has undone because it harmed clients (a rescue)
/// needs `--accept harm`, unless it is only rehearsed.
pub fn install(sources: ViewSources<'_>, request: &v1::InstallRequest) -> Result<Decision, Fault> {
    let decision = install_revision(sources, request, None)?;
    let policy = request.policy.as_ref();
    let accepts_harm = policy.is_some_and(|policy| crate::configs::accepts_harm(&policy.accept));
    if let Decision::Start(operation) = &decision
        && !request.rehearse
        && !accepts_harm
        && let Some((text, taken_back)) = sources.describe_former_harm(operation)
        && taken_back.is_rescue()
    {
        return Err(crate::configs::refuse_harm(text));
    }
    Ok(decision)
}

/// Decides on an install. If it is an undo, `undo_to` is the revision that it brings back.
pub(super) fn install_revision(
    sources: ViewSources<'_>,
    request: &v1::InstallRequest,
    undo_to: Option<u32>,
) -> Result<Decision, Fault> {
    let state = sources.state;
    // Parse the fields that every request for a change has, such as plugin, group and target.
    let mut change = operation_request!(OperationKind::Install, request);

    // Recognize a retry first: the operation that it started would make the plugin look busy.
    if let Some(decision) = recognize_retry(state, change.id.as_str(), &change.body_hash)? {
        return Ok(decision);
    }

    let digest = request::parse_digest(&request.digest)?;
    let version = version_of(state, &change, &digest, request)?;
    ensure_group_accepts(state, &change, &digest, &version, request)?;

    // Options that the request leaves out are inherited from the installed release.
    let plugin_record = state.plugin(&change.group, &change.plugin);
    let previous = plugin_record.and_then(Plugin::installed);
    // A release in Go has an executable for each of these processors. One in Lua has none.
    let architectures = executables::architectures_of(state, &digest, request);
    let method = choose_method(request, previous, &digest, &architectures)?;
    let set_nginx = request
        .set_nginx
        .unwrap_or(previous.is_some_and(|previous| previous.set_nginx));
    let wanted = InstalledRelease {
        release: digest,
        method: &method,
        set_nginx,
    };

    let has_same_target = plugin_record.is_some_and(|plugin| plugin.target == change.target);
    let is_installed = previous == Some(wanted) && has_same_target;
    if is_installed && !is_held_after_restore(sources, &change) {
        // An invalid target is an error even if nothing would change.
        request::resolve_target(state, &change.group, &change.target)?;
        return Ok(Decision::Satisfied);
    }

    // Any change of an installed plugin is an upgrade, even of only its method or its nodes.
    if let Some(plugin_record) = plugin_record
        && let Some(previous) = previous
        && let Some(previous_release) = state.releases.get(&previous.release)
    {
        change.kind = OperationKind::Upgrade;
        if !request.allow_downgrade {
            ensure_no_downgrade(&change.plugin, &previous_release.version, &version)?;
        }
        ensure_not_partial(state, &change, plugin_record)?;
    }

    // The closure plans the steps for the target nodes.
    let mut operation =
        change.into_operation(sources, version, wanted, previous, |nodes, waves| {
            runbook::install(state, &order::canaries_first(sources, nodes), waves)
        })?;
    operation.undo_to = undo_to;
    complete_operation(sources, request, &architectures, &mut operation)?;
    // An installed release gets here only after a restore from a backup. The restored cluster lacks
    // the release that the nodes have, so it cannot roll back to it.
    if is_installed && operation.policy.on_failure == OnFailure::Rollback {
        operation.policy.on_failure = OnFailure::Pause;
    }
    Ok(Decision::Start(operation))
}

/// Whether the cluster was restored from a backup, and a node still holds on to another release
/// than the backup's. Its agent gives that up for an install.
fn is_held_after_restore(sources: ViewSources<'_>, change: &OperationRequest) -> bool {
    sources.state.nodes_of(&change.group).any(|(node, _)| {
        let status = sources.fleet.status(node);
        let plugin = status.and_then(|status| status.plugins.get(&change.plugin));
        plugin.is_some_and(|plugin| plugin.word == StepWord::Held)
    })
}

/// Applies the request's remaining options, checks the target nodes, and plans the rehearsal.
fn complete_operation(
    sources: ViewSources<'_>,
    request: &v1::InstallRequest,
    architectures: &[Architecture],
    operation: &mut Operation,
) -> Result<(), Fault> {
    copy_flags(request, operation);
    // Classify the install, for example as a fix, which decides the limits that apply to it.
    purpose::assign(
        sources,
        operation,
        &request.policy.clone().unwrap_or_default(),
    )?;

    check_target_nodes(sources, operation, request, architectures)?;
    operation.rehearsal = rehearsal::decide(sources, operation);
    // With `--rehearse`, the operation ends after the rehearsal.
    if request.rehearse {
        rehearsal::reduce_to_rehearsal(sources, operation, request.dry_run)?;
    }
    // An adoption leaves the code as it is.
    if !request.dry_run && !operation.adopt {
        sources.ensure_nodes_are_seen(operation)?;
    }
    Ok(())
}

/// Checks that no operation is changing the plugin, and that the release meets the group's demands
/// on its signature and its version.
fn ensure_group_accepts(
    state: &ClusterState,
    change: &OperationRequest,
    digest: &Digest,
    version: &str,
    request: &v1::InstallRequest,
) -> Result<(), Fault> {
    change.ensure_not_busy(state)?;
    // A dry run uploads nothing, so its signature is only in the request.
    let new_signature = if request.dry_run {
        request.signature.as_str()
    } else {
        ""
    };
    ensure_signed(state, &change.group, &change.plugin, digest, new_signature)?;
    ensure_not_pinned(state, &change.group, &change.plugin, version)?;
    Ok(())
}

/// Copies the flags with which the user overrides safety checks.
fn copy_flags(request: &v1::InstallRequest, operation: &mut Operation) {
    operation.adopt = request.adopt;
    operation.allow_downgrade = request.allow_downgrade;
    operation.force_config = request.force_config;
    operation.policy.drops_values = request.drop_values;
}

/// Checks by the agents' reports that every node can run the release, and that it replaces no code
/// that kctl does not manage.
fn check_target_nodes(
    sources: ViewSources<'_>,
    operation: &Operation,
    request: &v1::InstallRequest,
    architectures: &[Architecture],
) -> Result<(), Fault> {
    let is_lua = architectures.is_empty();
    executables::ensure_runnable(sources, operation, architectures)?;
    ownership::ensure_no_foreign_copy(sources, operation, is_lua)?;

    let declared = declared::read_release(request)?;
    let uploaded = sources.state.releases.get(&operation.release);
    let Some(release) = uploaded.or(declared.as_ref()) else {
        return Ok(());
    };
    if !request.allow_shadow {
        ownership::ensure_no_shadowed_modules(sources, operation, release)?;
    }
    Ok(())
}

/// The version of the release to install. A dry run may name a release that is not uploaded yet.
fn version_of(
    state: &ClusterState,
    change: &OperationRequest,
    digest: &Digest,
    request: &v1::InstallRequest,
) -> Result<String, Fault> {
    match find_uploaded_release(state, &change.plugin, digest, request) {
        Some(release) => Ok(release.version.clone()),
        None if request.dry_run => {
            ensure_same_content(state, &change.plugin, &request.version, digest)?;
            Ok(request.version.clone())
        }
        None => {
            let message = format!("no release {digest} of {} is registered", change.plugin);
            Err(Fault::new(Code::ARTIFACT_NOT_FOUND, message)
                .hint("upload it again: kctl plugin install PATH"))
        }
    }
}

fn find_uploaded_release<'a>(
    state: &'a ClusterState,
    plugin: &PluginName,
    digest: &Digest,
    request: &v1::InstallRequest,
) -> Option<&'a Release> {
    let release = state.releases.get(digest)?;
    if release.plugin != *plugin {
        return None;
    }
    // A provisional release was uploaded only for a rehearsal. The real install would upload it
    // again, perhaps under another version. So a dry run that does not rehearse ignores it.
    let is_plain_dry_run = request.dry_run && !request.rehearse;
    if release.provisional && is_plain_dry_run {
        return None;
    }
    Some(release)
}

/// The requested method. Without one, a plugin keeps the method with which it is installed.
fn choose_method(
    request: &v1::InstallRequest,
    previous: Option<InstalledRelease<'_>>,
    release: &Digest,
    architectures: &[Architecture],
) -> Result<Method, Fault> {
    let is_requested = !request.method.is_empty() || !request.place.is_empty() || request.make;
    if is_requested {
        return Method::parse(&request.method, &request.place, request.make);
    }
    // Only a release in Go has executables, and only the default method, `store`, can place them.
    let is_go = !architectures.is_empty();
    if is_go {
        return Ok(Method::default());
    }
    let Some(previous) = previous else {
        return Ok(Method::default());
    };

    // `path` without a directory uses the files on each node's own Lua path. Those are the
    // previous release, so kctl has to bring any other release itself.
    let uses_existing_files = *previous.method == Method::Path { dir: None };
    if uses_existing_files && previous.release != *release {
        return Ok(Method::default());
    }
    Ok(previous.method.clone())
}

fn ensure_no_downgrade(plugin: &PluginName, installed: &str, version: &str) -> Result<(), Fault> {
    if version::compare(version, installed) != Some(Ordering::Less) {
        return Ok(());
    }
    let message = format!("{version} is lower than {installed}, the installed version of {plugin}");
    Err(Fault::new(Code::DOWNGRADE, message).hint("to install it anyway, add --allow-downgrade"))
}

/// Rejects an upgrade that leaves out a node that has the plugin.
fn ensure_not_partial(
    state: &ClusterState,
    change: &OperationRequest,
    plugin_record: &Plugin,
) -> Result<(), Fault> {
    let Target::Nodes(named) = &change.target else {
        return Ok(());
    };
    let mut nodes_with_plugin = state
        .staying_nodes_of(&change.group)
        .filter(|(id, _)| plugin_record.target.includes(id));
    match nodes_with_plugin.find(|(id, _)| !named.contains(*id)) {
        None => Ok(()),
        Some((node, _)) => {
            let message = format!(
                "node {node} also has {} and would keep the old release",
                change.plugin
            );
            Err(Fault::new(Code::PARTIAL_UPGRADE, message)
                .hint("name all nodes that have the plugin, or use --all-nodes"))
        }
    }
}
