//! Finds every problem in a [`StatusView`]: those of the control plane first, then of operations,
//! groups and nodes.
//!
//! A problem is an error if something does not work, or will not after the next restart. All other
//! problems are warnings. [`remedy`] words the fixes.
//!
//! The leader attaches problems and notes to a node or the cluster as `conditions`. [`Code::todo`]
//! is the standard advice for a code.

mod node;
mod skew;

use self::node::find_node_problems;
pub use self::skew::is_other_format;
use self::skew::{explain_unreachable_by_format, find_kctl_skew, find_kong_skew};
use super::{AttentionItem, Remedy, Severity};
use super::{disks, remedy};
use crate::codes::{Code, Topic};
use crate::member_state::MemberState;
use crate::proto::v1::{ClusterView, GroupView, NodeView, OperationView, StatusView, WaitingOn};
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

    pub(super) fn with_detail(mut self, detail: String) -> Self {
        self.details.push(detail);
        self
    }
}

/// All problems, with a separate item for each affected node. Errors come before warnings.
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
    items.extend(view.groups.iter().flat_map(find_pending_teardowns));
    items.extend(find_kong_skew(view));
    items.extend(find_kctl_skew(view));
    for node in &view.nodes {
        items.extend(find_node_problems(node, &view.plugins));
    }
    items.sort_by_key(AttentionItem::urgency);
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
        let (why, remedy) = explain_unreachable_by_format(member).unwrap_or_else(|| {
            let remedy = "on its machine: systemctl start kctl-control-plane";
            ("does not answer".to_owned(), remedy)
        });
        let message = format!("member {} ({}) {why}", member.id, member.address);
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

/// Whether an operation waits because work or a planned delay is in progress, which is no problem.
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

/// Whether the wait is for an unreachable ephemeral node. The operation goes on without it.
fn is_for_ephemeral_node(wait: &WaitingOn, nodes: &[NodeView]) -> bool {
    wait.reason == Code::AGENT_UNREACHABLE
        && nodes
            .iter()
            .any(|node| node.ephemeral && node.id == wait.node)
}

/// A warning for each wait of the operation that needs a person, unless it is listed elsewhere.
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
        let remedy = remedy::for_wait(&Code::parse(&wait.reason), &operation.label());
        items.push(
            AttentionItem::new(Severity::Warning, Code::OPERATION_WAITING, message, remedy)
                .with_subject(&operation.id)
                .with_node(&wait.node)
                .with_detail(format!("reason: {}", wait.reason)),
        );
    }
    items
}

/// A warning if the group's latest plugin configurations cannot be written to Kong.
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
            SuggestedCommand::new("history").group(&group.name)
        ),
    };
    let item = AttentionItem::new(Severity::Warning, Code::CONFIG_WAITING, message, remedy);
    Some(item.with_subject(&group.name).with_node(&waiting.node))
}

/// An error for each container of the group whose Kong did not start because of a plugin.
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

/// A warning for each database migration of a plugin whose release was rolled back between the
/// migration's `up` and its `teardown`.
fn find_pending_teardowns(group: &GroupView) -> impl Iterator<Item = AttentionItem> {
    group.pending_teardowns.iter().map(|migration| {
        let message = format!(
            "migration {} of {} {} stays in the database of group {}, with its teardown pending",
            migration.name, migration.plugin, migration.version, group.name
        );
        let remedy =
            "install a corrected release; the teardown runs only if that has the migration";
        AttentionItem::new(Severity::Warning, Code::TEARDOWN_PENDING, message, remedy)
            .with_subject(&migration.plugin)
    })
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
            | Code::TRAFFIC_UNSEEN
            | Code::MEMORY_GROWS
            | Code::RENEWAL_FAILED
            | Code::SEALING_KEY_PENDING
            | Code::AUTHORITY_EXPIRING
            | Code::CERTIFICATE_EXPIRING
            | Code::TOKEN_EXPIRING
            | Code::CLOCK_WRONG
    ) || code.is_about(Topic::Configs);
    if is_warning {
        Severity::Warning
    } else {
        Severity::Error
    }
}
