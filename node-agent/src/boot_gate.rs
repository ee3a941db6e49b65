//! The boot gate: `kctl node-agent sync --once`, run before Kong starts. In a container,
//! `kctl node-agent run` calls it too.
//!
//! It prepares the node so that the next Kong starts with the plugins of the node's *spec*, its
//! desired state:
//!
//! 1. Get the spec from the control plane, or take the last known one if no member answers.
//! 2. Decide which releases Kong should load ([`kctl_reconcile::boot_plan`]).
//! 3. Fetch missing files, and make a directory of links to them for Kong's Lua path.
//! 4. Test that Kong can load them.
//! 5. Write kong.conf.
//!
//! The gate signals no process, and leaves `kong prepare` to Kong's own systemd unit, which alone
//! has Kong's environment variables. An agent that starts later needs no reload.
//!
//! The *ledger* is the agent's state file, and keeps the last known spec. The *fallback* is a
//! directory of exported plugins for a start without a spec.
//!
//! Beside a running agent, the boot gate only deletes stale sockets. A failure keeps Kong from
//! starting only if a plugin would be missing or broken; see [`BootObstacle`].

mod beside_agent;
mod cli;
pub mod fallback;
mod files;
mod install;
mod load_test;
mod obstacle;
mod spec_lookup;
pub(crate) mod unregistered;

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_kong::process::stale_sockets;
use kctl_kong_adapter::{Kong, Limits};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, NodeStatus, ReleaseRef};
use kctl_reconcile::gateway::Runtime as _;
use kctl_reconcile::ledger_state::LedgerState;
use kctl_reconcile::wanted::WantedPlugins;

use crate::config::NodeAgentConfig;
use crate::ledger::Ledger;
use beside_agent::check_beside_agent;
pub use cli::{command, main};
use fallback::Fallback;
use install::install_plugins;
pub use obstacle::BootObstacle;
pub use spec_lookup::enroll;
use spec_lookup::look_up_spec;

/// How long to wait for a spec if no answer is expected; see [`choose_spec_timeout`].
const SHORT_WAIT: Duration = Duration::from_secs(1);
const DECOMMISSIONED_MESSAGE: &str =
    "this node was decommissioned with its plugins; nothing was changed";

/// Options of the command line.
#[derive(Clone, Debug)]
pub struct BootGateOptions {
    /// How long to wait for the control plane.
    pub wait: Duration,
    /// Kong may start even if a plugin is missing or fails.
    pub best_effort: bool,
    /// What Kong starts with if no member answers and the node has no earlier spec.
    pub fallback: Option<Fallback>,
    /// Whether to register an ephemeral node with the cluster. False for a container that only
    /// needs the plugins, such as a migration job.
    pub registers: bool,
    pub next_step: NextStep,
}

/// What the caller of the boot gate does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// The caller exits, as on a host where systemd starts Kong. So the gate first tests that Kong
    /// can load the plugins.
    Exits,
    /// The caller starts Kong itself, as in a container, so no separate test is needed. Its
    /// kong.conf is new, so the spec alone says which plugins are kctl's.
    StartsKong,
}

impl BootGateOptions {
    /// Whether the gate goes on although the spec or a release is unavailable.
    ///
    /// Only a container needs that for `--best-effort`: its kong.conf is new, so the gate has to
    /// list the plugins that it has. On a host the gate fails, and Kong starts with the kong.conf
    /// that it had.
    fn may_start_incomplete(&self) -> bool {
        self.best_effort && self.next_step == NextStep::StartsKong
    }

    /// The end of a hint: how to start Kong despite the error.
    fn override_hint(&self) -> &'static str {
        match self.next_step {
            NextStep::Exits => "or let Kong start unchanged: --best-effort",
            NextStep::StartsKong => {
                "or name a directory of `kctl plugin export` in KCTL_FALLBACK_DIR; or start \
                 Kong with the plugins that this container has: --best-effort, or \
                 KCTL_BEST_EFFORT=true"
            }
        }
    }
}

/// What Kong will start with.
#[derive(Clone, Debug)]
pub struct BootOutcome {
    /// One line for the user: which plugins, from which source, and whether kong.conf changed.
    pub sentence: String,
    /// Kong may lack a plugin or a release that its group has now.
    pub is_incomplete: bool,
    /// The plugins come from the [`Fallback`], because the node has no spec.
    pub is_fallback: bool,
    /// Why the gate could not test that the plugins load.
    pub untested: Option<Failure>,
    /// Empty if the gate changed nothing.
    pub plugins: WantedPlugins,
}

