//! Finds every problem in a [`StatusView`]: those of the control plane first, then of operations,
//! groups and nodes.
//!
//! A problem is an error if something does not work, or will not after the next restart. All other
//! problems are warnings. [`remedy`] words the fixes.
//!
//! *Skew* is a difference between versions. A *condition* is a problem or note that the leader has
//! attached to a node or the cluster. [`Code::todo`] is the standard advice for a code.

use std::collections::{BTreeMap, BTreeSet};

use super::{AttentionItem, Remedy, Severity};
use super::{disks, remedy};
use crate::codes::{Code, Topic};
use crate::member_state::MemberState;
use crate::node_state::NodeState;
use crate::plural;
use crate::presentation::older_releases;
use crate::proto::v1::{
    ClusterView, GroupView, NodeView, OperationView, PluginErrorView, PluginView, ProblemFacts,
    StatusView, WaitingOn,
};
use crate::suggestion::SuggestedCommand;

impl AttentionItem {
    pub(super) fn new(
        severity: Severity,
        code: Code,
        message: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self {
            is_error: severity == Severity::Error,
            code,
            node: None,
            subject: None,
            message: message.into(),
            details: Vec::new(),
            remedy: remedy.into(),
        }
    }

    pub(super) fn with_subject(self, subject: impl ToString) -> Self {
        Self {
            subject: Some(subject.to_string()),
            ..self
        }
    }

    /// Sets the node, unless `node` is empty, which is how a view says "no node".
    fn with_node(self, node: &str) -> Self {
        Self {
            node: (!node.is_empty()).then(|| node.to_owned()),
            ..self
        }
    }

    fn with_detail(mut self, detail: String) -> Self {
        self.details.push(detail);
        self
    }
}

/// All problems, node by node; errors come before warnings.
pub fn find_problems(view: &StatusView) -> Vec<AttentionItem> {
    let mut items: Vec<AttentionItem> =
        view.cluster.iter().flat_map(find_member_problems).collect();
    for operation in &view.operations {
        items.extend(find_operation_waits(operation, &view.nodes));
    }
    for group in &view.groups {
        items.extend(find_config_wait(group, &view.nodes));
    }
    items.extend(view.groups.iter().flat_map(find_failed_starts));
    items.extend(find_kong_skew(view));
    items.extend(find_kctl_skew(view));
    for node in &view.nodes {
        items.extend(find_node_problems(node, &view.plugins));
    }
    items.sort_by_key(AttentionItem::sort_key);
    items
}

/// Problems of the control plane. Without a quorum, only these can be found.
pub fn find_member_problems(cluster: &ClusterView) -> Vec<AttentionItem> {
    let mut items = Vec::new();
    if cluster.leader.is_none() {
        let message = "the control plane has no leader";
        let remedy = "wait a few seconds; then start the members that are down";
        items.push(AttentionItem::new(
            Severity::Error,
            Code::NO_LEADER,
            message,
            remedy,
        ));
    }
    for member in cluster
        .members
        .iter()
        .filter(|member| member.state == MemberState::Unreachable)
    {
        let message = format!("member {} ({}) does not answer", member.id, member.address);
        let remedy = "on its machine: systemctl start kctl-control-plane";
        items.push(
            AttentionItem::new(Severity::Warning, Code::MEMBER_UNREACHABLE, message, remedy)
                .with_subject(member.id),
        );
    }
    items.extend(cluster.members.iter().filter_map(disks::find_for_member));
    for condition in &cluster.conditions {
        let code = Code::parse(&condition.code);
        items.push(AttentionItem::new(
            severity_of(&code),
            code.clone(),
            &condition.message,
            code.todo(),
        ));
    }
    items
}

/// Whether an operation waits because work is in progress, which is no problem.
fn is_work_in_progress(reason: &str) -> bool {
    matches!(
        Code::parse(reason),
        Code::IN_PROGRESS | Code::BAKING | Code::WATCHING_TRAFFIC | Code::PROPAGATION
    )
}

fn lacks_database(node: &NodeView) -> bool {
    node.conditions
        .iter()
        .any(|condition| condition.code == Code::DATABASE_UNREACHABLE)
}

