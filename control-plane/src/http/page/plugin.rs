//! The dashboard's page `/plugins/{name}`: a plugin in one group, with its versions, history,
//! configurations and errors.
//!
//! A *release* is an uploaded version of the plugin. A *revision* is an entry in the group's
//! history of it, such as an install, an upgrade or a removal.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation::OperationKind;
use kctl_shared::proto::v1::{
    OperationView, PluginView, ReleaseView, ReleasesRequest, ReleasesResponse, RevisionView,
};
use kctl_shared::reach::{Reach, state_on};

use super::PageRequest;
use super::attention::Attention;
use super::badge::{StateBadge, urgency};
use super::catalogue::short_digest;
use super::chart::Chart;
use super::code::CodeLink;
use super::configs::{Configs, ConfigsSource};
use super::frame::{Content, Page};
use super::link::{self, Buttons};
use super::moment::Moment;
use super::operation::OperationCard;
use super::operations::OperationTable;
use super::request::Cached;

/// The newest rollouts get a chart, if they have errors.
const MAX_CHARTS: usize = 5;
/// Most problems and releases on the page.
const MAX_ROWS: usize = 20;

/// The caches that a live page keeps between renderings.
#[derive(Default)]
pub(super) struct Plugin {
    /// Keyed by the id of the newest operation, because a new release comes with an operation.
    releases: Cached<Option<String>, ReleasesResponse>,
    configs: ConfigsSource,
}

#[derive(Template)]
#[template(path = "plugin.html")]
struct PluginPage<'a> {
    name: &'a str,
    group: &'a str,
    groups: &'a BTreeSet<String>,
    /// How many nodes run the plugin; `None` after its removal.
    installed: Option<Reach<'a>>,
    buttons: Buttons,
    problems: Option<Attention<'a>>,
    running: Option<OperationCard<'a>>,
    /// The newest operation, if it failed. The history has only successes.
    failed: Option<OperationTable<'a>>,
    on_nodes: Vec<NodeCount<'a>>,
    charts: Vec<Chart<'a>>,
    configs: Configs,
    history: Vec<RevisionRow<'a>>,
    /// Newest first.
    releases: Result<Vec<ReleaseRow<'a>>, &'a Fault>,
}

/// The nodes that have one version of the plugin in one state.
struct NodeCount<'a> {
    version: &'a str,
    state: StateBadge<'a>,
    count: usize,
    /// Address of the list of these nodes.
    address: String,
}

struct ReleaseRow<'a> {
    release: &'a ReleaseView,
    /// Address of its differences to the installed release.
    diff: Option<String>,
}

struct RevisionRow<'a> {
    revision: &'a RevisionView,
    verb: &'a str,
    /// Address of its differences to the revision before.
    diff: Option<String>,
    /// Address of the page that restores this revision, if the viewer may do that now.
    undo: Option<String>,
}

/// The plugin and group that a request names. The plugin may have been removed since.
pub(super) struct PluginInGroup<'a> {
    pub group: String,
    pub installed: Option<&'a PluginView>,
    /// Oldest first.
    pub history: Vec<RevisionView>,
    /// Newest first, without their nodes.
    operations: Vec<OperationView>,
    /// All groups that have or had it.
    groups: BTreeSet<String>,
}

impl<'a> PluginInGroup<'a> {
    /// Without `?group=`, the first group that has the plugin.
    pub fn from_request(request: &'a PageRequest) -> Result<Self, Fault> {
        let name = &request.name;
        let requested_group = &request.query.group;
        let all_groups = None;
        let all_nodes = None;
        let mut history = request.reads().history(all_groups, name);
        let mut operations = request.reads().operation_outlines(usize::MAX, all_nodes);
        operations.retain(|operation| operation.plugins.contains(name));
        let installed = || request.view.plugins.iter().filter(|p| p.name == *name);

        // Groups that still have the plugin come before those that only had it.
        let mut known_groups = installed()
            .map(|plugin| &plugin.group)
            .chain(history.iter().map(|revision| &revision.group))
            .chain(operations.iter().map(|operation| &operation.group));
        let groups = known_groups.clone().cloned().collect();
        let Some(group) = known_groups
            .find(|group| requested_group.is_empty() || *group == requested_group)
            .cloned()
        else {
            return Err(not_installed(name, requested_group));
        };

        history.retain(|revision| revision.group == group);
        operations.retain(|operation| operation.group == group);
        Ok(Self {
            installed: installed().find(|p| p.group == group),
            group,
            history,
            operations,
            groups,
        })
    }
}

fn not_installed(name: &str, requested_group: &str) -> Fault {
    let mut message = format!("kctl has not installed {name}");
    if !requested_group.is_empty() {
        message += &format!(" in group {requested_group}");
    }
    Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint("kctl plugin list")
}

