//! Installs the node's plugins while Kong is down, after the node has asked for its *spec*, the
//! desired state.
//!
//! The *ledger*, the agent's state file, has the new spec or else the last known one. Without any,
//! a container may start from its *fallback*, a directory of exported plugins. In the ledger,
//! `proven` is the list of plugins that the agent expects Kong to run.
//!
//! After a [`BootObstacle::Plugin`], Kong must stay down. After any other obstacle, it may try to
//! start.

use kctl_kong_adapter::Kong;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::NodeSpec;
use kctl_reconcile::boot_plan;
use kctl_reconcile::gateway::KongObservation;
use kctl_reconcile::ledger_state::LedgerState;
use kctl_reconcile::wanted::WantedPlugins;

use super::files::Files;
use super::load_test::link_and_test;
use super::spec_lookup::{NoSpecReason, SpecLookup};
use super::{BootGateOptions, BootObstacle, BootOutcome, NextStep, format_releases, to_fault};
use crate::config::NodeAgentConfig;
use crate::ledger::Ledger;
use crate::packages::Packages;

/// Chooses the releases, places and tests their files, and writes kong.conf.
pub(super) async fn install_plugins(
    config: &NodeAgentConfig,
    options: &BootGateOptions,
    kong: &Kong,
    observed: KongObservation,
    ledger: &mut Ledger,
    lookup: SpecLookup,
) -> Result<BootOutcome, BootObstacle> {
    let no_spec_reason = lookup.no_spec_reason;
    let mut sources = lookup.sources;
    let record = ledger.record();
    let spec = choose_spec(config, options, record, no_spec_reason.as_ref())
        .map_err(BootObstacle::Plugin)?;

    // The spec, or else the fallback, chooses the plugins and has their signatures.
    let (used_fallback, signatures) = match (&spec, &options.fallback) {
        (Some(spec), _) => (None, Some(&spec.signed)),
        (None, Some(fallback)) => (Some(&fallback.releases), Some(&fallback.signed)),
        (None, None) => (None, None),
    };
    // Even with a spec, a release that the fallback has needs no download.
    if let Some(fallback) = &options.fallback {
        sources.insert(0, Box::new(fallback.clone()));
    }

    let mut wanted = choose_plugins(options, spec.as_ref(), record, &observed)?;
    // Take the names now, because `provide` may drop unavailable releases from `wanted`.
    let managed_names: Vec<PluginName> = wanted.listed.keys().cloned().collect();

    let packages = Packages::from_config(config)?;
    let files = Files {
        config,
        options,
        sources: &sources,
        packages: &packages,
        signed: signatures,
        lua_path: observed.lua_path.as_deref(),
    };
    let missing_releases = files
        .provide(&mut wanted, &record.proven)
        .await
        .map_err(BootObstacle::from_file_fault)?;

    // `untested` says why the test could not run, if so.
    let untested = link_and_test(
        kong,
        &packages,
        ledger,
        &mut wanted,
        observed.conf_link_dir,
        options.next_step,
    )
    .await?;

    // Record the names as kctl's before kong.conf gets them, because the agent leaves any other
    // name in that file alone. The string names this write for tests that inject faults.
    let recorded = ledger.try_update("ledger.managed", |record| {
        record.managed.extend(managed_names);
        // Without a spec, it is unknown which plugins in the user's list kctl should manage. This
        // flag makes the agent manage all those that its first spec enables.
        record.takes_over = spec.is_none();
        record.fallback = used_fallback.cloned();
    });
    recorded.map_err(to_fault)?;
    let has_conf_changed = match kong.configure_next_start(&wanted).await {
        Ok(has_conf_changed) => has_conf_changed,
        // Kong has started in the meantime.
        Err(failure) if failure.code == Code::KONG_RUNNING => {
            return Ok(BootOutcome::unchanged(failure.message));
        }
        Err(failure) => return Err(failure.into()),
    };
    // The agent expects these plugins after Kong's start.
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
        is_fallback: used_fallback.is_some(),
        untested,
        plugins: wanted,
    })
}

/// The current or the last known spec; `None` if Kong may start without one. `no_spec_reason` is
/// set if the control plane has not sent a current one.
fn choose_spec(
    config: &NodeAgentConfig,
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

    // A lookup that has left no spec always gives a reason, so the default is only a safeguard.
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

/// Decides which releases Kong should start with, and logs where they differ from the spec.
fn choose_plugins(
    options: &BootGateOptions,
    spec: Option<&NodeSpec>,
    record: &LedgerState,
    observed: &KongObservation,
) -> Result<WantedPlugins, BootObstacle> {
    // The names in kong.conf. If they are unknown, `trouble` says why.
    let conf_plugins = match (&observed.conf_plugins, &observed.trouble) {
        (Some(names), _) => names.clone(),
        (None, Some(read_failure)) => return Err(read_failure.clone().into()),
        (None, None) => Vec::new(),
    };
    let plan = match (spec, options.next_step) {
        // On a host, this process exits, and systemd starts Kong with the existing kong.conf.
        (Some(spec), NextStep::Exits) => boot_plan::plan(spec, record, &conf_plugins),
        // A container's kong.conf is new, so it does not tell which plugins are kctl's.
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

/// Tells the user which releases Kong will start with, and what has decided that.
fn describe_outcome(
    wanted: &WantedPlugins,
    no_spec_reason: Option<&NoSpecReason>,
    spec: Option<&NodeSpec>,
    missing_releases: &[String],
    has_conf_changed: bool,
) -> String {
    let names = format_releases(&wanted.listed);
    let differs_from_spec = spec.is_some_and(|spec| {
        let mut plugins = spec.plugins.iter();
        plugins.any(|(name, plugin)| plugin.enabled.as_ref() != wanted.listed.get(name))
    });
    let source = match (spec.map(|spec| spec.generation), no_spec_reason) {
        (None, _) => "without a spec".to_owned(),
        // A difference that a missing release explains is in `missing_note` instead.
        (Some(generation), None) if differs_from_spec && missing_releases.is_empty() => {
            format!("which differs from the control plane (generation {generation})")
        }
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
