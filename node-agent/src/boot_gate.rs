//! The boot gate: `sync --once`, run before Kong starts.
//!
//! Prepares the node's files, link directory and kong.conf, so that the next Kong starts with the plugins that
//! its group's configuration refers to. Uses the spec of the control plane, or the last known spec if no member
//! answers. Does not run `kong prepare` and signals no process: Kong's own unit prepares, in the environment that only
//! it knows. An agent that starts later finds everything in place and proves it without a reload.
//!
//! Beside a running agent, the boot gate only deletes stale sockets. It keeps Kong down only for a plugin; see [`Obstacle`].

pub mod fallback;
mod files;
mod learn;
mod obstacle;
pub mod plan;
pub(crate) mod unregistered;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use kctl_net::daemon::Daemon;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, NodeSpec, NodeStatus, ReleaseRef};

use crate::config::{Config, duration};
use crate::gateway::kong::{Kong, Limits, LoadVerdict};
use crate::gateway::process::start_environment::Variables;
use crate::gateway::process::{stale_sockets, start_environment};
use crate::gateway::{Runtime as _, WantedPlugins};
use crate::ledger::{Ledger, LedgerState};
use crate::packages::{Links, Packages};
use fallback::Fallback;
use files::Files;
pub use learn::enroll;
use learn::{Learned, NoSpecReason, learn};
pub use obstacle::Obstacle;

/// How long a node that has left its cluster waits for a spec.
const GLANCE: Duration = Duration::from_secs(1);
const RELEASED: &str = "this node was decommissioned with its plugins; nothing was changed";

/// The boot gate's command line.
pub fn command(daemon: Daemon) -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let wait = Arg::new("wait")
        .long("wait")
        .default_value("30s")
        .value_parser(duration);
    daemon
        .command()
        .about("Prepares plugin files and kong.conf before Kong starts, then exits")
        .after_help(
            "Exit code 0: Kong may start. Exit code 1: Kong would fail because of a plugin, or lack one.",
        )
        .arg(flag("once").required(true).help("Prepare the node once and exit"))
        .arg(
            wait.value_name("DURATION")
                .help("How long to wait for the control plane before using its last known spec"),
        )
        .arg(flag("best-effort").help("Let Kong start with the present files and kong.conf if a step fails"))
}

/// Runs the boot gate; exit code 0 when Kong may start.
pub fn main(daemon: Daemon, args: Vec<OsString>) -> ExitCode {
    daemon.main_of(command(daemon), args, |args, config, shutdown| {
        let options = BootGateOptions::of(args);
        async move {
            let prepare = async { gate(&Config::load(&config)?, &options).await };
            let ended = tokio::select! {
                () = shutdown.cancelled() => {
                    let fault = Fault::new(Code::INTERRUPTED, "interrupted before the node was ready");
                    Err(Obstacle::Plugin(fault.hint("run it again")))
                }
                ended = prepare => ended,
            };
            match ended {
                Ok(Prepared { sentence, untested: None, .. }) => println!("✔ {sentence}; Kong may start"),
                Ok(Prepared { sentence, untested: Some(why), .. }) => {
                    eprintln!("⚠ the plugins were not tested: {why}");
                    println!("⚠ {sentence}; Kong may start");
                }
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
    })
}

/// Options of the command line.
#[derive(Clone, Debug)]
pub struct BootGateOptions {
    pub wait: Duration,
    pub best_effort: bool,
    /// What Kong starts with if no member answers and the node has no earlier spec.
    pub fallback: Option<Fallback>,
    /// False for a command that needs the plugins of an ephemeral node, but is no node, such as a migration job.
    pub registers: bool,
    pub then: NextStep,
}

/// What the caller of the boot gate does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Others start Kong, so the gate first tests that Kong can load the plugins.
    Exits,
    /// It starts Kong with the values of kong.conf, which is the test. The file is new, so the spec alone says which plugins
    /// are kctl's.
    StartsKong,
}

impl BootGateOptions {
    fn of(args: &ArgMatches) -> Self {
        Self {
            wait: args
                .get_one("wait")
                .copied()
                .unwrap_or(Duration::from_secs(30)),
            best_effort: args.get_flag("best-effort"),
            fallback: None,
            registers: true,
            then: NextStep::Exits,
        }
    }

    /// Whether the gate goes on without a spec or a release. A container's kong.conf is new, so leaving it unchanged would lose
    /// the plugins that the node has.
    fn uses_what_is_there(&self) -> bool {
        self.best_effort && self.then == NextStep::StartsKong
    }

    /// The end of a hint: how to start Kong despite the error.
    fn way_out(&self) -> &'static str {
        match self.then {
            NextStep::Exits => "or let Kong start unchanged: --best-effort",
            NextStep::StartsKong => {
                "or name a directory of `kctl plugin export` in KCTL_FALLBACK_DIR; \
                 or start Kong with the plugins that this container has: --best-effort, or KCTL_BEST_EFFORT=true"
            }
        }
    }
}

