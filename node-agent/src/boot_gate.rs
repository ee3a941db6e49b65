//! The boot gate: `kctl node-agent sync --once`, run before Kong starts. In a container,
//! `kctl node-agent run` calls it too.
//!
//! It prepares the node so that the next Kong starts with the plugins of the node's *spec*, its
//! desired state:
//!
//! 1. Get the spec from the control plane, or take the last known one if no member answers.
//! 2. Decide which releases Kong should load ([`boot_plan`]).
//! 3. Fetch missing files, and link them in a link directory.
//! 4. Test that Kong can load them.
//! 5. Write kong.conf.
//!
//! The gate signals no process, and leaves `kong prepare` to Kong's own systemd unit, which alone
//! has Kong's environment variables. An agent that starts later needs no reload.
//!
//! The *ledger* is the agent's state file, and keeps the last known spec. A *member* is a server of
//! the control plane. The *fallback* is a directory of exported plugins for a start without a spec.
//!
//! Beside a running agent, the boot gate only deletes stale sockets. A failure keeps Kong from
//! starting only if a plugin would be missing or broken; see [`Obstacle`].

pub mod fallback;
mod files;
mod obstacle;
mod spec_lookup;
pub(crate) mod unregistered;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use kctl_agent_core::boot_plan;
use kctl_agent_core::gateway::{KongObservation, Runtime as _};
use kctl_agent_core::ledger_state::LedgerState;
use kctl_agent_core::wanted::WantedPlugins;
use kctl_kong::environment::Variables;
use kctl_kong::process::{stale_sockets, start_environment};
use kctl_kong_adapter::{Kong, Limits, LoadVerdict};
use kctl_net::daemon::Daemon;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, NodeSpec, NodeStatus, ReleaseRef};

use crate::config::{Config, parse_duration};
use crate::ledger::Ledger;
use crate::packages::{LinkTargets, Packages};
use fallback::Fallback;
use files::Files;
pub use obstacle::Obstacle;
pub use spec_lookup::enroll;
use spec_lookup::{NoSpecReason, SpecLookup, look_up_spec};

/// How long to wait for a spec if no answer is expected; see [`choose_spec_timeout`].
const SHORT_WAIT: Duration = Duration::from_secs(1);
const DECOMMISSIONED_MESSAGE: &str =
    "this node was decommissioned with its plugins; nothing was changed";

/// The boot gate's command line.
pub fn command(daemon: Daemon) -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let wait = Arg::new("wait")
        .long("wait")
        .default_value("30s")
        .value_parser(parse_duration);
    daemon
        .command()
        .about("Prepares plugin files and kong.conf before Kong starts, then exits")
        .after_help(
            "Exit code 0: Kong may start. Exit code 1: Kong would fail because of a plugin, \
             or lack one.",
        )
        .arg(
            flag("once")
                .required(true)
                .help("Prepare the node once and exit"),
        )
        .arg(
            wait.value_name("DURATION")
                .help("How long to wait for the control plane before using its last known spec"),
        )
        .arg(
            flag("best-effort")
                .help("Let Kong start with the present files and kong.conf if a step fails"),
        )
}

/// Runs the boot gate; exit code 0 when Kong may start.
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    daemon.run_main(command(daemon), args, |args, config, shutdown| {
        let options = BootGateOptions::from_args(args);
        async move {
            let prepare = async { prepare_node(&Config::load(&config)?, &options).await };
            let outcome = tokio::select! {
                () = shutdown.cancelled() => {
                    let message = "interrupted before the node was ready";
                    let fault = Fault::new(Code::INTERRUPTED, message);
                    Err(Obstacle::Plugin(fault.hint("run it again")))
                }
                outcome = prepare => outcome,
            };
            print_outcome(outcome, &options)
        }
    })
}

