//! Shows what agents cannot see of Kong's requests. kctl judges a change by its effect on requests,
//! so it refuses a change on a busy node whose statuses it cannot see. Other blind spots get a
//! warning, or only a note. The view of each node lists the same blind spots.
//!
//! [`Unseen`] names what an agent cannot see, such as the status or the time of requests, and sorts
//! the gravest first.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::blind_spots::{self, Unseen};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::traffic::TrafficReport;
use kctl_rollout::traffic::node_traffic::NodeTraffic;
use kctl_state::state::operation::{Operation, OperationKind, TrafficCheck};

use crate::ViewSources;

/// The content of a warning: the nodes that share the gravest blind spot among those of a change.
/// The warning leaves the other nodes to `kctl doctor`.
#[derive(Default)]
struct Warning<'a> {
    /// All blind spots of the first of these nodes, with their causes.
    causes: BTreeMap<Unseen, &'a str>,
    nodes: Vec<&'a str>,
    /// Every reporting node of the change has this blind spot, so the warning names none.
    affects_all_nodes: bool,
}

/// What a change says about blind spots before it begins.
#[derive(Debug, Default)]
pub struct BlindSpotTexts {
    pub warnings: Vec<String>,
    /// Empty unless all blind spots are minor.
    pub note: String,
}

impl Warning<'_> {
    fn describe(self) -> BlindSpotTexts {
        let mut texts = BlindSpotTexts::default();
        let Some(gravest) = self.causes.keys().next().copied() else {
            return texts;
        };
        let place = if self.affects_all_nodes {
            String::new()
        } else {
            format!("{}: ", join_names(&self.nodes))
        };
        let unseen = blind_spots::describe(self.causes);
        let text = format!("{place}{unseen}; to change that: kctl doctor");
        if gravest.is_minor() {
            texts.note = text;
        } else {
            texts.warnings.push(text);
        }
        texts
    }
}

pub(super) fn list_views(status: &NodeStatus) -> Vec<v1::BlindSpotView> {
    status
        .traffic
        .iter()
        // If reading the log fails, the node shows that problem instead. No setting would mend it.
        .filter(|report| report.log_fault.is_none())
        .flat_map(|report| blind_spots::list(&report.blind_spots))
        .map(|(unseen, cause)| v1::BlindSpotView {
            unseen: unseen.into(),
            cause: cause.to_owned(),
        })
        .collect()
}

/// Whether the node has requests now (`busy`), or had some in any interval of its recent timeline.
/// So a warning does not come and go between rare requests.
fn has_had_requests(report: &TrafficReport) -> bool {
    let mut slices = report.timeline.slices.iter();
    report.busy || slices.any(|slice| slice.counts.requests > 0)
}

impl<'a> ViewSources<'a> {
    /// The texts for a change of the group's plugin configurations.
    pub fn describe_blind_group(&self, group: &GroupName) -> BlindSpotTexts {
        self.draft_warning(self.list_serving_nodes(group))
            .describe()
    }

    /// The texts for an operation that has yet to change `nodes`.
    pub(super) fn describe_blind_nodes(
        &self,
        operation: &Operation,
        nodes: &'a BTreeSet<NodeId>,
    ) -> BlindSpotTexts {
        self.draft_warning(self.list_watched_nodes(operation, nodes))
            .describe()
    }

    /// Fails if kctl could not tell whether a change of the group's configurations fails requests.
    pub fn ensure_group_is_seen(&self, group: &GroupName) -> Result<(), Fault> {
        self.ensure_statuses_are_seen(self.list_serving_nodes(group), "")
    }

    /// The same for a new operation. A probe shows a status where the agent sees none of clients.
    pub fn ensure_nodes_are_seen(&self, operation: &Operation) -> Result<(), Fault> {
        let policy = &operation.policy;
        // The harm that an undo is to end may be unseen too.
        if !policy.rolls_back_harm() || policy.purpose.goes_back() || !policy.probes.is_empty() {
            return Ok(());
        }
        let alternative = match operation.kind {
            OperationKind::Remove => "",
            _ => "; or check the release with --probe",
        };
        let nodes = operation.nodes();
        self.ensure_statuses_are_seen(self.list_watched_nodes(operation, &nodes), alternative)
    }

