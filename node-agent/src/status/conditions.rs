//! The doctor's checks that need only what the agent observes anyway.
#![deny(clippy::disallowed_methods)]

use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, KongState};

use crate::gateway::KongObservation;

/// The problems of a node that has nothing to do; the codes are those of the doctor.
pub fn of(kong: &KongObservation) -> Vec<Failure> {
    let mut found = Vec::new();
    let mut say = |code: Code, message: String| found.push(Failure::new(code, message));
    let running = kong.facts.state == KongState::Running;
    match kong.facts.state {
        KongState::Down => say(Code::KONG_DOWN, "no Kong runs on this node".into()),
        KongState::Stopped => say(
            Code::KONG_STOPPED,
            "Kong's master is suspended (SIGSTOP or a debugger)".into(),
        ),
        KongState::Running | KongState::Unknown => {}
    }

    let expanded = |names: &[String]| kong.dialect.expanded(names);
    let written = kong.conf_plugins.as_deref().map(expanded);
    let prepared = kong.prepared_plugins.as_deref().map(expanded);
    let came = |name: &&String| {
        let bundled = kong.conf_plugins.iter().flatten().any(|n| n == "bundled");
        bundled
            && kong.loaded.as_ref().is_some_and(|l| l.contains_key(*name))
            && !prepared.as_ref().is_some_and(|a| a.contains(*name))
    };

    if let (Some(used), Some(written)) = (&kong.enabled_in_cluster, &written) {
        let missing: Vec<&str> = used
            .difference(written)
            .filter(|n| !came(n))
            .map(String::as_str)
            .collect();
        if !missing.is_empty() {
            let message = format!(
                "{} is in use but not enabled in kong.conf: Kong will not start after the next restart",
                missing.join(", ")
            );
            say(Code::IN_USE_NOT_ENABLED, message);
        }
    }

    if let (Some(used), Some(loaded)) = (&kong.enabled_in_cluster, &kong.loaded) {
        let missing: Vec<&str> = used
            .iter()
            .filter(|n| !loaded.contains_key(*n))
            .map(String::as_str)
            .collect();
        if !missing.is_empty() {
            let message = format!(
                "{} is in use but not loaded: this node ignores all changes of plugin configurations",
                missing.join(", ")
            );
            say(Code::STALE_ITERATOR, message);
        }
    }

    if let (Some(written), Some(prepared)) = (&written, &prepared) {
        let names: Vec<&str> = written
            .symmetric_difference(prepared)
            .map(String::as_str)
            .collect();
        // A start reads kong.conf anew.
        if !names.is_empty() && kong.facts.state != KongState::Down {
            let names = names.join(", ");
            say(
                Code::CONF_NOT_IN_EFFECT,
                format!(
                    "these plugins differ between kong.conf and what the next reload loads: {names}"
                ),
            );
        }
    }

    if running && !kong.facts.ready && !kong.facts.awaits_config() {
        say(
            Code::NOT_READY,
            "Kong reports that it is not ready, or does not answer".into(),
        );
    }
    found
}
