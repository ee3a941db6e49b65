//! Builds the warnings in a node's status that need no request to Kong: what its version cannot do,
//! what earlier changes have found, and what may override kong.conf at its next start.

use std::sync::LazyLock;

use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_kong::process::supervised;
use kctl_kong::scratch::rehearsal::find_seal_failure;
use kctl_protocol::attention::{MAX_NAMED, join_names};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongState};
use kctl_reconcile::gateway::KongObservation;

use super::Observer;
use crate::changes::after_return::list_incomplete_returns;

/// Why this machine cannot cut a temporary Kong off from the network, if it cannot. That depends on
/// the kernel, so it is checked only once.
static ISOLATION_FAILURE: LazyLock<Option<Failure>> = LazyLock::new(find_seal_failure);

/// Warnings about what this Kong cannot do. `restarts` says whether it restarts for every change.
pub(super) fn list_limitations(dialect: &Dialect, restarts: bool) -> Vec<Failure> {
    let version = dialect.version;
    let mut limitations = Vec::new();
    if restarts {
        let message = format!(
            "Kong {version} restarts for every change of its plugins, which cuts off its requests"
        );
        limitations.push(Failure::new(Code::APPLIED_BY_RESTART, message));
    }
    if dialect.preflight_support == PreflightSupport::None {
        let message = format!(
            "Kong {version} cannot test a list of plugins in advance: a list that does not load \
             fails at the restart and is rolled back"
        );
        limitations.push(Failure::new(Code::NO_PREFLIGHT, message));
    }
    limitations
}

impl Observer {
    /// Adds the warnings that earlier changes and preflights have left.
    pub(super) fn add_warnings(&self, observation: &mut KongObservation) {
        let warnings = &mut observation.warnings;
        if let Some(names) = &observation.conf_plugins {
            warnings.extend(self.hidden_variables_warning(names));
        }
        if observation.facts.state != KongState::Down {
            // Kong has started, so the reason why it could not is out of date.
            self.notices.lock().start_obstacle = None;
            warnings.extend(self.migrator.warn_if_unfinished());
            warnings.extend(list_incomplete_returns(&self.node));
        }
        warnings.extend(self.notices.lock().warnings());
        warnings.extend(ISOLATION_FAILURE.clone());
    }

    /// The warning that a `KONG_PLUGINS` may override `names`, the list in kong.conf, at Kong's
    /// next start. The agent cannot detect such a variable if it had the same value as kong.conf.
    fn hidden_variables_warning(&self, names: &[String]) -> Option<Failure> {
        // In a container, kctl starts Kong itself and so knows all its variables.
        if supervised::is_supervised() {
            return None;
        }

        let hidden_keys = self.renderer.environment.hidden_keys();
        let (code, reason) = if !hidden_keys.is_empty() {
            let reason = format!(
                "Kong's {} did not come from today's kong.conf, but from an earlier line or from \
                 variables that the agent cannot see; only if KONG_PLUGINS is such a variable",
                join_names(&hidden_keys)
            );
            (Code::START_ENVIRONMENT_HIDDEN, reason)
        } else if self.notices.lock().is_start_unseen {
            (
                Code::START_UNSEEN,
                "kctl cannot see how Kong is started; if that sets KONG_PLUGINS".to_owned(),
            )
        } else {
            return None;
        };
        // For a long list, point to kong.conf instead. Such a list is installed in several batches,
        // so a copy in this message may soon be out of date.
        let plugin_count = names.iter().filter(|name| *name != "bundled").count();
        let advice = if plugin_count > MAX_NAMED {
            format!(
                "give it the value of `plugins` in {}",
                self.node.config.conf.display()
            )
        } else {
            format!("set KONG_PLUGINS={}", names.join(","))
        };
        Some(Failure::new(
            code,
            format!("{reason}, {advice} before Kong's next start, or unset it"),
        ))
    }
}
