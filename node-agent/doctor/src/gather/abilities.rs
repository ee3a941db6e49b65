//! Tries what a rehearsal needs on this node: reading Kong's entities, and observing a request in a
//! temporary Kong. That Kong is sealed: the kernel denies it the network, and writes to the node's
//! files.
//!
//! These checks are slow, so the doctor runs them only for a bug report.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::logs::kong_messages::is_about_licence;
use kctl_kong::scratch::memory;
use kctl_kong::scratch::preflight::SCRATCH_KONG_MEMORY;
use kctl_kong::scratch::rehearsal::{Confinement, Rehearser, Setup, StartError};
use kctl_kong::servers::dump::has_shell;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalTask;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::planner::{self, Tasks};
use kctl_router::entities::{EntityKind, EntitySource as _, EntityStore, Query};
use serde_json::{Value, json};

use super::trials::{Trials, build_launcher, scratch_tag};
use super::{KongLocation, prepared_env};
use crate::DoctorFacts;
use crate::bug_report::{Abilities, DoctorCause, DoctorVerdict, require};

/// The plugin to observe. Every Kong bundles it, and it needs no configuration values.
const SAMPLE_PLUGIN: &str = "correlation-id";

pub async fn try_abilities(
    location: &KongLocation,
    facts: &DoctorFacts,
    progress: &(dyn Fn(&str) + Sync),
) -> Abilities {
    let mut abilities = Abilities::untried(has_shell());
    if facts.version.value().is_none() {
        return abilities;
    }
    let cli = location.cli(&facts.prefix);
    let Ok(settings) = location.settings(facts.dialect.grammar, facts.is_running(), &cli) else {
        return abilities;
    };
    // The settings of the last `kong prepare`.
    let env = prepared_env(Ok(&settings.file), facts).ok();
    let trials = Trials {
        location,
        cli: &cli,
        file: &settings.file,
        env: env.as_ref(),
        progress,
    };

    if let Some(env) = &env {
        progress("routes and configurations");
        // Where Kong keeps its entities, such as a database.
        abilities.home = Some(env.home());
        abilities.entities = read_entities(&trials, facts, env).await;
    }
    // A temporary Kong can start only if the doctor's `kong prepare` has accepted kong.conf.
    if facts.dry_run.value().is_some() {
        progress("a request in a sealed Kong");
        abilities.rehearsal = Box::pin(rehearse(&trials, facts)).await;
    }
    abilities
}

/// Tries the Admin API, or else a data plane's cache, or else the declarative file.
async fn read_entities(trials: &Trials<'_>, facts: &DoctorFacts, env: &KongEnv) -> DoctorVerdict {
    let kinds = [
        EntityKind::Services,
        EntityKind::Routes,
        EntityKind::Plugins,
        EntityKind::Partials,
    ];
    if let Some(api) = trials.location.admin_api(env) {
        require(facts.is_running(), "Kong does not run.")?;
        let mut stop_at_first = |_: Value| ControlFlow::Break(());
        for workspace in api.open_workspaces().await? {
            for kind in kinds {
                workspace.scan(Query::All(kind), &mut stop_at_first).await?;
            }
        }
        Ok(())
    } else if env.home() == ConfigHome::DataPlane {
        let cached = config_cache::read_workspaces(&facts.prefix, env, &kinds);
        require(
            cached.is_some(),
            "The data plane's cache is empty, encrypted or in an unknown format.",
        )
    } else {
        require(
            trials.read_declarative_text(facts).is_some(),
            "There is neither an Admin API nor a readable declarative file.",
        )
    }
}

/// Sends a request through [`SAMPLE_PLUGIN`], and checks that kctl sees the plugin run.
async fn rehearse(trials: &Trials<'_>, facts: &DoctorFacts) -> DoctorVerdict {
    require(facts.dialect.is_3_or_later(), "It needs Kong 3.0 or later.")?;
    require(
        memory::available() > SCRATCH_KONG_MEMORY,
        "There is too little memory for a scratch Kong.",
    )?;

    // Load the node's plugins and the sample. A leading `off` would turn them all off.
    let mut environment = trials.start_environment(facts).await;
    let mut plugins = facts
        .conf()
        .map(|conf| conf.plugin_names.clone())
        .unwrap_or_default();
    plugins.retain(|name| name != "off");
    plugins.push(SAMPLE_PLUGIN.into());
    environment.insert("KONG_PLUGINS".into(), plugins.join(","));

    // The temporary Kong's directory gets its name from `tag`.
    let tag = scratch_tag(&facts.prefix);
    let rehearser = Rehearser {
        launcher: build_launcher(trials.location, trials.cli, facts, &environment, &tag),
        confinement: Confinement::Sealed,
        log_level: "warn",
    };
    let plan = plan_sample().await?;
    let setup = Setup {
        conf: trials.file.text.clone(),
        document: plan.document.clone(),
        // `None` would load all bundled plugins, which slows the start. The sample needs no entry
        // here, because `KONG_PLUGINS` names it.
        plugins_in_use: Some(BTreeSet::new()),
        go_plugins: Vec::new(),
        tested: BTreeMap::new(),
    };
    let run = rehearser
        .replay(&setup, &plan)
        .await
        .map_err(explain_failed_start)?;
    let mut exchanges = run.exchanges.values().flatten();
    let served = exchanges.find(|exchange| exchange.upstream.is_some());
    let served = served.ok_or(DoctorCause::new(
        "A sealed Kong starts, but passes no request on.",
    ))?;
    require(
        served.calls.iter().any(|call| call.plugin == SAMPLE_PLUGIN),
        "kctl cannot observe the plugins of this Kong.",
    )
}

/// Plans the requests for a gateway that has one route and [`SAMPLE_PLUGIN`].
async fn plan_sample() -> Result<RehearsalPlan, Failure> {
    let gateway = EntityStore::from_declarative(&json!({
        "services": [{"name": "sample", "host": "127.0.0.1", "routes": [{"paths": ["/"]}]}],
        "plugins": [{"name": SAMPLE_PLUGIN}],
    }));
    let plugin = PluginName::parse_original(SAMPLE_PLUGIN)?;
    planner::plan(
        &[gateway],
        &Tasks::from([(plugin, RehearsalTask::default())]),
    )
    .await
}

fn explain_failed_start(error: StartError) -> DoctorCause {
    match error {
        StartError::Unsealed(_) => {
            DoctorCause::new("The kernel or the container lacks Landlock or seccomp.")
        }
        StartError::Needs(_) => DoctorCause::new("Kong or a plugin needs the network to start."),
        StartError::Failed(failure) if is_about_licence(&failure.message) => {
            DoctorCause::of_code(&Code::SCRATCH_UNLICENSED)
        }
        StartError::Failed(failure) => failure.into(),
    }
}
