//! Words the fix for each kind of problem. Where the cluster's status has the names of plugin,
//! group or operation, the fix is a complete command; otherwise it has placeholders in capitals.
//!
//! A node's status reports its problems as `conditions`. [`Code::todo`] is the standard advice for
//! a code, which `kctl explain` shows.

use super::Remedy;
use crate::codes::{Code, Topic};
use crate::name::is_bundled;
use crate::node_state::NodeState;
use crate::operation_label::OperationLabel;
use crate::proto::v1::{FailedStartView, NodeView, PluginView, ProblemFacts};
use crate::suggestion::SuggestedCommand;

/// Finds and fixes most problems of a node.
const RUN_DOCTOR: &str = "on the node: kctl doctor --local --conf KONG.CONF --fix";
/// An ephemeral node is usually a container, which has no kong.conf and is replaced instead of
/// repaired.
const REPLACE_CONTAINER: &str =
    "replace the node; to find the cause first, run there: kctl doctor --local";
const START_KONG: &str = "on the node: systemctl start kong; \
                          if it does not start: kctl doctor --local --conf KONG.CONF";

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        Self {
            text: text.into(),
            ..Self::default()
        }
    }
}

impl From<String> for Remedy {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}

/// A fix that ends with a command, to which the names of the affected nodes are appended later.
fn followed_by_nodes(text: &str) -> Remedy {
    Remedy {
        text: text.into(),
        names_nodes: true,
        undo: None,
    }
}

/// The fix for a node whose agent does not report.
pub fn for_silent_agent(node: &NodeView, code: &Code) -> &'static str {
    match code {
        _ if node.ephemeral => {
            "nothing: kctl forgets a node that has gone, and one that reports again catches up"
        }
        Code::NODE_LOST => "on the node: systemctl status kctl-node-agent",
        Code::NODE_SUSPECT => "wait a few seconds",
        _ => "wait a few seconds; then on the node: systemctl status kctl-node-agent",
    }
}

/// The fix for a container of `group` whose Kong did not start for `reason`.
pub fn for_failed_start(start: &FailedStartView, reason: &Code, group: &str) -> String {
    let plugin = &start.plugin;
    // Only a plugin that kctl manages has a version here.
    let is_managed = !start.version.is_empty();
    if is_managed {
        format!(
            "go back to the former image, or upgrade or remove {plugin}. \
             To see what this Kong needs: {}",
            lint_command(&start.kong_version, group)
        )
    } else if *reason == Code::IN_USE_NOT_ENABLED {
        advise_install_or_delete(plugin, group)
    } else {
        format!(
            "{plugin} is not from kctl: go back to the former image, \
             or correct the image or KONG_PLUGINS"
        )
    }
}

/// The fix for an operation that waits for `reason`.
pub fn for_wait(reason: &Code, label: &OperationLabel) -> Remedy {
    let verb = match reason {
        Code::NODE_HELD => return followed_by_nodes("kctl node unhold"),
        Code::CANARY_PAUSED | Code::WAVE_PAUSED => "promote",
        Code::PAUSED | Code::STEP_DONE | Code::TRAFFIC_UNSEEN => "resume",
        _ => {
            return format!(
                "kctl explain {reason}; follow it: {}",
                label.suggest_watch()
            )
            .into();
        }
    };
    format!(
        "{}, or roll back: {}",
        label.suggest(verb),
        label.suggest_abort()
    )
    .into()
}

/// The command that checks the group's plugins against `kong_version`, which is empty if unknown.
fn lint_command(kong_version: &str, group: &str) -> SuggestedCommand {
    let version = if kong_version.is_empty() {
        "VERSION"
    } else {
        kong_version
    };
    SuggestedCommand::new("plugin lint")
        .arg("--installed")
        .arg("--kong")
        .arg(version)
        .group(group)
}

/// The fix for a plugin that has configurations in Kong, but that kctl has not installed.
fn advise_install_or_delete(plugin: &str, group: &str) -> String {
    let install = SuggestedCommand::new("plugin install")
        .arg(format!("DIRECTORY-OF-{plugin}"))
        .all_nodes()
        .group(group);
    format!("{install}, or delete its configurations in Kong")
}

/// The fix for a condition of `node`. `plugins`: those of the whole cluster.
pub fn for_condition(
    plugins: &[PluginView],
    node: &NodeView,
    code: &Code,
    facts: &ProblemFacts,
) -> Remedy {
    match code {
        // Both mean that a configuration uses a plugin which the node does not load.
        Code::IN_USE_NOT_ENABLED | Code::STALE_ITERATOR => {
            for_plugin_in_use(plugins, node, &facts.plugins)
        }
        Code::DATA_PLANE_INCOMPATIBLE | Code::DATA_PLANE_REJECTS_CONFIG
            if !facts.plugins.is_empty() =>
        {
            for_plugin_of_control_plane(plugins, node, &facts.plugins)
        }
        Code::HELD_AFTER_RESTORE => for_restore(plugins, node, &facts.plugins)
            .unwrap_or_else(|| code.todo().into())
            .into(),
        Code::KONG_DOWN if node.ephemeral => REPLACE_CONTAINER.into(),
        Code::KONG_DOWN => START_KONG.into(),
        // Another version of Kong has replaced the running one on the disk.
        Code::RESTART_WOULD_FAIL | Code::VERSION_SKEW => {
            let lint = lint_command(&facts.kong_on_disk, &node.group);
            format!("do not restart or reload Kong yet; check the plugins: {lint}").into()
        }
        Code::REPAIR_STOPPED => followed_by_nodes("fix the cause, then: kctl node reconcile"),
        Code::PATH_NOT_FOUND | Code::PATH_DIFFERS => {
            followed_by_nodes("put the release's files there, then: kctl node reconcile")
        }
        // On a node that is not rejected, this code means that two copies of its agent run. There
        // is nothing to approve then, so show the code's general advice (`todo`).
        Code::NODE_ID_IN_USE if node.state != NodeState::Refused => code.todo().into(),
        Code::EPOCH_CHANGED
        | Code::NODE_ID_IN_USE
        | Code::NODE_DECOMMISSIONED
        | Code::AGENT_ROLLED_BACK => followed_by_nodes("kctl node approve"),
        Code::CONFIG_DRIFT => for_drift(&facts.restore, &node.group).to_string().into(),
        code if has_fix_in_catalogue(code) => code.todo().into(),
        _ if node.ephemeral => REPLACE_CONTAINER.into(),
        _ => RUN_DOCTOR.into(),
    }
}