impl Page for Plugin {
    async fn render(&mut self, request: &PageRequest) -> Result<Content, Fault> {
        let subject = PluginInGroup::from_request(request)?;
        let name = request.name.as_str();
        let group = subject.group.as_str();
        let running = request.running_operations().find(|operation| {
            operation.group == group && operation.plugins.contains(&request.name)
        });
        let may_change = request.viewer.may_change(group) && running.is_none();

        let newest_operation = subject
            .operations
            .first()
            .map(|operation| operation.id.clone());
        let mut client = request.plugin_client();
        let (releases, configs) = tokio::join!(
            self.releases.get(
                newest_operation,
                client.releases(ReleasesRequest { name: name.into() })
            ),
            self.configs.read(request, group, running.is_some()),
        );

        let page = PluginPage {
            name,
            group,
            groups: &subject.groups,
            installed: Reach::all(&request.view.plugins, &request.view.nodes)
                .into_iter()
                .find(|reach| reach.plugin.name == name && reach.plugin.group == group),
            buttons: if may_change {
                buttons(name, &subject)
            } else {
                Buttons::default()
            },
            problems: problems(request, group),
            running: running.map(|operation| OperationCard::new(operation, request)),
            failed: subject
                .operations
                .first()
                .filter(|operation| operation.has_ended() && operation.error.is_some())
                .map(|operation| OperationTable {
                    operations: std::slice::from_ref(operation),
                }),
            on_nodes: count_nodes(request, group),
            charts: subject
                .operations
                .iter()
                .take(MAX_CHARTS)
                .filter_map(|operation| Chart::new(operation, request))
                .collect(),
            configs,
            history: history_rows(name, &subject, may_change),
            releases: releases
                .as_ref()
                .map(|response| release_rows(name, &subject, &response.releases)),
        };
        Ok(Content::new(name, &page))
    }
}

fn release_rows<'a>(
    name: &str,
    subject: &PluginInGroup<'_>,
    releases: &'a [ReleaseView],
) -> Vec<ReleaseRow<'a>> {
    releases
        .iter()
        .rev()
        .take(MAX_ROWS)
        .map(|release| ReleaseRow {
            release,
            diff: subject.installed.and_then(|installed| {
                link::diff(name, &subject.group, &installed.digest, &release.digest)
            }),
        })
        .collect()
}

/// The revisions, newest first.
fn history_rows<'a>(
    name: &str,
    subject: &'a PluginInGroup<'_>,
    may_change: bool,
) -> Vec<RevisionRow<'a>> {
    let group = &subject.group;
    let mut rows = Vec::new();
    for (index, revision) in subject.history.iter().enumerate().rev() {
        let previous = subject.history[..index].last();
        let is_installed = subject.installed.is_some_and(|plugin| {
            plugin.digest == revision.digest && plugin.method == revision.method
        });
        let can_restore = may_change
            && revision.what != OperationKind::Remove
            && !is_installed
            && !revision.pruned;
        let number = revision.revision.to_string();
        rows.push(RevisionRow {
            revision,
            verb: revision.verb(&subject.history),
            diff: previous
                .filter(|previous| !previous.pruned && !revision.pruned)
                .and_then(|previous| link::diff(name, group, &previous.digest, &revision.digest)),
            undo: can_restore
                .then(|| link::plugin_subpage(name, group, "undo", &[("to", &number)])),
        });
    }
    rows
}

/// An undo takes back a removal, or returns to the release before the newest revision.
fn can_undo(history: &[RevisionView]) -> bool {
    match history {
        [.., newest] if newest.what == OperationKind::Remove => !newest.pruned,
        [.., previous, _newest] => previous.what != OperationKind::Remove && !previous.pruned,
        _ => false,
    }
}

fn buttons(name: &str, subject: &PluginInGroup<'_>) -> Buttons {
    let mut verbs = Vec::new();
    if can_undo(&subject.history) {
        verbs.push("undo");
    }
    if subject.installed.is_some() {
        verbs.push("remove");
    }
    Buttons(
        verbs
            .into_iter()
            .map(|verb| (verb, link::plugin_subpage(name, &subject.group, verb, &[])))
            .collect(),
    )
}

/// The problems of this plugin in this group.
fn problems<'a>(request: &'a PageRequest, group: &str) -> Option<Attention<'a>> {
    let is_in_group = |id: &String| {
        request
            .view
            .nodes
            .iter()
            .any(|node| node.id == *id && node.group == group)
    };
    let items: Vec<_> = request
        .view
        .attention
        .iter()
        .filter(|problem| problem.subject == request.name)
        // A problem names no group, so its first node decides.
        .filter(|problem| problem.nodes.first().is_none_or(is_in_group))
        .take(MAX_ROWS)
        .collect();
    (!items.is_empty()).then(|| Attention::new(items))
}

fn count_nodes<'a>(request: &'a PageRequest, group: &str) -> Vec<NodeCount<'a>> {
    let mut counts = BTreeMap::<_, usize>::new();
    let nodes = request.view.nodes.iter().filter(|node| node.group == group);
    for node in nodes {
        for plugin in node.plugins.iter().filter(|p| p.name == request.name) {
            *counts
                .entry((plugin.version.as_str(), state_on(node, plugin)))
                .or_default() += 1;
        }
    }

    let mut rows = Vec::new();
    for ((version, state), count) in counts {
        let filters = [
            ("group", group),
            ("plugin", &request.name),
            ("version", version),
        ];
        rows.push(NodeCount {
            version,
            state: StateBadge::new(state),
            count,
            address: link::with_query("/nodes", &filters),
        });
    }
    rows.sort_by_key(|row| urgency(row.state.tone));
    rows
}
