//! Finds every problem in an overview: of the control plane first, then of operations, then of nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::remedy::{self, group_flag};
use super::{AttentionItem, Remedy, UNDO};
use crate::codes::{Code, Topic};
use crate::member_state::MemberState;
use crate::node_state::NodeState;
use crate::plural;
use crate::proto::v1::{
    ClusterView, GroupView, NodeView, OperationView, PluginErrorView, PluginView, StatusView,
    WaitingOn,
};

impl AttentionItem {
    fn new(grave: bool, code: Code, message: impl Into<String>, remedy: impl Into<Remedy>) -> Self {
        Self {
            grave,
            code,
            node: None,
            subject: None,
            message: message.into(),
            details: Vec::new(),
            remedy: remedy.into(),
        }
    }

    fn about(self, subject: impl ToString) -> Self {
        Self {
            subject: Some(subject.to_string()),
            ..self
        }
    }

    /// An empty text names no node.
    fn on(self, node: &str) -> Self {
        Self {
            node: (!node.is_empty()).then(|| node.to_owned()),
            ..self
        }
    }

    fn detail(mut self, detail: String) -> Self {
        self.details.push(detail);
        self
    }
}

/// All problems, node by node; errors come before warnings.
pub fn found(view: &StatusView) -> Vec<AttentionItem> {
    let mut found: Vec<AttentionItem> = view.cluster.iter().flat_map(members).collect();
    found.extend(
        view.operations
            .iter()
            .flat_map(|operation| waiting(operation, &view.nodes)),
    );
    found.extend(
        view.groups
            .iter()
            .filter_map(|group| configs_waiting(group, &view.nodes)),
    );
    found.extend(view.groups.iter().flat_map(failed_starts));
    found.extend(kong_skew(view));
    found.extend(kctl_skew(view));
    found.extend(view.nodes.iter().flat_map(|n| node(n, &view.plugins)));
    found.sort_by_key(AttentionItem::rank);
    found
}

/// Problems of the control plane. Without a quorum, only these can be found.
pub fn members(cluster: &ClusterView) -> Vec<AttentionItem> {
    let mut found = Vec::new();
    if cluster.leader.is_none() {
        let message = "the control plane has no leader";
        let remedy = "wait a few seconds; then start the members that are down";
        found.push(AttentionItem::new(true, Code::NO_LEADER, message, remedy));
    }
    for member in cluster
        .members
        .iter()
        .filter(|m| m.state == MemberState::Unreachable)
    {
        let message = format!("member {} ({}) does not answer", member.id, member.address);
        let remedy = "on its machine: systemctl start kctl-control-plane";
        found.push(
            AttentionItem::new(false, Code::MEMBER_UNREACHABLE, message, remedy).about(member.id),
        );
    }
    for condition in &cluster.conditions {
        let code = Code::parse(&condition.code);
        found.push(AttentionItem::new(
            !is_mild(&code),
            code.clone(),
            &condition.message,
            code.todo(),
        ));
    }
    found
}

