//! The command that fixes a problem, as exact as the overview allows.

use super::Cure;
use crate::codes;
use crate::proto::v1::{NodeView, PluginView, StatusView};

/// Finds and fixes most problems of a node.
const ON_NODE: &str = "on the node: kctl doctor --local --conf KONG.CONF --fix";

impl From<&str> for Cure {
    fn from(text: &str) -> Self {
        Self { text: text.into(), names_nodes: false }
    }
}

impl From<String> for Cure {
    fn from(text: String) -> Self {
        Self { text, names_nodes: false }
    }
}

/// The remedy that `kctl explain` shows for a code.
pub fn todo(code: &str) -> String {
    codes::find(code).map(|entry| entry.todo.to_owned()).unwrap_or_default()
}

pub fn silent(code: &str) -> &'static str {
    match code {
        "NODE_LOST" => "on the node: systemctl status kctl-node-agent",
        "NODE_SUSPECT" => "wait a few seconds",
        _ => "wait a few seconds; then on the node: systemctl status kctl-node-agent",
    }
}

/// The fix for an operation that waits for `reason`.
pub fn waiting(reason: &str, operation: &str) -> Cure {
    match reason {
        "NODE_HELD" => Cure { text: "kctl node unhold".into(), names_nodes: true },
        "CANARY_PAUSED" | "WAVE_PAUSED" => {
            format!("kctl operation promote {operation}, or roll back: kctl operation abort {operation}")
                .into()
        }
        "PAUSED" | "STEP_DONE" => {
            format!("kctl operation resume {operation}, or roll back: kctl operation abort {operation}")
                .into()
        }
        _ => format!("kctl explain {reason}; follow it: kctl operation status {operation} -w").into(),
    }
}

/// The flag that a command needs for this group; empty for the default group, which requests may leave out.
pub fn group_flag(group: &str) -> String {
    if matches!(group, "" | "default") { String::new() } else { format!(" --group {group}") }
}

/// Finds fixes with what the overview knows about the other nodes.
pub struct Cures<'a> {
    plugins: &'a [PluginView],
}

impl<'a> Cures<'a> {
    pub fn new(view: &'a StatusView) -> Self {
        Self { plugins: &view.plugins }
    }

    /// The fix for a condition of `node`.
    pub fn of(&self, node: &NodeView, code: &str, message: &str) -> Cure {
        match code {
            "IN_USE_NOT_ENABLED" | "STALE_ITERATOR" => self.in_use(node, message),
            "KONG_DOWN" => "on the node: systemctl start kong; if it does not start: kctl doctor --local --conf KONG.CONF".into(),
            "ERROR_LOG_UNREADABLE" | "RENEWAL_FAILED" | "CERTIFICATE_EXPIRING" => todo(code).into(),
            // With two running copies of an agent there is nothing to approve.
            "NODE_ID_IN_USE" if node.state != "Refused" => todo(code).into(),
            "EPOCH_CHANGED" | "NODE_ID_IN_USE" | "NODE_DECOMMISSIONED" | "AGENT_ROLLED_BACK" => {
                Cure { text: "kctl node approve".into(), names_nodes: true }
            }
            "CONFIG_DRIFT" => format!(
                "kctl config history{0}; restore them: kctl group set {1} --config-drift heal",
                group_flag(&node.group),
                node.group
            )
            .into(),
            code if code.starts_with("CONFIG_") => todo(code).into(),
            "START_ENVIRONMENT_HIDDEN" | "MIGRATIONS_UNFINISHED" | "NO_PREFLIGHT" | "LEFT_OVER"
            | "AWAITS_START" | "MIGRATIONS_NOT_OURS" | "NGINX_CONF_DIFFERS"
            | "REFERENCED_AFTER_REMOVAL" => todo(code).into(),
            _ => ON_NODE.into(),
        }
    }

    /// The fix for a plugin that is in use but not enabled: every node of a database needs all plugins in use there.
    fn in_use(&self, node: &NodeView, message: &str) -> Cure {
        let mut words = message.split(|c: char| c == ',' || c.is_whitespace());
        let named = |plugin: &PluginView| words.clone().any(|word| word == plugin.name);
        let kctls: Vec<&str> = self
            .plugins
            .iter()
            .filter(|p| p.group == node.group && named(p) && p.nodes_enabled > 0)
            .map(|p| p.name.as_str())
            .collect();
        let group = group_flag(&node.group);
        match (kctls.as_slice(), words.next()) {
            ([], Some(name)) if !name.is_empty() => format!(
                "kctl plugin install DIRECTORY-OF-{name} --all-nodes{group}, or delete its configurations in Kong"
            )
            .into(),
            ([], _) => ON_NODE.into(),
            (names, _) => {
                let each = names.iter().map(|name| format!("kctl plugin enable {name} --all-nodes{group}"));
                each.collect::<Vec<_>>().join(" && ").into()
            }
        }
    }
}
