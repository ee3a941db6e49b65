//! `/plugins/{name}`: a plugin in one group, with its versions, history, configurations and errors.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation::OperationKind;
use kctl_shared::proto::v1::{
    AttentionView, OperationView, PluginView, ReleaseView, ReleasesRequest, ReleasesResponse,
    RevisionView,
};
use kctl_shared::reach::{Reach, state_on};

use super::attention::Attention;
use super::badge::{StateBadge, urgency};
use super::catalogue::short;
use super::chart::Chart;
use super::code::CodeLink;
use super::configs::{Configs, ConfigsSource};
use super::link::{self, Buttons};
use super::moment::Moment;
use super::operation::OperationCard;
use super::visit::Cached;
use super::{Content, Page, Visit};

/// The newest rollouts get a chart.
const CHARTS: usize = 5;
/// Most problems and releases on the page.
const LISTED: usize = 20;

#[derive(Default)]
pub(super) struct Plugin {
    /// A new release comes with an operation.
    releases: Cached<Option<String>, ReleasesResponse>,
    configs: ConfigsSource,
}

#[derive(Template)]
#[template(path = "plugin.html")]
struct PluginPage<'a> {
    name: &'a str,
    group: &'a str,
    groups: &'a BTreeSet<String>,
    /// `None` after its removal.
    installed: Option<Reach<'a>>,
    buttons: Buttons,
    problems: Option<Attention<'a>>,
    running: Option<OperationCard<'a>>,
    /// Version, state, number of nodes and their list.
    on_nodes: Vec<(&'a str, StateBadge<'a>, usize, String)>,
    charts: Vec<Chart<'a>>,
    configs: Configs,
    history: Vec<Revision<'a>>,
    /// Newest first, each with its differences to the installed one.
    releases: Result<Vec<(&'a ReleaseView, Option<String>)>, &'a Fault>,
}

struct Revision<'a> {
    revision: &'a RevisionView,
    /// Address of its differences to the revision before.
    diff: Option<String>,
    /// Address of the preview of a return to it.
    undo: Option<String>,
}

/// A plugin in the group that a request means.
pub(super) struct Subject<'a> {
    pub group: String,
    pub installed: Option<&'a PluginView>,
    /// Oldest first.
    pub history: Vec<RevisionView>,
    /// Newest first, without their nodes.
    operations: Vec<OperationView>,
    /// All groups that have or had it.
    groups: BTreeSet<String>,
}

