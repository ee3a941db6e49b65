//! Runs the boot gate in a container: the step that gets the group's plugins before the user's
//! command starts. Logs which plugins the command gets.

use kctl_protocol::fault::Fault;
use rustix::process::Signal;

use super::signals::Signals;
use crate::boot_gate::{self, BootGateOptions, BootOutcome};
use crate::config::NodeAgentConfig;
use crate::goodbye::{self, KongEnding};

/// How the boot gate has ended, unless it failed.
pub(super) enum GateEnd {
    Passed(BootOutcome),
    /// A stop signal arrived first.
    Interrupted(Signal),
}

/// Runs the boot gate until it ends or the container is stopped.
pub(super) async fn pass_boot_gate(
    config: &NodeAgentConfig,
    gate: &BootGateOptions,
    signals: &mut Signals,
) -> Result<GateEnd, Fault> {
    let end = tokio::select! {
        signal = signals.next_stop() => Ok(GateEnd::Interrupted(signal)),
        outcome = boot_gate::prepare_node(config, gate) => {
            let outcome = outcome.map_err(boot_gate::BootObstacle::into_fault);
            accept_and_log_outcome(outcome, gate).map(GateEnd::Passed)
        }
    };
    // `registers` is true if the command runs Kong, so that the container joins as a node.
    if gate.registers && !matches!(end, Ok(GateEnd::Passed(_))) {
        // Take back the registration that the boot gate may have made.
        goodbye::say(config, KongEnding::Stopped).await;
    }
    end
}

/// Logs what the command starts with. With `--best-effort`, it also starts after a failed gate.
fn accept_and_log_outcome(
    boot_outcome: Result<BootOutcome, Fault>,
    gate: &BootGateOptions,
) -> Result<BootOutcome, Fault> {
    let boot_outcome = match boot_outcome {
        Err(fault) if gate.best_effort => {
            tracing::warn!(hint = fault.hint, "{fault}");
            BootOutcome::nothing()
        }
        outcome => outcome?,
    };
    if boot_outcome.may_lack_plugins(gate.best_effort) {
        warn_of_missing_plugins(&boot_outcome, gate);
    } else {
        tracing::info!("{}", boot_outcome.sentence);
    }
    Ok(boot_outcome)
}

/// Warns that the command may lack some of the group's plugins, or starts from the fallback, a
/// directory of exported plugins.
fn warn_of_missing_plugins(boot_outcome: &BootOutcome, gate: &BootGateOptions) {
    let how = if boot_outcome.is_fallback {
        "starting from the fallback in KCTL_FALLBACK_DIR"
    } else {
        "--best-effort: starting with the plugins that this container has"
    };
    tracing::warn!("{how}: {}", boot_outcome.sentence);
    if gate.registers {
        tracing::warn!(
            "Kong rejects a configuration that uses a missing plugin. Once a member accepts \
             this node, its agent gets the group's plugins and reloads Kong"
        );
    }
}
