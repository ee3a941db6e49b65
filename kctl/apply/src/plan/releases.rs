//! The installs and removals of a plan: what they change, and whether the leader would start them.

use std::collections::BTreeSet;

use kctl_client::client::PluginApi;
use kctl_client::options::{AcceptArg, value_name};
use kctl_client::{CommandContext, CommandOutcome, release};
use kctl_install::check::CheckedPlugin;
use kctl_install::install::request_dry_run;
use kctl_install::options::InstallOptions;
use kctl_install::{catalogue, release_diff};
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{PluginView, RemovePreview, RemoveRequest, RolloutPolicy};
use kctl_state::state::batch::MAX_BATCH;

use crate::plugin_diff::{ChangedFile, Install, Removal};
use crate::plugins::PluginChanges;

const RAISE_VERSION: &str = "raise VERSION in handler.lua or the version of the rockspec, \
    and the plugin's `version` in `_kctl.plugins` if it has one";

/// When a plan is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// After decK has created the routes, services and consumers, and perhaps by another user.
    Later,
    Now,
}

#[derive(Default)]
pub(super) struct ReleasePlan {
    pub installs: Vec<Install>,
    pub removals: Vec<Removal>,
    pub warnings: Vec<String>,
}

impl ReleasePlan {
    /// # Errors
    /// What the leader would reject an install or a removal for, such as `VERSION_CONFLICT`.
    pub async fn make(
        ctx: &CommandContext,
        changes: &PluginChanges,
        timing: Timing,
    ) -> CommandOutcome<Self> {
        let mut plan = Self {
            warnings: changes.warnings.clone(),
            ..Self::default()
        };
        for CheckedPlugin { package, .. } in &changes.installs {
            let current = changes.find_current(package.plugin.as_str());
            let mut install = Install::of(package, current);
            if let Some(current) = current {
                let warnings = compare_with_current(ctx, &mut install, package, current).await?;
                plan.warnings.extend(warnings);
            }
            plan.installs.push(install);
        }

        let batches = changes.installs.chunks(MAX_BATCH);
        for (plugins, installs) in batches.zip(plan.installs.chunks_mut(MAX_BATCH)) {
            let options = changes.fresh_options();
            let warnings = dry_run_batch(ctx, plugins, installs, options, timing).await?;
            plan.warnings.extend(warnings);
        }
        if plan.installs.len() > MAX_BATCH {
            plan.warnings.push(format!(
                "the releases go out {MAX_BATCH} at a time; a failure rolls back only those of its rollout"
            ));
        }

        for plugin in &changes.removals {
            let request = build_removal(changes, plugin);
            let configurations = match ctx.client.unary(PluginApi::preview_remove, request).await {
                Ok(preview) => count_configurations(&preview),
                Err(fault) => {
                    plan.warnings.push(fail_or_warn(fault, timing)?);
                    None
                }
            };
            let version = changes.find_current(plugin).map(|view| &view.version);
            plan.removals.push(Removal {
                plugin: plugin.clone(),
                version: version.cloned().unwrap_or_default(),
                configurations,
            });
        }
        Ok(plan)
    }
}

/// Adds to `install` how `package` differs from the installed release. Returns the warnings.
async fn compare_with_current(
    ctx: &CommandContext,
    install: &mut Install,
    package: &Package,
    current: &PluginView,
) -> CommandOutcome<Vec<String>> {
    let plugin = &package.plugin;
    let mut warnings = Vec::new();
    if !current.target_nodes.is_empty() {
        warnings.push(format!(
            "{plugin} is on some nodes only, and will be on all"
        ));
    }
    match release::download(&ctx.client, &current.digest, &current.version).await {
        Ok(former) => add_differences(install, former, package)?,
        Err(Fault { message, .. }) => {
            warnings.push(format!("cannot show how {plugin} changes: {message}"))
        }
    }
    // The files differ from the installed ones, or there would be no install. So the version must
    // differ too. This check comes last, so that the error can name a changed file.
    if install.from == install.to {
        return Err(version_conflict(install).into());
    }
    Ok(warnings)
}