/// Prints the outcome if Kong may start. Otherwise returns the fault that keeps Kong down.
fn print_outcome(
    outcome: Result<BootOutcome, Obstacle>,
    options: &BootGateOptions,
) -> Result<(), Fault> {
    match outcome {
        Ok(BootOutcome {
            sentence, untested, ..
        }) => match untested {
            None => println!("✔ {sentence}; Kong may start"),
            Some(why) => {
                eprintln!("⚠ the plugins were not tested: {why}");
                println!("⚠ {sentence}; Kong may start");
            }
        },
        // This failure does not show that a plugin is missing or broken, so Kong may start.
        Err(Obstacle::Other(fault)) => {
            eprintln!(
                "⚠ {fault}\n  {}\n  Kong starts with the present files and kong.conf",
                fault.hint
            );
        }
        Err(Obstacle::Plugin(fault)) if options.best_effort => {
            eprintln!(
                "⚠ {fault}\n  Kong starts with the present files and kong.conf (--best-effort)"
            );
        }
        Err(Obstacle::Plugin(fault)) => return Err(fault),
    }
    Ok(())
}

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
    /// Others start Kong, so the gate first tests that Kong can load the plugins.
    Exits,
    /// The caller starts Kong itself, as in a container, so no separate test is needed. Its
    /// kong.conf is new, so the spec alone says which plugins are kctl's.
    StartsKong,
}

impl BootGateOptions {
    fn from_args(args: &ArgMatches) -> Self {
        Self {
            wait: args
                .get_one("wait")
                .copied()
                .unwrap_or(Duration::from_secs(30)),
            best_effort: args.get_flag("best-effort"),
            fallback: None,
            registers: true,
            next_step: NextStep::Exits,
        }
    }