impl<'a> Subject<'a> {
    /// Without `?group=`, the first group that has the plugin.
    pub fn of(visit: &'a Visit) -> Result<Self, Fault> {
        let name = &visit.name;
        let asked = &visit.query.group;
        let mut history = visit.shared.state.reads.history(None, name);
        let mut operations = visit.shared.state.reads.outlines(usize::MAX, None);
        operations.retain(|o| o.plugins.contains(name));
        let installed = || visit.view.plugins.iter().filter(|p| p.name == *name);

        let known = installed()
            .map(|p| &p.group)
            .chain(history.iter().map(|r| &r.group));
        let mut known = known.chain(operations.iter().map(|o| &o.group));
        let groups = known.clone().cloned().collect();
        let Some(group) = known
            .find(|group| asked.is_empty() || *group == asked)
            .cloned()
        else {
            let place = if asked.is_empty() {
                String::new()
            } else {
                format!(" in group {asked}")
            };
            let message = format!("kctl has not installed {name}{place}");
            return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint("kctl plugin list"));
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

impl Page for Plugin {
    async fn render(&mut self, visit: &Visit) -> Result<Content, Fault> {
        let subject = Subject::of(visit)?;
        let name = visit.name.as_str();
        let group = subject.group.as_str();
        let running = visit
            .running()
            .find(|o| o.group == group && o.plugins.contains(&visit.name));
        let may_change = visit.viewer.may_change(group) && running.is_none();

        let newest = subject.operations.first().map(|o| o.id.clone());
        let mut client = visit.plugins();
        let (releases, configs) = tokio::join!(
            self.releases.get(
                newest,
                client.releases(ReleasesRequest { name: name.into() })
            ),
            self.configs.read(visit, group, running.is_some()),
        );
        let diff = |from: &str, to: &str| link::diff(name, group, from, to);
        let releases = releases.as_ref().map(|all| {
            let newest = all.releases.iter().rev().take(LISTED);
            newest
                .map(|r| {
                    (
                        r,
                        subject.installed.and_then(|p| diff(&p.digest, &r.digest)),
                    )
                })
                .collect()
        });

        let history = subject
            .history
            .iter()
            .enumerate()
            .rev()
            .map(|(place, revision)| {
                let is_present = subject
                    .installed
                    .is_some_and(|p| p.digest == revision.digest && p.method == revision.method);
                let is_restorable =
                    may_change && revision.what != OperationKind::Remove && !is_present;
                let to = revision.revision.to_string();
                Revision {
                    revision,
                    diff: subject.history[..place]
                        .last()
                        .and_then(|before| diff(&before.digest, &revision.digest)),
                    undo: is_restorable
                        .then(|| link::of_plugin(name, group, "undo", &[("to", &to)])),
                }
            });
        let page = PluginPage {
            name,
            group,
            groups: &subject.groups,
            installed: Reach::all(&visit.view.plugins, &visit.view.nodes)
                .into_iter()
                .find(|r| r.plugin.name == name && r.plugin.group == group),
            buttons: if may_change {
                buttons(name, &subject)
            } else {
                Buttons::default()
            },
            problems: problems(visit, group),
            running: running.map(|operation| OperationCard::new(operation, visit)),
            on_nodes: on_nodes(visit, group),
            charts: subject
                .operations
                .iter()
                .take(CHARTS)
                .map(|o| Chart::new(o, visit))
                .collect(),
            configs,
            history: history.collect(),
            releases,
        };
        Ok(Content::new(name, &page))
    }
}

fn buttons(name: &str, subject: &Subject<'_>) -> Buttons {
    let can_undo = subject
        .history
        .iter()
        .rev()
        .take(2)
        .enumerate()
        .any(|(age, r)| (r.what == OperationKind::Remove) == (age == 0));
    let verbs = [
        can_undo.then_some("undo"),
        subject.installed.map(|_| "remove"),
    ];
    Buttons(
        verbs
            .into_iter()
            .flatten()
            .map(|verb| (verb, link::of_plugin(name, &subject.group, verb, &[])))
            .collect(),
    )
}

/// The problems of this plugin in this group.
fn problems<'a>(visit: &'a Visit, group: &str) -> Option<Attention<'a>> {
    let is_in_group = |id: &String| {
        visit
            .view
            .nodes
            .iter()
            .any(|node| node.id == *id && node.group == group)
    };
    let is_own = |item: &&AttentionView| {
        item.subject == visit.name && item.nodes.first().is_none_or(is_in_group)
    };
    let items: Vec<_> = visit
        .view
        .attention
        .iter()
        .filter(is_own)
        .take(LISTED)
        .collect();
    (!items.is_empty()).then(|| Attention::new(items))
}

fn on_nodes<'a>(visit: &'a Visit, group: &str) -> Vec<(&'a str, StateBadge<'a>, usize, String)> {
    let mut counts = BTreeMap::<_, usize>::new();
    let nodes = visit.view.nodes.iter().filter(|node| node.group == group);
    for node in nodes {
        for plugin in node.plugins.iter().filter(|p| p.name == visit.name) {
            *counts
                .entry((plugin.version.as_str(), state_on(node, plugin)))
                .or_default() += 1;
        }
    }

    let list = |version| {
        link::with(
            "/nodes",
            &[
                ("group", group),
                ("plugin", &visit.name),
                ("version", version),
            ],
        )
    };
    let rows = counts
        .into_iter()
        .map(|((version, state), n)| (version, StateBadge::new(state), n, list(version)));
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|(_, state, ..)| urgency(state.tone));
    rows
}
