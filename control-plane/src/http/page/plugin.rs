//! The dashboard's page `/plugins/{name}`: a plugin in one group, with its versions, changes,
//! configurations and errors. A plugin that kctl only configures has no releases.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ChangeView, OperationView, PluginView, ReleaseView, ReleasesRequest, ReleasesResponse,
};
use kctl_protocol::reach::{NodeReach, state_on};
use kctl_protocol::report::Mark;
use kctl_protocol::spelling::did_you_mean;

use super::PageRequest;
use super::attention::{Attention, find_group};
use super::badge::{StateBadge, urgency};
use super::catalogue::{configured_badge, short_digest};
use super::chart::Chart;
use super::code::CodeLink;
use super::configs::{Configs, ConfigsSource};
use super::frame::{Content, Page};
use super::history::{ChangeList, list_changes};
use super::link::{self, Buttons};
use super::moment::Moment;
use super::operation::OperationCard;
use super::request::Cached;

/// The newest rollouts get a chart, if they have errors.
const MAX_CHARTS: usize = 5;
/// The history page has the older changes.
const MAX_CHANGES: usize = 10;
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
    installed: Option<NodeReach<'a>>,
    badge: StateBadge<'a>,
    /// Whether kctl has ever installed it, or tried to.
    has_releases: bool,
    buttons: Buttons,
    problems: Option<Attention<'a>>,
    running: Option<OperationCard<'a>>,
    on_nodes: Vec<NodeCount<'a>>,
    charts: Vec<Chart<'a>>,
    configs: Configs,
    changes: ChangeList<'a>,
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

/// The plugin and group that a request names. The plugin may have been removed since.
pub(super) struct PluginInGroup<'a> {
    pub group: String,
    pub installed: Option<&'a PluginView>,
    /// Newest first, without their nodes.
    operations: Vec<OperationView>,
    /// Newest first.
    changes: Vec<ChangeView>,
    /// Whether kctl manages configurations of it now.
    is_configured: bool,
    /// All groups that have or had it.
    groups: BTreeSet<String>,
}

impl<'a> PluginInGroup<'a> {
    /// Without `?group=`, the first group that has the plugin.
    pub fn from_request(request: &'a PageRequest) -> Result<Self, Fault> {
        let name = &request.name;
        let requested_group = &request.query.group;
        let mut operations = request.operation_outlines();
        operations.retain(|operation| operation.plugins.contains(name));
        let installations: Vec<&PluginView> = request
            .view
            .plugins
            .iter()
            .filter(|plugin| plugin.name == *name)
            .collect();
        let mut configured = request.configured_plugins();
        configured.retain(|plugin| plugin.name == *name);
        let mut changes = list_changes(request, requested_group, name);

        // Groups that still have the plugin come before those that only had it.
        let mut candidates: Vec<&String> = Vec::new();
        candidates.extend(installations.iter().map(|plugin| &plugin.group));
        candidates.extend(configured.iter().map(|plugin| &plugin.group));
        candidates.extend(operations.iter().map(|operation| &operation.group));
        candidates.extend(changes.iter().map(|change| &change.group));
        let groups = candidates.iter().copied().cloned().collect();
        let group = candidates
            .into_iter()
            .find(|group| requested_group.is_empty() || *group == requested_group)
            .cloned()
            .ok_or_else(|| not_installed(request, name, requested_group))?;

        operations.retain(|operation| operation.group == group);
        changes.retain(|change| change.group == group);
        Ok(Self {
            is_configured: configured.iter().any(|plugin| plugin.group == group),
            installed: installations
                .into_iter()
                .find(|plugin| plugin.group == group),
            group,
            operations,
            changes,
            groups,
        })
    }
}

fn not_installed(request: &PageRequest, name: &str, requested_group: &str) -> Fault {
    let mut message = format!("kctl has neither installed nor configured {name}");
    if !requested_group.is_empty() {
        message += &format!(" in group {requested_group}");
    }
    let installed = request
        .view
        .plugins
        .iter()
        .map(|plugin| plugin.name.clone());
    let configured = request
        .configured_plugins()
        .into_iter()
        .map(|plugin| plugin.name);
    message += &did_you_mean(name, installed.chain(configured));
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

        let installed = NodeReach::all(&request.view.plugins, &request.view.nodes)
            .into_iter()
            .find(|reach| reach.plugin.name == name && reach.plugin.group == group);
        let has_releases = installed.is_some() || !subject.operations.is_empty();
        let page = PluginPage {
            name,
            group,
            groups: &subject.groups,
            installed,
            badge: match installed {
                Some(reach) => StateBadge::new(reach.stage()),
                None if subject.is_configured => configured_badge(name, group, &request.view),
                None if has_releases => StateBadge::new("absent"),
                None => StateBadge::marked(Mark::Gap, "not managed"),
            },
            has_releases,
            buttons: if may_change {
                buttons(name, &subject)
            } else {
                Buttons::default()
            },
            problems: problems(request, group),
            running: running.map(|operation| OperationCard::new(operation, request)),
            on_nodes: count_nodes(request, group),
            charts: error_charts(&subject.operations, request),
            configs,
            changes: ChangeList::new(subject.changes.iter().take(MAX_CHANGES), request),
            releases: releases
                .as_ref()
                .map(|response| release_rows(name, &subject, &response.releases)),
        };
        Ok(Content::new(name, &page))
    }
}

fn error_charts<'a>(operations: &'a [OperationView], request: &PageRequest) -> Vec<Chart<'a>> {
    operations
        .iter()
        .filter(|operation| !operation.is_rehearsal_only())
        .take(MAX_CHARTS)
        .filter_map(|operation| Chart::new(operation, request))
        .collect()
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

/// Offers only `remove`. The buttons to undo are in the list of changes.
fn buttons(name: &str, subject: &PluginInGroup<'_>) -> Buttons {
    if subject.installed.is_none() {
        return Buttons::default();
    }
    let address = link::plugin_subpage(name, &subject.group, "remove", &[]);
    Buttons(vec![("remove", address)])
}

/// The problems of this plugin in this group. One without a known group concerns every group.
fn problems<'a>(request: &'a PageRequest, group: &str) -> Option<Attention<'a>> {
    let items: Vec<_> = request
        .view
        .attention
        .iter()
        .filter(|problem| problem.subject == request.name)
        .filter(|problem| find_group(problem, &request.view).is_none_or(|found| found == group))
        .take(MAX_ROWS)
        .collect();
    (!items.is_empty()).then(|| Attention::new(items, request))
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