/// Whether an operation waits because work is in progress, which is no problem.
fn is_work(reason: &str) -> bool {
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

fn waiting(operation: &OperationView, nodes: &[NodeView]) -> impl Iterator<Item = AttentionItem> {
    // An operation goes on by itself without a silent ephemeral node.
    let passes = |w: &WaitingOn| {
        w.reason == Code::AGENT_UNREACHABLE
            && nodes.iter().any(|node| node.ephemeral && node.id == w.node)
    };
    let stuck = operation
        .waiting_on
        .iter()
        .filter(move |w| !is_work(&w.reason) && !passes(w) && !is_for_listed_outage(w, nodes));
    stuck.map(move |w: &WaitingOn| {
        let plugins = operation.plugins.join(", ");
        let why = if w.message.is_empty() {
            &w.reason
        } else {
            &w.message
        };
        let message = format!("{} of {plugins} waits: {why}", operation.kind);
        let remedy = remedy::waiting(&Code::parse(&w.reason), &operation.id);
        let item = AttentionItem::new(false, Code::OPERATION_WAITING, message, remedy);
        item.about(&operation.id)
            .on(&w.node)
            .detail(format!("reason: {}", w.reason))
    })
}

/// A revision of plugin configurations that does not get into Kong.
fn configs_waiting(group: &GroupView, nodes: &[NodeView]) -> Option<AttentionItem> {
    let waiting = group
        .configs_waiting
        .as_ref()
        .filter(|w| !is_work(&w.reason) && !is_for_listed_outage(w, nodes))?;
    let message = format!("plugin configurations wait: {}", waiting.message);
    let remedy = match Code::parse(&waiting.reason) {
        Code::GROUP_HELD => format!("kctl group unhold {}", group.name),
        Code::NODE_HELD => format!("kctl node unhold {}", waiting.node),
        reason => format!(
            "kctl explain {reason}; follow it: kctl config history{}",
            group_flag(&group.name)
        ),
    };
    let item = AttentionItem::new(false, Code::CONFIG_WAITING, message, remedy);
    Some(item.about(&group.name).on(&waiting.node))
}

fn failed_starts(group: &GroupView) -> impl Iterator<Item = AttentionItem> {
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
        let remedy = remedy::failed_start(start, &Code::parse(&error.code), &group.name);
        let item = AttentionItem::new(true, Code::START_FAILED, message, remedy);
        item.about(&start.plugin)
            .on(&start.node)
            .detail(format!("reason: {}", error.code))
    })
}

fn kong_skew(view: &StatusView) -> Vec<AttentionItem> {
    let mut groups: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in view.nodes.iter().filter(|n| !n.kong_version.is_empty()) {
        groups
            .entry(&node.group)
            .or_default()
            .insert(crate::version::kong_numbers(&node.kong_version));
    }
    let skewed = groups
        .into_iter()
        .filter(|(_, versions)| versions.len() > 1);
    let of_group = skewed.map(|(group, versions)| {
        let list = versions.into_iter().collect::<Vec<_>>().join(", ");
        let message = format!("nodes of group {group} run different versions of Kong: {list}");
        let remedy =
            "run one version on all of them; until then a plugin may load on some of them only";
        AttentionItem::new(false, Code::VERSION_SKEW, message, remedy).about(group)
    });
    of_group.collect()
}

/// Members of different versions, and agents of another version than the leader.
fn kctl_skew(view: &StatusView) -> Vec<AttentionItem> {
    let Some(cluster) = &view.cluster else {
        return Vec::new();
    };
    let known = || {
        cluster
            .members
            .iter()
            .filter(|member| !member.version.is_empty())
    };
    let Some(leader) = known().find(|member| Some(member.id) == cluster.leader) else {
        return Vec::new();
    };
    let skew = |message: String| {
        AttentionItem::new(
            false,
            Code::VERSION_SKEW,
            message,
            "finish the upgrade: members first, one at a time, then agents",
        )
    };

    let members = known().filter(|member| member.version != leader.version).map(|member| {
        let id = member.id;
        let level = cluster.feature_level;
        let own = &member.version;
        let leaders = &leader.version;
        skew(format!(
            "member {id} runs kctl {own}, the leader {leaders}; the cluster stays at feature level {level}"
        ))
        .about(id)
    });
    let agents = view
        .nodes
        .iter()
        .filter(|n| !n.agent_version.is_empty() && n.agent_version != leader.version);
    let agents = agents.map(|node| {
        skew(format!(
            "its agent runs kctl {}, the leader {}",
            node.agent_version, leader.version
        ))
        .on(&node.id)
    });
    members.chain(agents).collect()
}

/// That the node's agent does not report.
fn silence(view: &NodeView) -> Option<AttentionItem> {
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
    let grave = code == Code::NODE_LOST && !view.ephemeral;
    let remedy = remedy::silent(view, &code);
    Some(AttentionItem::new(grave, code, message, remedy).on(&view.id))
}

