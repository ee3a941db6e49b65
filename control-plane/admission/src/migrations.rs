//! Compares the migrations of a release with the applied migrations of the group's database.
//!
//! A group records which migrations have run. Until a plugin has such a record, all migrations of
//! the releases in its history count as run. This module is pure, so the caller reads the
//! migrations of the releases that [`list_releases`] names.

mod findings;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::migration::Migration;
use kctl_rollout::migrations::is_teardown_waiting;
use kctl_state::state::history::{HistoryEntry, find_undo_target};
use kctl_state::state::migrations::{AppliedMigration, MigrationPlan, MigrationProgress};
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::{Operation, Phase, StepKind};
use kctl_views::ViewSources;

use crate::request;
use crate::undo::UNSPECIFIED;

/// The migrations of the releases that could be read.
pub type MigrationsByRelease = BTreeMap<Digest, Vec<Migration>>;

/// A release that a group is about to get.
#[derive(Debug)]
pub struct IncomingRelease {
    group: GroupName,
    plugin: PluginName,
    release: Digest,
    version: String,
    /// `--force-migrations` allows a release that lacks a migration whose teardown has run.
    is_forced: bool,
}

#[derive(Debug, Default)]
pub struct CheckedMigrations {
    /// `None` if migrations do not matter, or the release could not be read.
    pub plan: Option<MigrationPlan>,
    pub warnings: Vec<String>,
}

impl IncomingRelease {
    pub fn of_operation(operation: &Operation, is_forced: bool) -> Self {
        Self {
            group: operation.group.clone(),
            plugin: operation.plugin.clone(),
            release: operation.release,
            version: operation.version.clone(),
            is_forced,
        }
    }

    /// The release that an undo would bring back; `None` if the request is invalid.
    pub fn of_undo(state: &ClusterState, undo: &v1::UndoRequest) -> Option<Self> {
        let group = request::parse_group(&undo.group).ok()?;
        let plugin = request::parse_plugin(&undo.plugin).ok()?;
        let history = state.groups.get(&group)?.history.get(&plugin)?;
        let revision = match undo.to {
            UNSPECIFIED => find_undo_target(history)?,
            number => history.iter().find(|revision| revision.number == number)?,
        };
        Some(Self {
            group,
            plugin,
            release: revision.release,
            version: revision.version.clone(),
            is_forced: undo.force_migrations,
        })
    }
}

/// The migrations that a dry run lists in its request, because its release may not be uploaded.
pub fn parse_declared(install: &v1::InstallRequest) -> Result<MigrationsByRelease, Fault> {
    if !install.dry_run {
        return Ok(MigrationsByRelease::new());
    }
    let Some(declared) = &install.migrations else {
        return Ok(MigrationsByRelease::new());
    };
    let mut migrations = Vec::new();
    for migration in &declared.migrations {
        migrations.push(Migration {
            name: migration.name.clone(),
            content: request::parse_digest(&migration.content)?,
            has_teardown: migration.has_teardown,
        });
    }
    Ok([(request::parse_digest(&install.digest)?, migrations)].into())
}

/// The uploaded releases whose migrations [`check`] needs.
pub fn list_releases(state: &ClusterState, candidate: &IncomingRelease) -> BTreeSet<Digest> {
    let mut releases = BTreeSet::new();
    for group in find_affected_groups(state, candidate) {
        let revisions = list_unrecorded_revisions(group, &candidate.plugin);
        releases.extend(revisions.iter().map(|revision| revision.release));
        releases.insert(candidate.release);
    }
    releases.retain(|digest| state.releases.contains_key(digest));
    releases
}

/// Checks the candidate against the migrations that have run.
///
/// # Errors
/// `MIGRATION_IRREVERSIBLE`.
pub fn check(
    sources: ViewSources<'_>,
    candidate: &IncomingRelease,
    releases: &MigrationsByRelease,
) -> Result<CheckedMigrations, Fault> {
    let groups = find_affected_groups(sources.state, candidate);
    if groups.is_empty() {
        return Ok(CheckedMigrations::default());
    }
    let title = format!("{} {}", candidate.plugin, candidate.version);
    let applied = collect_applied(&groups, &candidate.plugin, releases);
    let Some(of_release) = releases.get(&candidate.release) else {
        let warning =
            format!("kctl cannot read the migrations of {title}, and has not checked them");
        return Ok(CheckedMigrations {
            plan: None,
            warnings: Vec::from_iter((!applied.is_empty()).then_some(warning)),
        });
    };

    let mut plan = MigrationPlan {
        applied,
        of_release: of_release.clone(),
        ..MigrationPlan::default()
    };
    plan.interrupted = list_interrupted(sources, &plan);
    if !candidate.is_forced {
        findings::ensure_no_teardown_is_lacking(&title, &plan)?;
    }
    let mut warnings = findings::list_warnings(&title, &plan);
    let installed = sources.state.plugin(&candidate.group, &candidate.plugin);
    if installed.is_some_and(|plugin| plugin.release.is_some()) {
        warnings.extend(findings::announce_teardowns(&title, &plan));
    }
    if !plan.applied.is_empty() || !plan.of_release.is_empty() {
        warnings.extend(warn_of_unknown_releases(sources.state, candidate, releases));
    }
    Ok(CheckedMigrations {
        plan: Some(plan),
        warnings,
    })
}

