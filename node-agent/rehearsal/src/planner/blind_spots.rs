//! Names the effects of a change that a rehearsal cannot show, although Kong's plugin runs in it.

use std::collections::BTreeSet;

use kctl_kong_config::Scope;
use kctl_shared::rehearsal::Gap;

use super::catalog::{Catalog, Config};
use super::samples::Choice;
use super::{bundled, login};

pub fn list(catalog: &Catalog, plugin: &str, samples: &[Choice]) -> Vec<Gap> {
    let mut is_rehearsed = false;
    let mut hidden_fields = BTreeSet::new();
    for sample in samples {
        let request = Scope {
            consumer: sample.consumer_id.clone(),
            ..sample.route.scope()
        };
        let [former, new] = catalog
            .find_effective(plugin, &request)
            .map(|config| config.map(Config::parse_fields));
        is_rehearsed |= former != new;
        if let Some(new) = new {
            let former = former.unwrap_or_default();
            hidden_fields.extend(login::list_hidden_changes(plugin, &former, &new));
        }
    }

    let mut gaps = Vec::new();
    if !hidden_fields.is_empty() {
        gaps.push(Gap {
            place: format!("{} of {plugin}", Vec::from_iter(hidden_fields).join(", ")),
            reason: "kctl relaxes such demands for its invented credential".into(),
        });
    }
    if is_rehearsed {
        gaps.extend(find_inherent(plugin));
    }
    gaps
}

/// The gap that every change of this plugin has.
fn find_inherent(plugin: &str) -> Option<Gap> {
    let (part, reason) = match plugin {
        "ip-restriction" => ("other clients", "all requests come from 127.0.0.1"),
        "oauth2" => ("new tokens", "Kong needs its database to issue them"),
        _ if bundled::is_local_limiter(plugin) => (
            "the limits and the policy",
            "a rehearsal lifts the limits and counts in memory",
        ),
        _ => return None,
    };
    Some(Gap {
        place: format!("{part} of {plugin}"),
        reason: reason.into(),
    })
}
