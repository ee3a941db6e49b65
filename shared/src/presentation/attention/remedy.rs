//! Words the fix for each kind of problem. Where the cluster's status has the names of plugin,
//! group or operation, the fix is a complete command; otherwise it has placeholders in capitals.

use super::Remedy;
use crate::codes::{Code, Topic};
use crate::node_state::NodeState;
use crate::proto::v1::{FailedStartView, NodeView, PluginView, ProblemFacts};
use crate::suggestion::SuggestedCommand;

/// Finds and fixes most problems of a node.
const RUN_DOCTOR: &str = "on the node: kctl doctor --local --conf KONG.CONF --fix";
/// An ephemeral node is usually a container, which has no kong.conf and is replaced instead of
/// repaired.
const REPLACE_CONTAINER: &str =
    "replace the node; to find the cause first, run there: kctl doctor --local";

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        Self {
            text: text.into(),
            names_nodes: false,
        }
    }
}

impl From<String> for Remedy {
    fn from(text: String) -> Self {
        Self {
            text,
            names_nodes: false,
        }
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
    let kong = if start.kong_version.is_empty() {
        "VERSION"
    } else {
        &start.kong_version
    };
    // Only a plugin that kctl manages has a version here.
    let is_managed = !start.version.is_empty();
    if is_managed {
        format!(
            "go back to the former image, or upgrade or remove {plugin}. To see what this Kong needs: {}",
            SuggestedCommand::new("plugin lint")
                .arg("--installed")
                .arg("--kong")
                .arg(kong)
                .group(group)
        )
    } else if *reason == Code::IN_USE_NOT_ENABLED {
        format!(
            "{}, or delete its configurations in Kong",
            SuggestedCommand::new("plugin install")
                .arg(format!("DIRECTORY-OF-{plugin}"))
                .all_nodes()
                .group(group)
        )
    } else {
        format!(
            "{plugin} is not from kctl: go back to the former image, or correct the image or KONG_PLUGINS"
        )
    }
}

/// The fix for an operation that waits for `reason`.
pub fn for_wait(reason: &Code, operation: &str) -> Remedy {
    match reason {
        Code::NODE_HELD => Remedy {
            text: "kctl node unhold".into(),
            names_nodes: true,
        },
        Code::CANARY_PAUSED | Code::WAVE_PAUSED => format!(
            "kctl operation promote {operation}, or roll back: kctl operation abort {operation}"
        )
        .into(),
        Code::PAUSED | Code::STEP_DONE => format!(
            "kctl operation resume {operation}, or roll back: kctl operation abort {operation}"
        )
        .into(),
        _ => {
            format!("kctl explain {reason}; follow it: kctl operation status {operation} -w").into()
        }
    }
}

/// The flag that a command needs for this group; empty for the default group, which requests may
/// leave out.
pub fn group_flag(group: &str) -> String {
    if matches!(group, "" | "default") {
        String::new()
    } else {
        format!(" --group {group}")
    }
}

/// The fix for a condition of `node`. `plugins`: those of the whole cluster.
pub fn for_condition(
    plugins: &[PluginView],
    node: &NodeView,
    code: &Code,
    facts: &ProblemFacts,
) -> Remedy {
    match code {
        Code::IN_USE_NOT_ENABLED | Code::STALE_ITERATOR => for_plugin_in_use(plugins, node, &facts.plugins),
        Code::KONG_DOWN if node.ephemeral => REPLACE_CONTAINER.into(),
        Code::KONG_DOWN => {
            "on the node: systemctl start kong; if it does not start: kctl doctor --local --conf KONG.CONF"
                .into()
        }
        Code::RESTART_WOULD_FAIL | Code::VERSION_SKEW => format!(
            "do not restart or reload Kong yet; check the plugins: kctl plugin lint --installed --kong {}{}",
            if facts.kong_on_disk.is_empty() { "VERSION" } else { &facts.kong_on_disk },
            group_flag(&node.group)
        )
        .into(),
        Code::REPAIR_STOPPED => Remedy {
            text: "fix the cause, then: kctl node reconcile".into(),
            names_nodes: true,
        },
        // With two running copies of an agent there is nothing to approve.
        Code::NODE_ID_IN_USE if node.state != NodeState::Refused => code.todo().into(),
        Code::EPOCH_CHANGED
        | Code::NODE_ID_IN_USE
        | Code::NODE_DECOMMISSIONED
        | Code::AGENT_ROLLED_BACK => Remedy {
            text: "kctl node approve".into(),
            names_nodes: true,
        },
        Code::CONFIG_DRIFT => format!(
            "{}; restore them: kctl group set {} --config-drift heal",
            SuggestedCommand::new("config history").group(&node.group),
            node.group
        )
        .into(),
        code if has_fix_in_catalogue(code) => code.todo().into(),
        _ if node.ephemeral => REPLACE_CONTAINER.into(),
        _ => RUN_DOCTOR.into(),
    }
}

/// Whether to show the catalogue's advice for a condition, instead of suggesting the doctor.
fn has_fix_in_catalogue(code: &Code) -> bool {
    code.is_about(Topic::Configs)
        || matches!(
            code,
            Code::DATABASE_UNREACHABLE
                | Code::ERROR_LOG_UNREADABLE
                | Code::RENEWAL_FAILED
                | Code::CERTIFICATE_EXPIRING
                | Code::PLUGIN_SERVER_DOWN
                | Code::WORKERS_CRASH
                | Code::MEMORY_GROWS
                | Code::ERRORS_ROSE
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

/// The fix for a plugin that is in use but not enabled: every node of a database needs all plugins
/// in use there.
fn for_plugin_in_use(plugins: &[PluginView], node: &NodeView, in_use: &[String]) -> Remedy {
    let managed_plugins: Vec<&str> = plugins
        .iter()
        .filter(|p| p.group == node.group && in_use.contains(&p.name) && p.nodes_enabled > 0)
        .map(|p| p.name.as_str())
        .collect();
    let group = group_flag(&node.group);
    match (managed_plugins.as_slice(), in_use.first()) {
        ([], Some(name)) => format!(
            "kctl plugin install DIRECTORY-OF-{name} --all-nodes{group}, or delete its configurations in Kong"
        )
        .into(),
        ([], _) => RUN_DOCTOR.into(),
        (names, _) => {
            let commands = names.iter().map(|name| format!("kctl plugin enable {name} --all-nodes{group}"));
            commands.collect::<Vec<_>>().join(" && ").into()
        }
    }
}