/// The groups on the candidate's database. There are none without a database, or if the group has
/// the release already.
fn find_affected_groups<'a>(
    state: &'a ClusterState,
    candidate: &IncomingRelease,
) -> Vec<&'a Group> {
    let installed = state.plugin(&candidate.group, &candidate.plugin);
    if installed.is_some_and(|plugin| plugin.release == Some(candidate.release)) {
        return Vec::new();
    }
    let datastores: BTreeSet<&String> = state
        .nodes_of(&candidate.group)
        .map(|(_, node)| &node.facts.datastore)
        .filter(|datastore| !datastore.is_empty())
        .collect();
    let names: BTreeSet<&GroupName> = state
        .nodes
        .values()
        .filter(|node| datastores.contains(&node.facts.datastore))
        .map(|node| &node.group)
        .collect();
    names
        .into_iter()
        .filter_map(|name| state.groups.get(name))
        .collect()
}

/// The plugin's history, if the group has no record of its migrations.
fn list_unrecorded_revisions<'a>(group: &'a Group, plugin: &PluginName) -> &'a [HistoryEntry] {
    match group.history.get(plugin) {
        Some(revisions) if !group.migrations.contains_key(plugin) => revisions,
        _ => &[],
    }
}

/// The migrations that any of the groups has run, each once, with its furthest progress.
fn collect_applied(
    groups: &[&Group],
    plugin: &PluginName,
    releases: &MigrationsByRelease,
) -> Vec<AppliedMigration> {
    let mut entries = Vec::<AppliedMigration>::new();
    for group in groups {
        entries.extend(group.migrations.get(plugin).into_iter().flatten().cloned());
        for revision in list_unrecorded_revisions(group, plugin) {
            let migrations = releases.get(&revision.release).into_iter().flatten();
            entries.extend(migrations.map(|migration| AppliedMigration {
                migration: migration.clone(),
                version: revision.version.clone(),
                progress: MigrationProgress::Finished,
            }));
        }
    }
    // `dedup_by` keeps the first entry of each name, so sort the furthest progress first.
    entries.sort_by(|one, other| {
        let by_name = one.name().cmp(other.name());
        by_name.then(other.progress.cmp(&one.progress))
    });
    entries.dedup_by(|one, other| one.name() == other.name());
    entries
}

/// The migrations that the new release lacks, and whose teardown is due but has not begun. Their
/// teardown has deleted nothing, so they do not block the release.
fn list_interrupted(sources: ViewSources<'_>, plan: &MigrationPlan) -> Vec<String> {
    let mut names = Vec::new();
    for applied in plan.lacking() {
        if let MigrationProgress::Due(id) = &applied.progress
            && let Some(install) = sources.state.operations.get(id)
            && is_teardown_waiting(sources.state, sources.fleet, install, sources.now)
        {
            names.push(applied.name().to_owned());
        }
    }
    names
}

/// Names the releases that may have run migrations before the group recorded them, and that cannot
/// be compared: they were pruned, or rolled back and so never entered the history.
fn warn_of_unknown_releases(
    state: &ClusterState,
    candidate: &IncomingRelease,
    releases: &MigrationsByRelease,
) -> Option<String> {
    let plugin = &candidate.plugin;
    let group = state.groups.get(&candidate.group)?;
    if group.migrations.contains_key(plugin) {
        return None;
    }
    let pruned = list_unrecorded_revisions(group, plugin)
        .iter()
        .filter(|revision| !releases.contains_key(&revision.release))
        .map(|revision| revision.version.as_str());
    let rolled_back = state
        .operations
        .values()
        .filter(|operation| operation.group == candidate.group && operation.plugin == *plugin)
        .filter(|operation| is_unrecorded_rollback(operation))
        .map(|operation| operation.version.as_str());
    let versions: BTreeSet<&str> = pruned.chain(rolled_back).collect();
    if versions.is_empty() {
        return None;
    }
    Some(format!(
        "kctl has no record of the migrations that {plugin} {} ran, and cannot compare them. Kong \
         skips a name that has run, so give a corrected migration a new name",
        Vec::from_iter(versions).join(", ")
    ))
}

/// Whether the operation failed after it had reached a node, and has no record of migrations.
fn is_unrecorded_rollback(operation: &Operation) -> bool {
    let mut waves = operation.steps_of(StepKind::Enable);
    operation.migrations.is_none()
        && matches!(operation.phase, Phase::Failed | Phase::Aborted)
        && waves.any(|wave| wave.started_at.is_some())
}