impl BootOutcome {
    /// What Kong starts with after a failed gate.
    pub fn nothing() -> Self {
        Self {
            is_incomplete: true,
            ..Self::unchanged("no plugins from kctl")
        }
    }

    /// Whether Kong starts from the fallback, or with an incomplete result that `--best-effort`
    /// accepts.
    pub fn may_lack_plugins(&self, best_effort: bool) -> bool {
        self.is_fallback || (best_effort && self.is_incomplete)
    }

    fn unchanged(why: impl Into<String>) -> Self {
        Self {
            sentence: why.into(),
            is_incomplete: false,
            is_fallback: false,
            untested: None,
            plugins: WantedPlugins::default(),
        }
    }
}

/// Prepares the node.
///
/// # Errors
/// `NO_SPEC`, `AGENT_RUNNING`, `FETCH_FAILED`, `FILES_CHANGED`, `ENV_OVERRIDES_CONF`, the codes of
/// kong.conf, and those of a list that does not load. After an error kong.conf is unchanged.
pub async fn prepare_node(
    config: &NodeAgentConfig,
    options: &BootGateOptions,
) -> Result<BootOutcome, BootObstacle> {
    let kong_config = config.kong()?;
    let is_on_host = options.next_step == NextStep::Exits;
    if is_on_host {
        // A killed Kong leaves sockets that keep nginx from starting. Kong's systemd unit does
        // not delete them.
        stale_sockets::remove_all(&kong_config.prefix).await;
    }
    // A running agent holds the lock. Change nothing else while it runs, or while Kong does.
    let mut ledger = match Ledger::lock(config) {
        Err(fault) if fault.code == Code::AGENT_RUNNING => {
            return check_beside_agent(config).map(BootOutcome::unchanged);
        }
        lock_result => lock_result?.start(&config.node),
    };
    if let Some(failure) = ledger.disk_full() {
        return Err(failure.clone().into());
    }
    let kong = Kong::with_limits(kong_config, Limits::default());
    let observed = kong.observe().await;
    let is_kong_running = observed.facts.master_pid != 0;
    if is_kong_running {
        return Ok(BootOutcome::unchanged(
            "Kong is already running; nothing was changed",
        ));
    }

    // Get the spec.
    let wait = choose_spec_timeout(options, ledger.record());
    // The leader learns of this Kong when the node registers.
    let status = NodeStatus {
        kong: observed.facts.clone(),
        ..NodeStatus::default()
    };
    let lookup = look_up_spec(config, wait, options.registers, &mut ledger, status).await;

    // A decommissioned node stays unchanged, except in a container: there kong.conf is new, and
    // needs the plugins that the node keeps.
    if is_decommissioned(ledger.record()) && is_on_host {
        return Ok(BootOutcome::unchanged(DECOMMISSIONED_MESSAGE));
    }
    install_plugins(config, options, &kong, observed, &mut ledger, lookup).await
}

/// Returns how long to wait for a member to send the spec.
fn choose_spec_timeout(options: &BootGateOptions, record: &LedgerState) -> Duration {
    // If the ledger records a start from the fallback, an earlier container of the same pod has
    // already waited for a member in vain.
    let has_waited = options.fallback.is_some() && record.fallback.is_some();
    // A decommissioned node gets a spec only if the decommission was cancelled, so it asks briefly.
    if is_decommissioned(record) || has_waited {
        options.wait.min(SHORT_WAIT)
    } else {
        options.wait
    }
}

/// Whether the node was decommissioned and keeps its plugins. The spec calls that `released`.
fn is_decommissioned(record: &LedgerState) -> bool {
    record.spec.as_ref().is_some_and(|spec| spec.released)
}

/// The failure, with a hint to look its code up.
pub(crate) fn to_fault(failure: Failure) -> Fault {
    let hint = format!("kctl explain {}", failure.code);
    Fault::new(failure.code, failure.message).hint(hint)
}

fn format_releases(releases: &BTreeMap<PluginName, ReleaseRef>) -> String {
    let names: Vec<String> = releases
        .iter()
        .map(|(name, release)| format!("{name} {}", release.version))
        .collect();
    if names.is_empty() {
        "no plugins from kctl".to_owned()
    } else {
        names.join(", ")
    }
}
