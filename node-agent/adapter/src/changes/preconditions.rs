//! Checks that run before a reload, because Kong would reject it or would ignore the edit.
//!
//! Throughout, `names` is the list of plugins that Kong would have after the reload, and `prepared`
//! holds the settings from the last `kong prepare`.

use std::collections::BTreeSet;

use kctl_kong::admin_api::AdminRoot;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::conf::overrides;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use crate::entities::read_declared_plugins;
use crate::health::unless_unresponsive;
use crate::node::KongNode;

/// Checks that Kong takes the settings that kctl edits from kong.conf, and not from variables.
pub(crate) fn check_conf_is_in_effect(
    node: &KongNode,
    conf: &ConfFile,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    // A difference between the running Kong and kong.conf points to a variable, unless kctl has
    // caused it. So ignore the plugins of `wanted`, and those of an interrupted edit by the agent.
    let mut managed_names = node.state_file.snapshot().unproven_names();
    let plugins = wanted.listed.keys().chain(&wanted.unlisted);
    managed_names.extend(plugins.map(ToString::to_string));
    overrides::check_directives(conf, prepared, &node.managed_path, &managed_names)?;

    // Also ignore kctl's own nginx settings: those in kong.conf that the user has not written, and
    // those that the wanted or the running releases need.
    let mut managed_nginx = &conf.conf.nginx() - &conf.conf.users_nginx();
    managed_nginx.extend(wanted.nginx());
    managed_nginx.extend(node.last_proven_plugins().nginx());
    overrides::check_nginx(conf, prepared, &managed_nginx)?;
    // The list of plugin servers must come from kong.conf too, if kctl is about to edit it.
    overrides::check_servers(conf, prepared, wanted)
}

/// Checks the conditions outside the files for a reload with the plugins `names`: the
/// certificates of the APIs, the database, and the entities.
pub(super) async fn check_reload_preconditions(
    node: &KongNode,
    prepared: &KongEnv,
    tree: &ProcessTree,
    names: &[String],
) -> Result<(), Failure> {
    node.check_certificates(prepared).await?;

    let database = async {
        match node.admin_or_status_api(prepared) {
            Some(api) => api.check_database().await,
            None => Ok(()),
        }
    };
    let in_use = check_used_plugins_are_listed(node, prepared, tree, names);
    let (database, in_use) = tokio::join!(database, in_use);
    database?;
    in_use
}

/// Runs the `checks` before a reload that lists the plugins `names`, but skips them if the
/// workers do not answer and the reload drops no plugin. Skipped checks give `T::default()`.
pub(super) async fn check_if_responsive<T: Default>(
    node: &KongNode,
    prepared: &KongEnv,
    names: &[String],
    checks: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let keeps_all_plugins = prepared
        .plugins()
        .is_ok_and(|running| running.iter().all(|name| names.contains(name)));
    if !keeps_all_plugins {
        // Kong may still use the plugin that the reload drops, so the checks must pass.
        return checks.await;
    }
    match unless_unresponsive(node, prepared, checks).await {
        // Crashing workers break connections instead of hanging, which counts as no answer too.
        Some(Err(failure))
            if failure.code == Code::ADMIN_API_UNREACHABLE && node.health.lock().has_crashes() =>
        {
            Ok(T::default())
        }
        Some(result) => result,
        None => Ok(T::default()),
    }
}

/// Checks that `names` has every plugin that is configured in Kong. Kong rejects any other list,
/// and is in a worse state after such a reload.
pub(super) async fn check_used_plugins_are_listed(
    node: &KongNode,
    prepared: &KongEnv,
    tree: &ProcessTree,
    names: &[String],
) -> Result<(), Failure> {
    // Without a database, the entities are in Kong's declarative configuration.
    if let Some(declared) = read_declared_plugins(node, prepared)? {
        let missing = &declared.names() - &prepared.dialect.expand_bundled(names);
        if missing.is_empty() {
            return Ok(());
        }
        return Err(in_use_failure(&missing, &declared.place, None));
    }

    // Otherwise ask the Admin API, whose `GET /` lists the plugins in use.
    let Some(api) = node.admin_api(prepared) else {
        return Ok(());
    };
    let root = match api.root().await {
        Ok(root) => root,
        Err(failure) => {
            return match failure.code {
                // Allow the reload without the check, because it may repair the Admin API.
                Code::ADMIN_API_BROKEN | Code::ADMIN_API_REFUSED => Ok(()),
                // `kong reload` tests the database with its own connection.
                Code::DATABASE_UNREACHABLE => Ok(()),
                _ => Err(failure),
            };
        }
    };

    let missing = find_unlisted_in_use(node, &root, prepared, names);
    if missing.is_empty() {
        return Ok(());
    }
    tracing::debug!(master = tree.master.pid, ?missing, "in use but not listed");
    // Look for Kubernetes objects behind these entities. They only improve the advice, so a
    // failure to read them is ignored.
    let objects_by_plugin = api.find_uses(&missing).await.unwrap_or_default();
    let advice = objects_by_plugin
        .values()
        .find_map(|objects| objects.advice());
    Err(in_use_failure(&missing, "an entity in Kong", advice))
}

/// The plugins that have entities, and that Kong would not load with the list `names`.
fn find_unlisted_in_use(
    node: &KongNode,
    root: &AdminRoot,
    prepared: &KongEnv,
    names: &[String],
) -> BTreeSet<String> {
    let lists_bundled = names.iter().any(|name| name == "bundled");
    let pending_edit = node.state_file.snapshot().pending.unwrap_or_default();

    // The Admin API calls the plugins in use "enabled".
    let mut missing = root.enabled.clone();
    missing.retain(|name| {
        let is_bundled = lists_bundled && prepared.dialect.bundles(name);
        // Kong may load a plugin that its list does not name, as when Enterprise streams it.
        // A plugin that the agent's unfinished edit has taken off the list is loaded and
        // unlisted too, but the reload would drop it.
        let loads_implicitly =
            root.loads_implicitly(name, lists_bundled) && !pending_edit.removed.contains(name);
        let would_load = names.contains(name) || is_bundled || loads_implicitly;
        !would_load
    });
    missing
}

/// The error for plugins that `place` uses, but that the new list lacks.
/// `advice` names the Kubernetes objects to delete.
pub(crate) fn in_use_failure(
    missing: &BTreeSet<String>,
    place: &str,
    advice: Option<String>,
) -> Failure {
    let advice = advice.as_deref().unwrap_or("remove it there first");
    let names = Vec::from_iter(missing.iter().map(String::as_str)).join(", ");
    let message =
        format!("{names} would be in use but not enabled: {place} still uses it; {advice}");
    Failure::new(Code::IN_USE_NOT_ENABLED, message).with_plugins(missing)
}
