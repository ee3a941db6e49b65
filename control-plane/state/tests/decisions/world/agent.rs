//! A model of the node agent and its Kong. Like the real agent, it works towards its spec in small
//! steps, and does not try again under a grant that has failed.
//!
//! A *grant* identifies the leader's decision behind a spec. An *entity* is one of the plugin's
//! configurations in Kong, and a release is *staged* if its files are on the node.
//!
//! A removal *detaches* entities in two passes: the agent saves a copy and reports it, and deletes
//! the entity once the leader has recorded that. An abort or undo *attaches* them again from the
//! copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::rehearsal_text::describe_failure;
use kctl_protocol::routes::{
    RouteCounts, RouteLabel, RouteLedger, RouteProtocol, RouteReport, RouteSet,
};
use kctl_protocol::spec::{
    Entity, EntityReport, EntityTask, Failure, Grant, KongFacts, KongState, NodeSpec, NodeStatus,
    PluginSpec, PluginStatus, ReleaseRef, Stage,
};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, Slice, Timeline};
use kctl_protocol::traffic::{BlindSpots, TrafficReport, Watch};

use super::plugin;

/// A reload leaves this many old workers, and one of them exits in each step.
const WORKERS: u32 = 3;

#[derive(Default)]
pub struct Agent {
    pub spec: Option<NodeSpec>,
    pub staged: BTreeSet<ReleaseRef>,
    /// Some release was staged at any time.
    pub has_had_files: bool,
    pub loaded: Option<ReleaseRef>,
    old_workers: u32,
    /// The release that passed its trial load under each grant.
    preflighted: BTreeMap<Grant, ReleaseRef>,
    pub failures: BTreeMap<Grant, Failure>,
    pub task: Option<EntityReport>,
    /// What the next rehearsal finds, and the reports of the past ones.
    pub finds: RehearsalReport,
    rehearsals: BTreeMap<Grant, RehearsalReport>,

    /// The test sets this to give the node traffic.
    pub answers: Option<Answers>,
    timeline: Timeline,
    /// The routes of the plugin. Without any, the agent does not count by route.
    pub routes: Vec<Route>,
    /// The key under which the leader asks for the routes.
    pub route_watch: String,
    pub blind_spots: BlindSpots,
    /// A change drains or restarts the node.
    pub interrupts: bool,
    ledger: RouteLedger,
    /// Kong has reloaded since the timeline was last extended.
    has_reloaded: bool,
    /// What the agent reports whenever it watches a release.
    pub watch: Watch,
    /// Replaces the default facts, which are those of a running Kong with an Admin API.
    pub kong: Option<KongFacts>,

    /// Kong fails to load any release.
    pub broken: bool,
    pub unready: bool,
    pub lacks_database: bool,
    /// The node has lost the plugin, and does not load it again until it gets another grant.
    pub lost: bool,
    /// The grant under which it was lost.
    lost_under: Option<Grant>,
    /// The agent neither acts nor reports.
    pub frozen: bool,
}

/// What a node's clients get between two reports.
pub struct Answers {
    pub without_plugin: Counts,
    pub with_plugin: Counts,
}

/// The statuses that a route answers with, in turn. It gets one request for each report.
#[derive(Clone)]
pub struct Route {
    pub label: RouteLabel,
    pub without_plugin: Vec<u16>,
    pub with_plugin: Vec<u16>,
}

/// The ids of the entities whose copies are saved, and of those that cannot be re-created.
#[derive(Default)]
pub struct Vault {
    saved: BTreeSet<String>,
    /// Entities whose route is gone, so that Kong refuses to re-create them.
    pub orphans: BTreeSet<String>,
}

impl Agent {
    /// Takes the spec, unless its content is unchanged: the leader would not send it again.
    pub fn receive(&mut self, spec: NodeSpec) {
        let is_unchanged = self.spec.as_ref().is_some_and(|known| {
            known.plugins == spec.plugins && known.task == spec.task && known.hold == spec.hold
        });
        if !is_unchanged {
            self.spec = Some(spec);
        }
    }

    pub fn plugin_spec(&self) -> Option<&PluginSpec> {
        self.spec.as_ref()?.plugins.get(&plugin())
    }

    /// Takes one small step towards the spec. `entities` are those in Kong's database.
    pub fn step(
        &mut self,
        entities: &mut BTreeSet<String>,
        vault: &mut Vault,
        is_plugin_in_use: bool,
    ) {
        let Some(spec) = self.spec.clone() else {
            return;
        };
        if spec.hold.is_some() {
            return;
        }
        self.old_workers = self.old_workers.saturating_sub(1);
        match &spec.task {
            Some(task) => self.work_on_entities(task, entities, vault),
            None => self.task = None,
        }
        if let Some(plugin_spec) = spec.plugins.get(&plugin()) {
            self.work_on_plugin(plugin_spec, is_plugin_in_use);
        }
    }

