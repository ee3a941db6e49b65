//! Finds problems of the node's Kong for the agent's status. These are the checks of `kctl doctor`
//! that need only what the agent observes anyway, and they use the same codes.
//!
//! Most compare two of these four lists of plugins: those in kong.conf, those that `kong prepare`
//! has rendered for the next reload, those that Kong has loaded, and those that its entities use.
//! Kong's own name for the last list is `enabled_in_cluster`.

use std::collections::BTreeSet;

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongState};

use crate::gateway::KongObservation;

/// Names of plugins, with `bundled` expanded.
type Names = BTreeSet<String>;

/// Finds the problems of a node on which the agent does nothing at the moment.
pub fn check_kong(kong: &KongObservation) -> Vec<Failure> {
    let in_conf = kong
        .conf_plugins
        .as_deref()
        .map(|names| kong.dialect.expand_bundled(names));
    let prepared = kong
        .prepared_plugins
        .as_deref()
        .map(|names| kong.dialect.expand_bundled(names));
    let problems = [
        check_master(kong),
        check_used_are_in_conf(kong, in_conf.as_ref(), prepared.as_ref()),
        check_used_are_loaded(kong),
        check_conf_is_prepared(kong, in_conf.as_ref(), prepared.as_ref()),
        check_readiness(kong),
    ];
    problems.into_iter().flatten().collect()
}

fn check_master(kong: &KongObservation) -> Option<Failure> {
    match kong.facts.state {
        KongState::Down => Some(Failure::new(Code::KONG_DOWN, "no Kong runs on this node")),
        KongState::Stopped => Some(Failure::new(
            Code::KONG_STOPPED,
            "Kong's master is suspended (SIGSTOP or a debugger)",
        )),
        KongState::Running | KongState::Unknown => None,
    }
}

fn check_used_are_in_conf(
    kong: &KongObservation,
    in_conf: Option<&Names>,
    prepared: Option<&Names>,
) -> Option<Failure> {
    let used = kong.enabled_in_cluster.as_ref()?;
    let missing: Vec<&str> = used
        .difference(in_conf?)
        .map(String::as_str)
        .filter(|name| !is_unknown_bundled_plugin(name, kong, prepared))
        .collect();
    if missing.is_empty() {
        return None;
    }
    let message = format!(
        "{} is in use but not enabled in kong.conf: Kong will not start after the next restart",
        join_names(&missing)
    );
    Some(Failure::new(Code::IN_USE_NOT_ENABLED, message).with_plugins(missing))
}

/// Whether Kong has loaded a plugin that its prepared list does not name. Then `bundled` must have
/// brought it, although kctl does not know it as a bundled plugin.
fn is_unknown_bundled_plugin(name: &str, kong: &KongObservation, prepared: Option<&Names>) -> bool {
    let is_prepared = prepared.is_some_and(|prepared| prepared.contains(name));
    kong.is_in_conf("bundled") && kong.has_loaded(name) && !is_prepared
}

fn check_used_are_loaded(kong: &KongObservation) -> Option<Failure> {
    let used = kong.enabled_in_cluster.as_ref()?;
    let loaded = kong.loaded.as_ref()?;
    let missing: Vec<&str> = used
        .iter()
        .map(String::as_str)
        .filter(|name| !loaded.contains_key(*name))
        .collect();
    if missing.is_empty() {
        return None;
    }
    let message = format!(
        "{} is in use but not loaded: this node ignores all changes of plugin configurations",
        join_names(&missing)
    );
    Some(Failure::new(Code::STALE_ITERATOR, message).with_plugins(missing))
}

fn check_conf_is_prepared(
    kong: &KongObservation,
    in_conf: Option<&Names>,
    prepared: Option<&Names>,
) -> Option<Failure> {
    let names: Vec<&str> = in_conf?
        .symmetric_difference(prepared?)
        .map(String::as_str)
        .collect();
    // A Kong that is down reads kong.conf anew at its start.
    if names.is_empty() || kong.facts.state == KongState::Down {
        return None;
    }
    let names = names.join(", ");
    let message =
        format!("these plugins differ between kong.conf and what the next reload loads: {names}");
    Some(Failure::new(Code::CONF_NOT_IN_EFFECT, message))
}

fn check_readiness(kong: &KongObservation) -> Option<Failure> {
    let facts = &kong.facts;
    // `check_master` reports a Kong that does not run. One that has never had a configuration is
    // expected to be unready.
    if facts.state != KongState::Running || facts.ready || facts.awaits_config() {
        return None;
    }
    Some(Failure::new(
        Code::NOT_READY,
        "Kong reports that it is not ready, or does not answer",
    ))
}
