//! Shows the migrations that stay in a database after their release was taken back.

use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_state::state::migrations::{AppliedMigration, MigrationProgress};
use kctl_state::state::model::Group;
use kctl_state::state::operation::Operation;

/// The migrations that the operation has run before it was rolled back.
pub(super) fn list_left(operation: &Operation) -> Vec<v1::MigrationView> {
    let left = operation.migrations.iter().flat_map(|plan| &plan.left);
    left.map(|applied| build_view(&operation.plugin, applied))
        .collect()
}

/// The migrations whose `up` has run, but whose release was taken back before their `teardown`.
/// Skips a plugin with a running operation, which may be about to finish or replace them.
pub(super) fn list_pending_teardowns(group: &Group) -> Vec<v1::MigrationView> {
    let mut views = Vec::new();
    for (plugin, migrations) in &group.migrations {
        let installed = group.plugins.get(plugin);
        if installed.is_some_and(|installed| installed.operation.is_none()) {
            views.extend(migrations.iter().map(|applied| build_view(plugin, applied)));
        }
    }
    views.retain(|view| view.teardown_pending);
    views
}

fn build_view(plugin: &PluginName, applied: &AppliedMigration) -> v1::MigrationView {
    v1::MigrationView {
        plugin: plugin.to_string(),
        name: applied.name().to_owned(),
        version: applied.version.clone(),
        teardown_pending: applied.progress == MigrationProgress::Pending,
        uncertain: applied.progress == MigrationProgress::Uncertain,
    }
}
