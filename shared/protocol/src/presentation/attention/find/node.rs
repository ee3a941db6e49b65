//! Finds the problems of one node, for `kctl status`, `kctl doctor` and the dashboard.
//!
//! Three parts of a node's view can report the same problem. It is listed only for the first:
//!
//! 1. `errors`: plugins that throw errors, or whose server exits.
//! 2. `conditions`: problems and notes about the node as a whole.
//! 3. `plugins`: each has the code of its failure, which is empty without one.
//!
//! An ephemeral node, usually a container, may go away at any time. [`Code::todo`] is the standard
//! advice for a code.

use super::{lacks_database, severity_of};
use crate::codes::Code;
use crate::node_state::NodeState;
use crate::plural;
use crate::presentation::attention::{AttentionItem, Remedy, Severity, disks, remedy};
use crate::proto::v1::{NodeView, PluginErrorView, PluginView, ProblemFacts};

/// `plugins` are those of the whole cluster; some fixes name them.
pub(super) fn find_node_problems(node: &NodeView, plugins: &[PluginView]) -> Vec<AttentionItem> {
    let silent_agent = find_silent_agent(node);
    let is_silent = silent_agent.is_some();
    let mut items = Vec::from_iter(silent_agent);
    // The last report of a silent ephemeral node is probably about a Kong that has gone.
    if node.ephemeral && is_silent {
        return items;
    }

    items.extend(ongoing_errors(node).map(plugin_error_item));
    items.extend(find_conditions(node, plugins));
    items.extend(find_plugin_failures(node, plugins, &items));
    items.extend(find_old_workers(node));
    items.extend(disks::find_for_node(node));

    if lacks_database(node) {
        items.retain(|item| !follows_from_outage(&item.code));
    }
    for item in &mut items {
        item.node = Some(node.id.clone());
    }
    items
}

/// Whether an outage of the database explains a problem of a node.
fn follows_from_outage(code: &Code) -> bool {
    matches!(
        code,
        Code::NOT_READY
            | Code::ADMIN_API_BROKEN
            | Code::ADMIN_API_UNREACHABLE
            | Code::PUT_BACK_DUE
            | Code::ERRORS_ROSE
            | Code::REQUESTS_SLOW
    )
}

/// Returns a problem if the node's agent does not report.
fn find_silent_agent(node: &NodeView) -> Option<AttentionItem> {
    let (code, message) = match NodeState::parse(&node.state) {
        NodeState::Lost if node.ephemeral => (
            Code::NODE_LOST,
            "it has gone, is still starting, or is cut off; operations go on without it",
        ),
        NodeState::Lost => (
            Code::NODE_LOST,
            "its agent no longer reports; everything else shown for it may be out of date",
        ),
        NodeState::Suspect => (Code::NODE_SUSPECT, "its agent missed its heartbeats"),
        NodeState::Unknown => (
            Code::NODE_NOT_REPORTED,
            "it has not reported since the present leader took over",
        ),
        _ => return None,
    };
    let severity = if code == Code::NODE_LOST && !node.ephemeral {
        Severity::Error
    } else {
        Severity::Warning
    };
    let remedy = remedy::for_silent_agent(node, &code);
    Some(AttentionItem::new(severity, code, message, remedy).with_node(&node.id))
}

fn ongoing_errors(node: &NodeView) -> impl Iterator<Item = &PluginErrorView> {
    node.errors.iter().filter(|error| error.ongoing)
}

/// The node's conditions, without those that its plugin errors already cover.
fn find_conditions(node: &NodeView, plugins: &[PluginView]) -> Vec<AttentionItem> {
    let mut items = Vec::new();
    for condition in &node.conditions {
        let code = Code::parse(&condition.code);
        if is_informational(&code) || is_covered_by_errors(node, &code) {
            continue;
        }
        // Do not repeat the disk's own item. It has none if only inodes or quota have run out.
        if disks::find_for_node(node).any(|disk| disk.code == code) {
            continue;
        }

        let facts = read_facts(condition.facts.as_ref(), &code, &condition.message);
        if facts.undo_command.is_empty() {
            let remedy = remedy::for_condition(plugins, node, &code, &facts);
            let mut item = condition_item(code, &condition.message, remedy);
            // A warning becomes an error if it leaves routes without authentication.
            item.is_error |= facts.opens_routes;
            items.push(item);
        } else {
            // The leader knows which change caused the condition, so the fix is to undo it.
            // `symptom` is the condition's message without that command.
            let remedy = Remedy {
                undo: facts.undo,
                ..Remedy::from(facts.undo_command)
            };
            items.push(condition_item(code, &facts.symptom, remedy));
        }
    }
    items
}