    fn ensure_statuses_are_seen(
        &self,
        nodes: BTreeSet<&NodeId>,
        alternative: &str,
    ) -> Result<(), Fault> {
        let blind = nodes.into_iter().filter_map(|node| {
            let report = self.fleet.status(node)?.traffic.as_ref()?;
            let cause = report.blind_spots.statuses.as_ref()?;
            // A fault of the log may pass, so the change waits for that.
            (has_had_requests(report) && report.log_fault.is_none()).then_some((node, cause))
        });
        let (nodes, causes): (Vec<_>, Vec<_>) = blind.unzip();
        let Some(cause) = causes.first() else {
            return Ok(());
        };
        let message = format!(
            "kctl would not see failed requests on {} ({cause}); nothing was changed",
            join_names(&nodes)
        );
        Err(Fault::new(Code::STATUSES_UNSEEN, message).hint(format!(
            "on the node, `kctl doctor --local` prints the lines that add a log{alternative}; \
             to go on unchecked, add --no-traffic-check"
        )))
    }

    /// The nodes on which an operation that has yet to change `nodes` is checked.
    fn list_watched_nodes<'n>(
        &self,
        operation: &Operation,
        nodes: &'n BTreeSet<NodeId>,
    ) -> BTreeSet<&'n NodeId>
    where
        'a: 'n,
    {
        let policy = &operation.policy;
        // `rehearsal_only` marks a dry run.
        let is_unchecked = policy.traffic == TrafficCheck::Off || policy.rehearsal_only;
        if is_unchecked || nodes.is_empty() || self.installs_unused_plugin(operation) {
            return BTreeSet::new();
        }
        // A removal deletes configurations, which affects the whole group.
        if operation.kind == OperationKind::Remove {
            return self.list_serving_nodes(&operation.group);
        }
        nodes.iter().collect()
    }

    /// Whether the operation installs a plugin that no Kong has a configuration for. An undo, and
    /// the adoption of a plugin that the nodes already have, do not count as such an install.
    fn installs_unused_plugin(&self, operation: &Operation) -> bool {
        let is_first_install = operation.kind == OperationKind::Install
            && operation.undo_to.is_none()
            && !operation.adopt;
        is_first_install
            && self
                .list_serving_nodes(&operation.group)
                .into_iter()
                .filter_map(|node| self.fleet.status(node))
                .all(|status| !status.kong.in_use.contains(operation.plugin.as_str()))
    }

    /// The nodes that use the group's configurations: its own, and in Kong's hybrid mode the data
    /// planes in other groups, if they have measured traffic.
    fn list_serving_nodes(&self, group: &GroupName) -> BTreeSet<&'a NodeId> {
        let measuring = NodeTraffic::of_serving_nodes(self.state, self.fleet, group);
        let own = self
            .state
            .nodes
            .iter()
            .filter(|(_, node)| node.group == *group);
        own.map(|(id, _)| id)
            .chain(measuring.iter().map(|traffic| traffic.node))
            .collect()
    }

    fn draft_warning(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Warning<'a> {
        let reports: Vec<(&NodeId, &TrafficReport)> = nodes
            .into_iter()
            .filter_map(|node| Some((node, self.fleet.status(node)?.traffic.as_ref()?)))
            .collect();

        let warnings = draft_warnings_by_spot(&reports);
        let mut gravest = warnings.into_values().next().unwrap_or_default();
        gravest.affects_all_nodes = gravest.nodes.len() == reports.len();
        gravest
    }
}

/// Drafts a warning for each blind spot that is the gravest one of some node.
fn draft_warnings_by_spot<'a>(
    reports: &[(&'a NodeId, &'a TrafficReport)],
) -> BTreeMap<Unseen, Warning<'a>> {
    let has_traffic = reports.iter().any(|(_, report)| has_had_requests(report));
    let mut warnings = BTreeMap::new();
    for &(node, report) in reports {
        let spots = blind_spots::list(&report.blind_spots);
        let Some(&(gravest, _)) = spots.first() else {
            continue;
        };
        // If all nodes are idle, a minor blind spot is not even worth a note.
        if has_traffic || !gravest.is_minor() {
            let warning = warnings.entry(gravest).or_insert_with(|| Warning {
                causes: spots.into_iter().collect(),
                ..Warning::default()
            });
            warning.nodes.push(node.as_str());
        }
    }
    warnings
}