    /// Makes one pass over Kong's entities: deletes, saves or re-creates them as the task says, and
    /// reports a scan.
    fn work_on_entities(
        &mut self,
        task: &EntityTask,
        entities: &mut BTreeSet<String>,
        vault: &mut Vault,
    ) {
        let fresh_report = EntityReport::for_task(task);
        let report = self.task.get_or_insert_with(|| fresh_report.clone());
        if !report.is_for_same_task(&fresh_report) {
            *report = fresh_report;
        }

        Self::delete_recorded_entities(task, entities, vault);

        // Save the remaining entities, so that the leader can record them.
        report.saved = None;
        let is_detaching = !task.scan_only && task.attach.is_empty();
        if is_detaching && !entities.is_empty() {
            let ids: Vec<_> = entities.iter().cloned().collect();
            report.saved = Some(Digest::of(ids.join(" ").as_bytes()));
            vault.saved.extend(ids);
        }

        // Of the missing entities that the task wants back, Kong refuses those without a route.
        let mut restorable = Vec::new();
        report.refused.clear();
        for id in task.attach.difference(entities) {
            assert!(vault.saved.contains(id), "{id} was not saved");
            if vault.orphans.contains(id) {
                let refusal = Failure::new(Code::ENTITY_REFUSED, "no route");
                report.refused.insert(id.clone(), refusal);
            } else {
                restorable.push(id.clone());
            }
        }

        // The scan comes first, so only the next one shows the re-created entities.
        report.scans += 1;
        report.attached_in_a_row = continue_streak(report.attached_in_a_row, restorable.is_empty());
        report.empty_in_a_row = continue_streak(report.empty_in_a_row, entities.is_empty());
        report.entities = entities.iter().map(|id| route_entity(id)).collect();
        entities.extend(restorable);
    }

    fn delete_recorded_entities(task: &EntityTask, entities: &mut BTreeSet<String>, vault: &Vault) {
        for id in &task.delete {
            if entities.remove(id) {
                assert!(vault.saved.contains(id), "{id} was deleted unsaved");
            }
        }
    }

    /// Does the first thing that is due: stage, preflight, reload, or delete files.
    fn work_on_plugin(&mut self, spec: &PluginSpec, is_plugin_in_use: bool) {
        if self.failures.contains_key(&spec.grant) {
            return;
        }
        if self.lost {
            // A plugin that was unloaded by hand stays unloaded until the spec has another grant.
            let lost_under = *self.lost_under.get_or_insert(spec.grant);
            if lost_under == spec.grant {
                return;
            }
            self.lost = false;
            self.lost_under = None;
        }

        if let Some(release) = spec
            .staged
            .iter()
            .find(|release| !self.staged.contains(release))
        {
            self.staged.insert(release.clone());
            self.has_had_files = true;
        } else if let Some(release) = &spec.preflight
            && !self.preflighted.contains_key(&spec.grant)
        {
            self.preflight(spec.grant, release);
        } else if self.loaded != spec.enabled {
            self.reload(spec, is_plugin_in_use);
        } else if self.old_workers == 0 {
            self.staged.retain(|release| spec.staged.contains(release));
        }
    }

    fn preflight(&mut self, grant: Grant, release: &ReleaseRef) {
        if self
            .spec
            .as_ref()
            .is_some_and(|spec| !spec.rehearsals.is_empty())
        {
            self.rehearsals.insert(grant, self.finds.clone());
            if let Some(failure) = describe_failure(plugin(), &self.finds) {
                self.failures.insert(grant, failure);
                return;
            }
        }
        self.preflighted.insert(grant, release.clone());
    }

    fn reload(&mut self, spec: &PluginSpec, is_plugin_in_use: bool) {
        if self.lacks_database {
            return;
        }
        // Kong refuses a configuration that uses an unlisted plugin, so the agent does not try.
        if spec.enabled.is_none() && is_plugin_in_use {
            return;
        }
        if self.broken && spec.enabled.is_some() {
            let failure = Failure::new(Code::parse("BROKEN"), "it does not load");
            self.failures.insert(spec.grant, failure);
            return;
        }
        self.loaded = spec.enabled.clone();
        self.has_reloaded = true;
        self.old_workers = WORKERS;
    }