/// Whether the wait is for a database whose outage is listed as a problem of its nodes.
fn is_for_listed_outage(wait: &WaitingOn, nodes: &[NodeView]) -> bool {
    wait.reason == Code::DATABASE_UNREACHABLE && nodes.iter().any(lacks_database)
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

/// Whether the wait is for an unreachable ephemeral node. The operation goes on without it.
fn is_for_ephemeral_node(wait: &WaitingOn, nodes: &[NodeView]) -> bool {
    wait.reason == Code::AGENT_UNREACHABLE
        && nodes
            .iter()
            .any(|node| node.ephemeral && node.id == wait.node)
}

fn find_operation_waits(operation: &OperationView, nodes: &[NodeView]) -> Vec<AttentionItem> {
    let mut items = Vec::new();
    for wait in &operation.waiting_on {
        if is_work_in_progress(&wait.reason)
            || is_for_ephemeral_node(wait, nodes)
            || is_for_listed_outage(wait, nodes)
        {
            continue;
        }
        let plugins = operation.plugins.join(", ");
        let why = if wait.message.is_empty() {
            &wait.reason
        } else {
            &wait.message
        };
        let message = format!("{} of {plugins} waits: {why}", operation.verb());
        let remedy = remedy::for_wait(&Code::parse(&wait.reason), &operation.id);
        items.push(
            AttentionItem::new(Severity::Warning, Code::OPERATION_WAITING, message, remedy)
                .with_subject(&operation.id)
                .with_node(&wait.node)
                .with_detail(format!("reason: {}", wait.reason)),
        );
    }
    items
}

/// A revision of plugin configurations that does not get into Kong.
fn find_config_wait(group: &GroupView, nodes: &[NodeView]) -> Option<AttentionItem> {
    let waiting = group.configs_waiting.as_ref()?;
    if is_work_in_progress(&waiting.reason) || is_for_listed_outage(waiting, nodes) {
        return None;
    }

    let message = format!("plugin configurations wait: {}", waiting.message);
    let remedy = match Code::parse(&waiting.reason) {
        Code::GROUP_HELD => format!("kctl group unhold {}", group.name),
        Code::NODE_HELD => format!("kctl node unhold {}", waiting.node),
        reason => format!(
            "kctl explain {reason}; follow it: {}",
            SuggestedCommand::new("config history").group(&group.name)
        ),
    };
    let item = AttentionItem::new(Severity::Warning, Code::CONFIG_WAITING, message, remedy);
    Some(item.with_subject(&group.name).with_node(&waiting.node))
}

fn find_failed_starts(group: &GroupView) -> impl Iterator<Item = AttentionItem> {
    group.failed_starts.iter().map(|start| {
        let error = start.error.clone().unwrap_or_default();
        let kong = format!("Kong {}", start.kong_version);
        let release = format!("{} {}", start.plugin, start.version);
        let message = format!(
            "{} does not start because of {}. {}",
            kong.trim_end(),
            release.trim_end(),
            error.message
        );
        let remedy = remedy::for_failed_start(start, &Code::parse(&error.code), &group.name);
        let item = AttentionItem::new(Severity::Error, Code::START_FAILED, message, remedy);
        item.with_subject(&start.plugin)
            .with_node(&start.node)
            .with_detail(format!("reason: {}", error.code))
    })
}

/// A warning for each group whose nodes run different versions of Kong.
fn find_kong_skew(view: &StatusView) -> Vec<AttentionItem> {
    let mut groups: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in view
        .nodes
        .iter()
        .filter(|node| !node.kong_version.is_empty())
    {
        groups
            .entry(&node.group)
            .or_default()
            .insert(crate::version::kong_numbers(&node.kong_version));
    }

    let mixed_groups = groups
        .into_iter()
        .filter(|(_, versions)| versions.len() > 1);
    let items = mixed_groups.map(|(group, versions)| {
        let list = versions.into_iter().collect::<Vec<_>>().join(", ");
        let message = format!("nodes of group {group} run different versions of Kong: {list}");
        let remedy =
            "run one version on all of them; until then a plugin may load on some of them only";
        AttentionItem::new(Severity::Warning, Code::VERSION_SKEW, message, remedy)
            .with_subject(group)
    });
    items.collect()
}

/// Members of different versions, and agents of another version than the leader.
fn find_kctl_skew(view: &StatusView) -> Vec<AttentionItem> {
    let Some(cluster) = &view.cluster else {
        return Vec::new();
    };
    let Some(leader) = cluster
        .members
        .iter()
        .find(|member| Some(member.id) == cluster.leader && !member.version.is_empty())
    else {
        return Vec::new();
    };

    // An empty version is unknown, not different.
    let mut items = Vec::new();
    for member in &cluster.members {
        if !member.version.is_empty() && member.version != leader.version {
            let message = format!(
                "member {} runs kctl {}, the leader {}; the cluster stays at feature level {}",
                member.id, member.version, leader.version, cluster.feature_level
            );
            items.push(kctl_skew_item(message).with_subject(member.id));
        }
    }
    for node in &view.nodes {
        if !node.agent_version.is_empty() && node.agent_version != leader.version {
            let message = format!(
                "its agent runs kctl {}, the leader {}",
                node.agent_version, leader.version
            );
            items.push(kctl_skew_item(message).with_node(&node.id));
        }
    }
    items
}

fn kctl_skew_item(message: String) -> AttentionItem {
    let remedy = "finish the upgrade: members first, one at a time, then agents";
    AttentionItem::new(Severity::Warning, Code::VERSION_SKEW, message, remedy)
}

/// Returns a problem if the node's agent does not report.
fn find_silent_agent(view: &NodeView) -> Option<AttentionItem> {
    let (code, message) = match NodeState::parse(&view.state) {
        NodeState::Lost if view.ephemeral => (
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
    let severity = if code == Code::NODE_LOST && !view.ephemeral {
        Severity::Error
    } else {
        Severity::Warning
    };
    let remedy = remedy::for_silent_agent(view, &code);
    Some(AttentionItem::new(severity, code, message, remedy).with_node(&view.id))
}

fn find_node_problems(node: &NodeView, plugins: &[PluginView]) -> Vec<AttentionItem> {
    let silent_agent = find_silent_agent(node);
    let is_silent = silent_agent.is_some();
    let mut items = Vec::from_iter(silent_agent);
    // The last report of a silent ephemeral node is probably about a Kong that has gone.
    if node.ephemeral && is_silent {
        return items;
    }

    items.extend(
        node.errors
            .iter()
            .filter(|error| error.ongoing)
            .map(plugin_error_item),
    );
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

/// The node's conditions, without those that its plugin errors already cover.
fn find_conditions(node: &NodeView, plugins: &[PluginView]) -> Vec<AttentionItem> {
    let mut items = Vec::new();
    for condition in &node.conditions {
        let code = Code::parse(&condition.code);
        let is_plugin_error = code == Code::PLUGIN_THROWS
            || node
                .errors
                .iter()
                .any(|error| error.ongoing && code_of(error) == code);
        if is_informational(&code) || is_plugin_error {
            continue;
        }

        // If the leader knows which change caused the condition, the fix is to undo that change.
        let facts = read_facts(condition.facts.as_ref(), &code, &condition.message);
        if facts.undo_command.is_empty() {
            let remedy = remedy::for_condition(plugins, node, &code, &facts);
            items.push(condition_item(code, &condition.message, remedy));
        } else {
            items.push(condition_item(
                code,
                &facts.symptom,
                facts.undo_command.into(),
            ));
        }
    }
    items
}

/// The structured details of a problem. An older kctl sends none, so they are then parsed from its
/// message.
fn read_facts(facts: Option<&ProblemFacts>, code: &Code, message: &str) -> ProblemFacts {
    facts
        .cloned()
        .unwrap_or_else(|| older_releases::parse_facts(code, message))
}

/// Whether a condition is planned or merely a note, and so no problem.
fn is_informational(code: &Code) -> bool {
    matches!(
        code,
        Code::NODE_HELD
            | Code::LEAVING
            | Code::NO_DRAIN_HOOK
            | Code::START_UNSEEN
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
        code_of(error).todo().to_owned()
    } else {
        error.fix.clone()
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

/// A condition is only a warning if everything still works with it, also after a restart.
fn severity_of(code: &Code) -> Severity {
    let is_warning = matches!(
        code,
        Code::CONF_NOT_IN_EFFECT
            | Code::PUT_BACK_DUE
            | Code::OLD_WORKERS
            | Code::DRAINING
            | Code::CONF_NOT_PREPARED
            | Code::START_ENVIRONMENT_HIDDEN
            | Code::MIGRATIONS_UNFINISHED
            | Code::AWAITS_START
            | Code::NO_PREFLIGHT
            | Code::LEFT_OVER
            | Code::VERSION_SKEW
            | Code::ERROR_LOG_UNREADABLE
            | Code::MEMORY_GROWS
            | Code::RENEWAL_FAILED
            | Code::SEALING_KEY_PENDING
            | Code::AUTHORITY_EXPIRING
            | Code::CERTIFICATE_EXPIRING
            | Code::TOKEN_EXPIRING
    ) || code.is_about(Topic::Configs);
    if is_warning {
        Severity::Warning
    } else {
        Severity::Error
    }
}

fn condition_item(code: Code, message: &str, remedy: Remedy) -> AttentionItem {
    let todo = code.entry().map(|entry| entry.todo.to_owned());
    AttentionItem {
        details: todo.into_iter().collect(),
        ..AttentionItem::new(severity_of(&code), code, message, remedy)
    }
}