/// Whether a condition is left to `node.errors`. `PLUGIN_THROWS` always is, so it is shown only
/// while an error is ongoing. Another code is left out only if an ongoing error has it too.
fn is_covered_by_errors(node: &NodeView, code: &Code) -> bool {
    *code == Code::PLUGIN_THROWS || ongoing_errors(node).any(|error| code_of(error) == *code)
}

/// The structured details of a problem. A failure that quotes Kong has none, and names its plugins
/// anywhere in its message. So every word counts, and the remedy picks the plugins that it knows.
fn read_facts(facts: Option<&ProblemFacts>, code: &Code, message: &str) -> ProblemFacts {
    match (facts, code) {
        (Some(facts), _) => facts.clone(),
        (None, Code::IN_USE_NOT_ENABLED) => ProblemFacts {
            plugins: message
                .split(|c: char| c == ',' || c.is_whitespace())
                .filter(|word| !word.is_empty())
                .map(str::to_owned)
                .collect(),
            ..ProblemFacts::default()
        },
        (None, _) => ProblemFacts::default(),
    }
}

/// Whether a condition is planned or merely a note, and so no problem.
fn is_informational(code: &Code) -> bool {
    matches!(
        code,
        Code::NODE_HELD
            | Code::LEAVING
            | Code::NO_DRAIN_HOOK
            | Code::NO_SEAL
            | Code::START_UNSEEN
            | Code::DECLARATIVE_CONFIG_REVERTED
            | Code::FALLBACK_USED
            | Code::SCRATCH_UNLICENSED
    )
}

/// Failures of the node's plugins whose code is not among `earlier_items`.
fn find_plugin_failures(
    node: &NodeView,
    plugins: &[PluginView],
    earlier_items: &[AttentionItem],
) -> Vec<AttentionItem> {
    let mut items = Vec::new();
    for plugin in &node.plugins {
        if plugin.code.is_empty() || earlier_items.iter().any(|item| plugin.code == item.code) {
            continue;
        }
        let code = Code::parse(&plugin.code);
        let facts = read_facts(plugin.facts.as_deref(), &code, &plugin.message);
        let remedy = remedy::for_condition(plugins, node, &code, &facts);
        let message = format!("{}: {}", plugin.name, plugin.message);
        let item = condition_item(code, &message, remedy).with_subject(&plugin.name);
        items.push(item.with_detail(format!("state on the node: {}", plugin.state)));
    }
    items
}

fn find_old_workers(node: &NodeView) -> Option<AttentionItem> {
    if node.old_workers == 0 {
        return None;
    }
    let workers = plural::count(node.old_workers, "worker");
    let serve = plural::verb(node.old_workers, "serve");
    let message = format!("{workers} of an earlier configuration still {serve} requests");
    Some(AttentionItem::new(
        Severity::Warning,
        Code::OLD_WORKERS,
        message,
        Code::OLD_WORKERS.todo(),
    ))
}

/// The message has no count, so that it is the same on all nodes.
fn plugin_error_item(error: &PluginErrorView) -> AttentionItem {
    let release = format!("{} {}", error.plugin, error.version);
    let (symptom, count_label) = if error.is_exit {
        ("crashes", "exits")
    } else {
        ("throws errors", "errors at this line")
    };
    let message = format!("{} {symptom}: {}", release.trim_end(), error.message);
    let remedy = if error.fix.is_empty() {
        Remedy::from(code_of(error).todo())
    } else {
        Remedy {
            undo: error.undo.clone(),
            ..Remedy::from(error.fix.as_str())
        }
    };
    let item = AttentionItem::new(Severity::Error, code_of(error), message, remedy);
    item.with_subject(&error.plugin)
        .with_detail(format!("{count_label}: {}", error.count))
}

fn code_of(error: &PluginErrorView) -> Code {
    if error.is_exit {
        Code::PLUGIN_SERVER_DOWN
    } else {
        Code::PLUGIN_THROWS
    }
}

/// An item with the usual severity of its code, and the code's standard advice as its detail.
fn condition_item(code: Code, message: &str, remedy: Remedy) -> AttentionItem {
    let todo = code.entry().map(|entry| entry.todo.to_owned());
    AttentionItem {
        details: todo.into_iter().collect(),
        ..AttentionItem::new(severity_of(&code), code, message, remedy)
    }
}