/// Lets the leader check one batch, and updates `installs` with the versions that it would use.
/// `installs` describes the `plugins`, in the same order. Returns the warnings.
async fn dry_run_batch(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    installs: &mut [Install],
    mut options: InstallOptions,
    timing: Timing,
) -> CommandOutcome<Vec<String>> {
    let mut answers = request_dry_run(ctx, plugins, &options).await;
    // The leader rejects a release that was rolled back for harming clients. The later `apply` may
    // have `--accept harm`, so ask again with that, which gives only a warning.
    if timing == Timing::Later
        && answers
            .as_ref()
            .is_err_and(|fault| fault.code == Code::RETURNS_TO_HARM)
    {
        let policy = options.request.policy.get_or_insert_default();
        policy.accept.push(value_name(Some(AcceptArg::Harm)));
        answers = request_dry_run(ctx, plugins, &options).await;
    }
    let mut warnings = Vec::new();
    match answers {
        Ok(answers) => {
            for (answer, install) in answers.into_iter().zip(installs) {
                warnings.extend(answer.warnings);
                // If the same files were uploaded before, the leader keeps that version.
                if let Some(operation) = answer.operation {
                    install.to = operation.version;
                }
            }
        }
        Err(fault) if fault.code == Code::VERSION_CONFLICT => {
            return Err(fault.hint(RAISE_VERSION).into());
        }
        Err(fault) => {
            warnings.push(fail_or_warn(fault, timing)?);
            ensure_versions_are_free(ctx, installs).await?;
        }
    }
    Ok(warnings)
}

/// Fails if the cluster has other files under one of the versions. The leader checks this in a dry
/// run, so kctl does it only if the dry run was not possible.
async fn ensure_versions_are_free(ctx: &CommandContext, installs: &[Install]) -> CommandOutcome {
    for install in installs {
        let stored = catalogue::find_version(ctx, &install.plugin, &install.to).await;
        if stored.is_some_and(|stored| stored.digest != install.digest) {
            return Err(version_conflict(install).into());
        }
    }
    Ok(())
}

/// Turns a rejected dry run into a warning if the real run may still succeed: a plan for later may
/// be applied by a user with a higher role, or once the plugin is no longer busy.
fn fail_or_warn(fault: Fault, timing: Timing) -> Result<String, Fault> {
    let may_pass_later = matches!(fault.code, Code::ROLE_TOO_LOW | Code::PLUGIN_BUSY);
    if timing == Timing::Now || !may_pass_later {
        return Err(fault);
    }
    Ok(format!(
        "pins, signatures and nodes are not checked: {}",
        fault.message
    ))
}

/// Records the files, the schema fields and the priority that differ from the `former` release.
fn add_differences(install: &mut Install, former: Package, package: &Package) -> CommandOutcome {
    let diff = release_diff::compare(&former.into(), &package.clone().into())?;
    let files = diff.files.into_iter().map(|file| ChangedFile {
        path: file.path,
        change: file.change,
    });
    install.files = files.collect();
    install.fields = diff.fields;
    if let (Some(old), Some(new)) = (diff.old.priority, diff.new.priority)
        && old != new
    {
        install.priority = Some([old, new]);
    }
    Ok(())
}

fn version_conflict(install: &Install) -> Fault {
    let Install {
        plugin, to, files, ..
    } = install;
    let example = files
        .first()
        .map(|file| format!(" ({})", file.path))
        .unwrap_or_default();
    let message = format!(
        "the code of {plugin} has changed{example}, but the cluster has a release {to} already"
    );
    Fault::new(Code::VERSION_CONFLICT, message).hint(RAISE_VERSION)
}

/// Counts distinct ids: without a database, the preview has each configuration once for every node.
/// Returns `None` if the preview does not list all of them.
fn count_configurations(preview: &RemovePreview) -> Option<usize> {
    let is_complete =
        preview.unknown.is_none() && preview.entities.len() == preview.references as usize;
    let ids: BTreeSet<_> = preview.entities.iter().map(|entity| &entity.id).collect();
    is_complete.then_some(ids.len())
}

/// Builds a removal with the target and rollout policy of the installs. It leaves out `--probe`
/// and `--on-failure`.
pub fn build_removal(changes: &PluginChanges, plugin: &str) -> RemoveRequest {
    let install = changes.fresh_options().request;
    RemoveRequest {
        request_id: install.request_id,
        plugin: plugin.to_owned(),
        // With Konnect, kctl itself checks first that the plugin has no configurations there.
        configs_gone: kctl_konnect::settings::applies_to(&install.group),
        group: install.group,
        target: install.target,
        policy: install.policy.map(|policy| RolloutPolicy {
            probes: Vec::new(),
            on_failure: String::new(),
            ..policy
        }),
        reason: install.reason,
        ..RemoveRequest::default()
    }
}
