//! Passes findings from changes and preflights to observations, which report them to users.

use kctl_protocol::configs::DroppedValues;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Intent;

#[derive(Debug, Default)]
pub(crate) struct Notices {
    /// Reloads and restarts since the agent started.
    pub reloads: u64,
    /// What still keeps Kong from starting after the last fix.
    pub start_obstacle: Option<Failure>,
    /// What the last preflight could not check.
    pub skipped_checks: Option<Failure>,
    /// Says that the last change has reverted edits of the declarative file, or that its undo
    /// would.
    pub reverted_file: Option<Failure>,
    /// The configured values for which the latest releases have no field.
    pub dropped_values: Vec<DroppedValues>,
    /// The last change was the first on this node, and Kong's start command was not visible. The
    /// agent then warns that a `KONG_PLUGINS` in that command could override kong.conf.
    pub is_start_unseen: bool,
}

impl Notices {
    pub fn warnings(&self) -> impl Iterator<Item = Failure> {
        [
            &self.start_obstacle,
            &self.skipped_checks,
            &self.reverted_file,
        ]
        .into_iter()
        .flatten()
        .cloned()
    }

    /// Replaces the reports about the plugins that `intent` changes.
    pub fn replace_dropped_values(&mut self, intent: &Intent, reports: Vec<DroppedValues>) {
        for plugin in intent.operations.keys() {
            self.dropped_values
                .retain(|values| values.plugin != plugin.as_str());
        }
        self.dropped_values.extend(reports);
    }
}