/// What Kong will start with.
#[derive(Clone, Debug)]
pub struct Prepared {
    pub sentence: String,
    /// Kong may lack a plugin or a release that its group has now.
    pub is_incomplete: bool,
    pub is_fallback: bool,
    /// Why the gate could not test that the plugins load.
    pub untested: Option<Failure>,
    /// Empty if the gate changed nothing.
    pub plugins: WantedPlugins,
}

impl Prepared {
    /// What Kong starts with after a failed gate.
    pub fn nothing() -> Self {
        Self {
            is_incomplete: true,
            ..Self::unchanged("no plugins from kctl")
        }
    }

    /// Whether Kong starts from the fallback, or with an incomplete result that `--best-effort` accepts.
    pub fn is_makeshift(&self, best_effort: bool) -> bool {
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
/// `NO_SPEC`, `AGENT_RUNNING`, `FETCH_FAILED`, `FILES_CHANGED`, `ENV_OVERRIDES_CONF`, the codes of kong.conf, and those
/// of a list that does not load. After an error kong.conf is unchanged.
pub async fn gate(config: &Config, options: &BootGateOptions) -> Result<Prepared, Obstacle> {
    let located = config.kong()?;
    if options.then == NextStep::Exits {
        stale_sockets::sweep(&located.prefix).await;
    }
    let mut ledger = match Ledger::lock(config) {
        Err(fault) if fault.code == Code::AGENT_RUNNING => {
            return beside_agent(config).map(Prepared::unchanged);
        }
        opened => opened?.start(&config.node),
    };
    let kong = Kong::with_limits(located, Limits::default());
    let seen = kong.observe().await;
    if seen.facts.master_pid != 0 {
        return Ok(Prepared::unchanged(
            "Kong is already running; nothing was changed",
        ));
    }
    // A decommissioned node gets no answer, so it only looks whether the decommission was cancelled. After a start from the
    // fallback, an earlier container of the pod has waited already.
    let has_waited = options.fallback.is_some() && ledger.record().fallback.is_some();
    let wait = if is_released(ledger.record()) || has_waited {
        options.wait.min(GLANCE)
    } else {
        options.wait
    };
    let status = NodeStatus {
        kong: seen.facts.clone(),
        ..NodeStatus::default()
    };
    let Learned {
        missed,
        mut sources,
    } = learn(config, wait, options.registers, &mut ledger, status).await;
    let record = ledger.record();
    // A container's kong.conf is new, so it needs the plugins that the node keeps.
    if is_released(record) && options.then == NextStep::Exits {
        return Ok(Prepared::unchanged(RELEASED));
    }
    let spec =
        spec_to_follow(config, options, record, missed.as_ref()).map_err(Obstacle::Plugin)?;
    let fallback = options.fallback.as_ref().filter(|_| spec.is_none());
    sources.splice(
        ..0,
        options
            .fallback
            .clone()
            .map(|fallback| Box::new(fallback) as _),
    );

    let names = match (&seen.conf_plugins, &seen.trouble) {
        (Some(names), _) => names.clone(),
        (None, Some(trouble)) => return Err(trouble.clone().into()),
        (None, None) => Vec::new(),
    };
    let plan = match (&spec, options.then) {
        (Some(spec), NextStep::Exits) => plan::plan(spec, record, &names),
        (Some(spec), NextStep::StartsKong) => plan::for_container(spec, record),
        (None, _) => plan::without_spec(record, fallback, options.best_effort),
    };
    plan.notes.iter().for_each(|note| tracing::warn!("{note}"));
    let mut wanted = plan.wanted;
    let own_names: Vec<PluginName> = wanted.listed.keys().cloned().collect();

    let packages = Packages::of(config)?;
    let lua_path = seen.lua_path.as_deref();
    let signed = spec
        .as_ref()
        .map(|spec| &spec.signed)
        .or(fallback.map(|fallback| &fallback.signed));
    let files = Files {
        config,
        options,
        sources: &sources,
        packages: &packages,
        signed,
        lua_path,
    };
    let lacking = files
        .provide(&mut wanted, &record.proven)
        .await
        .map_err(Obstacle::of_files)?;
    packages
        .deploy(&wanted)
        .await
        .map_err(fault)
        .map_err(Obstacle::of_files)?;
    let own = start_environment::own();
    if options.then == NextStep::Exits {
        start_environment::check(&own, &wanted)
            .map_err(fault)
            .map_err(Obstacle::Plugin)?;
    }
    let reused = seen
        .conf_link_dir
        .filter(|g| packages.links_exactly(g, &wanted));
    let made = reused.is_none();
    wanted.link_dir = match reused {
        Some(link_dir) => Some(link_dir),
        None => packages
            .link(ledger.reserve_link_dir_number(), &wanted, Links::Placed)
            .map_err(fault)
            .map_err(Obstacle::of_files)?,
    };
    // Under `run`, Kong's query starts the servers, so that a command that needs none gets none.
    let tested = match options.then {
        NextStep::StartsKong => kong.set_up_servers(&wanted).await.map(|()| None),
        NextStep::Exits => test(&kong, &wanted, &own).await,
    };
    let untested = tested.map_err(|failure| {
        // Delete the new link directory: nothing refers to it, and the agent would delete it too.
        wanted
            .link_dir
            .as_ref()
            .filter(|_| made)
            .map(std::fs::remove_dir_all);
        Obstacle::of_test(failure, &kong.identity())
    })?;
    // Record the names before writing kong.conf. The agent leaves names alone that it has not recorded as its own.
    ledger.update("ledger.managed", |r| {
        r.managed.extend(own_names);
        r.takes_over = spec.is_none();
        r.fallback = fallback.map(|fallback| fallback.releases.clone());
    });
    match kong.arrange(&wanted).await {
        Ok(changed) => {
            ledger.update("ledger.arranged", |r| match &spec {
                Some(spec) => plan::arranged(r, spec, &wanted, config.ephemeral),
                None => r.proven = wanted.clone(),
            });
            Ok(Prepared {
                sentence: sentence(&wanted, missed.as_ref(), spec.as_ref(), &lacking, changed),
                is_incomplete: missed.is_some() || !lacking.is_empty(),
                is_fallback: fallback.is_some(),
                untested,
                plugins: wanted,
            })
        }
        Err(failure) if failure.code == Code::KONG_RUNNING => {
            Ok(Prepared::unchanged(failure.message))
        }
        Err(failure) => Err(failure.into()),
    }
}

/// Starts the plugin servers, and tests the list. Returns why it could not be tested.
async fn test(
    kong: &Kong,
    wanted: &WantedPlugins,
    own: &Variables,
) -> Result<Option<Failure>, Failure> {
    kong.restart_servers(wanted).await?;
    let untested = match kong.test_load(wanted, own).await {
        LoadVerdict::Loads => None,
        LoadVerdict::Untested(why) => Some(why),
        LoadVerdict::Rejected(failure) => return Err(failure),
    };
    if let Some(doubt) = kong.identity().doubt() {
        tracing::warn!("{doubt}");
    }
    Ok(untested)
}

/// The current or the last known spec; `None` if Kong may start without one.
fn spec_to_follow(
    config: &Config,
    options: &BootGateOptions,
    record: &LedgerState,
    missed: Option<&NoSpecReason>,
) -> Result<Option<NodeSpec>, Fault> {
    if let Some(spec) = &record.spec {
        if let Some(missed) = missed {
            tracing::warn!(hint = missed.hint(), "{missed}; using the last known spec");
        }
        return Ok(Some(spec.clone()));
    }

    let missed = missed
        .cloned()
        .unwrap_or(NoSpecReason::Silence(options.wait));
    let fault = Fault::new(
        Code::NO_SPEC,
        format!("{missed}, and node {} has no earlier spec", config.node),
    );
    let falls_back = options.fallback.is_some() && missed.is_outage();
    if !options.uses_what_is_there() && !falls_back {
        return Err(fault.hint(format!("{}; {}", missed.hint(), options.way_out())));
    }
    tracing::warn!(hint = missed.hint(), "{fault}");
    Ok(None)
}

fn is_released(record: &LedgerState) -> bool {
    record.spec.as_ref().is_some_and(|spec| spec.released)
}

/// The failure, with a hint to look its code up.
pub(crate) fn fault(failure: Failure) -> Fault {
    let hint = format!("kctl explain {}", failure.code);
    Fault::new(failure.code, failure.message).hint(hint)
}

/// Runs while an agent holds the state directory: changes nothing, and lets Kong start if everything is in place.
fn beside_agent(config: &Config) -> Result<String, Obstacle> {
    let record = Ledger::peek(&config.state_dir)?;
    if is_released(&record) {
        return Ok(RELEASED.into());
    }

    let running = |why: String| {
        Err(Obstacle::Plugin(Fault::new(Code::AGENT_RUNNING,
            format!(
                "Kong is not ready to start: {why}. A running agent manages this node, so nothing was changed"
            ),
        )
        .hint("stop the agent, run this, then start Kong and the agent")))
    };
    let Some(spec) = record.spec.clone() else {
        return running("the agent has no spec yet".into());
    };

    let kong = Kong::beside(config.kong()?, Limits::default());
    let (names, link_dir) = kong.written().map_err(fault)?;
    let plan = plan::plan(&spec, &record, &names);
    let packages = Packages::beside(&config.lua_dir);

    for (plugin, release) in &plan.wanted.listed {
        if !names.iter().any(|name| name == plugin.as_str()) {
            return running(format!("kong.conf does not list {plugin}"));
        }
        if !packages.verify(plugin, &release.placement()) {
            return running(format!(
                "the files of {plugin} {} differ from the release",
                release.version
            ));
        }
    }

    let linked = link_dir
        .as_ref()
        .is_some_and(|link_dir| packages.links_exactly(link_dir, &plan.wanted));
    let in_former_directory = link_dir
        .as_ref()
        .zip(config.former_lua_dir.as_ref())
        .is_some_and(|(link_dir, former)| {
            Packages::beside(former).links_exactly(link_dir, &plan.wanted)
        });
    if !plan.wanted.listed.is_empty() && !linked && !in_former_directory {
        return running("kong.conf refers to another generation directory".into());
    }
    Ok("a running agent manages this node, and everything is in place; nothing was changed".into())
}

fn sentence(
    wanted: &WantedPlugins,
    missed: Option<&NoSpecReason>,
    spec: Option<&NodeSpec>,
    lacking: &[String],
    changed: bool,
) -> String {
    let names = listed(&wanted.listed);
    let source = match (spec.map(|spec| spec.generation), missed) {
        (None, _) => "without a spec".to_owned(),
        (Some(generation), None) => {
            format!("as the control plane requires (generation {generation})")
        }
        (Some(generation), Some(missed)) => {
            format!("from the last known spec (generation {generation}), because {missed}")
        }
    };
    let except = if lacking.is_empty() {
        String::new()
    } else {
        format!("; it lacks {}", lacking.join(", "))
    };
    let done = if changed {
        "kong.conf was updated"
    } else {
        "kong.conf was up to date"
    };
    format!("{names}, {source}{except}; {done}")
}

fn listed(releases: &BTreeMap<PluginName, ReleaseRef>) -> String {
    let names: Vec<String> = releases
        .iter()
        .map(|(name, r)| format!("{name} {}", r.version))
        .collect();
    if names.is_empty() {
        "no plugins from kctl".to_owned()
    } else {
        names.join(", ")
    }
}
