//! Keeps a reload from dropping a plugin that a configuration in Kong's memory uses.
//!
//! A configuration that was posted to `/config`, as by the ingress controller, survives a reload.
//! If that reload drops a plugin that the configuration uses, Kong reports success and then serves
//! no request. The configuration's hash stays the same, so the controller does not repair this. The
//! cached configuration of a data plane survives a reload too.

use std::collections::BTreeSet;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::POSTED_CONFIG_NAME;
use kctl_reconcile::wanted::WantedPlugins;

use super::is_posted;
use crate::changes::preconditions::in_use_failure;
use crate::node::KongNode;

/// What to do if the Admin API answers with 5xx.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfBroken {
    Wait,
    /// Reload anyway, to repair the Admin API. While the API is broken, no new configuration can be
    /// posted.
    Reload,
}

/// The plugins that Kong may run now, and that the list `names` lacks.
fn plugins_dropped_by(node: &KongNode, prepared: &KongEnv, names: &[String]) -> BTreeSet<String> {
    let mut running = prepared
        .dialect
        .expand_bundled(&prepared.plugins().unwrap_or_default());
    // During an unfinished edit of the list, Kong may run the old or the new names.
    running.extend(node.state_file.snapshot().unproven_names());
    let after_reload = prepared.dialect.expand_bundled(names);
    &running - &after_reload
}

/// Checks that a reload with the list `names` drops no plugin that the posted or cached
/// configuration uses.
///
/// # Errors
/// `IN_USE_NOT_ENABLED`, or why the configuration cannot be read.
pub(crate) async fn check_posted_config_allows(
    node: &KongNode,
    prepared: &KongEnv,
    names: &[String],
    if_broken: IfBroken,
) -> Result<(), Failure> {
    let dropped = plugins_dropped_by(node, prepared, names);
    let dropped_but_cached = &dropped & &node.config_cache.names(node.prefix(), prepared);
    if !dropped_but_cached.is_empty() {
        let place = "this data plane's cached configuration";
        let advice = "delete it on the control plane, and see that this node is connected to it";
        return Err(in_use_failure(
            &dropped_but_cached,
            place,
            Some(advice.into()),
        ));
    }

    if dropped.is_empty() || !is_posted(node, prepared) {
        return Ok(());
    }

    let uses = match node.entities_api() {
        Ok(api) => api.find_uses(&dropped).await,
        Err(failure) => Err(failure),
    };
    match uses {
        Ok(uses) if uses.is_empty() => Ok(()),
        Ok(uses) => {
            let advice = uses.values().find_map(|objects| objects.advice());
            let used = uses.into_keys().collect();
            Err(in_use_failure(&used, POSTED_CONFIG_NAME, advice))
        }
        Err(failure) if failure.code == Code::ADMIN_API_BROKEN && if_broken == IfBroken::Reload => {
            Ok(())
        }
        Err(failure) => {
            let message = format!(
                "kctl cannot read {POSTED_CONFIG_NAME}, so it does not reload Kong without \
                 {}: {}",
                join_names(&Vec::from_iter(dropped)),
                failure.message
            );
            Err(Failure::new(failure.code, message))
        }
    }
}

/// Checks after a reload that the configuration uses no removed plugin. The old workers may
/// have accepted such a configuration during the reload.
///
/// # Errors
/// `IN_USE_NOT_ENABLED`, and those of the Admin API.
pub(crate) async fn check_posted_config_loads(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    let removed_plugins = &wanted.unlisted;
    if removed_plugins.is_empty() || !is_posted(node, prepared) {
        return Ok(());
    }
    let Some(api) = node.admin_api(prepared) else {
        return Ok(());
    };

    // Kong calls a plugin "enabled" if it has a configuration.
    let mut used = api.root().await?.enabled;
    used.retain(|name| removed_plugins.iter().any(|plugin| plugin.as_str() == name));
    if used.is_empty() {
        Ok(())
    } else {
        Err(in_use_failure(&used, POSTED_CONFIG_NAME, None))
    }
}