    /// Extends the timeline until `now`, if the test has set the node's answers.
    pub fn record_traffic(&mut self, now: Timestamp) {
        let Some(answers) = &self.answers else {
            return;
        };
        let counts = if self.loaded.is_some() {
            answers.with_plugin
        } else {
            answers.without_plugin
        };
        let slice = Slice {
            counts,
            is_reload: std::mem::take(&mut self.has_reloaded),
            ..Slice::default()
        };
        if slice.is_reload {
            self.ledger.mark_change(self.timeline.until);
        }
        self.timeline.push(slice, now);
        self.record_routes(now);
    }

    fn record_routes(&mut self, now: Timestamp) {
        if self.routes.is_empty() {
            return;
        }
        self.ledger.advance(now, None);
        // A request on a route without the plugin.
        self.ledger.record(None, RouteCounts::of(1, 200, None), now);
        for (key, route) in (0..).zip(&mut self.routes) {
            let statuses = if self.loaded.is_some() {
                &mut route.with_plugin
            } else {
                &mut route.without_plugin
            };
            if let Some(&status) = statuses.first() {
                self.ledger
                    .record(Some(key), RouteCounts::of(1, status, None), now);
                statuses.rotate_left(1);
            }
        }
    }

    fn route_report(&self) -> Option<RouteReport> {
        if self.routes.is_empty() {
            return None;
        }
        let stream_routes = self
            .routes
            .iter()
            .filter(|route| route.label.protocol == RouteProtocol::Stream);
        let set = RouteSet {
            stream_route_count: stream_routes.count() as u32,
            route_count: self.routes.len() as u32,
            members: (0..)
                .zip(self.routes.iter().map(|route| route.label.clone()))
                .collect(),
            ..RouteSet::default()
        };
        let key = self.route_watch.clone();
        Some(RouteReport {
            later: None,
            all: self.ledger.all().clone(),
            watches: [(key, self.ledger.report(&set, self.timeline.until))].into(),
        })
    }

    pub fn status(&self) -> NodeStatus {
        let kong = self.kong.clone().unwrap_or_else(|| KongFacts {
            state: KongState::Running,
            ready: !self.unready && !self.lacks_database,
            has_admin_api: true,
            ..KongFacts::default()
        });
        let mut status = NodeStatus {
            kong,
            task: self.task.clone(),
            ..NodeStatus::default()
        };
        if self.lacks_database {
            status
                .conditions
                .push(Failure::new(Code::DATABASE_UNREACHABLE, "it is away"));
        }

        let Some(spec) = &self.spec else {
            return status;
        };
        status.observed_generation = spec.generation;
        status.spec_hash = spec.hash();
        if let Some(&PluginSpec { grant, .. }) = self.plugin_spec() {
            status.traffic = Some(self.traffic_report(spec, grant));
            Arc::make_mut(&mut status.plugins).insert(plugin(), self.plugin_status(grant));
        }
        status
    }

    fn traffic_report(&self, spec: &NodeSpec, grant: Grant) -> TrafficReport {
        let watch = Watch {
            grant,
            ..self.watch.clone()
        };
        let watches = spec
            .watch
            .keys()
            .map(|plugin| (plugin.clone(), watch.clone()));
        TrafficReport {
            watches_later: true,
            interrupts: self.interrupts,
            watches: watches.collect(),
            timeline: self.timeline.clone(),
            routes: self.route_report(),
            blind_spots: self.blind_spots.clone(),
            ..TrafficReport::default()
        }
    }

    fn plugin_status(&self, grant: Grant) -> PluginStatus {
        let stage = match (&self.loaded, self.staged.is_empty()) {
            (Some(_), _) => Stage::Enabled,
            (None, false) => Stage::Installed,
            (None, true) => Stage::Absent,
        };
        PluginStatus {
            grant,
            stage,
            loaded: self.loaded.clone(),
            staged: self.staged.clone(),
            preflighted: self.preflighted.get(&grant).cloned(),
            rehearsal: self.rehearsals.get(&grant).cloned().map(Box::new),
            failure: self.failures.get(&grant).cloned(),
            old_workers: self.old_workers,
            ..PluginStatus::default()
        }
    }
}

/// Counts how many scans in a row have met a condition.
fn continue_streak(length: u64, is_met: bool) -> u64 {
    if is_met { length + 1 } else { 0 }
}

fn route_entity(id: &str) -> Entity {
    Entity {
        id: id.to_owned(),
        scope: "route".into(),
        target: String::new(),
        body: String::new(),
        workspace: String::new(),
    }
}