    /// Whether the gate goes on without a spec or a release. A container's kong.conf is new, so
    /// leaving it unchanged would lose the plugins that the node has.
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
    pub fn is_degraded(&self, best_effort: bool) -> bool {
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
    config: &Config,
    options: &BootGateOptions,
) -> Result<BootOutcome, Obstacle> {
    let kong_config = config.kong()?;
    if options.next_step == NextStep::Exits {
        stale_sockets::remove_all(&kong_config.prefix).await;
    }
    // Change nothing else while an agent or Kong runs.
    let mut ledger = match Ledger::lock(config) {
        Err(fault) if fault.code == Code::AGENT_RUNNING => {
            return check_beside_agent(config).map(BootOutcome::unchanged);
        }
        opened => opened?.start(&config.node),
    };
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
    let status = NodeStatus {
        kong: observed.facts.clone(),
        ..NodeStatus::default()
    };
    let lookup = look_up_spec(config, wait, options.registers, &mut ledger, status).await;

    // A decommissioned node stays unchanged, except in a container: there kong.conf is new, and
    // needs the plugins that the node keeps.
    if is_decommissioned(ledger.record()) && options.next_step == NextStep::Exits {
        return Ok(BootOutcome::unchanged(DECOMMISSIONED_MESSAGE));
    }
    install_plugins(config, options, &kong, observed, &mut ledger, lookup).await
}

/// Does the steps after the lookup of the spec: chooses the releases, places and tests their files,
/// and writes kong.conf.
async fn install_plugins(
    config: &Config,
    options: &BootGateOptions,
    kong: &Kong,
    observed: KongObservation,
    ledger: &mut Ledger,
    lookup: SpecLookup,
) -> Result<BootOutcome, Obstacle> {
    let SpecLookup {
        no_spec_reason,
        mut sources,
    } = lookup;
    let record = ledger.record();
    let spec =
        choose_spec(config, options, record, no_spec_reason.as_ref()).map_err(Obstacle::Plugin)?;

    // The fallback decides which plugins Kong gets only if there is no spec.
    let fallback_as_spec = if spec.is_none() {
        options.fallback.as_ref()
    } else {
        None
    };
    // Its files are used with a spec too, so that a release which it has needs no download.
    if let Some(fallback) = &options.fallback {
        sources.insert(0, Box::new(fallback.clone()));
    }

    // Decide which releases Kong should load.
    let mut wanted = choose_plugins(options, spec.as_ref(), record, &observed)?;
    let managed_names: Vec<PluginName> = wanted.listed.keys().cloned().collect();

    // Put the files in place.
    let packages = Packages::from_config(config)?;
    let signed = match &spec {
        Some(spec) => Some(&spec.signed),
        None => fallback_as_spec.map(|fallback| &fallback.signed),
    };
    let files = Files {
        config,
        options,
        sources: &sources,
        packages: &packages,
        signed,
        lua_path: observed.lua_path.as_deref(),
    };
    let missing_releases = files
        .provide(&mut wanted, &record.proven)
        .await
        .map_err(Obstacle::from_file_fault)?;
    packages
        .deploy(&wanted)
        .await
        .map_err(to_fault)
        .map_err(Obstacle::from_file_fault)?;

    // Link the files, and test that Kong loads them.
    let untested = link_and_test(
        kong,
        &packages,
        ledger,
        &mut wanted,
        observed.conf_link_dir,
        options.next_step,
    )
    .await?;

    // Record the names before writing kong.conf. The agent leaves names alone that it has not
    // recorded as its own.
    ledger.update("ledger.managed", |record| {
        record.managed.extend(managed_names);
        // Without a spec, the agent completes `managed` when the first one arrives.
        record.takes_over = spec.is_none();
        record.fallback = fallback_as_spec.map(|fallback| fallback.releases.clone());
    });
    let has_conf_changed = match kong.configure_next_start(&wanted).await {
        Ok(has_conf_changed) => has_conf_changed,
        // Kong has started since the check in `prepare_node`.
        Err(failure) if failure.code == Code::KONG_RUNNING => {
            return Ok(BootOutcome::unchanged(failure.message));
        }
        Err(failure) => return Err(failure.into()),
    };
    // Record what kong.conf lists now, so that the agent expects these plugins after Kong's start.
    ledger.update("ledger.arranged", |record| match &spec {
        Some(spec) => boot_plan::record_arranged(record, spec, &wanted, config.ephemeral),
        None => record.proven = wanted.clone(),
    });

    Ok(BootOutcome {
        sentence: describe_outcome(
            &wanted,
            no_spec_reason.as_ref(),
            spec.as_ref(),
            &missing_releases,
            has_conf_changed,
        ),
        is_incomplete: no_spec_reason.is_some() || !missing_releases.is_empty(),
        is_fallback: fallback_as_spec.is_some(),
        untested,
        plugins: wanted,
    })
}

/// Returns how long to wait for a member to send the spec.
fn choose_spec_timeout(options: &BootGateOptions, record: &LedgerState) -> Duration {
    // After a start from the fallback, an earlier container of the pod has waited already.
    let has_waited = options.fallback.is_some() && record.fallback.is_some();
    // A decommissioned node gets no answer. It only checks whether the decommission was cancelled.
    if is_decommissioned(record) || has_waited {
        options.wait.min(SHORT_WAIT)
    } else {
        options.wait
    }
}

/// Decides which releases Kong should start with, and logs where they differ from the spec.
fn choose_plugins(
    options: &BootGateOptions,
    spec: Option<&NodeSpec>,
    record: &LedgerState,
    observed: &KongObservation,
) -> Result<WantedPlugins, Obstacle> {
    let conf_plugins = match (&observed.conf_plugins, &observed.trouble) {
        (Some(names), _) => names.clone(),
        (None, Some(trouble)) => return Err(trouble.clone().into()),
        (None, None) => Vec::new(),
    };
    let plan = match (spec, options.next_step) {
        (Some(spec), NextStep::Exits) => boot_plan::plan(spec, record, &conf_plugins),
        (Some(spec), NextStep::StartsKong) => boot_plan::for_container(spec, record),
        (None, _) => {
            let releases = options.fallback.as_ref().map(|fallback| &fallback.releases);
            boot_plan::without_spec(record, releases, options.best_effort)
        }
    };
    for note in &plan.notes {
        tracing::warn!("{note}");
    }
    Ok(plan.wanted)
}

/// Sets `wanted.link_dir` to a directory with links to the releases, and tests that Kong loads
/// them. Reuses `conf_link_dir`, the one in kong.conf, if it has the right links. Skips the test if
/// the caller starts Kong next.
///
/// Returns the value for [`BootOutcome::untested`].
async fn link_and_test(
    kong: &Kong,
    packages: &Packages,
    ledger: &mut Ledger,
    wanted: &mut WantedPlugins,
    conf_link_dir: Option<PathBuf>,
    next_step: NextStep,
) -> Result<Option<Failure>, Obstacle> {
    let environment = start_environment::own();
    if next_step == NextStep::Exits {
        start_environment::check_no_override(&environment, wanted)
            .map_err(to_fault)
            .map_err(Obstacle::Plugin)?;
    }

    let reusable_link_dir = conf_link_dir.filter(|dir| packages.links_exactly(dir, wanted));
    let is_link_dir_new = reusable_link_dir.is_none();
    wanted.link_dir = match reusable_link_dir {
        Some(link_dir) => Some(link_dir),
        None => packages
            .create_link_dir(
                ledger.reserve_link_dir_number(),
                wanted,
                LinkTargets::Placed,
            )
            .map_err(to_fault)
            .map_err(Obstacle::from_file_fault)?,
    };

    let outcome = match next_step {
        // Set up the server processes of Go plugins, but do not start them. Kong does that when it
        // asks for the plugins, so a container that runs another command starts no server.
        NextStep::StartsKong => kong.set_up_servers(wanted).await.map(|()| None),
        NextStep::Exits => test_plugins(kong, wanted, &environment).await,
    };
    outcome.map_err(|failure| {
        // Delete the new link directory: nothing refers to it, and the agent would delete it too.
        if is_link_dir_new && let Some(link_dir) = &wanted.link_dir {
            let _best_effort = std::fs::remove_dir_all(link_dir);
        }
        Obstacle::from_test_failure(failure, &kong.identity())
    })
}

/// Starts the plugin servers, and tests the list. Returns `Ok(Some(why))` if the test could not
/// run.
async fn test_plugins(
    kong: &Kong,
    wanted: &WantedPlugins,
    environment: &Variables,
) -> Result<Option<Failure>, Failure> {
    kong.restart_servers(wanted).await?;
    let untested = match kong.test_load(wanted, environment).await {
        LoadVerdict::Loads => None,
        LoadVerdict::Untested(why) => Some(why),
        LoadVerdict::Rejected(failure) => return Err(failure),
    };
    if let Some(doubt) = kong.identity().guess_note() {
        tracing::warn!("{doubt}");
    }
    Ok(untested)
}

/// The current or the last known spec; `None` if Kong may start without one.
fn choose_spec(
    config: &Config,
    options: &BootGateOptions,
    record: &LedgerState,
    no_spec_reason: Option<&NoSpecReason>,
) -> Result<Option<NodeSpec>, Fault> {
    if let Some(spec) = &record.spec {
        if let Some(no_spec_reason) = no_spec_reason {
            tracing::warn!(
                hint = no_spec_reason.hint(),
                "{no_spec_reason}; using the last known spec"
            );
        }
        return Ok(Some(spec.clone()));
    }

    let no_spec_reason = no_spec_reason
        .cloned()
        .unwrap_or(NoSpecReason::Silence(options.wait));
    let fault = Fault::new(
        Code::NO_SPEC,
        format!(
            "{no_spec_reason}, and node {} has no earlier spec",
            config.node
        ),
    );
    let falls_back = options.fallback.is_some() && no_spec_reason.is_outage();
    let may_start_without_spec = options.may_start_incomplete() || falls_back;
    if !may_start_without_spec {
        return Err(fault.hint(format!(
            "{}; {}",
            no_spec_reason.hint(),
            options.override_hint()
        )));
    }
    tracing::warn!(hint = no_spec_reason.hint(), "{fault}");
    Ok(None)
}

/// Whether the node was decommissioned and keeps its plugins.
fn is_decommissioned(record: &LedgerState) -> bool {
    record.spec.as_ref().is_some_and(|spec| spec.released)
}

/// The failure, with a hint to look its code up.
pub(crate) fn to_fault(failure: Failure) -> Fault {
    let hint = format!("kctl explain {}", failure.code);
    Fault::new(failure.code, failure.message).hint(hint)
}

/// Runs while an agent holds the state directory: changes nothing, and lets Kong start if
/// everything is in place.
fn check_beside_agent(config: &Config) -> Result<String, Obstacle> {
    let record = Ledger::peek(&config.state_dir)?;
    if is_decommissioned(&record) {
        return Ok(DECOMMISSIONED_MESSAGE.into());
    }

    let Some(spec) = record.spec.clone() else {
        return Err(not_ready("the agent has no spec yet"));
    };

    let kong = Kong::without_cleanup(config.kong()?, Limits::default());
    let (names, link_dir) = kong.read_configured_plugins().map_err(to_fault)?;
    let plan = boot_plan::plan(&spec, &record, &names);
    let packages = Packages::read_only(&config.lua_dir);

    for (plugin, release) in &plan.wanted.listed {
        if !names.iter().any(|name| name == plugin.as_str()) {
            return Err(not_ready(&format!("kong.conf does not list {plugin}")));
        }
        if !packages.verify(plugin, &release.placement()) {
            return Err(not_ready(&format!(
                "the files of {plugin} {} differ from the release",
                release.version
            )));
        }
    }

    let is_linked = link_dir
        .as_ref()
        .is_some_and(|link_dir| packages.links_exactly(link_dir, &plan.wanted));
    // While the agent moves its files to a new `lua_dir`, kong.conf may still name the former one.
    let is_linked_in_former_dir = match (&link_dir, &config.former_lua_dir) {
        (Some(link_dir), Some(former)) => {
            Packages::read_only(former).links_exactly(link_dir, &plan.wanted)
        }
        _ => false,
    };
    let are_links_correct = plan.wanted.listed.is_empty() || is_linked || is_linked_in_former_dir;
    if !are_links_correct {
        return Err(not_ready(
            "kong.conf refers to another generation directory",
        ));
    }
    Ok("a running agent manages this node, and everything is in place; nothing was changed".into())
}

/// The obstacle for a node that the gate cannot prepare because an agent runs.
fn not_ready(why: &str) -> Obstacle {
    let message = format!(
        "Kong is not ready to start: {why}. A running agent manages this node, so nothing was \
         changed"
    );
    let hint = "stop the agent, run this, then start Kong and the agent";
    Obstacle::Plugin(Fault::new(Code::AGENT_RUNNING, message).hint(hint))
}

/// Builds [`BootOutcome::sentence`].
fn describe_outcome(
    wanted: &WantedPlugins,
    no_spec_reason: Option<&NoSpecReason>,
    spec: Option<&NodeSpec>,
    missing_releases: &[String],
    has_conf_changed: bool,
) -> String {
    let names = format_releases(&wanted.listed);
    let source = match (spec.map(|spec| spec.generation), no_spec_reason) {
        (None, _) => "without a spec".to_owned(),
        (Some(generation), None) => {
            format!("as the control plane requires (generation {generation})")
        }
        (Some(generation), Some(no_spec_reason)) => {
            format!("from the last known spec (generation {generation}), because {no_spec_reason}")
        }
    };
    let missing_note = if missing_releases.is_empty() {
        String::new()
    } else {
        format!("; it lacks {}", missing_releases.join(", "))
    };
    let conf_note = if has_conf_changed {
        "kong.conf was updated"
    } else {
        "kong.conf was up to date"
    };
    format!("{names}, {source}{missing_note}; {conf_note}")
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
