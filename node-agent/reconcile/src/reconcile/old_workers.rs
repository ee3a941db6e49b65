//! Delays a change while too many old workers run.
//!
//! After a reload, the former set of workers lives on until its requests end, and keeps its memory.
//! The limit leaves room for a rollback, which never waits for old workers (invariant I24 in
//! invariants.md).

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::PluginName;
use kctl_protocol::plural;
use kctl_protocol::spec::{Failure, NodeSpec, Purpose};

use super::NodeObservation;

/// A bad release and its rollback leave two sets of old workers, which must not hold up the fix.
const SETS_OF_A_ROLLBACK: usize = 2;

/// Returns `TOO_MANY_OLD_WORKERS` if an operation's change of the plugin has to wait.
pub fn find_obstacle(
    plugin: &PluginName,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> Option<Failure> {
    let plugin_spec = spec.plugins.get(plugin)?;
    let kong = &observed.kong;
    // Only a change within an operation waits. Any other reload repairs the node or lets it catch
    // up with its group, and may be a rollback.
    let is_change = !plugin_spec.operation.is_empty()
        && plugin_spec.enabled.as_ref() != observed.proven.listed.get(plugin);
    // A half-done change does not wait either, because Kong may run it already. `link_dir` is the
    // directory in Kong's Lua path that selects the releases. A change replaces it first in the
    // output of `kong prepare`, and in `proven` only after the agent has verified the reload.
    let is_half_done = kong.prepared_link_dir != observed.proven.link_dir;
    if !is_change || is_half_done {
        return None;
    }

    let usual_limit = observed.policy.max_old_sets;
    let limit = match spec.purpose(plugin) {
        // A bug that tests switch on, to show that they would catch it.
        _ if Mutant::RescueWaitsForOldWorkers.is_planted() => usual_limit,
        Purpose::DryRun | Purpose::Change => usual_limit,
        // A new release that follows a rollback, or replaces a harmful release.
        Purpose::Fix => usual_limit.saturating_add(SETS_OF_A_ROLLBACK),
        // An undo, a downgrade or a rollback.
        Purpose::Return | Purpose::Rescue => return None,
    };
    if kong.old_worker_sets < limit && !kong.lacks_memory {
        return None;
    }
    let sets = plural::count(kong.old_worker_sets, "earlier configuration");
    let memory_note = if kong.lacks_memory {
        ", and leave too little memory for a change and its rollback"
    } else {
        ""
    };
    let message = format!(
        "workers of {sets} still serve long requests{memory_note}; the next reload waits for them \
         (nginx_main_worker_shutdown_timeout limits how long)"
    );
    Some(Failure::new(Code::TOO_MANY_OLD_WORKERS, message))
}