/// The fix after the cluster was restored from a backup that disagrees with the node about the
/// `disputed` plugins. For the first, it offers to keep the node's state or to take the backup's.
fn for_restore(plugins: &[PluginView], node: &NodeView, disputed: &[String]) -> Option<String> {
    let name = disputed.first()?;
    let on_node = node.plugins.iter().find(|plugin| plugin.name == *name)?;
    let restored = plugins
        .iter()
        .find(|plugin| plugin.name == *name && plugin.group == node.group)?;
    let install = |version: &str| {
        let directory = format!("DIRECTORY-OF-{name}-{version}");
        SuggestedCommand::new("plugin install")
            .arg(directory)
            .all_nodes()
            .group(&node.group)
    };
    // Without a version, the node no longer has the plugin.
    let keep = if on_node.version.is_empty() {
        SuggestedCommand::new("plugin remove")
            .arg(name)
            .all_nodes()
            .group(&node.group)
    } else {
        install(&on_node.version)
    };
    Some(format!(
        "to keep the node's state: {keep}; to take the backup's: {}",
        install(&restored.version)
    ))
}

/// The fix for a configuration that was changed without kctl. `arguments` name it for `kctl config
/// set`. Without them, the fix lists the configurations, which shows those that differ.
fn for_drift(arguments: &[String], group: &str) -> SuggestedCommand {
    if arguments.is_empty() {
        return SuggestedCommand::new("config list")
            .arg("--managed")
            .group(group);
    }
    let set = SuggestedCommand::new("config set");
    let set = arguments.iter().fold(set, SuggestedCommand::arg);
    set.arg("--restore").group(group)
}

/// Whether to show the advice that `kctl explain` has for the code ([`Code::todo`]), instead of
/// suggesting the doctor.
fn has_fix_in_catalogue(code: &Code) -> bool {
    code.is_about(Topic::Configs)
        || matches!(
            code,
            Code::DATABASE_UNREACHABLE
                | Code::DATA_PLANE_CUT_OFF
                | Code::DATA_PLANE_INCOMPATIBLE
                | Code::DATA_PLANE_REJECTS_CONFIG
                | Code::DISK_FULL
                | Code::ERROR_LOG_UNREADABLE
                | Code::POST_REJECTED
                | Code::RETURN_INCOMPLETE
                | Code::TRAFFIC_UNSEEN
                | Code::RENEWAL_FAILED
                | Code::CERTIFICATE_EXPIRING
                | Code::PLUGIN_SERVER_DOWN
                | Code::WORKERS_CRASH
                | Code::MEMORY_GROWS
                | Code::ERRORS_ROSE
                | Code::REJECTIONS_ROSE
                | Code::DENIALS_VANISHED
                | Code::REQUESTS_SLOW
                | Code::START_ENVIRONMENT_HIDDEN
                | Code::MIGRATIONS_UNFINISHED
                | Code::NO_PREFLIGHT
                | Code::LEFT_OVER
                | Code::AWAITS_START
                | Code::MIGRATIONS_NOT_OURS
                | Code::NGINX_CONF_DIFFERS
                | Code::REFERENCED_AFTER_REMOVAL
        )
}

/// The fix for a data plane that lacks the `missing` plugins, which its control plane configures.
fn for_plugin_of_control_plane(
    plugins: &[PluginView],
    node: &NodeView,
    missing: &[String],
) -> Remedy {
    // A plugin that comes with Kong needs no install, only its entry in kong.conf.
    match missing.iter().find(|name| is_bundled(name)) {
        Some(name) => format!(
            "add {name} to `plugins` in the node's kong.conf and reload Kong, \
             or delete its configurations"
        )
        .into(),
        None => for_plugin_in_use(plugins, node, missing),
    }
}

/// The fix for a plugin that is in use but not enabled: every node of a database needs all plugins
/// in use there.
fn for_plugin_in_use(plugins: &[PluginView], node: &NodeView, in_use: &[String]) -> Remedy {
    // A plugin that kctl runs on other nodes of the group only has to be enabled here too.
    let enable_commands: Vec<String> = plugins
        .iter()
        .filter(|plugin| plugin.group == node.group && plugin.nodes_enabled > 0)
        .filter(|plugin| in_use.contains(&plugin.name))
        .map(|plugin| {
            SuggestedCommand::new("plugin enable")
                .arg(&plugin.name)
                .all_nodes()
                .group(&node.group)
                .to_string()
        })
        .collect();
    if !enable_commands.is_empty() {
        return enable_commands.join(" && ").into();
    }

    match in_use.first() {
        Some(plugin) => advise_install_or_delete(plugin, &node.group).into(),
        None => RUN_DOCTOR.into(),
    }
}