/// Problems of one node.
fn node(view: &NodeView, plugins: &[PluginView]) -> Vec<AttentionItem> {
    let mut found = Vec::from_iter(silence(view));
    // What such a node last reported is probably about a Kong that has gone.
    if view.ephemeral && !found.is_empty() {
        return found;
    }

    found.extend(view.errors.iter().filter(|error| error.ongoing).map(throws));
    for condition in &view.conditions {
        let code = Code::parse(&condition.code);
        // Planned conditions and mere notes are no problem.
        let is_planned = matches!(
            code,
            Code::NODE_HELD
                | Code::LEAVING
                | Code::NO_DRAIN_HOOK
                | Code::START_UNSEEN
                | Code::FALLBACK_USED
                | Code::SCRATCH_UNLICENSED
        );
        let is_listed = view
            .errors
            .iter()
            .any(|error| error.ongoing && code_of(error) == code);
        if is_planned || is_listed || code == Code::PLUGIN_THROWS {
            continue;
        }
        let (message, remedy) = match condition.message.split_once(UNDO) {
            Some((message, undo)) => (message, undo.into()),
            None => (
                condition.message.as_str(),
                remedy::condition(plugins, view, &code, &condition.message),
            ),
        };
        found.push(condition_of(code, message, remedy));
    }
    let said: BTreeSet<String> = found.iter().map(|t| t.code.to_string()).collect();
    for plugin in view
        .plugins
        .iter()
        .filter(|p| !p.code.is_empty() && !said.contains(&p.code))
    {
        let code = Code::parse(&plugin.code);
        let remedy = remedy::condition(plugins, view, &code, &plugin.message);
        let message = format!("{}: {}", plugin.name, plugin.message);
        let trouble = condition_of(code, &message, remedy).about(&plugin.name);
        found.push(trouble.detail(format!("state on the node: {}", plugin.state)));
    }
    if view.old_workers > 0 {
        let workers = plural::count(view.old_workers, "worker");
        let serve = plural::verb(view.old_workers, "serve");
        let message = format!("{workers} of an earlier configuration still {serve} requests");
        found.push(AttentionItem::new(
            false,
            Code::OLD_WORKERS,
            message,
            Code::OLD_WORKERS.todo(),
        ));
    }
    if lacks_database(view) {
        found.retain(|trouble| !follows_from_outage(&trouble.code));
    }
    found
        .iter_mut()
        .for_each(|trouble| trouble.node = Some(view.id.clone()));
    found
}

/// The message has no count, so that it is the same on all nodes.
fn throws(error: &PluginErrorView) -> AttentionItem {
    let release = format!("{} {}", error.plugin, error.version);
    let (does, counted) = if error.is_exit {
        ("crashes", "exits")
    } else {
        ("throws errors", "errors at this line")
    };
    let message = format!("{} {does}: {}", release.trim_end(), error.message);
    let remedy = if error.fix.is_empty() {
        code_of(error).todo().to_owned()
    } else {
        error.fix.clone()
    };
    let item = AttentionItem::new(true, code_of(error), message, remedy);
    item.about(&error.plugin)
        .detail(format!("{counted}: {}", error.count))
}

fn code_of(error: &PluginErrorView) -> Code {
    if error.is_exit {
        Code::PLUGIN_SERVER_DOWN
    } else {
        Code::PLUGIN_THROWS
    }
}

/// Whether everything still works with this condition, also after a restart.
fn is_mild(code: &Code) -> bool {
    matches!(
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
    ) || code.is_about(Topic::Configs)
}

fn condition_of(code: Code, message: &str, remedy: Remedy) -> AttentionItem {
    let todo = code.entry().map(|entry| entry.todo.to_owned());
    AttentionItem {
        details: todo.into_iter().collect(),
        ..AttentionItem::new(!is_mild(&code), code, message, remedy)
    }
}
